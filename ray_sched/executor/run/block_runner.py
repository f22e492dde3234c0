"""Runs the items of a *block*, a chunk of a map, one after the other (see `wire/blocks.py`).

Each item is a run of its own: its start and its result are in the journal before the next item begins. What
the items have in common is done once: finding the function, measuring its run time, and reporting. An error,
a large result and a generator end as those of any call do. Only then does the next item need a new request.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from ray_sched.code import definitions
from ray_sched.core.catalog.registry import is_private
from ray_sched.core.runs.requests import RunRequest
from ray_sched.executor.code.mirror import CannotShareError
from ray_sched.executor.parts import Components
from ray_sched.executor.run.call_stack import RunningFunction
from ray_sched.executor.run.endings import NOTED_S
from ray_sched.executor.run.function_runner import STARTED, FunctionRunner
from ray_sched.executor.run.invocation import UNFINISHED, Failed, call, is_plain, unwrapped
from ray_sched.executor.run.previews import in_short
from ray_sched.runtime import nesting
from ray_sched.serialization import unpickling
from ray_sched.serialization.item_pickler import ItemPickler
from ray_sched.serialization.pickling import identity_of
from ray_sched.serialization.small_values import loads_arguments
from ray_sched.serialization.values import as_error, dumps_small
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import delimited

RESULT_BYTES: Final = 1 << 14
"""An item with a larger result ends as any other call."""
LOGGED_S: Final = 0.0001
"""Among items that succeed in less time, only the first of a series is listed in the recent runs."""
_BODY: Final = cb.Value.BODY_FIELD_NUMBER


class _ResultPickler(ItemPickler):
    """Only names the script's classes, if the program has sent them. Only it reads these results."""

    has_missed = False
    """Whether a result was too large, or had other code. The next ones are probably alike."""

    def __init__(self) -> None:
        super().__init__(RESULT_BYTES, keeps_files=False)

    def reduce_code(self, obj: Any) -> Any:
        version = unpickling.running()
        path = obj.__qualname__ if isinstance(obj, type) else ""
        if version and path in version.named and version.named[path] is obj:
            return definitions.class_in_result, (identity_of(obj), path)
        return super().reduce_code(obj)


