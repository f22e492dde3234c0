"""The latest calls, for the page. The Ingress has their states, and the executors add details.

All functions wait for the actors, and raise NotRunningError if the Ingress does not answer.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from operator import itemgetter
from typing import Any, Final

from ray_sched.client.jobs import JobRequests
from ray_sched.cluster import names
from ray_sched.core.runs.run_log import ALL, MAX_RETURNED, FinishedRun
from ray_sched.ingress.call_reports import WAITING, CallReport
from ray_sched.runtime.remote_errors import title, without_hashes
from ray_sched.web.group_view import GroupView
from ray_sched.wire import jobs_pb2

_ALL: Final = 10_000
"""A number of calls that includes all that the Ingress remembers."""
_STEPS: Final = 100
"""How many further calls are read, because steps of DAGs are left out."""

Runs = Sequence[tuple[str, FinishedRun]]
"""Runs of one call, each with its executor's address."""


def latest(view: GroupView, search: str, name: str, limit: int, state: str = "") -> list[dict[str, Any]]:
    """Return the latest calls whose id, name, executor or error contains `search`.

    A `name` selects the calls of one function or DAG, and a `state` the calls in that state.
    """
    calls = [
        call
        for call in view.recent_calls(_ALL if search or name or state else limit + _STEPS)
        if state in ("", call.state)
        and name in ("", title(call.name))
        and any(
            search.strip().lower() in text.lower()
            for text in (call.id, title(call.name), call.error, *call.executors)
        )
    ]
    calls.sort(key=lambda call: call.came_at, reverse=True)
    runs, arguments = _details(view)
    return [_row(call, runs[call.id], arguments) for call in calls[:limit]]


def one(view: GroupView, jobs: JobRequests, call_id: str) -> dict[str, Any] | None:
    """Return a call with its steps, its prints and its trace; None if the Ingress does not remember it."""
    if (call := view.one_call(call_id)) is None:
        return None
    runs, arguments = _details(view)
    accounts = view.why(call.id).values()
    events = [event for account in accounts for event in account.events]
    current = [text for account in accounts for text in account.current]
    events.sort(key=itemgetter(0))
    job = job_of(jobs, call)
    row = _row(call._replace(sent_at=call.sent_at or job.started_at), runs[call.id], arguments)
    return row | {
        "arguments": row["arguments"] or job.arguments,
        "steps": _steps(row, runs[call.id]),
        "prints": view.prints(call.id) or [*job.prints],
        "traceback": job.traceback,
        "can_retry": job.state == "failed",
        "can_run_now": job.state == WAITING and bool(call.next_attempt_at),
        "why": [*map(without_hashes, current)] if call.state == WAITING else [],
        "events": [{"time": at, "text": without_hashes(text)} for at, text in events],
    }


def job_of(jobs: JobRequests, call: CallReport) -> jobs_pb2.Job:
    """Return the row of a job that has ended, or waits for a time or a retry; otherwise an empty one."""
    has_details = call.ended_at or call.next_attempt_at or call.error
    found = jobs.page(jobs_pb2.ListJobs(ids=[call.id])).jobs if has_details else ()
    return found[0] if found else jobs_pb2.Job()


def _details(view: GroupView) -> tuple[Mapping[str, Runs], dict[str, str]]:
    """Return the finished runs of calls, and the arguments of those that run, both by id."""
    executors = {role: answer for role, answer in view.status().items() if names.is_executor(role)}
    runs = defaultdict[str, list[tuple[str, FinishedRun]]](list)
    for role, found in view.runs_after(dict.fromkeys(executors, ALL), MAX_RETURNED).items():
        for run in found:
            runs[run.id].append((executors[role]["address"], run))
    for own in runs.values():
        if len({address for address, _ in own}) > 1:  # one executor's order is more exact than its times
            own.sort(key=lambda item: item[1].began_unix_s)
    return runs, {run["id"]: run["arguments"] for answer in executors.values() for run in answer["doing"]}


def _row(call: CallReport, runs: Runs, arguments: Mapping[str, str]) -> dict[str, Any]:
    # A job that was read from the disk has no executors in its report.
    ran_on = dict.fromkeys(address for address, _ in (runs if call.is_dag else runs[-1:]))
    return {
        "id": call.id,
        "name": title(call.name),
        "state": call.state,
        "arguments": runs[0][1].arguments if runs else arguments.get(call.id, ""),
        "items": call.items,
        "came_at": call.came_at,
        "waited_ms": round(_waited_s(call, runs) * 1000, 3),
        "ran_ms": round(_ran_s(runs) * 1000, 3) if runs else None,
        "executor": ", ".join(call.executors or ran_on),
        "error": call.error,
        "attempts": call.attempts,
        "waits_for": call.waits_for,
        "progress": call.progress and asdict(call.progress),
        "next_attempt_at": call.next_attempt_at or None,
    }


def _waited_s(call: CallReport, runs: Runs) -> float:
    """Return the time until a call's first attempt.

    A job's row has only the start of the last attempt. Its times change a little on their way to the disk.
    """
    began = [run.began_unix_s for _, run in runs if call.attempts > 1 and run.began_unix_s >= call.came_at]
    return max(0.0, min([call.sent_at or call.ended_at or time.time(), *began]) - call.came_at)


def _ran_s(runs: Runs) -> float:
    """Return the run time of a call's function, without the backoff between attempts."""
    total_s = counted_until = 0.0
    for began, run_s in sorted((run.began_unix_s, run.run_s) for _, run in runs):
        overlap_s = max(0.0, counted_until - began)
        total_s += max(0.0, run_s - overlap_s)
        counted_until = max(counted_until, began + run_s)
    return total_s


def _steps(call: Mapping[str, Any], runs: Runs) -> list[dict[str, Any]]:
    waited = {
        "what": "waited",
        "executor": "",
        "began_at": call["came_at"],
        "took_ms": call["waited_ms"],
        "error": "",
        "traceback": "",
    }
    ran = [
        {
            "what": title(run.function) or call["name"],
            "executor": executor,
            "began_at": run.began_unix_s,
            "took_ms": round(run.run_s * 1000, 3),
            "error": run.error,
            "traceback": run.traceback,
        }
        for executor, run in runs
    ]
    return [waited, *ran]
