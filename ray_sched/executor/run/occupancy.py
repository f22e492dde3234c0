"""Decides which calls may run in the executor's process at the same time: one program at a time.

The working directory, the environment and `sys.modules` belong to the process. So they cannot change while
anything of the present program runs.

1. The process switches to another program only while it has no call, and no thread of the last program works.
   Threads get `THREADS_S` to end. Then the process restarts.
2. The variables of a program's modules change only while its other calls are synchronous, and wait.
3. A synchronous call with a time limit is stopped by ending the process. So it starts only in an empty one,
   and only nested calls start beside it. These may have time limits, too.

Calls with `threads` count as async here.
Any other call is refused, and the Ingress finds another process (`core/scheduling/displaced_calls.py`).

A *bound* call cannot go elsewhere: it comes from a Cloudburst scheduler, its function is pinned and keeps
state, or its chain has begun. It waits here. It does not wait for calls that may be waiting for it: it takes
the process from synchronous ones, and fails after `BOUND_S` beside async ones.
"""

from __future__ import annotations

import asyncio
import concurrent.futures.thread
import logging
import math
import sys
import threading
import time
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any, Final

from ray_sched.core.executors.executor import NO_CALLS
from ray_sched.core.runs.load import ExecutorLoad
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import NoResourcesError
from ray_sched.executor.code.program_modules import CannotShareError, LoadedPrograms, Obstacle
from ray_sched.executor.run.async_calls import AsyncCalls
from ray_sched.executor.run.call_stack import CallStack, RunningFunction
from ray_sched.observe.logs import RateLimitedWarnings
from ray_sched.serialization import own_modules

logger = logging.getLogger(__name__)

THREADS_S: Final = 10.0
BOUND_S: Final = 30.0


def is_bound(request: RunRequest) -> bool:
    return request.owner is None or bool(request.given) or request.header.is_pinned


def _runs_bound_call(function: RunningFunction | None) -> bool:
    return function is not None and any(map(is_bound, function.requests))


