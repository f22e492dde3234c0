"""What the page, `status` and `why` read from the table of calls."""

from __future__ import annotations

import random
import time
from typing import Any

import pytest

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, header_of
from ray_sched.core.calls.owner import CallOwner
from ray_sched.core.calls.table import CANCEL, END, FORGET, HAND_OVER, RELEASE, RETRY, RETURN, SEND
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.policies import load_policy
from ray_sched.core.stats.history import Ring
from ray_sched.ingress import call_reports
from ray_sched.wire import calls_pb2 as pb

ERROR = "KeyError: 'private'"
SENT = SEND, ((("10.0.0.1", 0),), 7, (1, 0))
PAUSED = RETRY, ("pause", 50.0, ERROR)
RELEASED, RETURNED, FORGOTTEN = (RELEASE, None), (RETURN, None), (FORGET, None)
DONE, FAILED = (END, (pb.Outcome.DONE, "")), (END, (pb.Outcome.FAILED, ERROR))
CANCELLED = END, (pb.Outcome.CANCELLED, "was cancelled")


def new_owner() -> CallOwner:
    config = Config()
    return CallOwner(config, ExecutorTable(config), load_policy(config.policy), random.Random(1), 1, 0.0)


def add(owner: CallOwner, id: str, *events: tuple[str, Any]) -> Call:
    """Add a call at the time 0. Its events follow, one a second."""
    header = header_of(pb.CallHeader(name="f", options=pb.CallOptions(retries=2)).SerializeToString())
    [call] = owner.table.add(header, [id], [b""], 0.0)
    for at, (event, detail) in enumerate(events, 1):
        owner.table.transition([call], event, at, detail)
    return call


@pytest.mark.parametrize(
    ("events", "state", "attempts", "waited_s", "error"),
    [
        ([], "waiting", 0, None, ""),
        ([SENT], "running", 1, 1, ""),
        ([SENT, (CANCEL, 1)], "running", 1, 1, ""),
        ([SENT, RETURNED], "waiting", 0, None, ""),
        ([SENT, RETURNED, SENT, DONE, FORGOTTEN], "done", 1, 3, ""),
        ([SENT, PAUSED], "waiting", 1, 1, ERROR),
        ([SENT, PAUSED, RELEASED], "waiting", 1, 1, ERROR),
        ([SENT, PAUSED, RELEASED, SENT], "running", 2, 1, ""),
        ([SENT, PAUSED, RELEASED, SENT, FAILED], "failed", 2, 1, ERROR),
        ([SENT, PAUSED, CANCELLED], "cancelled", 1, 1, "was cancelled"),
        ([CANCELLED], "cancelled", 0, None, "was cancelled"),
        ([(HAND_OVER, (SENT[1][0], 0, (1, 0)))], "handed over", 1, 1, ""),
    ],
)
def test_a_report_follows_the_events(
    events: list[Any], state: str, attempts: int, waited_s: int | None, error: str
) -> None:
    add(owner := new_owner(), "id", *events)
    report = call_reports.one_call(owner, "id", 10.0)
    assert report is not None
    assert (report.state, report.attempts, report.error) == (state, attempts, error)
    assert (round(report.sent_at - report.came_at) if report.sent_at else None) == waited_s
    assert bool(report.next_attempt_at) == (events[-1:] == [PAUSED])
    assert [(each.id, each.state) for each in call_reports.recent_calls(owner, 9, 10.0)] == [("id", state)]


def test_attempts_are_known_after_a_snapshot() -> None:
    before, owner = new_owner(), new_owner()
    for id, last in {"runs": [], "done": [DONE], "failed": [FAILED]}.items():
        add(before, id, SENT, PAUSED, RELEASED, SENT, *last)
    owner.table.restore(before.table.snapshot())
    assert [each.attempts for each in call_reports.recent_calls(owner, 9, 10.0)] == [2, 2, 2]


def test_ended_calls_are_counted_once() -> None:
    owner = new_owner()
    for number in range(500):
        add(owner, str(number), SENT, DONE)
    number, latest = call_reports.ended_calls(owner, 498, 10.0)
    assert (number, [each.id for each in latest]) == (500, ["499", "498"])
    assert call_reports.ended_calls(owner, 500, 10.0) == (500, [])


def test_a_trace_has_attempts_but_not_the_text_of_an_error() -> None:
    add(owner := new_owner(), "id", SENT, PAUSED, RELEASED, SENT, FAILED)
    trace = call_reports.trace("id", owner, Ring(9), "p", ExecutorTable(Config()), {}, time.monotonic())
    lines = [text for _, text in trace.events]
    assert "attempt 1 has failed: KeyError" in lines and lines[-1] == "failed: KeyError"
    assert "private" not in str(trace)
