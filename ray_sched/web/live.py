"""The live overview of the page: the state of the group, and its latest rates and times.

The Web actor asks the others only while a page is open. The Ingress sends a sample of the calls that have
ended, and executors send samples of their runs. A serial number shows how many calls or runs each sample
stands for. The rates of functions come from the counters of the Ingress, since a sample misses rare ones.
"""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final

from ray_sched.cluster import names
from ray_sched.core.catalog.registry import GENERATED_MARK, arguments_of
from ray_sched.errors import NotRunningError
from ray_sched.observe.metrics import REFUSED
from ray_sched.observe.node_caches import node_caches
from ray_sched.runtime.remote_errors import title
from ray_sched.web.group_view import GroupView

RATE_S: Final = 5.0
"""Rates are averages over about this time, so that they follow the load."""
WINDOW_S: Final = 60
"""The time window for percentiles, which need more calls than rates do."""
_SHORTEST_S: Final = 0.01
_IDLE_S: Final = 5.0
"""After a longer interval the statistics begin anew."""
_RUNS: Final = 300
"""The most runs that all executors together send for one report."""
_SHOWN: Final = 500
"""The most registered functions that are shown without a call in the last minute."""
_NO_RUNS: Final = {"done": 0, "waiting": 0, "failed": 0}

SignaturesOf = Callable[[Iterable[str]], Mapping[str, dict[str, Any]]]


class Window:
    """Counts what has ended in the last minute. `at` is a time in Unix seconds."""

    def __init__(self) -> None:
        self._counts: list[tuple[float, float, float]] = []
        self._times: list[tuple[float, float, float]] = []

    @property
    def is_empty(self) -> bool:
        return not (self._counts or self._times)

    def count(self, at: float, calls: float, errors: float) -> None:
        self._counts.append((at, calls, errors))

    def add_time(self, at: float, took_ms: float, weight: float) -> None:
        """Add a time that stands for `weight` calls."""
        self._times.append((at, took_ms, weight))

    def rates(self, now: float, since: float) -> dict[str, float]:
        """Return the rates after `since`, and the times of the last minute. Forget what is older."""
        self._counts = [each for each in self._counts if each[0] > since]
        self._times = [each for each in self._times if each[0] > now - WINDOW_S]
        span_s = max(now - since, _SHORTEST_S)
        times = sorted(each[1:] for each in self._times)
        weights = sum(weight for _, weight in times)
        return {
            "calls_per_s": round(sum(calls for _, calls, _ in self._counts) / span_s, 3),
            "errors_per_s": round(sum(errors for _, _, errors in self._counts) / span_s, 3),
            "mean_ms": round(sum(took_ms * weight / weights for took_ms, weight in times), 3),
            "p50_ms": round(percentile(times, 0.5), 3),
            "p99_ms": round(percentile(times, 0.99), 3),
        }


def percentile(times: Sequence[tuple[float, float]], share: float) -> float:
    """Return the value below which this share of the weights lies; 0 if there are none. `times` is sorted."""
    left = share * sum(weight for _, weight in times)
    for value, weight in times:
        left -= weight
        if left <= 0:
            return value
    return times[-1][0] if times else 0.0


