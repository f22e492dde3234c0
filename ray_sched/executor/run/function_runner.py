"""Runs functions: reads their arguments, calls them, and gives their results to `endings.py`.

No exception of user code leaves `FunctionRunner.run`, not even SystemExit. Pickles run user code, too.
It raises CannotShareError if a function has not started, because the process has other calls.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Final

from ray_sched.core.runs.events import Run
from ray_sched.core.runs.load import ExecutorLoad
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import FunctionNotFoundError
from ray_sched.executor.code.django_tasks import close_connections
from ray_sched.executor.code.loaded_functions import Functions
from ray_sched.executor.code.program_modules import CannotShareError
from ray_sched.executor.code.stored_code import MissingCodeError
from ray_sched.executor.io.prints import Prints
from ray_sched.executor.process.forks import end_if_child
from ray_sched.executor.run.argument_reader import ArgumentReader, KeysMissingError
from ray_sched.executor.run.async_calls import AsyncCalls
from ray_sched.executor.run.call_history import History
from ray_sched.executor.run.call_stack import RunningFunction
from ray_sched.executor.run.endings import Endings
from ray_sched.executor.run.generators import Generators
from ray_sched.executor.run.invocation import (
    UNFINISHED,
    Failed,
    NotRegisteredError,
    Prepared,
    WholeTuple,
    call,
    call_batch,
    is_plain,
    served_of,
)
from ray_sched.executor.run.missing_keys import MissingKeys
from ray_sched.executor.run.occupancy import Occupancy
from ray_sched.executor.run.previews import in_short
from ray_sched.executor.run.typed_calls import of_generator
from ray_sched.runtime import spans

STARTED: Final = object()
"""Stands for the result of a call that goes on in the event loop, or in a thread of its own."""


class FunctionRunner:
    """Runs requests. Only the thread that holds the executor's lock may use it.

    Args:
        on_start: Reports that the function of a call with a limit begins.
        unlocked: Releases the executor's lock while user code runs.
    """

    def __init__(
        self,
        *,
        functions: Functions,
        arguments: ArgumentReader,
        endings: Endings,
        async_calls: AsyncCalls,
        generators: Generators,
        prints: Prints,
        load: ExecutorLoad,
        missing_keys: MissingKeys,
        history: History,
        shows_arguments: bool,
        occupancy: Occupancy,
        on_start: Callable[[RunRequest], None],
        unlocked: AbstractContextManager[object],
    ) -> None:
        self.deployed_threads: Mapping[str, int] = {}
        """`LoadedRelease.threads` on an executor of an app."""
        self._functions = functions
        self._arguments = arguments
        self._endings = endings
        self._async_calls = async_calls
        self._generators = generators
        self._prints = prints
        self._load = load
        self._missing_keys = missing_keys
        self._history = history
        self._shows_arguments = shows_arguments
        self._occupancy = occupancy
        self._on_start = on_start
        self._unlocked = unlocked

    def run(self, run: Run, running: RunningFunction) -> list[bool]:
        """Run a function, or the rest of a chain. Return whether each request is done (see `Finished`)."""
        if run.batched:
            return self._run_batch(run, running)
        [request], started = run.requests, running.began
        while True:
            self._history.add((running.began, request.names, "{} runs", (request.function,)))
            result = self._result(run, request, running)
            if running.is_abandoned:
                return [True]
            now = time.monotonic()
            if request.position == request.header.last_position or type(result) is Failed:
                running.on_return()
                return [self._end(request, result, now - running.began, now - started, now)]
            self._load.ran(request.function, now - running.began, now)
            self._endings.log_run(request, now - running.began)
            request.follow(result)
            facts = running.function, request.function
            self._history.add((now, request.names, "{} is done, and {} follows", facts))
            running.function, running.began = request.function, now

    def _run_batch(self, run: Run, running: RunningFunction) -> list[bool]:
        for request in run.requests:
            self._history.note(running.began, request.names, "{} runs", request.function)
        results = self._results_of_batch(run, running)
        if running.is_abandoned:
            return [True] * len(results)
        now = time.monotonic()
        running.on_return()
        batch_s = now - running.began
        pairs = zip(run.requests, results, strict=True)
        return [self._end(request, result, batch_s / len(results), batch_s, now) for request, result in pairs]

    def _end(self, request: RunRequest, result: Any, run_s: float, call_s: float, now: float) -> bool:
        """End a run, unless it is `STARTED` or has to wait. Return whether it is done."""
        if result is STARTED:
            return True
        if type(result) is Failed and isinstance(result.error, KeysMissingError):
            self._wait_for_keys(request, result.error.keys)
            return False
        is_done = self._endings.end(request, result, run_s, call_s)
        self._load.ran(request.function, run_s, now)
        return is_done

    def _result(self, run: Run, request: RunRequest, running: RunningFunction) -> Any:
        """Return the function's result for the only request of a run, a `Failed`, or `STARTED`."""
        header = request.header
        try:
            function, library = self._load_function(request)
            prepared = self._arguments.read(run, not is_plain(function))
            if header.as_json:
                self._convert(run, running, function, prepared)
        except CannotShareError:
            raise
        except BaseException as error:
            return Failed(error)
        if running.is_abandoned:
            return None
        if header.has_limit and not request.position:
            self._on_start(request)
        self._prints.set_level(header.prints)
        if isinstance(prepared[0], Failed):
            return prepared[0]
        arguments, keywords = prepared[0]
        if (header.threads or self.deployed_threads) and (threads := self.threads_of(request, function)) > 1:
            work = partial(self._call_in_thread, request, function, library, arguments, keywords)
            return self._started_in_thread(request, work, threads)
        with self._unlocked:
            if not request.position and self._shows_arguments:  # those of the call, for a whole chain
                self._prints.note_arguments(request, in_short(arguments, keywords, header.is_for_job))
            if header.traceparent and not _runs_in_loop(request, function):
                result = self._call_in_span(request, function, library, arguments, keywords)
            else:
                result = self._call(request, function, library, arguments, keywords)
        return self._started(request, result) if type(result) is CoroutineType else result

    def _results_of_batch(self, run: Run, running: RunningFunction) -> list[Any]:
        """Return what `_result` does for each request."""
        first = run.requests[0]
        try:
            function, library = self._load_function(first)
            if not _takes_batches(function, first):  # it was registered again without them
                return [self._result_in_batch(request, running) for request in run.requests]
            prepared = self._arguments.read(run, False)
            self._convert(run, running, function, prepared)
        except CannotShareError:
            raise
        except BaseException as error:
            return [Failed(error)] * len(run.requests)
        if running.is_abandoned:
            return [None] * len(run.requests)
        for request in run.requests:
            if request.header.has_limit:
                self._on_start(request)
        self._prints.set_level(first.header.prints)
        with self._unlocked:
            for request, each in zip(run.requests, prepared, strict=True):
                if self._shows_arguments and not isinstance(each, Failed):
                    self._prints.note_arguments(request, in_short(*each, request.header.is_for_job))
            return call_batch(function, library, prepared, [each.header.as_json for each in run.requests])

    def _result_in_batch(self, request: RunRequest, running: RunningFunction) -> Any:
        try:
            return self._result(Run((request,), False), request, running)
        except CannotShareError as error:  # the batch cannot start again, because earlier requests have run
            return Failed(error)

    def _load_function(self, request: RunRequest) -> tuple[Callable[..., Any], object]:
        """Return a request's function, and its library."""
        header = request.header
        name = request.function
        is_shared = self._load.waits or self._async_calls.all
        if is_shared and not request.position:
            self._check_later_functions(request)
        try:
            function = self._functions.get(name, header.codes[request.position], header.body)
        except (FunctionNotFoundError, MissingCodeError) as error:
            raise NotRegisteredError(str(error)) from error
        if is_shared:
            is_async = _runs_in_loop(request, function) or self.threads_of(request, function) > 1
            self._occupancy.check_start(request, is_async=is_async)
        return function, self._functions.library_of(name)

    def _check_later_functions(self, request: RunRequest) -> None:
        """Check that all functions of a chain can run here, while the chain can still go elsewhere."""
        header = request.header
        for name, code in zip(header.functions[1:], header.codes[1:], strict=False):
            with suppress(Exception):  # the error comes when it is this function's turn
                self._functions.get(name, code)

    def settled(self, request: RunRequest, unfinished: Any) -> Any:
        """Return what a generator or a coroutine gives, a `Failed`, or `STARTED`."""
        with self._unlocked:
            result = self._finished(request, unfinished)
        return self._started(request, result) if type(result) is CoroutineType else result

    def _started(self, request: RunRequest, coroutine: Any) -> object:
        self._async_calls.start(request, coroutine, partial(self._end_async, request, time.monotonic()))
        return STARTED

    def threads_of(self, request: RunRequest, function: Callable[..., Any]) -> int:
        """Return how many calls like this one may run in threads at once. With 1, the run thread runs it."""
        if request.header.dag or _runs_in_loop(request, function) or _takes_batches(function, request):
            return 1
        return request.header.threads or self.deployed_threads.get(request.function, 1)

    def _started_in_thread(self, request: RunRequest, work: Callable[[], Any], threads: int) -> object:
        finish = partial(self._end_async, request, time.monotonic())
        try:
            self._async_calls.start_in_thread(request, work, finish, threads)
        except RuntimeError as error:
            return Failed(RuntimeError(f"{error}: use fewer than threads={threads}, or raise ulimit -u"))
        return STARTED

    def _call_in_thread(
        self, request: RunRequest, function: Callable[..., Any], library: object, arguments: list[Any],
        keywords: Sequence[str],
    ) -> Any:  # fmt: skip
        if self._shows_arguments:
            self._prints.note_arguments(request, in_short(arguments, keywords, request.header.is_for_job))
        try:
            return self.completed(self._call_in_span(request, function, library, arguments, keywords))
        finally:
            close_connections()

    def _convert(
        self, run: Run, running: RunningFunction, function: Callable[..., Any], prepared: list[Prepared]
    ) -> None:
        """Give the arguments of each HTTP call the types of the function's annotations."""
        for place, request in enumerate(run.requests):
            if not request.header.as_json or isinstance(prepared[place], Failed):
                continue
            name, is_of_dag = request.function, run.batched and not served_of(function)
            request.types = self._functions.types_of(name, is_of_dag, partial(self._untimed, running))
            if request.types is not None:
                with self._unlocked:
                    values = request.arguments().values
                    prepared[place] = request.types.arguments(prepared[place], values, request.stored_json)

    @contextmanager
    def _untimed(self, running: RunningFunction) -> Iterator[None]:
        """Stop the clock of the time limit. The import of pydantic may take longer than a whole call."""
        left_s = running.ends_at - time.monotonic()
        running.set_limit(math.inf)
        try:
            with self._unlocked:
                yield
        finally:
            running.set_limit(time.monotonic() + left_s)

    def _call(
        self, request: RunRequest, function: Callable[..., Any], library: object, arguments: list[Any],
        keywords: Sequence[str],
    ) -> Any:  # fmt: skip
        """Return the result, a `Failed`, or a coroutine for the event loop."""
        result = call(function, library, arguments, keywords, request.header.as_json)
        return self._finished(request, result) if type(result) in UNFINISHED else result

    def _call_in_span(self, request: RunRequest, *given: Any) -> Any:
        with spans.of_run(request.function, request.header.traceparent, request.is_first) as on_error:
            result = self._call(request, *given)
            if on_error and type(result) is Failed:
                on_error(result.error)
            return result

    def _finished(self, request: RunRequest, result: Any) -> Any:
        if request.header.as_json and type(result) is not CoroutineType:
            request.types = of_generator(request.types)
        try:
            if not request.header.dag and type(result) is not GeneratorType:
                return self._in_loop(request, result)
            if not request.header.dag and request.header.fields.stream:
                self._generators.send(request, result)
                return []
            result = self.completed(result)
        except BaseException as error:
            end_if_child(error)
            return Failed(error)
        end_if_child()
        return WholeTuple(result) if type(result) is tuple else result

    def completed(self, result: Any) -> Any:
        """Return the items of a generator, the result of a coroutine, and other results as they are."""
        if type(result) not in UNFINISHED:
            return result
        return list(result) if type(result) is GeneratorType else self._async_calls.wait_for(_awaited(result))

    async def _in_loop(self, request: RunRequest, unfinished: Any) -> Any:
        with spans.of_run(request.function, request.header.traceparent, True) as on_error:
            try:
                if request.header.fields.stream and type(unfinished) is AsyncGeneratorType:
                    await self._generators.send_async(request, unfinished)
                    return []
                return await _awaited(unfinished)
            except BaseException as error:
                if on_error:
                    on_error(error)
                return Failed(error)

    def _end_async(self, request: RunRequest, began: float, result: Any) -> None:
        run_s = time.monotonic() - began
        self._endings.end(request, result, run_s, run_s)

    def _wait_for_keys(self, request: RunRequest, keys: Sequence[str]) -> None:
        """Let a request run again when these store keys exist."""
        if not request.missed_at:
            request.missed_at = time.monotonic()
            self._history.request(request, "{} waits for the store key {}", keys[0])
        self._missing_keys.wait(request, keys)


async def _awaited(unfinished: Any) -> Any:
    return await unfinished if type(unfinished) is CoroutineType else [item async for item in unfinished]


def _takes_batches(function: Callable[..., Any], request: RunRequest) -> bool:
    served = served_of(function)
    return request.owner is None or request.header.batching or bool(served and served.settings.batch_size)


def _runs_in_loop(request: RunRequest, function: Callable[..., Any]) -> bool:
    return not request.header.dag and getattr(function, "is_async", False)
