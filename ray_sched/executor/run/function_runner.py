"""Runs functions: reads their arguments, calls them, and gives their results to `endings.py`.

No exception of user code leaves `FunctionRunner.run`, not even SystemExit. Pickles run user code, too.
It raises CannotShareError if a function has not started, because the process has other calls.

A *chain* is a DAG without branches, which one executor can run as a whole.
"""

from __future__ import annotations

import contextvars
import math
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Final

from ray_sched.core.calls.option_rules import SIZE_OF_ASYNC
from ray_sched.core.runs.events import Run
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import FunctionNotFoundError, InvalidArgumentError, OtherPythonError
from ray_sched.executor.code.django_tasks import close_connections
from ray_sched.executor.code.loaded_functions import LoadedFunction
from ray_sched.executor.code.mirror import CannotShareError
from ray_sched.executor.code.script_module import handed_over, may_have_code
from ray_sched.executor.code.stored_code import MissingCodeError
from ray_sched.executor.parts import Components
from ray_sched.executor.process import call_changes
from ray_sched.executor.process.call_settings import CallCores
from ray_sched.executor.process.thread_settings import take_changes
from ray_sched.executor.run.call_stack import RunningFunction
from ray_sched.executor.run.event_loop import explain_other_loop
from ray_sched.executor.run.generators import ItemStream
from ray_sched.executor.run.invocation import (
    UNFINISHED,
    Arguments,
    Failed,
    NotRegisteredError,
    Prepared,
    WholeTuple,
    call,
    call_batch,
    end_if_child,
    served_of,
)
from ray_sched.executor.run.missing_keys import KeysMissingError
from ray_sched.executor.run.previews import in_short
from ray_sched.executor.run.typed_calls import GeneratorTypes
from ray_sched.runtime import spans
from ray_sched.wire import cloudburst_pb2 as cb

STARTED: Final = object()
"""Stands for the result of a call that goes on in the event loop, or in a thread of its own."""


