"""The load that an executor reports to schedulers, and when it reports it.

A *run* is a call that the executor was sent. A call's *depth* is how deeply it is nested in other calls.
"""

from __future__ import annotations

from collections import deque
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Final

from ray_sched.core.executors.availability import FAILURES_IN_A_ROW, LONG_US
from ray_sched.wire import internal_pb2 as internal

REPORT_S: Final = 0.0005
"""A report is due after this much run time: half of what a scheduler sends ahead."""
REPEATS_S: Final = (0.1, 1.0)
"""An idle executor repeats its report after these times, in case one was lost."""
LATE_S: Final = 0.05
"""A function is late if it takes this much longer than usual."""
WITHDRAWN_US: Final = 10_000
"""Replaces a shorter estimate that was wrong. Such calls are sent singly, but still count as short."""
CHANGE: Final = 1.5
"""A run time is reported again when it has changed by this factor."""
KEPT: Final = 0.8
"""The weight of the old value in the moving average of a function's run time."""
OVERHEAD_US: Final = 1.0
"""An amount that is added to each run time, so that none is 0."""
FUNCTIONS: Final = 10_000
FOR_READER: Final = -1
"""The pseudo depth in `waits` of a generator that is blocked by a slow reader. It lets any call run."""
MAX_CACHE_EVENTS: Final = 256
"""A status has only this many of the latest events. The periodic list of cached keys corrects the rest."""
MAX_KEY_LENGTH: Final = 1024
"""Longer keys get no cache event, so that a status stays small. They are never cached."""
MAX_FETCH_US: Final = (1 << 32) - 1
CACHE_COUNTS: Final = ("cache_hits", "cache_misses", "fetched_bytes")
"""The names of the counters in an executor's status, and of their metrics."""


class Utilization:
    def __init__(self, now: float) -> None:
        self._since = now
        self._ended_s = self._taken_s = 0.0
        """The total busy time of finished work, and the busy time that `take` has already reported."""
        self._began: float | None = None

    def begin(self, now: float) -> None:
        self._began = now

    def end(self, now: float) -> None:
        if self._began is not None:
            self._ended_s, self._began = self._ended_s + now - self._began, None

    @property
    def working(self) -> bool:
        return self._began is not None

    def take(self, now: float) -> float:
        """Return the busy share (0 to 1) since the last call, including work that is not finished."""
        total_s, began = self._ended_s, self._began
        total_s += 0.0 if began is None else now - began
        busy_s, period_s = total_s - self._taken_s, now - self._since
        self._since, self._taken_s = now, total_s
        return min(1.0, max(0.0, busy_s / period_s)) if period_s > 0 else 0.0


class CacheLog:
    """An executor's use of its node's cache: events for the schedulers, and counters.

    It is thread-safe if it gets a lock.
    """

    def __init__(self, lock: AbstractContextManager[object] | None = None) -> None:
        self.events = deque[internal.CacheEvent](maxlen=MAX_CACHE_EVENTS)
        """The events for the next status."""
        self.counts = dict.fromkeys(CACHE_COUNTS, 0)
        """The totals for large inputs."""
        self._counting = lock or nullcontext()

    def fetched(self, key: str, seconds: float, *, is_cached: bool, size: int = 0) -> None:
        """Report that an input of `size` bytes was fetched, and whether the node has it now."""
        if len(key) <= MAX_KEY_LENGTH:
            fetch_us = min(round(1e6 * seconds), MAX_FETCH_US)
            self.events.append(
                internal.CacheEvent(key=key, is_cached=is_cached, fetch_us=fetch_us, size=size)
            )

    def evicted(self, key: str) -> None:
        """Report that the node no longer has the value of a store key."""
        self.events.append(internal.CacheEvent(key=key))

    def count_hit(self) -> None:
        with self._counting:
            self.counts["cache_hits"] += 1

    def count_miss(self, fetched_bytes: int) -> None:
        with self._counting:
            self.counts["cache_misses"] += 1
            self.counts["fetched_bytes"] += fetched_bytes


@dataclass(slots=True)
class _RunTime:
    """How long a function usually runs. It is reported again when that leaves the two bounds."""

    usual_us: float
    is_first: bool = True
    """True if the function has run only once."""
    least_us: float = 0.0
    most_us: float = 0.0


_UNKNOWN: Final = _RunTime(LONG_US)


