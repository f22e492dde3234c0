"""The live overview of the page: the state of the group, and statistics of the last minute.

The Web actor asks the others only while a page is open. The Ingress sends a sample of the calls that have
ended, and executors send samples of their runs. A serial number shows how many calls or runs each sample
stands for.
"""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from ray_sched.cluster import names
from ray_sched.core.catalog.registry import GENERATED_MARK, arguments_of
from ray_sched.errors import NotRunningError
from ray_sched.observe.metrics import REFUSED
from ray_sched.runtime.remote_errors import title
from ray_sched.web.group_view import GroupView
from ray_sched.web.statistics import WINDOW_S, Window

_IDLE_S: Final = 5.0
"""After a longer pause the statistics begin anew."""
_RUNS: Final = 300
"""The most runs that all executors together send for one report."""
_SHOWN: Final = 500
"""The most registered functions that are shown without a call in the last minute."""

SignaturesOf = Callable[[Iterable[str]], Mapping[str, dict[str, Any]]]


class Live:
    """Builds the reports of the overview. Only one thread at a time may use it."""

    def __init__(self, view: GroupView, signatures_of: SignaturesOf) -> None:
        self._view = view
        self._signatures_of = signatures_of
        self._reset(0.0)

    def _reset(self, now: float) -> None:
        self._at = 0.0
        self._since = now - WINDOW_S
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
            self._take_calls(status[names.INGRESS]["pid"])
        self._take_runs(status)
        self._take_refusals(status, now)
        self._at = now
        return self._described(status, now)

    def _take_calls(self, pid: int) -> None:
        is_known = pid == self._ended[0]
        before = self._ended[1] if is_known else 0
        number, calls = self._view.ended_calls(before)
        if calls and not self._at and number > len(calls):  # there were more, which are not counted
            self._since = max(self._since, min(call.ended_at for call in calls))
        for call in calls:
            is_refused = call.ended_at == call.came_at  # `_take_refusals` counts it
            if call.ended_at >= max(self._since, 0.0 if is_known else self._at) and not is_refused:
                weight = (number - before) / len(calls) if is_known else 1.0
                took_ms, is_error = (call.ended_at - call.came_at) * 1000, call.state != "done"
                for window in [self._all, self._dags[call.name]] if call.is_dag else [self._all]:
                    window.add(call.ended_at, took_ms, is_error, weight)
        self._ended = pid, number

    def _take_runs(self, status: Mapping[str, Any]) -> None:
        numbers = {}
        for role, answer in status.items():
            if names.is_executor(role):
                pid, number = self._seen.get(role, (0, 0))
                numbers[role] = number if pid == answer["pid"] else 0
        most = max(20, _RUNS // max(1, len(numbers)))
        found = self._view.runs_after(numbers, most)
        for role, runs in found.items():
            if role not in self._seen and len(runs) == most:  # there were more, which are not counted
                self._since = max(self._since, runs[0].began_unix_s)
        for role, runs in found.items():
            is_known = role in self._seen
            if runs:
                weight = (runs[-1].number - numbers[role]) / len(runs) if is_known else 1.0
                for run in runs:
                    if run.began_unix_s >= self._since and run.function:
                        window, ended_at = self._functions[title(run.function)], run.began_unix_s + run.run_s
                        window.add(ended_at, run.run_s * 1000, bool(run.error), weight)
            self._seen[role] = status[role]["pid"], runs[-1].number if runs else numbers[role]

    def _take_refusals(self, status: Mapping[str, Any], now: float) -> None:
        counts = status.get(names.INGRESS, {}).get("counts", {})
        refused = sum(number for name, number in counts.items() if name.startswith(REFUSED))
        if self._refused is not None and refused > self._refused:
            self._all.add(now, None, True, refused - self._refused)
        self._refused = refused

    def _described(self, status: Mapping[str, Any], now: float) -> dict[str, Any]:
        scheduler, ingress, policy = (
            status.get(role, {}) for role in (names.SCHEDULER, names.INGRESS, names.POLICY)
        )
        registered = [name for name in scheduler.get("functions", []) if GENERATED_MARK not in name]
        counts = ingress.get("calls_by_function", {})
        functions = dict.fromkeys([*self._functions, *counts, *registered[:_SHOWN]])
        dags, callable_ones = scheduler.get("dags", {}), set(registered)
        signatures = self._signatures_of([*functions, *map(arguments_of, dags)])
        return {
            "time": now,
            "group": self._view.name,
            "queue": {
                "calls": ingress.get("waiting_calls", 0),
                "oldest_s": ingress.get("oldest_waiting_s", 0.0),
                "retrying": ingress.get("retrying_calls", 0),
            },
            **{name: ingress.get(name, []) for name in ("limits", "locks", "maps", "results")},
            "rates": self._all.rates(now, self._since),
            "executors": [
                _executor(executor, status.get(names.executor_role(executor["ip"], executor["tid"]), {}))
                for executor in ingress.get("executors", [])
            ],
            "apps": scheduler.get("apps", []),
            "supply": policy.get("supply", {}),
            "functions": [
                {"name": name, "signature": signatures.get(name, {}).get("text", "")}
                | {"is_callable": name in callable_ones}
                | counts.get(name, {"done": 0, "waiting": 0, "failed": 0})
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
        rates = windows.get(name, _NOTHING).rates(now, self._since)
        if not rates["calls_per_s"]:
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
    }


def _pinned_on(dag: str, functions: Iterable[str], executors: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    return {
        function: [
            executor["address"] for executor in executors if f"{dag}/{function}" in executor["pinned_for"]
        ]
        for function in functions
    }
