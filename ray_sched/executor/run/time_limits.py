"""Stops functions that run for longer than their time limit, or whose calls are cancelled.

Python cannot stop a thread that runs user code. So the executor's process ends, and Ray starts a new one.
Before that, the run gets an error, and the queued ones are returned.
Async functions are cancelled instead (see `async_calls.py`). For functions that hold the GIL, see
`process/alarm.py`.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable

from ray_sched.core.executing.requests import RunRequest
from ray_sched.core.executing.run_log import ALL, CANCELLED
from ray_sched.executor.parts import Components
from ray_sched.executor.run import saved_runs
from ray_sched.executor.run.calling import Failed, StoppedError
from ray_sched.executor.run.failure_log import traceback_of
from ray_sched.executor.run.generators import UNREAD
from ray_sched.executor.run.run_thread import SEND_S, RunThread
from ray_sched.executor.run.running import RunningFunction
from ray_sched.wire import cloudburst_pb2 as cb

logger = logging.getLogger(__name__)


class TimeLimits:
    """Enforces time limits and cancels. Only the I/O thread may use it. `exit_process` ends the process."""

    def __init__(self, parts: Components, run_thread: RunThread, exit_process: Callable[[], None]) -> None:
        self._parts = parts
        self._run_thread = run_thread
        self._exit_process = exit_process

    def check(self, now: float) -> None:
        """Stop what was cancelled, and what has run for too long."""
        for function in self._run_thread.running.all.copy():
            requests = function.requests  # the next item of a block may take their place
            if requests and all(request.is_cancelled for request in requests):
                error = StoppedError(f"{CANCELLED} while it ran", cb.RemoteError.CANCELLED)
                self._stop(function, requests, error)
            elif now >= function.ends_at:
                limit_s = max(request.header.time_limit_s for request in requests)
                self._stop(function, requests, StoppedError(_too_long(limit_s), cb.RemoteError.TIME_LIMIT))
        if self._parts.async_calls.all:
            self._check_async(now)

    def _check_async(self, now: float) -> None:
        parts = self._parts
        if parts.async_calls.may_deadlock:
            with parts.lock:
                parts.async_calls.admit_nested_calls()
        for call in parts.async_calls.all.copy():
            limit_s = call.request.header.time_limit_s
            if call.request.is_cancelled:
                error = StoppedError(f"{CANCELLED} while it ran", cb.RemoteError.CANCELLED)
            elif call.request.is_unread:
                error = StoppedError(UNREAD, cb.RemoteError.CANCELLED)
            elif limit_s and now - call.began >= limit_s:
                error = StoppedError(_too_long(limit_s), cb.RemoteError.TIME_LIMIT)
            else:
                continue
            with parts.lock:
                parts.async_calls.stop(call, error)
                if parts.async_calls.is_stuck(call, now):
                    call.stopped_at, parts.reports.is_ending = math.inf, True
                    answer, call.answer = call.answer, None
                    if answer is not None:
                        answer()
                    self._exit(call.request.function)

    def _stop(self, function: RunningFunction, requests: tuple[RunRequest, ...], error: StoppedError) -> None:
        parts = self._parts
        with parts.lock:
            has_ended = function.has_returned or function.requests is not requests
            if has_ended or function not in self._run_thread.running.all:
                return
            function.on_return()
            parts.reports.is_ending = True
            run_s = time.monotonic() - function.began
            failed = Failed(error.with_traceback(traceback_of(function.thread)))
            for request in function.requests:
                parts.endings.end(request, failed, run_s, run_s)
            saved_runs.save(parts.runs_path, parts.endings.runs.after(ALL))
            self._exit(function.function)

    def _exit(self, function: str) -> None:
        """End the process to stop a function. The caller holds the lock, so that nothing else starts."""
        parts = self._parts
        self._run_thread.return_calls()
        parts.load.is_late = True
        parts.reports.status()
        parts.original_answers.await_writes(parts.config.kvs.timeout_s)
        logger.warning("executor %s ends to stop function %s", parts.place, function)
        parts.endings.failure_log.flush()
        parts.stopping.wait(SEND_S)
        self._exit_process()


def _too_long(limit_s: float) -> str:
    return f"ran for longer than its time limit, {limit_s:g} s"
