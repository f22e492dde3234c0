"""The latest calls, from what the Ingress decided and what the executors ran."""

from __future__ import annotations

import time
from collections import OrderedDict, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final

from ray_sched.cluster import names
from ray_sched.core.executing.run_log import ALL, CANCELLED, MAX_RETURNED, FinishedRun
from ray_sched.ingress.call_reports import CallReport
from ray_sched.runtime.remote_errors import title
from ray_sched.web.group_view import GroupView
from ray_sched.web.live import last_functions

_ALL: Final = 10_000
"""As many as the Ingress remembers."""
_CANCELLED: Final = 1000
_SPARE: Final = 100
"""Calls that are read in addition, because those that were sent again are left out."""

_RESTART_S: Final = 60.0
"""An executor that has not answered for longer than this is gone, and does not restart."""

Runs = Sequence[tuple[str, FinishedRun]]
"""Runs of one call, each with its executor's address."""


class RecentCalls:
    """Every method waits for the actors."""

    def __init__(self, view: GroupView) -> None:
        self._view = view
        self._cancelled: OrderedDict[str, None] = OrderedDict()
        self._latest: dict[str, tuple[float, dict[str, Any], list[FinishedRun]]] = {}
        """The last answers of each executor, and when they came."""

    def note_cancelled(self, call_id: str) -> None:
        self._cancelled[call_id] = None
        if len(self._cancelled) > _CANCELLED:
            self._cancelled.popitem(last=False)

    def latest(self, search: str, name: str, limit: int, state: str = "") -> list[dict[str, Any]]:
        """Return the latest calls that have the text in their id, name, executor or error; with a name, only
        those of this function or DAG; with a state, only those in it."""
        found, text = [], search.lower()
        for call, _ in self._joined(_ALL if search or name or state else limit + _SPARE):
            if state not in ("", call["state"]):
                continue
            fields = (call[field] for field in ("id", "name", "executor", "error"))
            if name in ("", call["name"]) and (not text or any(text in field.lower() for field in fields)):
                found.append(call)
        return found[:limit]

    def one(self, call_id: str) -> dict[str, Any] | None:
        """Return a call with its steps, and with what the actors remember of it; None if nobody knows it."""
        events = [
            {"time": at, "text": text}
            for account in self._view.why(call_id).values()
            for at, text in (*account.events, *((time.time(), now) for now in account.current))
        ]
        for call, runs in self._joined(_ALL):
            if call["id"] == call_id:
                call["steps"] = _steps(call, runs)
                call["prints"] = self._view.prints(call_id)
                call["events"] = sorted(events, key=lambda event: event["time"])
                return call
        return None

    def _joined(self, most: int) -> list[tuple[dict[str, Any], Runs]]:
        calls = self._view.recent_calls(0.0, most)
        status = self._view.status()
        executors = {role: answer for role, answer in status.items() if names.is_executor(role)}
        runs = self._view.runs_after(dict.fromkeys(executors, ALL), MAX_RETURNED)
        now = time.time()
        latest = {role: (now, status[role], found) for role, found in runs.items()}
        for role, answer in self._latest.items():
            if role not in latest and now - answer[0] < _RESTART_S:  # it restarts
                latest[role] = answer
                _, status[role], runs[role] = answer
        self._latest = latest
        return join(calls, runs, status, self._cancelled, now)


def join(
    calls: Sequence[CallReport],
    runs: Mapping[str, Sequence[FinishedRun]],
    status: Mapping[str, Any],
    cancelled: Mapping[str, Any],
    now: float,
) -> list[tuple[dict[str, Any], Runs]]:
    """Return the calls with their runs, the latest first. `runs` and `status` are by the actors' roles."""
    by_id: dict[str, list[tuple[str, FinishedRun]]] = defaultdict(list)
    known_since: dict[str, float] = {}
    """From when on each executor's runs are complete."""
    for role, found in runs.items():
        address = status[role]["address"]
        for run in found:
            by_id[run.id].append((address, run))
        is_cut = len(found) == MAX_RETURNED
        known_since[address] = found[0].began_unix_s if is_cut else status[role]["started_at"]
    dags = status.get(names.SCHEDULER, {}).get("dags", {})
    running = {run["id"]: run["arguments"] for answer in status.values() for run in answer.get("doing", [])}
    joined: list[tuple[dict[str, Any], Runs]] = []
    for call in sorted(calls, key=lambda call: call.came_at, reverse=True):
        own = by_id.get(call.id, [])
        if len(call.executors) > 1:  # those of one executor are in order, and more exactly than their times
            own.sort(key=lambda item: item[1].began_unix_s)
        ends = last_functions(dags[call.name]) if call.name in dags else None
        error = call.refused or next((run.error for _, run in own if run.error), "")
        if error == "returned":
            continue
        if call.id in cancelled or error.startswith(CANCELLED):
            state = "cancelled"
        elif error:
            state = "failed"
        elif not call.sent_at:
            state = "waiting"
        elif any(not run.dag or ends is None or run.function in ends for _, run in own):
            state = "done"
        else:  # without a run it runs, or has run before what the executor remembers
            was_before = any(call.sent_at < known_since.get(executor, now) for executor in call.executors)
            state = "done" if was_before and call.id not in running else "running"
        ran_s = max(run.began_unix_s + run.run_s for _, run in own) - own[0][1].began_unix_s if own else None
        row = {
            "id": call.id,
            "name": title(call.name),
            "state": state,
            "arguments": own[0][1].arguments if own else running.get(call.id, ""),
            "came_at": call.came_at,
            "waited_ms": round(((call.sent_at or now) - call.came_at) * 1000, 3),
            "ran_ms": None if ran_s is None else round(ran_s * 1000, 3),
            "executor": ", ".join(call.executors),
            "error": error,
        }
        joined.append((row, own))
    return joined


def _steps(call: Mapping[str, Any], runs: Runs) -> list[dict[str, Any]]:
    waited = {"what": "waited", "executor": "", "began_at": call["came_at"], "took_ms": call["waited_ms"]}
    steps = [waited | {"error": "", "traceback": ""}]
    for executor, run in runs:
        took = {"began_at": run.began_unix_s, "took_ms": round(run.run_s * 1000, 3)}
        steps.append(
            {
                "what": title(run.function) or call["name"],
                "executor": executor,
                **took,
                "error": run.error,
                "traceback": run.traceback,
            }
        )
    return steps
