"""The arguments in a call's message.

Small values are in the message. Large ones are in shared memory, if the scheduler is on this machine. A
future of another call is replaced by its result as soon as that is there. Arguments that have an object in
common share a pickle: see `aliases.py`.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from ray_sched.blobs.shared_files import OwnFile, write
from ray_sched.client.calls.aliases import aliases_in
from ray_sched.client.future import Future
from ray_sched.client.shared_values import Shared
from ray_sched.core.calls.call import Header
from ray_sched.errors import BadMessageError, ExecutionError, OtherPythonError
from ray_sched.reference import CloudburstReference
from ray_sched.serialization.values import error_in, from_value, to_value
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse

Given = cb.Arguments | cb.DagCall
"""The arguments of a function, or of a DAG and its continuations."""


class ArgumentDependencies:
    """What the arguments of a call need besides its message, until the call is done."""

    __slots__ = ("files", "futures", "takes_files")

    def __init__(self) -> None:
        self.futures: list[tuple[cb.Value, Future[Any]]] = []
        """Each with the place of its result in the message."""
        self.takes_files = False
        self.files: list[OwnFile] = []
        """In shared memory."""

    @property
    def size(self) -> int:
        """The bytes in files, also in those of results."""
        results = [future.file for _, future in self.futures if isinstance(future.file, OwnFile)]
        return sum(file.size for file in (*self.files, *results))


NO_DEPENDENCIES: Final = ArgumentDependencies()


def add_arguments(
    arguments: cb.Arguments, what: str, given: Any, needs: ArgumentDependencies, shares: bool, by_name: bool
) -> None:
    """Add Python objects to a message, and what they need to `needs`. Raises BadMessageError.

    With `shares`, large objects go to shared memory. For `by_name` see `pickling`. `what` names the call in
    errors.
    """
    if not isinstance(given, (list, tuple)):
        raise BadMessageError(f"{what}: give arguments as a list, not a {type(given).__name__}")
    needs.takes_files = shares
    joined, small = aliases_in(given)
    first, file = len(arguments.values), ""
    if joined and shares and not all(place in small for place in joined):
        with contextlib.suppress(Exception):  # the loop finds out which argument it is
            file = write(tuple(given[place] for place in joined), by_name=by_name)
    if file:
        needs.files.append(OwnFile(file))
    for place, argument in enumerate(given):
        if file and place in joined:
            arguments.values.add()
            continue
        if isinstance(argument, Future) and argument.key is None:
            needs.futures.append((arguments.values.add(), argument))
            continue
        try:
            obj = argument.reference() if isinstance(argument, Future) else argument
            if type(obj) is Shared:
                obj = CloudburstReference(obj.key)
            value = to_value(obj, shares and place not in small and place not in joined, by_name=by_name)
        except OtherPythonError:
            raise
        except Exception as error:
            raise BadMessageError(
                f"{what}: argument {place + 1} cannot be pickled: {type(error).__name__}: {error}"
            ) from error
        if shares and value.shared:
            needs.files.append(OwnFile(value.shared, obj))
        arguments.values.append(value)
    if joined:
        value = arguments.values[first + joined[0]]
        value.joined.extend(place - joined[0] for place in joined[1:])
        if file:
            value.shared = file
        else:
            value.joint = to_value(tuple(given[place] for place in joined), by_name=by_name).body


def when_complete(
    needs: ArgumentDependencies, what: str, send: Callable[[], None], fail: Callable[[BaseException], None]
) -> None:
    """Put the results of the futures into the message, and then `send` it.

    If one of them has an error, call `fail` with it.
    """
    futures = {id(future): future for _, future in needs.futures}
    unfinished = itertools.count(len(futures) - 1, -1)

    def on_done(_: concurrent.futures.Future[Any]) -> None:
        if next(unfinished):
            return
        try:
            for place, future in needs.futures:
                value = parse(cb.Value, future.raw(0))
                if error_in(value) is not None:
                    future.result(0)  # raises the function's own error
                place.CopyFrom(value)
                place.whole = True
                if value.shared and not needs.takes_files:
                    _take_content(place)
            send()
        except concurrent.futures.CancelledError:
            fail(ExecutionError(f"{what} did not run: an argument was cancelled"))
        except Exception as error:  # a function's error may be no ExecutionError
            fail(error)

    for future in futures.values():
        future.add_done_callback(on_done)


def arguments_in(given: Given) -> Mapping[str, cb.Arguments]:
    """Return the arguments by function."""
    return given.function_args if isinstance(given, cb.DagCall) else {"": given}


def without_files(header: Header, arguments: bytes) -> bytes:
    """Return the arguments of a call with the content of each file in its place."""
    given: Given = cb.DagCall.FromString(arguments) if header.is_dag else cb.Arguments.FromString(arguments)
    for each in arguments_in(given).values():
        for place, value in enumerate(each.values):
            if value.shared and value.joined:
                _take_joined([value, *(each.values[place + offset] for offset in value.joined)])
            elif value.shared:
                _take_content(value)
    return given.SerializeToString()


def _take_joined(values: Sequence[cb.Value]) -> None:
    objects = from_value(values[0])
    values[0].shared, values[0].joint = "", to_value(objects).body
    for value, obj in zip(values, objects, strict=True):
        value.MergeFrom(to_value(obj))


def _take_content(value: cb.Value) -> None:
    whole = value.whole
    value.CopyFrom(to_value(from_value(value)))
    value.whole = whole
