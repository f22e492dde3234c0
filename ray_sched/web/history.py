"""The history of calls, for the page."""

from __future__ import annotations

import math
from dataclasses import fields
from typing import Any, Final

from ray_sched.client.jobs import JobRequests
from ray_sched.core.stats.tallies import Tally
from ray_sched.wire import jobs_pb2 as pb

WEEK_MINUTES: Final = 7 * 24 * 60
POINTS: Final = 180
"""A chart has at most about this many points."""
_STEPS_MINUTES: Final = (1, 2, 5, 10, 30, 60)
_COUNTS: Final = [each.name for each in fields(Tally)]


def read(jobs: JobRequests, minutes: int, function: str) -> dict[str, Any]:
    """Return the counts of the last minutes, of one function or of all. Waits for the Ingress."""
    step_minutes = next(each for each in _STEPS_MINUTES if each >= math.ceil(minutes / POINTS))
    history = jobs.history(pb.ReadHistory(minutes=minutes, step_minutes=step_minutes, function=function))
    by_time = {each.at: each for each in history.by_time}
    times = range(history.since, int(history.until) + 1, history.step_s)
    return {
        "since": history.since,
        "step_s": history.step_s,
        "steps": [{"time": at} | _counts(by_time.get(at, pb.History.Counts())) for at in times],
        "functions": [{"name": each.function} | _counts(each) for each in history.by_function],
    }


def _counts(counts: pb.History.Counts) -> dict[str, Any]:
    return {name: getattr(counts, name) for name in _COUNTS}
