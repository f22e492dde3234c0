"""The arguments in a call's message.

Small values are in the message. Large ones are in files, which calls share: see `blobs/own_files.py`. A
future of another call, at any depth, becomes a name: see `inputs.py`. Arguments that have an object in common
share a pickle: see `aliases.py`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal

from ray_sched.blobs import own_files, shared_files
from ray_sched.blobs.own_files import OwnFile, Sharing
from ray_sched.client.future import Future
from ray_sched.client.shared_values import Shared
from ray_sched.client.values.aliases import aliases_in
from ray_sched.code import definitions
from ray_sched.core.calls.call import Header, header_of
from ray_sched.errors import InvalidArgumentError, OtherPythonError
from ray_sched.runtime import placeholders
from ray_sched.runtime.needs import Needs, noted
from ray_sched.serialization import arrays
from ray_sched.serialization.pickling import met_code, note_code
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import from_value, may_be_large, to_value
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb

REUSED_DIVISOR: Final = 64
"""Bytes that an earlier call has sent are divided by this number in `ArgumentDependencies.weight`.

Reused bytes take no memory. They count a little, since comparing them delays the first result of a map.
"""

Given = cb.Arguments | cb.DagCall
"""The arguments of a function, or of a DAG and its continuations."""

Bodies = Sequence[tuple[cb.Value, memoryview]]
"""Values of a message that are no pickles, each with a large body that is not in the message."""


class ArgumentDependencies:
    """What the arguments of a call need besides its message, until the call is done."""

    has_files = False
    """Whether the serialized arguments name files of this program."""
    inputs: pb.InputIds | None = None
    """The calls whose results the scheduler adds to the arguments. `inputs.py` sets it before each send."""
    functions: Sequence[str] = ()
    """The functions of a DAG that get arguments, in their order."""
    code: definitions.ReachedCode = frozenset()
    """The program's code in the arguments, which the result may contain, too."""
    needed: definitions.ReachedCode = frozenset()
    """The code that the version of the call's function must have."""

    def __init__(self) -> None:
        self.futures: dict[str, Future[Any]] = {}
        """The futures among the arguments, by their names in the message."""
        self.values: Needs = {}
        """The shared values and unnamed functions among them."""
        self.stand_ins: dict[str, Future[Any]] = {}
        """The futures that the scheduler gets in place of some `futures`: see `KeyedCalls`."""
        self.must_wait = False
        """Whether the call is sent only when its `futures` are done."""
        self.by_name = True
        """Whether all functions that get these arguments have the program's modules."""
        self.refusals = 0
        """How often the scheduler lacked an input. After the second time, large results are sent, too."""
        self.files: list[OwnFile] = []
        """The files that hold large arguments."""
        self.new_bytes = 0
        """The size of those files that no earlier call had."""

    @property
    def size(self) -> int:
        """The bytes in files."""
        return sum(file.size for file in {*self.files})

    @property
    def weight(self) -> int:
        """The bytes that count towards a limit of bytes in flight."""
        return self.new_bytes + (self.size - self.new_bytes) // REUSED_DIVISOR if self.files else 0

    def in_files(self, obj: Any, sharing: Sharing, by_name: bool) -> cb.Value | None:
        """Put an object into files, as `own_files.write` does, and hold them."""
        if (written := own_files.write(obj, sharing, by_name=by_name)) is None:
            return None
        self.files += written.files
        self.new_bytes += written.new_bytes
        return written.value

    def add_bodies(self, bodies: Bodies, *, for_store: bool) -> None:
        """Put bodies into files, hold these, and name them in their values."""
        for value, body in bodies:
            self.files.append(file := own_files.of_body(body, for_store=for_store))
            self.new_bytes += file.size
            value.shared = file.name

    def name_of(self, future: Future[Any]) -> str:
        if future.code:
            note_code(future.code)
        name = future.id
        if not name or self.futures.setdefault(name, future) is not future:
            self.futures[name := f"#{future.number}"] = future
        return name


NO_DEPENDENCIES: Final = ArgumentDependencies()


def add_arguments(
    arguments: cb.Arguments,
    what: str,
    given: Any,
    needs: ArgumentDependencies,
    shares: Sharing | Literal[False],
    by_name: bool,
) -> None:
    """Add Python objects to a message, and what they need to `needs`. Raises InvalidArgumentError.

    With `shares`, large objects go to files. For `by_name` see `pickling`. `what` names the call in
    errors.
    """
    if not isinstance(given, (list, tuple)):
        raise InvalidArgumentError(f"{what}: arguments must be a list or tuple, got {type(given).__name__}")
    needs.by_name &= by_name
    token, files_token = placeholders.naming.set(needs.name_of), arrays.in_arguments.set(True)
    met: list[Any] = []
    code_token, needs_token = met_code.set(met), noted.set(needs.values)
    try:
        _add_arguments(arguments, what, given, needs, shares, by_name)
    finally:
        noted.reset(needs_token)
        met_code.reset(code_token)
        placeholders.naming.reset(token)
        arrays.in_arguments.reset(files_token)
    if met:
        needs.code |= definitions.in_value(met)
        needs.needed |= definitions.needed_for(met)


