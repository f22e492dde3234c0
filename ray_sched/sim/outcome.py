"""What a simulation counts, and the figures that follow from it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from ray_sched.core.executors.executor import Address


class SimulationResult:
    """Shares are from 0 to 1, or NaN. The attributes `all_...` count all calls; the others those after
    `warm_up_s`."""

    def __init__(self, executors: Iterable[Address], warm_up_s: float, duration_s: float) -> None:
        self._warm_up_s = warm_up_s
        self.duration_s = duration_s
        self.all_arrivals = self.all_completed = self.all_refused = 0
        self.all_in_flight = 0
        """Calls that had not ended when the simulation did."""
        self.arrivals = self.refused = 0
        self.makespan_s = math.nan
        """When the last result came."""
        self.hits = self.misses = 0
        self.labelled: set[Address] = set()
        """The executors on nodes with the scenario's label."""
        self._runs = self._labelled_runs = 0
        self.policy_errors = 0
        self.last_policy_error = ""
        self.latencies_s: list[float] = []
        """From request to result of each completed call."""
        self.scheduler_utilization = 0.0
        """The busy share of the busiest scheduler group."""
        self.timeline: Sequence[tuple[float, ...]] = ()
        """For each second the fields of `elastic.Moment`, if the cluster grows and shrinks."""
        self._busy_s = dict.fromkeys(executors, 0.0)
        self._overloaded: list[float] = []

    def on_arrival(self, time_s: float) -> None:
        self.all_arrivals += 1
        self.arrivals += time_s >= self._warm_up_s

    def on_refusal(self, arrived_s: float) -> None:
        self.all_refused += 1
        self.refused += arrived_s >= self._warm_up_s

    def on_result(self, arrived_s: float, now: float) -> None:
        self.all_completed += 1
        self.makespan_s = now
        if arrived_s >= self._warm_up_s:
            self.latencies_s.append(now - arrived_s)

    def on_run(self, address: Address, began_s: float, now: float, hits: int, misses: int) -> None:
        self._busy_s[address] += max(0.0, min(now, self.duration_s) - max(began_s, self._warm_up_s))
        if began_s >= self._warm_up_s:
            self.hits += hits
            self.misses += misses
            self._runs += 1
            self._labelled_runs += address in self.labelled

    def on_second(self, now: float, overloaded: float) -> None:
        """Record one second's sample: the share of executors that the first group considers overloaded."""
        if self._warm_up_s <= now < self.duration_s:
            self._overloaded.append(overloaded)

    def finish(self, in_flight: int, scheduler_busy_s: Iterable[float]) -> None:
        self.all_in_flight = in_flight
        self.latencies_s.sort()
        self.scheduler_utilization = max(scheduler_busy_s) / self.duration_s

    @property
    def completed(self) -> int:
        return len(self.latencies_s)

    @property
    def refused_share(self) -> float:
        return _ratio(self.refused, self.arrivals)

    @property
    def mean_s(self) -> float:
        return _ratio(math.fsum(self.latencies_s), len(self.latencies_s))

    def quantile_s(self, share: float) -> float:
        """Return the latency that this share of the completed calls does not exceed (nearest rank)."""
        if not self.latencies_s:
            return math.nan
        return self.latencies_s[max(0, math.ceil(share * len(self.latencies_s)) - 1)]

    @property
    def utilizations(self) -> list[float]:
        """The busy share of each executor while calls arrive."""
        return [busy_s / (self.duration_s - self._warm_up_s) for busy_s in self._busy_s.values()]

    @property
    def utilization(self) -> float:
        return _ratio(math.fsum(self.utilizations), len(self._busy_s))

    @property
    def hit_rate(self) -> float:
        return _ratio(self.hits, self.hits + self.misses)

    @property
    def labelled_share(self) -> float:
        """The share of runs on labelled nodes."""
        return _ratio(self._labelled_runs, self._runs) if self.labelled else math.nan

    @property
    def left_out(self) -> float:
        """The mean share of overloaded executors."""
        return _ratio(math.fsum(self._overloaded), len(self._overloaded))


def _ratio(part: float, whole: float) -> float:
    return part / whole if whole else math.nan