class ExecutorLoad:
    def __init__(self, cache: CacheLog | None = None) -> None:
        self.waits: list[int] = []
        """The depths of the calls whose functions wait for other calls, or `FOR_READER`."""
        self.required_depth = 0
        """The least depth of new calls that `require_depth` has set."""
        self._required: dict[object, int] = {}
        self.is_late = False
        """True if a function takes much longer than usual."""
        self.cache = cache or CacheLog()
        self._run_times: dict[str, _RunTime] = {}
        self._unreported: dict[str, _RunTime] = {}
        self._unreported_s = 0.0
        self._failed = range(0)
        """The numbers of the latest runs that have failed in a row."""
        self.due_at: float | None = None
        self.is_due = False
        """True if a run has made a report due."""
        self._repeats = len(REPEATS_S)
        """How many of the `REPEATS_S` have been planned since the last run."""

    @property
    def least_depth(self) -> int:
        """How deep a call must be to run now."""
        return max(max(self.waits) + 1, self.required_depth) if self.waits else self.required_depth

    def require_depth(self, part: object, depth: int) -> None:
        """Take no calls below `depth`, until the component named `part` sets another depth."""
        self._required[part] = depth
        self.required_depth = max(self._required.values())

    def usual_s(self, function: str) -> float:
        return self._run_times.get(function, _UNKNOWN).usual_us / 1e6

    def late_after_s(self, function: str, calls: int = 1) -> float:
        """Return the run time after which the calls behind a function go back to their Ingress."""
        usual_s = self.usual_s(function)
        # a new or long function gets no extra time
        return LATE_S + (calls * usual_s if usual_s < LONG_US / 1e6 else 0.0)

    def ran(self, function: str, seconds: float, now: float, calls: int = 1) -> None:
        """Count `calls` successful runs of a function, which have taken `seconds` together."""
        self._unreported_s += seconds
        run_us = min(1e6 * seconds / calls + OVERHEAD_US, LONG_US)
        time = self._run_times.get(function)
        if time is None or time.is_first:
            time = self._begin(function, run_us)
        time.usual_us *= (run_us / time.usual_us) ** (1 - KEPT**calls)
        if not time.least_us <= time.usual_us <= time.most_us:
            self._unreported[function] = time
        self._repeats = 0
        if self._unreported_s >= REPORT_S or self._unreported:
            self.due_at, self.is_due = now, True

    def failed(self, number: int, now: float) -> bool:
        """Count a failed run. Return whether the queued calls go back, because this executor may be broken.

        A failure is no sample of the run time. It is often fast, and would earn the executor more calls.
        """
        self._failed = range(self._failed.start if number == self._failed.stop else number, number + 1)
        self._repeats = 0
        self.due_at, self.is_due = now, True
        return len(self._failed) % FAILURES_IN_A_ROW == 0

    def withdraw(self, function: str) -> None:
        """Report that a function is no longer known to be tiny, because calls behind it are overdue."""
        time = self._unreported[function] = self._run_times.setdefault(function, _RunTime(LONG_US))
        time.usual_us = max(time.usual_us, WITHDRAWN_US)

    def _begin(self, function: str, run_us: float) -> _RunTime:
        """Return the estimate after a function's first or second run.

        It is the shorter of the two, because the first run may have imported modules.
        """
        if (time := self._run_times.get(function)) is not None:
            time.usual_us, time.is_first = min(time.usual_us, run_us), False
            return time
        if len(self._run_times) >= FUNCTIONS:
            self._run_times.clear()
        return self._run_times.setdefault(function, _RunTime(run_us))

    def forget_reported(self) -> None:
        """Report all run times again, in case a scheduler was restarted."""
        for time in [*self._run_times.values()]:
            time.most_us = 0.0

    @property
    def state(self) -> tuple[object, ...]:
        """The values that `fill_state` reads. While they are unchanged, its last result can be reused."""
        return self.waits[:], self.required_depth, self.is_late

    def fill_state(self, status: internal.ThreadStatus) -> None:
        """Put the part of the load into a status that rarely changes."""
        status.least_depth = self.least_depth
        if self.waits and not status.least_depth:
            status.least_depth, status.takes_any = 1, True
        status.is_late = self.is_late

    def take_runs(self, open_runs: int, now: float) -> bytes:
        """Return a status with the number of runs, new run times and cache events. Plan the next report."""
        fields = (
            self._serialized_runs(open_runs) if open_runs or self._unreported or self.cache.events else b""
        )
        self._unreported_s, self.is_due = 0.0, False
        if open_runs or self._repeats == len(REPEATS_S):
            self.due_at = None
        else:
            self.due_at = now + REPEATS_S[self._repeats]
            self._repeats += 1
        return fields

    def _serialized_runs(self, open_runs: int) -> bytes:
        status, run_times, self._unreported = internal.ThreadStatus(open=open_runs), self._unreported, {}
        for name, time in run_times.items():
            run_us = round(time.usual_us)
            status.run_times.add(function=name, microseconds=run_us, is_first=time.is_first)
            time.least_us, time.most_us = run_us / CHANGE, run_us * CHANGE
        if events := self.cache.events:  # other threads may append meanwhile
            status.cache_events.extend([events.popleft() for _ in range(len(events))])
        return status.SerializeToString()
