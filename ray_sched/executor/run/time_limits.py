"""Stops functions that run for longer than their time limit, or whose calls are cancelled.

The function gets the exception `Abandoned`, so that its `finally` blocks run. That may leave the process in
any state, and the function may catch it. So the process exits when the function has ended, or after
`GRACE_S`, and the executor starts a new one. Its queued runs are returned.
For functions that hold the GIL, see `process/alarm.py`. An async function is cancelled first (see
`async_calls.py`). These rules apply to it only if its task goes on. A call with `threads` is never
cancelled first: an exception at any line may break what the threads share, so the process has to end.

A function with a time limit usually has its process to itself (see `occupancy.py`). If the process has other
calls, it takes no further ones, and ends after them. Until then, the function is *abandoned*:

1. Its run gets the error at once, and `Abandoned` is raised in its thread. A thread that is blocked in C code
   gets that exception when it returns to Python. If that thread runs the event loop, a new one takes over.
2. A call keeps its lock or limit until it has stopped. Its error waits for that, but only for `STOP_S`. After
   that, the status names the run, and the Ingress keeps the lock. A function that waits for a call is frozen
   instead, because that call may need the lock.
3. The other calls may wait for a call that needs this lock, such as the function's own retry. Only the end of
   the process breaks that cycle. So it ends if all of them have waited for calls for `DEADLOCK_S`.

A local executor cannot end its process. It always abandons the function, and takes calls again after its end.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.runs.run_log import CANCELLED
from ray_sched.executor.parts import Components
from ray_sched.executor.run.async_calls import BLOCKED_S, STOP_S, AsyncCall
from ray_sched.executor.run.call_stack import RunningFunction
from ray_sched.executor.run.failure_log import traceback_of
from ray_sched.executor.run.generators import UNREAD
from ray_sched.executor.run.interrupts import raise_in
from ray_sched.executor.run.invocation import Failed, StoppedError
from ray_sched.runtime import nesting
from ray_sched.wire import cloudburst_pb2 as cb

logger = logging.getLogger(__name__)

RAISE_AGAIN_S: Final = 1.0
"""The interval between two exceptions for an abandoned function, which may catch them."""
DEADLOCK_S: Final = 30.0
GRACE_S: Final = 1.0
"""How long a function may clean up after the exception, if its process has no other call."""


class TimeLimits:
    """Enforces time limits and cancels. Only the I/O thread may use it.

    `return_calls` returns the queued calls to the Ingress, and `exit_process` ends the process.
    """

    def __init__(
        self, parts: Components, return_calls: Callable[[], object], exit_process: Callable[[], None]
    ) -> None:
        self._parts = parts
        self._stack = parts.stack
        self._return_calls = return_calls
        self._exit_process = exit_process
        self._abandoned: list[RunningFunction] = []
        self._has_exited = False
        self._exit_at = math.inf
        """The end of the grace period, which begins when the other calls have ended."""
        self._stalled_at = math.inf
        """Since when the other calls may be waiting for the lock or limit of an abandoned function."""

    def check(self, now: float) -> None:
        """Stop what was cancelled, and what has run for too long."""
        for function in self._stack.all.copy():
            requests = function.requests  # the next item of a block may take their place
            if failed := _reason_to_stop(function, requests, is_overdue=now >= function.ends_at):
                self._stop(function, requests, failed)
        if self._parts.async_calls.all:
            self._check_async(now)
        if self._parts.occupancy.restart_reason and not self._has_exited:
            with self._parts.lock:
                self._check_abandoned(now)

    def on_stop(self) -> None:
        """Interrupt the functions of a local executor that stops. They would go on in the program."""
        if self._parts.occupancy.can_restart or not self._parts.occupancy.has_calls:
            return
        with self._parts.lock:
            for function in [each for each in self._stack.all if not each.has_returned]:
                self._stack.abandon(function)
                raise_in(function.thread)
            for call in self._parts.async_calls.all.copy():
                if call.thread and not call.has_returned:
                    self._parts.async_calls.abandon(call)
                    raise_in(call.thread)

    def _check_async(self, now: float) -> None:
        calls = self._parts.async_calls
        blocked = calls.extend_blocked_deadlines(now)
        for call in calls.all.copy():
            is_overdue = now >= call.ends_at and call not in blocked
            if failed := _reason_to_stop(call, call.requests, is_overdue=is_overdue):
                with self._parts.lock:
                    calls.stop(call, failed)
                    if calls.check_stuck(call, now):
                        self._give_up(call, now)
                        calls.abandon(call)
                        self._check_abandoned(now)

    def _stop(self, function: RunningFunction, requests: tuple[RunRequest, ...], failed: Failed) -> None:
        parts = self._parts
        with parts.lock:
            has_ended = function.has_returned or function.requests is not requests
            if has_ended or function not in self._stack.all:
                return
            function.on_return()
            now = time.monotonic()
            function.answer = partial(self._answer, requests, failed, now - function.began)
            self._give_up(function, now)
            self._stack.abandon(function)
            nesting.disregard(requests)
            if parts.actor is not None and parts.occupancy.has_calls:
                parts.actor.turn.release()
            is_alone = parts.occupancy.can_restart and not parts.occupancy.has_calls
            # A retry must not start while the function cleans up.
            if not any(each.header.holds_places or (is_alone and _has_retry(each)) for each in requests):
                function.end_calls()
            self._check_abandoned(now)
            parts.reports.status()

    def _give_up(self, function: RunningFunction, now: float) -> None:
        """Note that only the end of the process is sure to stop a function."""
        function.stopped_at = now
        self._abandoned.append(function)
        self._parts.occupancy.end_after_calls(f"to stop function {function.function}")

    def _check_abandoned(self, now: float) -> None:
        """Stop the abandoned functions, and end the process when that is due. The caller holds the lock."""
        parts = self._parts
        going_on = [each for each in self._abandoned if self._goes_on(each)]
        if not parts.occupancy.has_calls and parts.occupancy.can_restart:
            parts.reports.is_ending = True
            self._exit_at = min(self._exit_at, now + GRACE_S)
            cleaning_up = going_on if now < self._exit_at else []
            for each in cleaning_up:
                self._interrupt(each, now, is_last=True)
            if not cleaning_up:
                self._exit()
            return
        ruled = [request for each in going_on for request in each.requests if request.header.holds_places]
        runs = tuple([request.number for request in ruled])
        has_news, parts.reports.stopping_runs = runs != parts.reports.stopping_runs, runs
        for each in self._abandoned:
            self._interrupt(each, now)
            if each.answer is not None and (each not in going_on or now - each.stopped_at > STOP_S):
                each.end_calls()
                has_news = True
                self._freeze_if_waiting(each)
        if not (parts.occupancy.can_restart or going_on or self._stack.abandoned):
            self._abandoned.clear()
            parts.occupancy.accept_calls()
            has_news = True
        if has_news:
            parts.reports.status()
        self._stalled_at = min(self._stalled_at, now) if ruled and self._may_all_wait() else math.inf
        if now - self._stalled_at > DEADLOCK_S:
            self._exit()

    def _may_all_wait(self) -> bool:
        return not self._stack.is_busy and all(call.may_wait for call in self._parts.async_calls.all)

    def _freeze_if_waiting(self, function: RunningFunction) -> None:
        if function.waiting_threads and not isinstance(function, AsyncCall):
            function.is_frozen = function.thread not in self._parts.async_calls.awaited  # its task goes on

    def _goes_on(self, function: RunningFunction) -> bool:
        if isinstance(function, AsyncCall):
            return not function.has_returned
        return function in self._stack.abandoned and not function.is_frozen

    def _interrupt(self, function: RunningFunction, now: float, *, is_last: bool = False) -> None:
        """Raise `Abandoned` in a function. If it still blocks the event loop, the loop gets a new thread."""
        if now - function.raised_at < RAISE_AGAIN_S or not self._goes_on(function):
            return
        thread, step = function.thread, self._parts.loop.step
        caller = self._parts.async_calls.caller_in_loop(function)
        if step and caller and step.caller is caller and now - step.began >= BLOCKED_S:
            thread = step.thread
            if now - function.stopped_at >= RAISE_AGAIN_S:
                self._parts.loop.replace_thread(step)
        if thread and raise_in(thread, is_last=is_last):
            function.raised_at = now

    def _answer(self, requests: tuple[RunRequest, ...], failed: Failed, run_s: float) -> None:
        for request in requests:
            self._parts.endings.end(request, failed, run_s, run_s)

    def _exit(self) -> None:
        """End the process. The caller holds the lock, so that nothing else starts."""
        parts = self._parts
        parts.reports.is_ending = self._has_exited = True
        parts.exit_hooks.run()
        while self._abandoned:
            self._abandoned.pop(0).end_calls()
        self._return_calls()
        parts.load.is_late = True
        parts.reports.status()
        parts.cloudburst_answers.await_writes(parts.config.kvs.timeout_s)
        logger.warning("executor %s exits %s", parts.place, parts.occupancy.restart_reason)
        parts.endings.failure_log.flush()
        self._exit_process()


def _has_retry(request: RunRequest) -> bool:
    return not request.is_cancelled and request.failures < request.header.retries


def _reason_to_stop(
    function: RunningFunction, requests: tuple[RunRequest, ...], *, is_overdue: bool
) -> Failed | None:
    """Return the error for the calls of a function that must stop, with the place where its thread is."""
    if requests and all(request.is_cancelled for request in requests):
        error = StoppedError(f"{CANCELLED} while it ran")
    elif not function.thread and requests[0].is_unread:  # a thread stops at its next item
        error = StoppedError(UNREAD)
    elif is_overdue:
        limit_s = max(request.header.time_limit_s for request in requests)
        error = StoppedError(f"exceeded its time limit of {limit_s:g} s", cb.RemoteError.TIME_LIMIT)
    else:
        return None
    return Failed(error.with_traceback(traceback_of(function.thread) if function.thread else None))