class Live:
    """Builds the reports of the overview. Only one thread at a time may use it."""

    def __init__(self, view: GroupView, signatures_of: SignaturesOf) -> None:
        self._view = view
        self._signatures_of = signatures_of
        self._reset(0.0)

    def _reset(self, now: float) -> None:
        self._at = 0.0
        self._since = now - RATE_S
        """The start of the time over which the rates are averaged."""
        self._reported_at: deque[float] = deque()
        self._counted: tuple[int, Mapping[str, Mapping[str, int]]] = 0, {}
        """The process of the Ingress, and its counts of each function."""
        self._all = Window()
        self._functions: dict[str, Window] = defaultdict(Window)
        self._dags: dict[str, Window] = defaultdict(Window)
        self._ended = 0, 0
        """The process of the Ingress, and how many calls had ended there."""
        self._seen: dict[str, tuple[int, int]] = {}
        """For each executor its process, and the number of its latest run."""
        self._refused: int | None = None

    def report(self) -> dict[str, Any]:
        """Return the overview. To be called about once a second. Raises NotRunningError."""
        now = time.time()
        if now - self._at > _IDLE_S:
            self._reset(now)
        status = self._view.status()
        with contextlib.suppress(KeyError, NotRunningError):  # the Ingress restarts
            self._take_calls(status[names.INGRESS]["pid"], now)
        self._take_runs(status, now)
        self._take_refusals(status, now)
        self._move_start(now)
        self._at = now
        return self._described(status, now)

    def _move_start(self, now: float) -> None:
        """Advance the start of the time window for rates.

        It is aligned with an earlier report, because each report counts the calls since the previous one.
        """
        self._reported_at.append(now)
        self._since = max(self._since, min(now - RATE_S, self._reported_at[0]))
        while len(self._reported_at) > 1 and self._reported_at[1] <= now - RATE_S:
            self._reported_at.popleft()
            self._since = self._reported_at[0]

    def _take_calls(self, pid: int, now: float) -> None:
        is_known = pid == self._ended[0]
        before = self._ended[1] if is_known else 0
        number, calls = self._view.ended_calls(before)
        sampled = sum(call.items for call in calls)
        if calls and not self._at and number > sampled:  # there were more, which are not counted
            self._since = max(self._since, min(now, *(call.ended_at for call in calls)))
        for call in calls:
            is_refused = call.ended_at == call.came_at  # `_take_refusals` counts it
            if (is_known or call.ended_at >= self._at) and not is_refused:
                weight = call.items * ((number - before) / sampled if is_known else 1.0)
                at = min(call.ended_at, now)
                for window in [self._all, self._dags[call.name]] if call.is_dag else [self._all]:
                    window.count(at, weight, weight * (call.state == "failed"))
                    window.add_time(at, (call.ended_at - call.came_at) * 1000, weight)
        self._ended = pid, number

    def _take_counts(self, ingress: Mapping[str, Any], now: float) -> Collection[str]:
        """Count the runs since the last report exactly. Return the functions for which that was possible."""
        pid, before = self._counted
        self._counted = ingress.get("pid", 0), ingress.get("calls_by_function", {})
        if pid != self._counted[0]:
            return ()
        for name, counts in self._counted[1].items():
            done, failed = (max(0, counts[of] - before.get(name, _NO_RUNS)[of]) for of in ("done", "failed"))
            if done or failed:
                self._functions[name].count(now, done + failed, failed)
        return self._counted[1].keys()

    def _take_runs(self, status: Mapping[str, Any], now: float) -> None:
        counted = self._take_counts(status.get(names.INGRESS, {}), now)
        numbers = {}
        for role, answer in status.items():
            if names.is_executor(role):
                pid, number = self._seen.get(role, (0, 0))
                numbers[role] = number if pid == answer["pid"] else 0
        most = max(20, _RUNS // max(1, len(numbers)))
        found = self._view.runs_after(numbers, most)
        for role, runs in found.items():
            if not self._at and len(runs) == most:  # there were more, which are not counted
                self._since = max(self._since, min(runs[0].began_unix_s + runs[0].run_s, now))
            is_known = runs and role in self._seen
            weight = (runs[-1].number - numbers[role]) / len(runs) if is_known else 1.0
            for run in runs:
                name, at = title(run.function), min(run.began_unix_s + run.run_s, now)
                if name and at > now - WINDOW_S:
                    self._functions[name].add_time(at, run.run_s * 1000, weight)
                    if name not in counted:
                        self._functions[name].count(at, weight, weight * bool(run.error))
            self._seen[role] = status[role]["pid"], runs[-1].number if runs else numbers[role]

    def _take_refusals(self, status: Mapping[str, Any], now: float) -> None:
        if names.INGRESS not in status:
            return
        counts = status[names.INGRESS].get("counts", {})
        refused = sum(number for name, number in counts.items() if name.startswith(REFUSED))
        if self._refused is not None and refused > self._refused:
            self._all.count(now, 0, refused - self._refused)
        self._refused = refused

    def _described(self, status: Mapping[str, Any], now: float) -> dict[str, Any]:
        scheduler, ingress, policy = (
            status.get(role, {}) for role in (names.SCHEDULER, names.INGRESS, names.POLICY)
        )
        primary = self._view.status_of_primary() or status
        registered = [name for name in scheduler.get("functions", []) if GENERATED_MARK not in name]
        counts = ingress.get("calls_by_function", {})
        functions = dict.fromkeys([*self._functions, *counts, *registered[:_SHOWN]])
        dags, callable_ones = scheduler.get("dags", {}), set(registered)
        signatures = self._signatures_of([*functions, *map(arguments_of, dags)])
        return {
            "time": now,
            "group": self._view.name,
            "members": status.get(names.GOSSIP, {}).get("members", []),
            "queue": {
                "calls": ingress.get("waiting_calls", 0),
                "oldest_s": ingress.get("oldest_waiting_s", 0.0),
                "retrying": ingress.get("retrying_calls", 0),
                "held": sum(ingress.get("waiting_by_program", {}).values()) - ingress.get("waiting_calls", 0),
            },
            **{name: ingress.get(name, []) for name in ("maps", "results", "outliers", "nodes")},
            **{name: primary.get(names.INGRESS, {}).get(name, []) for name in ("pauses", "limits", "locks")},
            "caches": node_caches(status.values()),
            "rates": self._all.rates(now, self._since),
            "executors": [
                _executor(executor, status.get(names.executor_role(executor["ip"], executor["tid"]), {}))
                for executor in ingress.get("executors", [])
            ],
            "apps": primary.get(names.SCHEDULER, {}).get("apps", []),
            "supply": policy.get("supply", {}),
            "functions": [
                {"name": name, "signature": signatures.get(name, {}).get("text", "")}
                | {"is_callable": name in callable_ones}
                | counts.get(name, _NO_RUNS)
                | self._rates(self._functions, name, now)
                for name in functions
            ],
            "dags": [
                {"name": name, "functions": dag["functions"], "links": dag["connections"]}
                | {"signature": signatures.get(arguments_of(name), {}).get("text", "")}
                | {"pinned_on": _pinned_on(name, dag["functions"], policy.get("executors", []))}
                | self._rates(self._dags, name, now)
                for name, dag in dags.items()
            ],
        }

    def _rates(self, windows: dict[str, Window], name: str, now: float) -> dict[str, float]:
        window = windows.get(name, _NOTHING)
        rates = window.rates(now, self._since)
        if window.is_empty:
            windows.pop(name, None)
        return rates


_NOTHING: Final = Window()


def _executor(executor: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Return what the Ingress and the executor itself say of an executor."""
    running = [
        {"function": title(run["function"]), "seconds": run["seconds"]} for run in own.get("doing", [])
    ]
    is_busy = running or executor["open_runs"]
    return {
        "address": executor["address"],
        "type": executor["type"],
        "state": "overloaded" if executor["overloaded"] else "running" if is_busy else "idle",
        "utilization": executor["utilization"],
        "functions": [*dict.fromkeys(map(title, executor["functions"]))],
        "running": running,
        "processes": own.get("processes", []),
    }


def _pinned_on(dag: str, functions: Iterable[str], executors: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    return {
        function: [
            executor["address"] for executor in executors if f"{dag}/{function}" in executor["pinned_for"]
        ]
        for function in functions
    }