class FunctionRunner:
    """Runs requests. Only the thread that holds the executor's lock may use it."""

    def __init__(self, parts: Components, return_calls: Callable[[], object]) -> None:
        self.deployed_threads: Mapping[str, int] = {}
        """`LoadedRelease.threads` on an executor of an app."""
        self.shows_arguments = parts.config.web.arguments != "hidden"
        self._parts = parts
        self._return_calls = return_calls

    def run(self, run: Run, running: RunningFunction) -> list[bool]:
        """Run a function, or the rest of a chain. Return whether each request is done (see `Finished`)."""
        if run.batched:
            return self._run_batch(run, running)
        parts, [request], started = self._parts, run.requests, running.began
        while True:
            parts.history.add((running.began, request.names, "{} runs", (request.function,)))
            result = self._result(request, running)
            if running.is_abandoned:
                return [True]
            now = time.monotonic()
            if request.position == request.header.last_position or type(result) is Failed:
                running.on_return()
                return [self._end(request, result, now - running.began, now - started, now)]
            parts.load.ran(request.function, now - running.began, now)
            parts.endings.log_run(request, now - running.began)
            request.follow(result)
            if call_changes.replaced:
                parts.undo_changes(running)
            parts.history.add(
                (now, request.names, "{} is done, and {} follows", (running.function, request.function))
            )
            running.function, running.began = request.function, now

    def _end(self, request: RunRequest, result: Any, run_s: float, call_s: float, now: float) -> bool:
        """End a run, unless it is `STARTED` or has to wait. Return whether it is done."""
        if result is STARTED:
            return True
        if type(result) is not Failed:
            is_done = self._parts.endings.end(request, result, run_s, call_s)
            self._parts.load.ran(request.function, run_s, now)
            return is_done
        if isinstance(result.error, KeysMissingError):
            if not request.missed_at:
                request.missed_at = now
                self._parts.history.request(request, "{} waits for the store key {}", result.error.keys[0])
            self._parts.missing_keys.wait(request, result.error.keys)
            return False
        is_done = self._parts.endings.end(request, result, run_s, call_s)
        result.release()
        self.count_failure(request, now)
        return is_done

    def count_failure(self, request: RunRequest, now: float) -> None:
        if self._parts.load.failed(request.number, now):
            self._return_calls()

    def _result(self, request: RunRequest, running: RunningFunction) -> Any:
        """Return the function's result for a request, a `Failed`, or `STARTED`."""
        parts, header = self._parts, request.header
        try:
            function, loaded = self._load_function(request, running)
            given = parts.argument_reader.read(request, loaded.spreads)
            if header.as_json:
                given = self._converted(request, given, running, is_of_dag=False)
        except CannotShareError:
            raise
        except BaseException as error:
            request.is_unloadable = True
            return Failed(error)
        if running.is_abandoned:
            return None
        if header.has_limit and not request.position:
            parts.reports.progress(request, cb.Progress(is_start=True))
        parts.prints.set_level(header.prints)
        if isinstance(given, Failed):
            request.is_unloadable = True
            return given
        work = partial(self._call, request, function, loaded.library, given)
        if header.traceparent and not _runs_in_loop(request, function):
            work = partial(_in_span, request, work)
        if (header.threads or self.deployed_threads) and (threads := self.threads_of(request, function)) > 1:
            failed = self._set_up(function)
            return failed if failed or running.is_abandoned else self._start_in_thread(request, work, threads)
        return self.run_unlocked(request, work)

    # --- batches. They have their own path, so that a single call does not pay for lists. ---

    def _run_batch(self, run: Run, running: RunningFunction) -> list[bool]:
        for request in run.requests:
            self._parts.history.request(request, "{} runs")
        for request in run.requests[1:]:
            request.noted().overlaps = True
        results = self._results_of_batch(run.requests, running)
        if running.is_abandoned:
            return [True] * len(run.requests)
        now = time.monotonic()
        running.on_return()
        batch_s = now - running.began
        pairs = zip(run.requests, results, strict=True)
        return [self._end(request, result, batch_s / len(results), batch_s, now) for request, result in pairs]

    def _results_of_batch(self, requests: Sequence[RunRequest], running: RunningFunction) -> list[Any]:
        """Return what `_result` does for each request."""
        parts, first = self._parts, requests[0]
        try:
            function, loaded = self._load_function(first, running)
            if not _takes_batches(function, first):  # it was registered again without them
                return [self._result_alone(request, running) for request in requests]
            for request in requests:
                request.version = loaded.version
            convert = partial(self._converted, running=running, is_of_dag=not served_of(function))
            prepared = [*map(convert, requests, parts.argument_reader.read_batch(requests))]
        except CannotShareError:
            raise
        except BaseException as error:
            for request in requests:
                request.is_unloadable = True
            return [Failed(error) for _ in requests]
        if running.is_abandoned:
            return []
        for request, each in zip(requests, prepared, strict=True):
            request.is_unloadable = isinstance(each, Failed)
            if request.header.has_limit:
                parts.reports.progress(request, cb.Progress(is_start=True))
        parts.prints.set_level(first.header.prints)
        with parts.unlocked:
            for request, each in zip(requests, prepared, strict=True):
                if self.shows_arguments and not isinstance(each, Failed):
                    self._show_arguments(request, function, each)
            return call_batch(function, loaded.library, prepared, [each.header.as_json for each in requests])

    def _result_alone(self, request: RunRequest, running: RunningFunction) -> Any:
        try:
            return self._result(request, running)
        except CannotShareError as error:  # the batch cannot start again, because earlier requests have run
            return Failed(error)

    # --- before the call ---

    def _load_function(
        self, request: RunRequest, running: RunningFunction
    ) -> tuple[Callable[..., Any], LoadedFunction]:
        """Return a request's callable and its function, and give the process the request's settings."""
        parts, header = self._parts, request.header
        if parts.settings.cores:  # imports outlast the call, so they must not see its size
            parts.settings.use_cores(None)
        is_shared = parts.load.waits or parts.async_calls.all
        if (is_shared or header.is_for_job) and not request.position:
            self._load_rest_of_chain(request)
        try:
            loaded = parts.functions.enter(
                request.function, header.codes[request.position], header.body, running.depth
            )
        except (FunctionNotFoundError, MissingCodeError) as error:
            raise NotRegisteredError(str(error)) from error
        function: Any = loaded.call
        if header.size is not None and _runs_in_loop(request, function):
            raise InvalidArgumentError(SIZE_OF_ASYNC)
        if is_shared:
            is_async = _runs_in_loop(request, function) or self.threads_of(request, function) > 1
            parts.occupancy.check_start(request, is_async=is_async)
        if header.num_cpus:
            running.cores = CallCores(header.num_cpus)
            parts.settings.use_cores(running.cores)
        before, request.version = request.version, loaded.version
        if before and before is not loaded.version and request.given and may_have_code(request.given[0]):
            request.earlier_versions += (before,)
            earlier, has_arguments = request.earlier_versions, request.has_own_arguments()
            with parts.unlocked:
                request.given = (handed_over(request.given[0], earlier, loaded.version, has_arguments),)
        return function, loaded

    def _load_rest_of_chain(self, request: RunRequest) -> None:
        """Check that all functions of a chain can run here. Only now can it still go elsewhere, or wait."""
        for name, code in zip(request.header.functions[1:], request.header.codes[1:], strict=False):
            try:
                self._parts.functions.get(name, code, depth=request.header.depth)
            except OtherPythonError:
                raise
            except Exception:  # the error comes when it is this function's turn
                continue

    def _converted(
        self, request: RunRequest, given: Prepared, running: RunningFunction, *, is_of_dag: bool
    ) -> Prepared:
        """Give the arguments of an HTTP call the types of the function's annotations.

        `is_of_dag` is True for the batching function of a DAG, whose annotations describe lists.
        """
        if request.header.as_json and not isinstance(given, Failed):
            request.types = self._parts.functions.types_of(
                request.function, is_of_dag, partial(self._untimed, running)
            )
            if request.types is not None:
                with self._parts.unlocked:
                    given = request.types.arguments(given, request.arguments().values, request.stored_json)
        return given

    @contextmanager
    def _untimed(self, running: RunningFunction) -> Iterator[None]:
        """Stop the clock of the time limit. The import of pydantic may take longer than a whole call."""
        left_s = running.ends_at - time.monotonic()
        running.set_limit(math.inf)
        try:
            with self._parts.unlocked:
                yield
        finally:
            running.set_limit(time.monotonic() + left_s)

    # --- where the function runs ---

    def threads_of(self, request: RunRequest, function: Callable[..., Any]) -> int:
        """Return how many calls like this one may run in threads at once. With 1, the run thread runs it."""
        if request.header.dag or _runs_in_loop(request, function) or _takes_batches(function, request):
            return 1
        return request.header.threads or self.deployed_threads.get(request.function, 1)

    def _set_up(self, function: Callable[..., Any]) -> Failed | None:
        """Run a pending `setup` in this thread. In the thread of a call, only that call gets its settings."""
        if (served := served_of(function)) is None or served.is_set_up:
            return None
        with self._parts.unlocked:
            result = call(lambda _: served.set_up(), None, [])
        if type(result) is Failed:
            return result
        if self._parts.release is not None:
            self._parts.share_thread_settings()
        return None

    def _start_in_thread(self, request: RunRequest, work: Callable[[], Any], threads: int) -> object:
        context = self._parts.settings.new_context()
        try:
            self._parts.async_calls.start_in_thread(request, partial(self._in_thread, work), threads, context)
        except RuntimeError as error:
            return Failed(RuntimeError(f"{error}: use fewer than threads={threads}, or raise ulimit -u"))
        return STARTED

    def run_unlocked(self, request: RunRequest, work: Callable[[], Any]) -> Any:
        """Return the result of `work`. If that is a coroutine, start its task, and return `STARTED`."""
        self._parts.lock.release()
        try:
            result = work()
        finally:
            self._parts.lock.acquire()
        if type(result) is not CoroutineType:
            return result
        self._parts.async_calls.start(request, result)
        return STARTED

    # --- without the lock ---

    def _call(
        self, request: RunRequest, function: Callable[..., Any], library: object, given: Arguments
    ) -> Any:
        """Return the result, a `Failed`, or a coroutine for the event loop."""
        arguments, keywords = given
        if not request.position and self.shows_arguments:  # those of the call, for a whole chain
            self._show_arguments(request, function, given)
        result = call(function, library, arguments, keywords, request.header.as_json)
        return self.finished(request, result) if type(result) in UNFINISHED else result

    def _show_arguments(self, request: RunRequest, function: Callable[..., Any], given: Arguments) -> None:
        """Keep a preview of a call's arguments. The Ingress gets that of a job, in case the job fails."""
        is_for_job = request.header.is_for_job
        request.shown = in_short(function, given[0], given[1], is_for_job)
        if is_for_job and request.shown and request.is_first:
            self._parts.reports.progress_later(request, cb.Progress(arguments=request.shown))

    def finished(self, request: RunRequest, result: Any) -> Any:
        """Return what `_call` does, for a function that has returned a generator or a coroutine."""
        if request.header.as_json and type(result) is not CoroutineType:
            request.types = GeneratorTypes() if request.types is None else request.types.of_generator
        try:
            if not request.header.dag and type(result) is not GeneratorType:
                return self._in_loop(request, result)
            if not request.header.dag and request.header.fields.stream:
                self._item_stream(request).send(result)
                return []
            result = self.completed(result)
        except BaseException as error:
            end_if_child(error)
            return Failed(error)
        end_if_child()
        return WholeTuple(result) if type(result) is tuple else result

    def _item_stream(self, request: RunRequest) -> ItemStream:
        return ItemStream(request, self._parts.reports, self._parts.blobs, self._parts.place)

    def completed(self, result: Any) -> Any:
        """Return the items of a generator, the result of a coroutine, and other results as they are."""
        if type(result) is GeneratorType:
            return list(result)
        return self._parts.async_calls.wait_for(_awaited(result)) if type(result) in UNFINISHED else result

    def await_setup(self, setup: Coroutine[Any, Any, object]) -> None:
        """Run an async `setup`, and give this thread the context variables that it has set."""

        async def context_after() -> contextvars.Context:
            await setup
            return contextvars.copy_context()

        take_changes(self._parts.async_calls.wait_for(context_after()))

    def _in_thread(self, work: Callable[[], Any]) -> Any:
        try:
            return self.completed(work())
        finally:
            close_connections()

    async def _in_loop(self, request: RunRequest, unfinished: Any) -> Any:
        with spans.of_run(request.function, request.header.traceparent, True) as on_error:
            try:
                if request.header.fields.stream and type(unfinished) is AsyncGeneratorType:
                    await self._item_stream(request).send_async(unfinished)
                    return []
                return await _awaited(unfinished)
            except BaseException as error:
                if on_error:
                    on_error(error)
                return Failed(error)


def _in_span(request: RunRequest, work: Callable[[], Any]) -> Any:
    with spans.of_run(request.function, request.header.traceparent, request.is_first) as on_error:
        result = work()
        if on_error and type(result) is Failed:
            on_error(result.error)
        return result


async def _awaited(unfinished: Any) -> Any:
    try:
        return await unfinished if type(unfinished) is CoroutineType else [item async for item in unfinished]
    except Exception as error:
        explain_other_loop(error)
        raise


def _takes_batches(function: Callable[..., Any], request: RunRequest) -> bool:
    served = served_of(function)
    return request.owner is None or request.header.batching or bool(served and served.settings.batch_size)


def _runs_in_loop(request: RunRequest, function: Callable[..., Any]) -> bool:
    return not request.header.dag and getattr(function, "is_async", False)
