"""Turns the arguments of requests into objects: from messages, from files, and from the key-value store."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, repeat
from typing import Any, Final

from ray_sched.blobs import own_files, shared_files
from ray_sched.blobs.reader import Ref
from ray_sched.code.hashes import short_hash_of
from ray_sched.core.calls.destination import SHARED_VALUES, is_shared_without_copy
from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.runs.run_log import CANCELLED
from ray_sched.errors import ExecutionError, KvsError, RaySchedError, TimedOutError
from ray_sched.executor.base import ExecutorBase
from ray_sched.executor.code.loaded_functions import Functions
from ray_sched.executor.code.mirror import CannotShareError
from ray_sched.executor.run.invocation import Failed, Prepared, StoppedError, arguments_for_next, spread
from ray_sched.executor.run.missing_keys import MissingKeys
from ray_sched.executor.state.loaded_objects import LoadedObjects
from ray_sched.executor.state.machine_blobs import MachineBlobs
from ray_sched.executor.state.value_cache import CachedValue, ValueCache, clock_of
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.vector_clock import VectorClock
from ray_sched.runtime import placeholders
from ray_sched.runtime.remote_errors import shared_value_gone
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import as_error, from_content, from_value, loads
from ray_sched.wire import answer_forms, shared_pb2
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse

logger = logging.getLogger(__name__)

SHORTEST_FETCH_S: Final = 0.001
"""The timeline does not show faster fetches, such as cache hits."""
HASHES_TTL_S: Final = 7 * 86_400
"""How long argument hashes are stored from the start of their call, in addition to its `key_ttl_s`."""
_MAY_REFER: Final = repeat((CloudburstReference, list))


class Dependencies:
    """The key versions that one call has read, for Cloudburst's causal consistency.

    `versions` are those from the preceding functions of its DAG.
    """

    def __init__(self, versions: Iterable[shared_pb2.KeyVersion] = ()) -> None:
        self._clocks: dict[str, VectorClock] = {}
        for version in versions:
            self.read(version.key, version.vector_clock)

    def read(self, key: str, clock: Mapping[str, int]) -> None:
        """Note that this version of a key was read. Versions without a clock are not causal, and are
        ignored."""
        if clock:
            seen = VectorClock(clock)
            self._clocks[key] = seen.merge(self._clocks.get(key, seen))

    def versions(self) -> list[shared_pb2.KeyVersion]:
        """Return the dependencies for the next function."""
        return [
            shared_pb2.KeyVersion(key=key, vector_clock=dict(clock)) for key, clock in self._clocks.items()
        ]

    def of_write(self, key: str, writer: str) -> tuple[VectorClock, dict[str, VectorClock]]:
        """Return the clock for a write, and the versions of other keys that it depends on.

        The clock is later than those of all versions of the key that were read.
        """
        others = {name: clock for name, clock in self._clocks.items() if name != key}
        seen = self._clocks.get(key, VectorClock({}))
        return seen.merge(VectorClock({writer: seen.get(writer, 0) + 1})), others


class NotSharedError(Exception):
    """An argument is in shared memory of another machine."""


class NoInputError(Exception):
    """The large result of the call with this id is not where `answer` says."""

    def __init__(self, id: str, answer: bytes) -> None:
        self.id, self.answer = id, answer


class ArgumentReader:
    """Reads the arguments of requests. Only the thread that holds the executor's lock may use it."""

    def __init__(
        self,
        base: ExecutorBase,
        loaded: LoadedObjects,
        cache: ValueCache,
        blobs: MachineBlobs,
        functions: Functions,
        missing_keys: MissingKeys,
    ) -> None:
        self._loaded = loaded
        self._copies_for_cloudburst = base.config.executor.copy_references
        self._kvs = base.kvs
        self._cache = cache
        self._blobs = blobs
        self._functions = functions
        self._missing_keys = missing_keys
        self._unlocked = base.unlocked
        self._cached: dict[str, CachedValue] = {}
        self._files: list[shared_files.Content] = []

    @property
    def has_used(self) -> bool:
        """Whether `release` has something to do."""
        return bool(self._files or self._cached)

    def release(self) -> None:
        """Free the arguments that came from files. That takes time, so send the results first."""
        self._files.clear()
        self._cached.clear()

    def read(self, request: RunRequest, spreads: bool) -> Prepared:
        """Return the arguments of a request as objects, with the values of references.

        With `spreads`, the items of a tuple are arguments of their own. Raises CannotShareError.
        """
        given = self._read(request, spreads)
        if isinstance(given, Failed) or not any(map(isinstance, given[0], _MAY_REFER)):
            return given
        return self._resolved([request], [given], in_lists=self._functions.is_cloudburst(request.function))[0]

    def read_batch(self, requests: Sequence[RunRequest]) -> list[Prepared]:
        """Return what `read` does for each request. They share one read of the store."""
        return self._resolved(requests, [self._read(each, False) for each in requests], in_lists=False)

    def of_item(self, request: RunRequest) -> list[Any]:
        """Return the arguments of a map's item, which has neither keywords, files, inputs nor references.

        The caller does not hold the lock. Raises what unpickling raises.
        """
        message = parse(cb.Arguments, request.raw_arguments)
        return self._objects(message.values[:], request)

    def _read(self, request: RunRequest, spreads: bool) -> Prepared:
        try:
            if request.is_cancelled or request.is_unread:
                raise StoppedError(f"{CANCELLED} before it started")
            if request.given and not request.has_own_arguments():
                return [*arguments_for_next(request.given[0], spreads)], ()
            message = request.arguments()
            header, values = request.header, message.values[:]
            if header.is_causal and request.dependencies is None:
                request.dependencies = Dependencies(message.dependencies)
            with self._unlocked:
                inputs = self._inputs_of_chain(request) if header.is_dag else message.inputs
                if inputs or header.has_futures:
                    arguments = self._with_inputs(values, request, inputs)
                else:
                    arguments = self._objects(values, request)
                if header.key:
                    _store_hashes(self._kvs, request, arguments)
            keywords: Sequence[str] = message.keywords or ()
            if indexes := message.indexes:
                keywords = message.called_with
                arguments[-len(indexes) :] = [arguments[index] for index in indexes]
            if spreads:
                arguments = spread(arguments, values)
            if request.given:
                arguments += arguments_for_next(request.given[0], spreads)
        except CannotShareError:
            raise
        except BaseException as error:
            return Failed(error)
        return arguments, keywords

    def _inputs_of_chain(self, request: RunRequest) -> Mapping[str, bytes]:
        if request.header.fields.has_files and not request.position:
            # Open the files of all functions now, so that none is missing after the first one has run.
            values = [value for each in request.all_arguments() for value in each.values if value.shared]
            request.files = {_name_of(value): self._content(value, request) for value in values}
        return request.dag_inputs()

    def _with_inputs(
        self, values: Sequence[cb.Value], request: RunRequest, inputs: Mapping[str, bytes]
    ) -> list[Any]:
        """Return the arguments with the results of other calls in the places of their futures."""
        if request.header.is_dag and not request.position:  # so that none is missing after a function has run
            request.inputs = {id: self._input(request, id, answer) for id, answer in inputs.items()}
        results: dict[str, Any] = {}
        errors: list[BaseException] = []

        def result_of(id: str) -> Any:
            try:
                if id not in inputs and id not in request.inputs:  # the function must not get a `Placeholder`
                    raise ExecutionError(f"the result of call {id}, which this call needs, was not sent")
                if id not in results:
                    results[id] = (request.inputs.get(id) or self._input(request, id, inputs[id]))()
            except BaseException as error:
                errors.append(error)
                raise
            return results[id]

        try:
            with placeholders.using(placeholders.reading, result_of):
                return self._objects(values, request)
        except BaseException as error:  # unpickling has wrapped it
            raise (errors or [error])[0] from None

    def _input(self, request: RunRequest, id: str, answer: bytes) -> Callable[[], Any]:
        """Fetch the result of another call. Return a function that unpickles it."""
        if answer_forms.is_result(answer):
            return partial(loads, answer)
        if answer_forms.is_blob(answer):
            try:
                with _fetching(request):
                    content = self._blobs.open_input(Ref.of_result(answer_forms.blob_in(answer)))
            except OSError as error:
                raise NoInputError(id, b"" if isinstance(error, TimedOutError) else answer) from error
            self._files.append(content)
            return partial(from_content, content)
        key, is_there = answer_forms.at_key(answer)
        with _fetching(request):
            lattice = self._cache.get_many({key: True})[key]
        if lattice is None:
            if is_there:
                raise KvsError(f"the result of call {id}, which this call needs, has expired")
            raise self._missing_keys.error_for(request, [key])
        return lambda: _unless_error(key, self._cache.reveal(lattice, deserialize=True))

    def _objects(self, values: Sequence[cb.Value], request: RunRequest) -> list[Any]:
        objects: list[Any] = []
        joined: dict[int, Any] = {}
        for value in values:
            if joined and len(objects) in joined:
                objects.append(joined.pop(len(objects)))
            elif value.input:
                objects.append(placeholders.result_of(value.input))
            elif value.shared or value.joint:
                obj = self._file(value, request) if value.shared else from_value(cb.Value(body=value.joint))
                if value.joined:
                    obj, *others = obj
                    joined.update(
                        zip([len(objects) + offset for offset in value.joined], others, strict=True)
                    )
                objects.append(obj)
            else:
                objects.append(from_value(value))
        return objects

    def _file(self, value: cb.Value, request: RunRequest) -> Any:
        content = None
        if isinstance(request.files, dict):  # an equal value gets a mapping of its own
            content = request.files.pop(_name_of(value), None)
        content = content or self._content(value, request)
        if value.type != cb.DEFAULT:  # only a pickle is read in place
            body = bytes(content.parts[0])
            if value.type == cb.JSON:
                request.stored_json = {**request.stored_json, value.shared: body}
            return from_value(cb.Value(type=value.type, body=body))
        argument = content.load()
        if not value.parts:  # a call often reads only a little of what many share
            content.map_ahead()
        self._files.append(content)
        return argument

    def _content(self, value: cb.Value, request: RunRequest) -> shared_files.Content:
        def content_of(name: str, key: str) -> shared_files.Content:
            with _fetching(request):
                return self._blobs.open_input(Ref.of_argument(name, key, request.header.fields.origin))

        try:
            if value.parts:
                return own_files.assembled(value, lambda part: content_of(part.file, part.key))
            return content_of(value.shared, value.blob.key)
        except TimedOutError as error:  # the store is away
            raise NoInputError(value.shared, b"") from error
        except (OSError, ValueError) as error:
            raise NotSharedError from error

    # --- references ---

    def _resolved(
        self, requests: Sequence[RunRequest], prepared: list[Prepared], *, in_lists: bool
    ) -> list[Prepared]:
        """Replace references by their stored values.

        With `in_lists`, that includes the items of lists, as the functions of Cloudburst clients expect.
        """
        wanted = [[] if isinstance(each, Failed) else _references_in(each[0], in_lists) for each in prepared]
        keys: dict[str, bool] = {}
        for each in chain.from_iterable(wanted):
            keys[each.key] = each.deserialize and keys.get(each.key, True)
        if not keys:
            return prepared
        is_cloudburst = self._functions.is_cloudburst(requests[0].function)  # before the lock is released
        with _fetching(requests[0]):
            found = self._cache.get_many(keys)
        self._cached.update({key: value for key, value in found.items() if isinstance(value, CachedValue)})
        for index, (request, given, references) in enumerate(zip(requests, prepared, wanted, strict=True)):
            try:
                if missing := [each.key for each in references if found[each.key] is None]:
                    if any(key.startswith(SHARED_VALUES) for key in missing):
                        raise shared_value_gone()
                    raise self._missing_keys.error_for(request, missing)
                if not isinstance(given, Failed):
                    value_of = partial(self._referred, request, found, {}, is_cloudburst=is_cloudburst)
                    prepared[index] = _replaced(given[0], value_of, in_lists), given[1]
            except BaseException as error:
                prepared[index] = Failed(error)
        return prepared

    def _referred(
        self, request: RunRequest, found: Mapping[str, Any], known: dict[tuple[str, bool, bool], Any],
        reference: CloudburstReference, *, is_cloudburst: bool,
    ) -> Any:  # fmt: skip
        """Return the object for a reference. Equal references get the same one, from `known`.

        Raises ExecutionError if the value is that of a failed call.
        """
        key = reference.key
        if (place := (key, reference.deserialize, reference.copy)) not in known:
            copies_by_default = self._copies_for_cloudburst or not is_cloudburst
            copy = copies_by_default and reference.copy and not is_shared_without_copy(key)
            with self._unlocked:
                if reference.deserialize:
                    known[place] = _unless_error(key, self._loaded.get(key, found[key], copy=copy))
                else:
                    known[place] = self._cache.reveal(
                        found[key], deserialize=False, as_cloudburst=is_cloudburst
                    )
            if request.dependencies is not None:
                request.dependencies.read(key, clock_of(found[key]))
        return known[place]


