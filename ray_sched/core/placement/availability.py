"""Which executors may get a call.

- Executors of ray_sched report their load. They have room while their unfinished runs take less than
  `ROOM_US` together: an idle executor always does, a busy one only if its runs are known to be short.
- Executors of the original Cloudburst report no load. They are free for a one-shot call while they hold no
  function (without a management node always). After the call they are free again with their next status.
- An overloaded executor is left out while others are available. It reported more than
  `policy.max_utilization` within `policy.window_s`, was sent more than `policy.max_recent_calls` within that
  time, or is suspected because messages to it could not be sent.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from typing import Final

from ray_sched.config import Config
from ray_sched.core.placement.executor import Address, Executor
from ray_sched.core.placement.executor_pool import ExecutorPool, IndexedSet

PERIODS: Final = 10
"""Parts of `policy.window_s` in which calls are counted."""

ROOM_US: Final = 1000
"""Run time, in microseconds, that may be in flight to one executor. With more, calls would wait at one
executor while others are idle; with less, executors would wait for the next report to arrive here."""

RESERVED_ROOM_US: Final = 5000
"""The same for the executor for short calls. On the others, these may get behind long ones."""

LONG_US: Final = 1_000_000
"""The longest run time that executors report, and the assumed one of a function that never ran."""

LOST_S: Final = 1.0
"""Runs that were sent to an idle executor longer ago than this were lost on the way."""

RUN_TIMES_KEPT: Final = 100_000
"""Functions whose run time is remembered. Their names come from callers."""

COUNT_MASK: Final = 0xFFFFFFFF
"""Runs are counted modulo 2**32."""


class Availability:
    """The pools of executors that may get a call. `ExecutorTable` adds which executors exist."""

    def __init__(self, config: Config) -> None:
        self._policy = config.policy
        self.limits_calls = bool(config.policy.max_recent_calls)
        self._is_standalone = config.standalone
        self.executors: dict[Address, Executor] = {}
        self.functions: dict[str, ExecutorPool] = {}
        self.free = defaultdict[str, ExecutorPool](ExecutorPool)
        """Executors that report no load and can take a one-shot call, by kind."""
        self.room = defaultdict[str, ExecutorPool](ExecutorPool)
        """Executors that report their load and have room, by kind."""
        self.reporting = defaultdict[str, IndexedSet](IndexedSet)
        """All executors that report their load, by kind."""
        self.deep_room: dict[Executor, None] = {}
        """Executors with room only for calls of `Executor.least_depth` or deeper, and reserved ones."""
        self.run_us: dict[str, int] = {}
        """Usual run time of each function, in microseconds."""
        # Dictionaries keep their order, so that the same events lead to the same picks.
        self._recent_calls: deque[dict[Executor, int]] = deque(defaultdict(int) for _ in range(PERIODS))
        """Calls that each executor was sent, by period. The last period is the current one."""
        self._period_began = 0.0
        self._backing_off: dict[Executor, float] = {}
        """Until when executors are left out because of their utilization."""
        self.reported_at: dict[str, float] = {}
        """When an executor of each kind reported its load last."""

    # --- executors that report their load ---

    def add_run(self, executor: Executor, run_us: int, now: float, runs: int = 1) -> int:
        """Count runs that are sent to an executor. Return the number of runs that it was sent so far."""
        executor.sent = sent = (executor.sent + runs) & COUNT_MASK
        executor.sent_at = now
        executor.runs.extend((run_us,) * runs)
        executor.left_us = left_us = executor.left_us + run_us * runs
        if left_us >= ROOM_US:
            self._update_room(executor)
        return sent

    def on_load(self, address: Address, received: int, open: int, least_depth: int, now: float) -> None:
        """Take in a load report: how many runs from here the executor has received, and how many runs from
        anywhere are unfinished there. Both are totals, so that the next report makes up for a lost one."""
        executor = self.executors.get(address)
        if executor is None:
            return
        self.reported_at[executor.kind] = now
        if not executor.reports:
            self.reporting[executor.kind].add(executor)
            executor.reports = executor.is_ours = True
            executor.sent = received
            self._update_free(executor)
        executor.least_depth = least_depth
        in_flight = (executor.sent - received) & COUNT_MASK
        # More than half of the range: the executor counts from before its runs were forgotten here.
        if in_flight > COUNT_MASK // 2 or (not open and now - executor.sent_at > LOST_S):
            in_flight = 0
        runs, unfinished = executor.runs, in_flight + open
        while len(runs) > unfinished:
            executor.left_us -= runs.popleft()
        executor.others = unfinished - len(runs)
        self._update_room(executor)

    def is_still_idle(self, address: Address, least_depth: int, now: float) -> bool:
        """Return whether a load report without unfinished runs changes nothing. Most reports are like this,
        and `on_load` takes several times as long."""
        executor = self.executors.get(address)
        if (
            executor is None
            or not executor.reports
            or executor.runs
            or executor.others
            or executor.least_depth != least_depth
        ):
            return False
        self.reported_at[executor.kind] = now
        return True

    def on_no_load(self, address: Address) -> None:
        """Take in that a status had no load report: the executor is an original one, or was replaced
        by one."""
        executor = self.executors.get(address)
        if executor is not None and executor.reports:
            executor.is_ours = False
            self._forget_load(executor)
            self._update_free(executor)

    def set_run_time(self, function: str, run_us: int) -> None:
        if len(self.run_us) >= RUN_TIMES_KEPT:  # executors report those again that are still used
            self.run_us.clear()
        self.run_us[function] = run_us

    def set_reserved(self, executor: Executor, is_reserved: bool) -> None:
        executor.is_reserved = is_reserved
        self._update_room(executor)

    def _update_room(self, executor: Executor) -> None:
        can_run = (
            executor.reports
            and not executor.overloaded
            and not executor.others
            and executor.left_us < (RESERVED_ROOM_US if executor.is_reserved else ROOM_US)
        )
        has_room = can_run and not executor.least_depth and not executor.is_reserved
        if has_room != executor.has_room:
            executor.has_room = has_room
            if has_room:
                self.room[executor.kind].add(executor)
            else:
                self.room[executor.kind].discard(executor)
        if can_run and not has_room:
            self.deep_room[executor] = None
        elif self.deep_room:
            self.deep_room.pop(executor, None)

    def _forget_load(self, executor: Executor) -> None:
        self.reporting[executor.kind].discard(executor)
        executor.reports = False
        executor.sent = executor.left_us = executor.others = executor.least_depth = 0
        executor.runs.clear()
        self._update_room(executor)

    # --- executors that report no load ---

    def for_one_shots(self, kind: str) -> list[Executor]:
        """Return our and the original executors that can run one-shot calls, however busy they are now."""
        return [
            executor
            for executor in self.executors.values()
            if executor.kind == kind and (executor.reports or self._is_standalone or not executor.functions)
        ]

    def book(self, executor: Executor) -> None:
        """Send the executor no further one-shot call until its next status."""
        self._set_free(executor, False)

    def _is_free(self, executor: Executor) -> bool:
        # Executors that are only known from other schedulers may be gone.
        return executor.reported and not executor.reports and (self._is_standalone or not executor.functions)

    def _update_free(self, executor: Executor) -> None:
        self._set_free(executor, self._is_free(executor))

    def _set_free(self, executor: Executor, free: bool) -> None:
        executor.free = free
        if free:
            self.free[executor.kind].add(executor)
        else:
            self.free[executor.kind].discard(executor)

    # --- overloaded executors ---

    def note_calls(self, executors: Iterable[Executor]) -> None:
        limit = self._policy.max_recent_calls
        if not limit:
            return
        calls = self._recent_calls[-1]
        for executor in executors:
            executor.recent += 1
            calls[executor] += 1
            if executor.recent > limit and not executor.overloaded:
                self._update_overloaded(executor)

    def suspect(self, address: Address, *, full: bool = False) -> None:
        """Leave out an executor that could not be sent a message until its next status, or, if its send queue
        is `full`, until `relieve`."""
        executor = self.executors.get(address)
        if executor is not None:
            executor.full |= full
            self._set_suspected(executor, True)

    def relieve(self, address: Address) -> None:
        executor = self.executors.get(address)
        if executor is not None:
            executor.full = False
            self._set_suspected(executor, False)

    def age(self, now: float) -> None:
        """Forget calls, and end back-offs, that are older than `policy.window_s`."""
        periods = int((now - self._period_began) / (self._policy.window_s / PERIODS))
        if periods > 0:
            self._period_began = now
        for _ in range(min(periods, PERIODS)):
            self._recent_calls.append(defaultdict(int))
            for executor, calls in self._recent_calls.popleft().items():
                executor.recent -= calls
                self._update_overloaded(executor)
        for executor in [e for e, until in self._backing_off.items() if now >= until]:
            self._end_backoff(executor)

    def _back_off(self, executor: Executor, now: float) -> bool:
        """Leave a busy executor out for `policy.window_s`. Return False if it is a function's only executor,
        which does not back off."""
        if any(len(self.functions[function]) == 1 for function in executor.functions):
            return False
        self._backing_off[executor] = now + self._policy.window_s
        self._update_overloaded(executor)
        return True

    def _end_backoff(self, executor: Executor) -> None:
        self._backing_off.pop(executor, None)
        self._update_overloaded(executor)

    def _set_suspected(self, executor: Executor, suspected: bool) -> None:
        executor.suspected = suspected
        self._update_overloaded(executor)

    def _update_overloaded(self, executor: Executor) -> None:
        limit = self._policy.max_recent_calls
        overloaded = (
            executor.suspected or executor in self._backing_off or bool(limit and executor.recent > limit)
        )
        if overloaded == executor.overloaded:
            return
        executor.overloaded = overloaded
        for function in executor.functions:
            self.functions[function].add(executor)
        if executor.free:
            self.free[executor.kind].add(executor)
        self._update_room(executor)
