"""Counts calls of functions and DAGs for the statistics that the management node expects.

By the wire contract, a DAG's call count is the number of its reported *gaps* (times between successive calls)
plus one. All counts start again after each report.
"""

from __future__ import annotations

import operator
from dataclasses import dataclass, field

from ray_sched.core.executors.executor import MAX_NAME
from ray_sched.wire import internal_pb2

MAX_NAMES = 10_000
"""Different names that are counted between two reports. Names come from clients."""


MAX_GAPS = 100_000
"""Gaps that are kept for one DAG between two reports."""


@dataclass
class ArrivalBatch:
    functions: dict[str, int] = field(default_factory=dict)
    dags: dict[str, list[float]] = field(default_factory=dict)
    """Seconds between successive calls of each DAG."""
    in_dags: dict[str, int] = field(default_factory=dict)
    """The part of `functions` that calls of DAGs have caused."""


class Arrivals:
    """Counts the calls of one Ingress."""

    def __init__(self) -> None:
        self._batch = ArrivalBatch()
        self._dag_calls: dict[tuple[str, ...], int] = {}
        """Numbers of DAG calls, by the functions of the DAG."""
        self._last_call: dict[str, float] = {}

    def on_function(self, name: str, calls: int = 1) -> None:
        functions = self._batch.functions
        if name in functions or (len(functions) < MAX_NAMES and len(name) <= MAX_NAME):
            functions[name] = functions.get(name, 0) + calls

    def on_dag(self, name: str, functions: tuple[str, ...], *times: float) -> None:
        """Count calls of a DAG, which came at these ascending times."""
        self._dag_calls[functions] = self._dag_calls.get(functions, 0) + len(times)
        dags = self._batch.dags
        if name not in dags and len(dags) >= MAX_NAMES:
            return
        gaps = dags.setdefault(name, [])
        if name in self._last_call:
            times = self._last_call[name], *times
        self._last_call[name] = times[-1]
        gaps += map(operator.sub, times[1 : 1 + MAX_GAPS - len(gaps)], times)

    def forget_dag(self, name: str) -> None:
        """Forget when a deleted DAG was last called."""
        self._last_call.pop(name, None)

    def take(self) -> ArrivalBatch | None:
        """Return the counts since the last call of this method; None if there were no calls."""
        for functions, calls in self._dag_calls.items():
            for function in functions:
                self.on_function(function, calls)
                self._batch.in_dags[function] = self._batch.in_dags.get(function, 0) + calls
        self._dag_calls.clear()
        if not (self._batch.functions or self._batch.dags):
            return None
        batch, self._batch = self._batch, ArrivalBatch()
        return batch


class PeriodStatistics:
    """The call counts of one reporting period.

    Without `one_shots`, only DAG calls count, because the management node pins functions by these numbers.
    """

    def __init__(self, *, one_shots: bool = True) -> None:
        self._one_shots = one_shots
        self._functions: dict[str, int] = {}
        self._dags: dict[str, list[float]] = {}

    def add(self, batch: ArrivalBatch) -> None:
        for name, count in (batch.functions if self._one_shots else batch.in_dags).items():
            if name in self._functions or len(self._functions) < MAX_NAMES:
                self._functions[name] = self._functions.get(name, 0) + count
        for name, gaps in batch.dags.items():
            if name in self._dags or len(self._dags) < MAX_NAMES:
                joined = self._dags.setdefault(name, [])
                joined += gaps[: MAX_GAPS - len(joined)]

    def report(self) -> internal_pb2.ExecutorStatistics:
        """Return the counts since the last report, as the management node expects them."""
        report = internal_pb2.ExecutorStatistics()
        for name, count in sorted(self._functions.items()):
            report.functions.add(name=name, call_count=count)
        for name, gaps in sorted(self._dags.items()):
            report.dags.add(name=name, interarrival=gaps, call_count=len(gaps) + 1)
        self._functions, self._dags = {}, {}
        return report