@contextmanager
def _fetching(request: RunRequest) -> Iterator[None]:
    """Note the time of a fetch for the timeline."""
    began = time.monotonic()
    yield
    if (fetch_s := time.monotonic() - began) >= SHORTEST_FETCH_S:
        request.noted().fetch_us += round(fetch_s * 1e6)


def _unless_error(key: str, value: Any) -> Any:
    """Return the value that was read at a store key. Raises ExecutionError if it is a failed call's."""
    if (error := as_error(value)) is not None:
        raise ExecutionError(
            f"the argument at the store key {key!r} failed: {str(error) or type(error).__name__}"
        )
    return value


def _name_of(value: cb.Value) -> str:
    """Return what identifies the content of a value in files."""
    return shared_files.digest(value.SerializeToString()) if value.parts else value.shared


def _references_in(arguments: list[Any], in_lists: bool) -> list[CloudburstReference]:
    references: list[CloudburstReference] = []
    _replaced(arguments, references.append, in_lists)
    return references


def _replaced(
    arguments: list[Any], value_of: Callable[[CloudburstReference], Any], in_lists: bool
) -> list[Any]:
    """Return the arguments with values for references; with `in_lists`, also for those that are in lists."""
    replaced = arguments.copy()
    for place, argument in enumerate(arguments):
        if isinstance(argument, CloudburstReference):
            replaced[place] = value_of(argument)
        elif in_lists and type(argument) is list and CloudburstReference in map(type, argument):
            replaced[place] = _replaced(argument, value_of, False)
    return replaced


def _store_hashes(kvs: KvsClient, request: RunRequest, arguments: Sequence[Any]) -> None:
    """Store the argument hashes of a call with an idempotency key, so that clients can compare them.

    Call this before the function can change the arguments.
    """
    header = request.header
    function = request.function if header.is_dag or header.is_step else ""
    if function not in header.fields.hashes or header.fields.first_name:  # a continuation has other arguments
        return
    message = pb.ArgumentHashes()
    message.CopyFrom(header.fields.hashes[function])
    for place, (known, argument) in enumerate(zip(message.hashes[:], arguments, strict=False)):
        if not known:
            message.hashes[place] = short_hash_of(argument)
    try:
        kvs.put_expiring(
            message.key, message.SerializeToString(), HASHES_TTL_S + int(header.options.key_ttl_s)
        )
    except RaySchedError as error:
        logger.warning(
            "later calls with the idempotency key of %s cannot compare their inputs: %s", request.id, error
        )
