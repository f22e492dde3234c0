"""Decides which calls of a program may run in its process at the same time.

1. The process switches to another version of the program's modules only while it has no other call.
2. A program's variables change only while its other calls are synchronous, and wait.
3. A synchronous call with a time limit is stopped by ending the process. So it starts only in an empty one,
   and only nested calls start beside it. These may have time limits, too.

Calls with `threads` count as async here. Any other call is refused, and the Ingress sends it to a further
process of the program (`core/scheduling/program_processes.py`).

A *bound* call cannot go elsewhere: it comes from a Cloudburst scheduler, its function is pinned and keeps
state, or its chain has begun. It waits here. It does not wait for calls that may be waiting for it: it takes
the process from synchronous ones, and fails after `BOUND_S` beside async ones.
"""

from __future__ import annotations

import math
import time
from typing import Final

from ray_sched.core.executors.executor import NO_CALLS
from ray_sched.core.runs.load import ExecutorLoad
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import NoResourcesError
from ray_sched.executor.code.mirror import CannotShareError, Obstacle
from ray_sched.executor.code.program_modules import LoadedPrograms
from ray_sched.executor.run.async_calls import AsyncCalls
from ray_sched.executor.run.call_stack import CallStack, RunningFunction

BOUND_S: Final = 30.0


def is_bound(request: RunRequest) -> bool:
    return request.owner is None or bool(request.given) or request.header.is_pinned


def _runs_bound_call(function: RunningFunction | None) -> bool:
    return function is not None and any(map(is_bound, function.requests))


class Occupancy:
    """The checks raise CannotShareError. Only the thread that holds the executor's lock may use the rest.

    Args:
        can_restart: False if no function is stopped by ending the process, so that rule 3 does not apply.
    """

    def __init__(
        self,
        stack: CallStack,
        tasks: AsyncCalls,
        load: ExecutorLoad,
        programs: LoadedPrograms | None,
        *,
        can_restart: bool,
    ) -> None:
        self.restart_reason = ""
        """Why the process has to end as soon as it has no call; "" if it goes on."""
        self._stack = stack
        self._tasks = tasks
        self._load = load
        self._programs = programs
        self.can_restart = can_restart
        self.has_bound_call = False
        """Whether a bound call waits for async calls."""
        self._bound_since = math.inf
        """Since when a nested call that is bound has waited for async calls."""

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
        """Check rule 1 before the present thread switches the process to other modules."""
        own = self._stack.of_this_thread()
        self.check_variables()
        if self._others(own) and not _runs_bound_call(own):
            raise CannotShareError(Obstacle.FUNCTIONS)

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
                    "it has to run on this executor, whose async calls have other variables: add executors"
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

    # --- calls that wait ---

    def hold(self, request: RunRequest, obstacle: Obstacle, now: float) -> None:
        """Let a bound call wait. Take no calls meanwhile that would keep it waiting."""
        if obstacle is Obstacle.FUNCTIONS:  # it starts when they wait or end
            return
        self.has_bound_call = True
        self._load.require_depth(self, max(self._load.required_depth, request.header.depth + 1))
        if request.header.depth:
            self._bound_since = min(self._bound_since, now)

    def end_after_calls(self, reason: str) -> None:
        """Take no calls, because the process ends after its present ones."""
        self.restart_reason = self.restart_reason or reason
        self._load.require_depth(self, NO_CALLS)

    def update(self, now: float) -> bool:
        """Let a bound call try again if it can run now, or has to fail. Return whether that is so."""
        if self.restart_reason or not self.has_bound_call:
            return False
        if not self._tasks.are_running:
            self._bound_since = math.inf
        elif now - self._bound_since < BOUND_S:
            return False
        self.accept_calls()
        return True

    def accept_calls(self) -> None:
        self.restart_reason = ""
        self.has_bound_call = False
        self._load.require_depth(self, 0)
