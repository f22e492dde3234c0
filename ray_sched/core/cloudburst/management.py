"""What an executor reports to Cloudburst's management node.

That node adds up statistics for 5 to 6 s, and then looks up each function with run times in the latest
statuses. It ends if none lists the function. Native executors also run functions that are not pinned, and go
on after an unpin. So:

- Run times are reported only for a pinned function that an earlier status has listed. Statuses and statistics
  have a connection each, and may overtake each other.
- Statuses go on listing a function until the node has used its run times.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ray_sched.wire import internal_pb2 as internal

MAX_NAMES: Final = 1000
"""Functions, and DAGs, in one report. Callers choose the names."""
MAX_RUNTIMES: Final = 1000
"""Run times of each function and DAG in one report. The node needs only their mean."""
USED_AFTER_S: Final = 7.5
"""By then the node has used the run times of a report."""
MAX_UTILIZATION: Final = 0.9
"""The node ends with a TypeError if an executor that holds a function reports more."""


class ManagementReports:
    def __init__(self, ip: str, tid: int, type: internal.ExecutorType) -> None:
        self._identity = internal.ThreadStatus(ip=ip, tid=tid, type=type)
        self._pinned: Sequence[str] = ()
        """The functions that were pinned at the last report."""
        self._reported_at: dict[str, float] = {}
        """When run times of each function were last reported."""
        self._functions: dict[str, list[float]] = {}
        self._dags: dict[str, list[float]] = {}

    def function_ran(self, name: str, runtime_s: float) -> None:
        _add(self._functions, name, runtime_s)

    def dag_ended(self, name: str, runtime_s: float) -> None:
        _add(self._dags, name, runtime_s)

    def take(
        self, pinned: Sequence[str], utilization: float, running: bool, now: float
    ) -> tuple[internal.ThreadStatus, internal.ExecutorStatistics]:
        """Return the status, and the statistics since the last call."""
        pinned = pinned if running else ()  # the node forgets the statuses of executors that depart
        statistics = internal.ExecutorStatistics()
        self._functions = {name: self._functions[name] for name in pinned if name in self._functions}
        for name in self._pinned:
            if times := self._functions.pop(name, None):
                statistics.functions.add(name=name, call_count=len(times), runtime=times)
                self._reported_at[name] = now
        for name, times in self._dags.items():
            statistics.dags.add(name=name, runtimes=times)
        self._pinned, self._dags = pinned, {}
        self._reported_at = {name: at for name, at in self._reported_at.items() if now - at < USED_AFTER_S}
        status = internal.ThreadStatus(
            functions=dict.fromkeys([*pinned, *self._reported_at]),
            utilization=min(utilization, MAX_UTILIZATION),
            running=running,
        )
        status.MergeFrom(self._identity)
        return status, statistics


def _add(times: dict[str, list[float]], name: str, runtime_s: float) -> None:
    if name in times or len(times) < MAX_NAMES:
        runtimes = times.setdefault(name, [])
        if len(runtimes) < MAX_RUNTIMES:
            runtimes.append(runtime_s)