class Occupancy:
    """The checks raise CannotShareError. Only the thread that holds the executor's lock may use the rest.

    Args:
        left_running: Returns the names of the threads and tasks that run code of the present program.
        can_restart: False if no function is stopped by ending the process, so that rule 3 does not apply.
    """

    def __init__(
        self,
        stack: CallStack,
        tasks: AsyncCalls,
        load: ExecutorLoad,
        programs: LoadedPrograms | None,
        left_running: Callable[[], list[str]],
        *,
        can_restart: bool,
    ) -> None:
        self.restart_reason = ""
        """Why the process has to end as soon as it has no call; "" if it goes on."""
        self._stack = stack
        self._tasks = tasks
        self._load = load
        self._programs = programs
        self._left_running = left_running
        self.can_restart = can_restart
        self._obstacles: dict[Obstacle, float] = {}
        """The causes of the present refusals, each with the time of the first one."""
        self._last_number = 0
        self._bound_since = math.inf
        """Since when a nested call that is bound has waited for async calls."""
        self._warnings = RateLimitedWarnings(logger)

    @property
    def has_calls(self) -> bool:
        return bool(self._stack.all or self._tasks.all)

    def has_working_call(self, *, besides: RunningFunction | None) -> bool:
        """Return whether a task runs, or a function that does not wait for a call."""
        return self._tasks.are_running or self.has_working_function(besides=besides)

    def has_working_function(self, *, besides: RunningFunction | None) -> bool:
        """Return whether a synchronous function runs that does not wait for a call."""
        return any(not (each.waiting_threads or each.needs) for each in self._others(besides))

    def _others(self, own: RunningFunction | None) -> list[RunningFunction]:
        return [each for each in self._stack.all.copy() if each is not own]

    # --- the rules ---

    def check_switch(self) -> None:
        """Check rule 1 before the present thread switches the process to another program."""
        own = self._stack.of_this_thread()
        self.check_variables()
        if _runs_bound_call(own):
            if names := self._left_running():
                self._warnings.add(
                    "Threads keep running while the process runs another program", ", ".join(names)
                )
        elif self._others(own):
            raise CannotShareError(Obstacle.FUNCTIONS)
        elif self._left_running():
            raise CannotShareError(Obstacle.THREADS)

    def check_variables(self, is_costly: bool = False) -> None:
        """Check rule 2 before the present thread changes variables: see `CheckChange`."""
        own = self._stack.of_this_thread()
        # Deeper calls stay, because a recursion would need a process for each level.
        if is_costly and own is not None and own.depth == 1 and not _runs_bound_call(own):
            raise CannotShareError(Obstacle.FUNCTIONS)
        if self._tasks.are_running:
            if _runs_bound_call(own) and time.monotonic() - self._bound_since >= BOUND_S:
                self._bound_since = math.inf
                raise NoResourcesError(
                    "it has to run on this executor, which runs async calls of another program: add executors"
                )
            raise CannotShareError(Obstacle.TASKS)
        self._bound_since = math.inf
        if self.has_working_call(besides=own):
            raise CannotShareError(Obstacle.FUNCTIONS)

    def check_start(self, request: RunRequest, *, is_async: bool) -> None:
        """Check a call whose function is loaded, in a process that has other calls."""
        others = self._others(self._stack.of_this_thread())
        if is_bound(request):
            return
        # A waiting function could not get its own variables back while the task runs.
        programs = self._programs
        if is_async and programs is not None and not all(programs.is_in(*e.needs) for e in others if e.needs):
            raise CannotShareError(Obstacle.FUNCTIONS)
        if not self.can_restart:
            return
        if others and others[0].ends_at < math.inf:
            if request.header.depth <= others[0].depth:  # it is a generator that waits for its reader
                raise CannotShareError(Obstacle.FUNCTIONS)
        elif request.header.time_limit_s and not is_async and (others or self._tasks.all):
            raise CannotShareError(Obstacle.FUNCTIONS if others else Obstacle.TASKS)

    # --- refusals ---

    def on_refused(self, request: RunRequest, obstacle: Obstacle, now: float) -> None:
        """Note a refusal. If the call is bound, take no calls that would keep it waiting."""
        if is_bound(request) and obstacle is Obstacle.FUNCTIONS:  # it starts when they wait or end
            return
        self._obstacles.setdefault(obstacle, now)
        self._begin_refusing()
        if is_bound(request):
            self._load.require_depth(self, max(self._load.required_depth, request.header.depth + 1))
            if request.header.depth:
                self._bound_since = min(self._bound_since, now)

    def end_after_calls(self, reason: str) -> None:
        """Refuse all calls, because the process ends after its present ones."""
        self.restart_reason = self.restart_reason or reason
        self._load.require_depth(self, NO_CALLS)
        self._begin_refusing()

    def _begin_refusing(self) -> None:
        if not self._load.occupancy:
            self._last_number = self._last_number % 2**31 + 1
            self._load.occupancy = self._last_number

    def update(self, now: float) -> bool:
        """Withdraw the refusals if a refused call may be able to run now. Return whether that is so."""
        if self.restart_reason or not self._obstacles:
            return False
        if all(map(self._is_present, self._obstacles)):
            if now - self._obstacles.get(Obstacle.THREADS, now) >= THREADS_S and not self.has_calls:
                names = ", ".join(self._left_running())
                self.end_after_calls(
                    f"because another program needs it, and these threads still run: {names}"
                )
                return False
            if now - self._bound_since < BOUND_S:
                return False
            # The bound call comes again, and fails.
        else:
            self._bound_since = math.inf
        self.accept_calls()
        return True

    def accept_calls(self) -> None:
        """Withdraw all refusals."""
        self.restart_reason = ""
        self._obstacles.clear()
        self._load.occupancy = 0
        self._load.require_depth(self, 0)

    def _is_present(self, obstacle: Obstacle) -> bool:
        if obstacle is Obstacle.FUNCTIONS:
            return bool(self._stack.all)
        return self._tasks.are_running if obstacle is Obstacle.TASKS else bool(self._left_running())


def threads_left_running(tasks: Iterable[asyncio.Task[Any]], known_threads: Iterable[int]) -> list[str]:
    """Return the names of the tasks and threads that work for the present program.

    Libraries keep threads for themselves, such as idle workers of a pool. These do not count.
    """
    frames = sys._current_frames()
    del frames[threading.get_ident()]  # that cycle would keep the callers' variables, such as arguments
    ignored = {*known_threads, threading.get_ident(), threading.main_thread().ident}
    threads = [each for each in threading.enumerate() if each.ident not in ignored]
    names = [each.name for each in threads if _works(each, frames.get(each.ident or 0))]
    return names + [task.get_name() for task in tasks if any(map(_is_own, task.get_stack()))]


def _works(thread: threading.Thread, frame: FrameType | None) -> bool:
    if isinstance(thread, threading.Timer):
        return own_modules.is_own(getattr(thread.function, "__module__", None) or "builtins")
    while frame is not None:
        is_item_of_pool = frame.f_globals is vars(concurrent.futures.thread) and frame.f_code.co_name == "run"
        if is_item_of_pool or _is_own(frame):
            return True
        frame = frame.f_back
    return False


def _is_own(frame: FrameType) -> bool:
    return own_modules.is_own(frame.f_globals.get("__name__") or "builtins")
