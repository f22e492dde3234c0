"""Which executors may get a call.

- Executors of ray_sched report their load. They have capacity while their unfinished runs take less than
  `CAPACITY_US` and a round trip to them: an idle executor always does, a busy one if its runs are known to be
  short. While more calls wait than there are executors, one also has capacity when a longer run should end
  within that time, or within a tenth of its usual time.
- Executors of Cloudburst report no load. They are free for a one-shot call while they hold no
  function (without a management node always). After the call they are free again with their next status.
  They restart after an unpin, and are not free until then.
- An overloaded executor is left out while others are available. It reported more than
  `policy.max_utilization` within `policy.window_s`, was sent more than `policy.max_recent_calls` within that
  time, or is suspected because messages to it could not be sent.

A call's *depth* is its level of nesting: 0 if a program made it, 1 if a function of depth 0 did, and so on.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from typing import Final

from ray_sched.config import Config
from ray_sched.core.executors.executor import MAX_NAME, Address, Executor
from ray_sched.core.executors.executor_pool import ExecutorPool, IndexedSet
from ray_sched.core.generated_names import without_version
from ray_sched.wire import internal_pb2 as internal

PERIODS: Final = 10
"""The number of periods into which `policy.window_s` is divided, to count calls."""

CAPACITY_US: Final = 1000
"""Run time, in microseconds, that may be in flight to one executor. With more, calls would wait at one
executor while others are idle; with less, executors would wait for the next report to arrive here."""

AHEAD_DIVISOR: Final = 10
"""The next call is sent in the last tenth of a long run. Run times are not known exactly, and many executors
may need a call at the same moment."""

RESERVED_CAPACITY_US: Final = 5000
"""Replaces `CAPACITY_US` for the executor that is reserved for short calls.

