"""Stops functions that run for longer than their time limit, or whose calls are cancelled.

Python cannot stop a thread that runs user code. So the executor's process ends, and Ray starts a new one.
Before that, the run gets an error, and the queued ones are returned.
Async functions are cancelled instead (see `async_calls.py`). For functions that hold the GIL, see
`process/alarm.py`.

The end of the process must not interrupt other calls, such as the one that waits for this function. If there
are any, the function is *abandoned*:

1. Its run gets the error at once, and `Abandoned` is raised in its thread. A thread that is blocked in C code
   gets that exception when it returns to Python.
2. The executor takes only nested calls, because the other calls may need them. The process ends when it has
   no call left.
3. A call keeps its lock or limit until it has stopped, so its error waits for its thread. Other calls may
   wait for that lock. So the process ends anyway if the thread has not returned after `STOP_S`.
"""

from __future__ import annotations

import ctypes
import logging
import math
import sys
import time
from collections.abc import Callable
from typing import Final

from ray_sched.core.runs.load import FOR_READER
from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.runs.run_log import ALL, CANCELLED
from ray_sched.executor.parts import Components
from ray_sched.executor.run import saved_runs
from ray_sched.executor.run.async_calls import STOP_S
from ray_sched.executor.run.call_stack import Abandoned, RunningFunction
from ray_sched.executor.run.failure_log import traceback_of
from ray_sched.executor.run.generators import UNREAD
from ray_sched.executor.run.invocation import Failed, StoppedError
from ray_sched.executor.run.run_thread import SEND_S, RunThread
from ray_sched.runtime.remote_errors import is_ours
from ray_sched.wire import cloudburst_pb2 as cb

logger = logging.getLogger(__name__)

RAISE_AGAIN_S: Final = 1.0
"""The pause between two exceptions for an abandoned function, which may catch them."""


class TimeLimits:
    """Enforces time limits and cancels. Only the I/O thread may use it. `exit_process` ends the process."""

    def __init__(self, parts: Components, run_thread: RunThread, exit_process: Callable[[], None]) -> None:
        self._parts = parts
        self._run_thread = run_thread
        self._exit_process = exit_process
        self._raised_at: dict[RunningFunction, float] = {}
        """All abandoned functions, and when each has got its latest exception."""
        self._unanswered: dict[RunningFunction, tuple[Failed, float]] = {}
        """The abandoned functions with a lock or a limit: their errors, and when they were abandoned."""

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
        if self._raised_at:
            with self._parts.lock:
                self._check_abandoned(now)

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
            failed, now = Failed(error.with_traceback(traceback_of(function.thread))), time.monotonic()
            self._unanswered[function] = failed, now
            if len(self._run_thread.running.all) == 1 and not parts.async_calls.all:
                self._exit(function.function)
                return
            self._run_thread.running.abandon(function)
            self._raised_at[function] = -math.inf
            if not any(request.header.is_ruled for request in requests):
                self._answer(function)
            self._check_abandoned(now)
            parts.reports.status()

    def _check_abandoned(self, now: float) -> None:
        """Stop the abandoned functions, and end the process when that is due. The caller holds the lock."""
        parts, running = self._parts, self._run_thread.running
        for function in running.abandoned:
            if now - self._raised_at[function] >= RAISE_AGAIN_S and _raise_in(function.thread):
                self._raised_at[function] = now
        # The reader of a generator may wait for a call of any depth.
        parts.async_calls.set_least_depth(0 if FOR_READER in parts.load.waits else 1)
        for function in [each for each in self._unanswered if each not in running.abandoned]:
            self._answer(function)
            parts.reports.status()
        is_stuck = any(now - since > STOP_S for _, since in self._unanswered.values())
        if is_stuck or not (running.all or parts.async_calls.all):
            self._exit(next(reversed(self._raised_at)).function)

    def _answer(self, function: RunningFunction) -> None:
        failed, stopped_at = self._unanswered.pop(function)
        run_s = stopped_at - function.began
        for request in function.requests:
            self._parts.endings.end(request, failed, run_s, run_s)

    def _exit(self, function: str) -> None:
        """End the process to stop a function. The caller holds the lock, so that nothing else starts."""
        parts = self._parts
        parts.reports.is_ending = True
        self._raised_at.clear()
        for each in [*self._unanswered]:
            self._answer(each)
        saved_runs.save(parts.runs_path, parts.endings.runs.after(ALL))
        self._run_thread.return_calls()
        parts.load.is_late = True
        parts.reports.status()
        parts.original_answers.await_writes(parts.config.kvs.timeout_s)
        logger.warning("executor %s ends to stop function %s", parts.place, function)
        parts.endings.failure_log.flush()
        parts.stopping.wait(SEND_S)
        self._exit_process()


def _raise_in(thread: int) -> bool:
    """Raise `Abandoned` in a thread. Return False instead if it is in our code, which other calls share."""
    frame = sys._current_frames().get(thread)
    if frame is None or is_ours(frame.f_code.co_filename, frame.f_code.co_name):
        return False
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(Abandoned))
    return True


def _too_long(limit_s: float) -> str:
    return f"ran for longer than its time limit, {limit_s:g} s"
