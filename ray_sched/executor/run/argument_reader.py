"""Turns the arguments of requests into objects: from messages, from files, and from the key-value store."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final

from ray_sched.blobs import file_transfers, shared_files
from ray_sched.core.calls.destination import SHARED_VALUES
from ray_sched.core.calls.programs import CancelledCalls
from ray_sched.core.executing.events import (
    DagRequest,
    Run,
    RunRequest,
)
from ray_sched.core.executing.run_log import CANCELLED
from ray_sched.errors import ExecutionError, RaySchedError
from ray_sched.executor.io.outbox import Outbox
from ray_sched.executor.run.calling import Failed, StoppedError, arguments_for_next, spread
from ray_sched.executor.run.missing_keys import MissingKeys
from ray_sched.executor.state.dependencies import Dependencies
from ray_sched.executor.state.lattice_values import clock_of, revealed
from ray_sched.executor.state.value_cache import CachedValue, ValueCache
from ray_sched.kvs.lattices import Lattice
from ray_sched.reference import CloudburstReference
from ray_sched.runtime.remote_errors import shared_value_gone
from ray_sched.serialization.values import as_error, from_value
from ray_sched.wire import answer_forms
from ray_sched.wire import cloudburst_pb2 as cb

_HAS_FILES: Final = answer_forms.running(cb.Progress(has_files=True))


class NotSharedError(Exception):
    """An argument is in shared memory of another machine."""


class KeysMissingError(Exception):
    """The function did not run, because arguments refer to keys that do not exist yet. Without keys, it
    has to wait for async calls."""

    def __init__(self, keys: Sequence[str]) -> None:
        self.keys = keys


class ArgumentReader:
    """Only the thread that holds the executor's lock may use it."""

    def __init__(
        self,
        cache: ValueCache,
        outbox: Outbox,
        missing_keys: MissingKeys,
        cancelled: CancelledCalls,
        unlocked: AbstractContextManager[object],
    ) -> None:
        self._cache = cache
        self._outbox = outbox
        self._missing_keys = missing_keys
        self._cancelled = cancelled
        self._unlocked = unlocked
        self._cached: dict[str, CachedValue] = {}
        self._files: list[shared_files.Content] = []

    def release(self) -> None:
        """Free the arguments that came from files. That takes time, so send the results first."""
        self._files.clear()
        if self._cached:
            keys, self._cached = [*self._cached], {}
            self._cache.prepare(keys)

    def read(self, request: RunRequest, spreads: bool) -> list[Any] | Failed:
        """Return the arguments as objects. With `spreads`, the items of a tuple are arguments of
        their own."""
        try:
            if self._cancelled and self._cancelled.has(request.answer_to.call_id, time.monotonic()):
                raise StoppedError(f"{CANCELLED} before it started", cb.RemoteError.CANCELLED)
            with self._unlocked:
                values = request.arguments
                arguments = [self._argument(value, request) for value in values]
            if spreads:
                arguments = spread(arguments, values)
            if any([value.shared for value in values]) and request.origin:
                with contextlib.suppress(RaySchedError):
                    self._outbox.send(request.answer_to.reply_to, request.id.encode(), _HAS_FILES)
            if isinstance(request, DagRequest) and request.given:
                arguments += arguments_for_next(request.given[0], spreads)
        except BaseException as error:
            return Failed(error)
        return arguments

    def _argument(self, value: cb.Value, request: RunRequest) -> Any:
        if not value.shared:
            return from_value(value)
        content = self._content(request.origin, value.shared)
        argument = content.load()
        content.map_ahead()
        self._files.append(content)
        return argument

    def _content(self, origin: str, name: str) -> shared_files.Content:
        with contextlib.suppress(FileNotFoundError):
            return shared_files.content_of(name)
        try:
            with file_transfers.hashes_of(origin, name) as (sample, unused, whole):
                return self._cache.constant(sample, partial(file_transfers.get, origin, name), whole, unused)
        except (OSError, ValueError) as error:
            raise NotSharedError from error

    def resolve(
        self,
        prepared: list[list[Any] | Failed],
        run: Run,
        dependencies: list[Dependencies],
        is_original: bool,
    ) -> None:
        """Replace references by the values of their keys. Those to one key get the same object.

        A function of an original client also gets the values of references that are items of a list.
        """
        in_lists = is_original and not run.batched
        wanted = [[] if isinstance(each, Failed) else references_in(each, in_lists) for each in prepared]
        keys: dict[str, bool] = {}
        for references in wanted:
            for each in references:
                keys[each.key] = each.deserialize and keys.get(each.key, True)
        if not keys:
            return
        found = self._cache.get_many(keys)
        self._cached.update({key: value for key, value in found.items() if isinstance(value, CachedValue)})
        for index, (arguments, references) in enumerate(zip(prepared, wanted, strict=True)):
            if isinstance(arguments, Failed):
                continue
            try:
                if missing := [each.key for each in references if found[each.key] is None]:
                    if any(key.startswith(SHARED_VALUES) for key in missing):
                        raise shared_value_gone()
                    self._missing_keys.check(run.requests[index], missing)
                    raise KeysMissingError(missing)
                values: dict[tuple[str, bool], Any] = {}
                for each in references:
                    place, lattice = (each.key, each.deserialize), found[each.key]
                    if place not in values:
                        assert lattice is not None
                        values[place] = self._referenced(each, lattice, is_original)
                        dependencies[index].read(each.key, clock_of(lattice))
                prepared[index] = _replaced(arguments, values, in_lists)
            except BaseException as error:
                prepared[index] = Failed(error)

    def _referenced(
        self, reference: CloudburstReference, lattice: Lattice | CachedValue, is_original: bool
    ) -> Any:
        """Return the value that a reference stands for. Raises ExecutionError if it is a failed call's."""
        key = reference.key
        with self._unlocked:
            value = revealed(lattice, reference.deserialize, is_original)
            if reference.deserialize:
                self._cache.keep(key, lattice, value)
        error = as_error(value)
        if error is not None:
            raise ExecutionError(f"the argument at key {key!r} failed: {str(error) or type(error).__name__}")
        return value


def references_in(arguments: Sequence[Any], in_lists: bool) -> list[CloudburstReference]:
    """Return the arguments that are references; with `in_lists`, also those in arguments that are lists."""
    references = []
    for argument in arguments:
        if isinstance(argument, CloudburstReference):
            references.append(argument)
        elif in_lists and type(argument) is list and CloudburstReference in map(type, argument):
            references += references_in(argument, False)
    return references


def _replaced(arguments: list[Any], values: Mapping[tuple[str, bool], Any], in_lists: bool) -> list[Any]:
    """Return the arguments with values in place of what `references_in` finds."""
    replaced = []
    for argument in arguments:
        if isinstance(argument, CloudburstReference):
            replaced.append(values[argument.key, argument.deserialize])
        elif in_lists and type(argument) is list and CloudburstReference in map(type, argument):
            replaced.append(_replaced(argument, values, False))
        else:
            replaced.append(argument)
    return replaced