It is larger, because on the other executors these calls may get behind long ones.
"""

BLOCK_US: Final = 20_000
"""The run time to aim at for a block of a map. A block costs the Ingress as much as a single call."""

OVERDUE_US: Final = 3 * BLOCK_US
"""An executor returns the calls that have waited there for this time, because their estimate was wrong."""

FAILURES_IN_A_ROW: Final = 5
"""After so many, an executor returns its queued calls, and is a suspect: see `core/scheduling/health.py`."""

LONG_US: Final = 1_000_000
"""The longest run time that executors report, and the assumed run time of a function that never ran."""

YIELD_S: Final = 5.0
"""An executor takes all calls again if the Policy has not asked it to yield for this time."""

MAX_ROUND_TRIP_US: Final = 100_000

RUN_TIMES_KEPT: Final = 100_000
"""The most functions whose run time is remembered. Callers choose the names, so this needs a limit."""


def load_us(executor: Executor) -> int:
    """Return the expected time until an executor has finished its work."""
    unknown_us = (executor.foreign_runs + executor.others) * LONG_US
    waiting_us = CAPACITY_US if executor.least_depth else 0  # the waiting function will go on
    return executor.left_us + unknown_us + waiting_us


class _RunTimes(dict[str, int]):
    """Microseconds by function. A new version, as in a sweep, starts with the run time of the latest one."""

    def __missing__(self, function: str) -> int:
        return self.get(without_version(function), LONG_US)


class Availability:
    """The pools of executors that may get a call. `ExecutorTable` adds which executors exist."""

    def __init__(self, config: Config, places_calls: bool) -> None:
        """Without `places_calls`, the table serves pins only.

        Then native executors are `free` like Cloudburst ones.
        """
        self._places_calls = places_calls
        self._policy = config.policy
        self.limits_calls = bool(config.policy.max_recent_calls)
        self._is_standalone = config.standalone
        self.executors: dict[Address, Executor] = {}
        self.native: set[Address] = set()
        """The executors that take runs."""
        self.cloudburst: set[Address] = set()
        """All other executors. Some may be native, but have not reported that yet."""
        self.functions: dict[str, ExecutorPool] = {}
        self.free = defaultdict[str, ExecutorPool](ExecutorPool)
        """Executors that report no load and can take a one-shot call, by kind."""
        self.free_or_booked = defaultdict[str, ExecutorPool](ExecutorPool)
        """The same, and those that can take one after their present call."""
        self.with_capacity = defaultdict[str, ExecutorPool](ExecutorPool)
        """Executors that report their load and have capacity, by kind."""
        self.reporting = defaultdict[str, IndexedSet](IndexedSet)
        """The executors that report their load, by kind."""
        self.nodes = defaultdict[str, dict[str, list[Executor]]](dict)
        """The same executors, by kind and node."""
        self.last_executors: dict[str, Executor] = {}
        """The executor that got each function or chain last. It has the code."""
        self.limited_capacity: dict[Executor, None] = {}
        """Executors with capacity only for calls of `Executor.least_depth` or deeper, and reserved ones."""
        self.run_us = _RunTimes()
        """Usual run time of each function, in microseconds."""
        # Dictionaries keep their order, so that the same events lead to the same picks.
        self._recent_calls: deque[dict[Executor, int]] = deque(defaultdict(int) for _ in range(PERIODS))
        """Calls that each executor was sent, by period. The last period is the current one."""
        self._period_began = 0.0
        self._backing_off: dict[Executor, float] = {}
        """Until when executors are left out because of their utilization."""
        self._yielding: dict[Executor, float] = {}
        """Until when executors get only nested calls, so that they can leave."""
        self.reported_at: dict[str, float] = {}
        """When an executor of each kind reported its load last."""
        self.ahead: Final[list[tuple[float, int, Executor]]] = []
        """A heap of `Executor.ahead_at`."""
        self._order = itertools.count()

    # --- executors that report their load ---

    def add_runs(
        self, executor: Executor, run_us: int, runs: int, now: float, is_batch: bool = False
    ) -> None:
        """Count runs that are sent to an executor."""
        executor.was_idle, executor.sent_at = not executor.runs, now
        executor.runs.extend((run_us,) * runs)
        executor.left_us += run_us * runs
        if is_batch:
            executor.batch_runs = len(executor.runs)
        if executor.left_us >= CAPACITY_US + executor.round_trip_us:  # else its capacity stays as it is
            self._plan_ahead(executor, now + executor.round_trip_us / 1e6 if executor.was_idle else math.inf)

    def on_load(self, address: Address, status: internal.ThreadStatus, unfinished: int, now: float) -> None:
        """Process the load in a status of an executor's actor. For `unfinished` see `on_runs`.

        The load is a complete state, so the next status makes up for a lost one.
        """
        executor = self.executors.get(address)
        if executor is None or not executor.takes_runs or not (status.running or status.serves_ours):
            return
        self.reported_at[executor.kind] = now
        if not executor.reports:
            self.reporting[executor.kind].add(executor)
            self.nodes[executor.kind].setdefault(executor.ip, []).append(executor)
        executor.reports = True
        executor.utilization, executor.memory_bytes = status.busy, status.memory_bytes
        self.on_process_load(executor, status, unfinished, now)

    def on_process_load(
        self, executor: Executor, status: internal.ThreadStatus, unfinished: int, now: float
    ) -> None:
        """Process the part of the load that each process of an executor can change: see `merge_load`."""
        executor.reported_depth, executor.takes_any = status.least_depth, status.takes_any
        executor.least_depth = status.least_depth or int(executor in self._yielding)
        executor.is_late, executor.foreign_runs = status.is_late, status.foreign_runs
        self.on_runs(executor, status, unfinished, now)
        self._update_capacity(executor)

    def skip_round_trip(self, executor: Executor) -> None:
        """Do not measure the round trip of the run that an executor was sent last."""
        executor.was_idle = False

    def on_runs(self, executor: Executor, status: internal.ThreadStatus, unfinished: int, now: float) -> None:
        """Process the part of the load that changes with each run.

        `unfinished` counts the open runs of all the executor's processes, and those on their way.
        """
        executor.last_seen = now
        for run in status.run_times[:]:
            if len(run.function) <= MAX_NAME and not (
                run.is_first and without_version(run.function) in self.run_us
            ):
                self.set_run_time(run.function, run.microseconds)
        runs = executor.runs
        if executor.was_idle and unfinished == status.open:  # the run has arrived at this process
            executor.was_idle, known_us = False, executor.round_trip_us
            measured_us = int((now - executor.sent_at) * 1e6) - status.last_run_age_us
            most_us = known_us * 9 // 8 + 1 if known_us else MAX_ROUND_TRIP_US
            executor.round_trip_us = max(1, min(measured_us, most_us, MAX_ROUND_TRIP_US))
        if len(runs) <= unfinished:
            executor.others = unfinished - len(runs)
            self._update_capacity(executor)
            return
        if executor.batch_runs:
            executor.batch_runs = max(0, executor.batch_runs - len(runs) + unfinished)
        executor.left_us -= sum(map(deque.popleft, itertools.repeat(runs, len(runs) - unfinished)))
        if not executor.has_capacity or executor.left_us >= CAPACITY_US or executor.ahead_at < math.inf:
            executor.others = 0
            self._plan_ahead(executor, now)

    def look_ahead(self, now: float, has_next_call: Callable[[Executor], bool]) -> None:
        """Give capacity to the executors whose runs should end soon, if their next call is certain."""
        while self.ahead and self.ahead[0][0] <= now:
            at, _, executor = heapq.heappop(self.ahead)
            if executor.ahead_at == at and has_next_call(executor):
                executor.is_ahead = True
                self._update_capacity(executor)

    def capacity_us(self, executor: Executor) -> int:
        """Return how much more work an executor has capacity for."""
        capacity_us = RESERVED_CAPACITY_US if executor.is_reserved else CAPACITY_US
        return capacity_us + executor.round_trip_us - executor.left_us

    def _plan_ahead(self, executor: Executor, began: float) -> None:
        """Compute `ahead_at`, when a busy executor needs its next run.

        Its present runs started at `began`.
        """
        executor.is_ahead, executor.ahead_at = False, math.inf
        may_be_full = CAPACITY_US <= executor.left_us < LONG_US
        if may_be_full and began < math.inf and (missing_us := -self.capacity_us(executor)) >= 0:
            earlier_us = max(0, min(executor.runs[-1] // AHEAD_DIVISOR, OVERDUE_US // 2) - CAPACITY_US)
            executor.ahead_at = began + (missing_us - earlier_us) / 1e6
            heapq.heappush(self.ahead, (executor.ahead_at, next(self._order), executor))
        self._update_capacity(executor)

    def usual_us(self, function: str) -> int:
        return self.run_us[function]

    def work_us(self, functions: Iterable[str]) -> int:
        """Return the expected run time of these functions. One that has never run counts as long."""
        return sum(map(self.run_us.__getitem__, functions))

    def set_last_executor(self, name: str, executor: Executor) -> None:
        if len(self.last_executors) >= RUN_TIMES_KEPT:
            self.last_executors.clear()
        self.last_executors[name] = executor

    def set_run_time(self, function: str, run_us: int) -> None:
        if len(self.run_us) >= RUN_TIMES_KEPT:  # executors report the times of functions in use again
            self.run_us.clear()
        self.run_us[function] = self.run_us[without_version(function)] = run_us

    def set_reserved(self, executor: Executor, is_reserved: bool) -> None:
        executor.is_reserved = is_reserved
        self._update_capacity(executor)

    def let_finish(self, executor: Executor, now: float) -> None:
        """Send an executor only nested calls for a while. Its functions may need these to end."""
        self._yielding[executor] = now + YIELD_S
        executor.least_depth = executor.reported_depth or 1
        self._update_capacity(executor)

    def _update_capacity(self, executor: Executor) -> None:
        executor.can_run = can_run = (
            executor.reports
            and not executor.overloaded
            and not executor.others
            and not executor.is_late
            and (executor.left_us < CAPACITY_US or executor.is_ahead or self.capacity_us(executor) > 0)
        )
        has_capacity = can_run and not executor.least_depth and not executor.is_reserved
        if has_capacity != executor.has_capacity:
            executor.has_capacity = has_capacity
            if has_capacity:
                self.with_capacity[executor.kind].add(executor)
            else:
                self.with_capacity[executor.kind].discard(executor)
        if can_run and not has_capacity:
            self.limited_capacity[executor] = None
        elif self.limited_capacity:
            self.limited_capacity.pop(executor, None)

    def _forget_load(self, executor: Executor) -> None:
        if executor in self.reporting[executor.kind]:
            self.reporting[executor.kind].discard(executor)
            nodes = self.nodes[executor.kind]
            nodes[executor.ip].remove(executor)
            if not nodes[executor.ip]:
                del nodes[executor.ip]
        executor.reports = executor.is_ahead = executor.is_late = executor.was_idle = False
        executor.left_us = executor.others = executor.least_depth = executor.batch_runs = 0
        executor.takes_any, executor.foreign_runs = False, 0
        executor.reported_depth = 0
        executor.runs.clear()
        self._update_capacity(executor)

    # --- executors that report no load ---

    def for_one_shots(self, kind: str) -> list[Executor]:
        """Return the native and Cloudburst executors that can run single functions, however busy they are."""
        return [
            executor
            for executor in self.executors.values()
            if executor.kind == kind
            and (executor.takes_runs or self._is_standalone or not executor.functions)
        ]

    def book(self, executor: Executor, now: float, function: str = "") -> None:
        """Send the executor no further one-shot call until its next status."""
        executor.free, executor.is_booked = False, True
        executor.sent_at, executor.booked_for = now, function
        self.free[executor.kind].discard(executor)

    def _measure_one_shot(self, executor: Executor, now: float) -> None:
        """Take the time until a booked executor's status for its function's run time.

        The status may be a periodic one. So the exact times of native executors are not replaced.
        """
        if executor.is_booked and executor.booked_for and not self.native:
            self.set_run_time(executor.booked_for, min(LONG_US, int((now - executor.sent_at) * 1e6)))

    def is_booked(self, address: Address) -> bool:
        executor = self.executors.get(address)
        return executor is not None and executor.is_booked and self._is_free(executor)

    def _is_free(self, executor: Executor) -> bool:
        # Executors that are only known from other schedulers may be gone.
        is_by_load = executor.takes_runs and self._places_calls
        is_able = self._is_standalone or not executor.functions
        is_restarting = executor.unpinned or executor.kept_for_pin_until
        return executor.reported and is_able and not is_by_load and not is_restarting

    def _update_free(self, executor: Executor) -> None:
        self._set_free(executor, self._is_free(executor))

    def _set_free(self, executor: Executor, free: bool) -> None:
        executor.free, executor.is_booked = free, False
        for pool in self.free[executor.kind], self.free_or_booked[executor.kind]:
            (pool.add if free else pool.discard)(executor)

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
        """Leave out an executor that could not be sent a message.

        This lasts until its next status. If its send queue is `full`, it lasts until `relieve`.
        """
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
        for executor in [e for e, until in self._yielding.items() if now >= until]:
            del self._yielding[executor]
            executor.least_depth = executor.reported_depth
            self._update_capacity(executor)

    def _back_off(self, executor: Executor, now: float) -> bool:
        """Leave a busy executor out for `policy.window_s`.

        A function's only executor is not left out. Then return False.
        """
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
        for pool in self.free[executor.kind], self.free_or_booked[executor.kind]:
            if executor in pool:
                pool.add(executor)
        self._update_capacity(executor)