class BlockRunner:
    """Runs blocks. Only the thread that holds the executor's lock may use it."""

    def __init__(self, parts: Components, runner: FunctionRunner) -> None:
        self._parts = parts
        self._runner = runner
        self._prepared_at = 0.0
        """When the latest item that needed unpickling or a preview was ready for its function."""

    def function_of(self, request: RunRequest) -> Callable[..., Any] | None:
        """Return the function of an item; None if the request has to run as other calls do."""
        header, parts = request.header, self._parts
        if request.is_cancelled or parts.async_calls.all:
            return None
        if not parts.functions.is_usual(header.name, header.codes[0]):
            return None
        try:
            function = parts.functions.get(header.name, header.codes[0], header.body, header.depth)
        except (Exception, CannotShareError):  # it fails again there
            return None
        return function if is_plain(function) and self._runner.threads_of(request, function) == 1 else None

    def run(
        self, request: RunRequest, function: Callable[..., Any], running: RunningFunction,
        caller: nesting.Caller, must_stop: Callable[[], object],
    ) -> None:  # fmt: skip
        """Run a started item, and the queued ones with its header, until `must_stop()` is true."""
        parts, header, count, began = self._parts, request.header, 0, running.began
        library, limit_s = parts.functions.library_of(header.name), header.time_limit_s
        request.version = parts.functions.version_of(header.name)
        parts.prints.set_level(header.prints)
        is_logged, unlogged = True, 0
        may_name_classes = is_private(header.name) and not header.depth
        pickler: _ResultPickler | None = None
        while True:
            result = self._call(request, function, library, is_logged)
            if type(result) in UNFINISHED and not running.is_abandoned:
                result = self._runner.run_unlocked(request, partial(self._runner.finished, request, result))
            if running.is_abandoned:
                return
            running.has_returned = True
            if limit_s:
                running.on_return()
            now = time.monotonic()
            run_s, count = now - running.began, count + 1
            is_slow = run_s >= LOGGED_S and now - self._prepared_at >= LOGGED_S
            value = None
            if run_s < NOTED_S and (value := dumps_small(result)) is None and may_name_classes:
                pickler = pickler or _ResultPickler()
                value = self._pickled(result, pickler)
                now = time.monotonic()
            if value is None or parts.prints.open:
                value = None
                self._end(request, function, result, run_s)
            elif is_logged or is_slow:
                parts.endings.log_run(request, run_s)
                request.shown = ""
            else:
                unlogged += 1
            if (following := self._start_next(request, value, must_stop() or running.waits)) is None:
                break
            following.version = request.version
            request, is_logged = following, is_slow
            running.began, running.has_returned = now, False
            running.requests = caller.requests = (request,)
            if limit_s:
                running.set_limit(now + limit_s)
        parts.endings.count_runs(request, unlogged, (now - began) / count)
        if type(result) is not Failed:
            parts.load.ran(header.name, now - began, now, count)
        elif count > 1:  # a failure ends the series
            parts.load.ran(header.name, now - began - run_s, now, count - 1)

    def _call(
        self, request: RunRequest, function: Callable[..., Any], library: object, is_logged: bool
    ) -> Any:
        """Return the result of an item, or a `Failed`."""
        parts = self._parts
        parts.lock.release()
        try:
            if not (arguments := loads_arguments(request.raw_arguments) or []):
                arguments = parts.argument_reader.of_item(request)
                self._prepared_at = time.monotonic()
            if is_logged and self._runner.shows_arguments:
                request.shown = in_short(function, arguments, ())
                self._prepared_at = time.monotonic()
            return call(function, library, arguments)
        except BaseException as error:
            return Failed(error)
        finally:
            arguments = []  # their destructors may run code of the user
            parts.lock.acquire()

    def _pickled(self, result: Any, pickler: _ResultPickler) -> bytes | None:
        """Return a result as a serialized `Value`; None unless it is small, and only names its classes."""
        if pickler.has_missed or result is STARTED or type(result) in (Failed, str, bytes):
            return None
        if type(result) is tuple and as_error(result):  # a prefix would hide it
            return None
        self._parts.lock.release()
        try:
            return delimited(_BODY, pickler.completed(pickler.dumps_item(unwrapped(result))))
        except BaseException:  # `_end` takes the result, or reports the error
            pickler.has_missed = True
            return None
        finally:
            self._parts.lock.acquire()

    def _start_next(self, request: RunRequest, value: bytes | None, is_last: object) -> RunRequest | None:
        """Report an item's small result if it has one. Start the next item, and return its request."""
        parts = self._parts
        if (
            value
            and not is_last
            and (block := parts.queue.next_block(request))
            and parts.reports.move_on(request, value, block)
        ):
            parts.queue.ready.popleft()
            return request
        following = None if is_last else parts.queue.next_alike(request)
        parts.reports.go_on(request, value, following)
        return following

    def _end(self, request: RunRequest, function: Callable[..., Any], result: Any, run_s: float) -> None:
        """End an item as any other call."""
        parts = self._parts
        is_noted = run_s >= NOTED_S
        if (is_noted or type(result) is Failed) and self._runner.shows_arguments and not request.shown:
            with parts.unlocked, contextlib.suppress(BaseException):  # unpickling may be what has failed
                request.shown = in_short(function, parts.argument_reader.of_item(request), ())
        if is_noted:  # its report may have other items
            request.noted().run_us = round(run_s * 1e6)
        if result is not STARTED:
            parts.endings.end(request, result, run_s, run_s)
        if type(result) is Failed:
            result.release()
            self._runner.count_failure(request, time.monotonic())