def _add_arguments(
    arguments: cb.Arguments,
    what: str,
    given: Any,
    needs: ArgumentDependencies,
    shares: Sharing | Literal[False],
    by_name: bool,
) -> None:
    joined, small = aliases_in(given)
    first, file = len(arguments.values), None
    if joined and shares and not all(place in small for place in joined):
        with contextlib.suppress(Exception):  # the loop finds out which argument it is
            file = needs.in_files(tuple(given[place] for place in joined), shares, by_name)
    for place, argument in enumerate(given):
        if file is not None and place in joined:
            arguments.values.add()
            continue
        if isinstance(argument, Future) and (argument.key is None or argument.has_own_result):
            arguments.values.add(input=needs.name_of(argument), whole=True)
            continue
        try:
            if isinstance(argument, (Future, Shared)):
                note_code(argument.code)
            elif type(argument) is CloudburstReference and (
                code := definitions.in_stored_value(argument.key)
            ):
                note_code(code)
            obj = argument.reference() if isinstance(argument, Future) else argument
            if type(obj) is Shared:
                needs.values[obj.key] = obj.hold
                obj = CloudburstReference(obj.key)
            value = None
            if shares and place not in small and place not in joined and may_be_large(obj):
                value = needs.in_files(obj, shares, by_name)
            if value is None:
                value = to_value(obj, by_name=by_name)
        except OtherPythonError:
            raise
        except Exception as error:
            raise InvalidArgumentError(
                f"{what}: argument {place + 1} cannot be pickled: {type(error).__name__}: {error}"
            ) from error
        arguments.values.append(value)
    if joined:
        value = arguments.values[first + joined[0]]
        value.joined.extend(place - joined[0] for place in joined[1:])
        if file is not None:
            value.MergeFrom(file)
        else:
            value.joint = to_value(tuple(given[place] for place in joined), by_name=by_name).body


def arguments_in(given: Given) -> Mapping[str, cb.Arguments]:
    """Return the arguments by function."""
    return given.function_args if isinstance(given, cb.DagCall) else {"": given}


def parse_given(header: bytes, arguments: bytes) -> Given:
    """Return the arguments of a call that was sent. `inputs` has the results that were sent along."""
    return (cb.DagCall if header_of(header).is_dag else cb.Arguments).FromString(arguments)


def without_files(header: Header, arguments: bytes) -> bytes:
    """Return the arguments of a call with the content of each file in its place."""
    given: Given = cb.DagCall.FromString(arguments) if header.is_dag else cb.Arguments.FromString(arguments)
    for each in arguments_in(given).values():
        for place, value in enumerate(each.values):
            if value.shared and value.type != cb.DEFAULT:
                value.body, value.shared = own_files.body_in(value), ""
            elif value.shared:
                _pickle_again(each.values, place, by_name=False)
    return given.SerializeToString()


def store_large_values(given: Given, least_bytes: int, put: Callable[[bytes], str]) -> None:
    """Replace each large value in a message by its store key. `put` stores content, and returns the key."""
    for arguments in arguments_in(given).values():
        for place, value in enumerate(arguments.values):
            if len(body := value.joint or value.body) < least_bytes:
                continue
            value.blob.key = put(shared_files.joined([memoryview(body)]))
            value.shared = value.blob.key.rpartition("/")[2]
            if value.joint:  # one pickle has them all
                value.type = cb.DEFAULT
            value.body = value.joint = b""
            for offset in value.joined:
                arguments.values[place + offset].body = b""


def put_nested_results(arguments: cb.Arguments, by_name: bool) -> None:
    """Replace the futures within pickles by what `placeholders.reading` returns."""
    for place, value in enumerate(arguments.values):
        pickled = bytes(own_files.content_in(value).parts[0]) if value.shared else value.joint or value.body
        if placeholders.__name__.encode() in pickled:
            _pickle_again(arguments.values, place, by_name)


def _pickle_again(values: Sequence[cb.Value], place: int, by_name: bool) -> None:
    """Put a new pickle of an argument, and of those that are joined with it, into the message."""
    first = values[place]
    loaded = from_value(cb.Value(body=first.joint) if first.joint else first)
    first.shared = ""
    first.ClearField("parts")
    with placeholders.using(arrays.in_arguments, True):
        if first.joined:
            first.joint = to_value(loaded, by_name=by_name).body
        for offset, obj in zip((0, *first.joined), loaded if first.joined else (loaded,), strict=True):
            values[place + offset].MergeFrom(to_value(obj, by_name=by_name))
