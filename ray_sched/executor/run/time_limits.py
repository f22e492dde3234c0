"""Stops functions that run for longer than their time limit, or whose calls are cancelled.

Python cannot stop a thread that runs user code. So the executor's process ends, and Ray starts a new one.
Before that, the call is answered with an error, and the callers of queued calls are asked to send them again.
Async functions are cancelled instead (see `async_calls.py`).
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from typing import Final

from ray_sched.core.executing.events import RunRequest
from ray_sched.core.executing.run_log import ALL, CANCELLED
from ray_sched.executor.io.answers import LONG_CALL_S
from ray_sched.executor.parts import Components
from ray_sched.executor.run import saved_runs
from ray_sched.executor.run.calling import StoppedError
from ray_sched.executor.run.generators import UNREAD
from ray_sched.executor.run.run_thread import RunThread
from ray_sched.executor.run.running import RunningFunction
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb

logger = logging.getLogger(__name__)

SEND_S: Final = 0.1
"""ZeroMQ sends the answers within this time, before the process ends."""


class TimeLimits:
    """Only the I/O thread may use it. `exit_process` ends the process."""

    def __init__(self, parts: Components, run_thread: RunThread, exit_process: Callable[[], None]) -> None:
        self._parts = parts
        self._run_thread = run_thread
        self._exit_process = exit_process

    def check(self, now: float) -> None:
        """Stop what was cancelled, and what has run for too long."""
        running, cancelled = self._run_thread.running, self._parts.arrivals.cancelled
        for function in running.all.copy():
            requests = function.requests  # the next short call may take their place
            if cancelled and any(cancelled.has(each.answer_to.call_id, function.began) for each in requests):
                self._stop(function, requests, f"{CANCELLED} while it ran", cb.RemoteError.CANCELLED)
            elif now >= function.ends_at:
                limit_s = max(request.time_limit_s for request in function.requests)
                self._stop(function, requests, _too_long(limit_s), cb.RemoteError.TIME_LIMIT)
        if self._parts.async_calls.all:
            self._check_async(now)

    def _check_async(self, now: float) -> None:
        parts = self._parts
        for call in parts.async_calls.all.copy():
            id, limit_s = call.request.id, call.request.time_limit_s
            if parts.arrivals.cancelled.has(id, call.began):
                error = StoppedError(f"{CANCELLED} while it ran", cb.RemoteError.CANCELLED)
            elif parts.generators.unread.has(id, call.began):
                error = StoppedError(UNREAD, cb.RemoteError.CANCELLED)
            elif limit_s and now - call.began >= limit_s:
                error = StoppedError(_too_long(limit_s), cb.RemoteError.TIME_LIMIT)
            else:
                continue
            with parts.lock:
                parts.async_calls.stop(call, error)
                is_stuck = parts.async_calls.is_stuck(call, now)
            if is_stuck:
                call.stopped_at = math.inf
                self._exit(call.request.function)

    def _stop(
        self,
        function: RunningFunction,
        requests: tuple[RunRequest, ...],
        reason: str,
        cause: cb.RemoteError.Cause,
    ) -> None:
        parts, function.ends_at = self._parts, math.inf
        error, run_s = failure(reason, cause=cause), time.monotonic() - function.began
        with parts.lock:
            if function not in self._run_thread.running.all or function.requests is not requests:
                return
            # The journal entries stay open: if an answer gets lost, the next process sends it again.
            for request in function.requests:
                if run_s >= LONG_CALL_S:
                    parts.answers.keep(request.answer_to, error)
                parts.answers.error(request.answer_to, error, 0, request.is_temporary)
            self._run_thread.return_calls(is_ending=True)
            for request in function.requests:
                parts.runner.log_run(request, run_s, (reason, ""))
            saved_runs.save(parts.runs_path, parts.runner.runs.after(ALL))
        self._exit(function.function)

    def _exit(self, function: str) -> None:
        parts = self._parts
        parts.reports.status()
        parts.answers.await_writes(parts.config.kvs.timeout_s)
        logger.warning("executor %s ends to stop function %s", parts.place, function)
        parts.stopping.wait(SEND_S)
        self._exit_process()


def _too_long(limit_s: float) -> str:
    return f"ran for longer than its time limit, {limit_s:g} s"
