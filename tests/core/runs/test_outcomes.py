"""An executor's side of its sessions: each run is taken once, and its outcome reaches its Ingress."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_sched.core.calls.numbering import Incoming
from ray_sched.core.runs.outcomes import LAST_NUMBER, MAX_SAVED_BYTES, QUIET_S, Outcomes
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import BadMessageError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.core.runs.processes import DIED, MISSED, Process, _numbers, values_in

# --- runs ---


def test_a_run_is_taken_once() -> None:
    process = Process()
    assert [(each.id, each.number) for each in process.run(1, 2)] == [("id-1", 1), ("id-2", 2)]
    assert process.run(1, 2) == process.run(2, 1) == process.run(3) == []
    (status,) = process.statuses()
    assert (status.session, status.last_run, [*status.reports]) == (process.session, 2, [])


@pytest.mark.parametrize("count", [0, 1], ids=["heartbeat", "run"])
def test_a_gap_is_reported_and_its_runs_are_not_taken_later(count: int) -> None:
    process = Process()
    process.run(1, 1)
    assert len(process.run(4, count)) == count
    assert process.outcomes.has_news
    assert process.run(2, 2) == []
    assert values_in(process.reports(), range(1, 5)) == {2: MISSED, 3: MISSED}


def test_a_run_of_another_session_only_asks_for_a_status() -> None:
    process = Process()
    assert process.run(1, 1, session=0) == []
    assert process.outcomes.has_news
    assert [status.last_run for status in process.statuses()] == [0]


@pytest.mark.parametrize("fields", [{"arguments": []}, {"header": b"\xff"}, {"first": LAST_NUMBER}])
def test_a_bad_run_changes_nothing(fields: dict[str, Any]) -> None:
    process = Process()
    with pytest.raises(BadMessageError):
        process.run(**{"first": 5, "count": 1, **fields})
    assert len(process.run(1, 1)) == 1
    assert process.reports() == []


def test_each_scheduler_gets_only_the_outcomes_of_its_own_runs() -> None:
    process = Process(addresses="ab")
    process.run(1, 1)
    process.finish(*process.run(1, 1, session=process.outcomes.schedulers[1].session))
    assert [values_in([*status.reports], range(1, 2)) for status in process.statuses()] == [{}, {1: b"done"}]


def test_a_run_has_one_outcome_and_no_progress_after_it() -> None:
    process = Process()
    (request,) = process.run(1, 1)
    process.outcomes.progress(request, cb.Progress(lines=["before"]))
    process.outcomes.end(request, pb.Outcome(value=b"first"))
    process.outcomes.succeed(request, b"second")
    process.outcomes.end(request, pb.Outcome(value=b"third"))
    process.outcomes.progress(request, cb.Progress(lines=["after"]))
    assert not process.outcomes.start(request)
    (report,) = process.reports()
    assert ([*report.runs], [each.value for each in report.outcomes]) == ([], [b"first"])
    assert [each.progress.lines for each in report.progress] == [["before"]]


def test_runs_are_cancelled_by_their_numbers_or_as_given_up() -> None:
    process = Process()
    requests = process.run(1, 4)
    process.run(5, receipt=pb.Receipt(), oldest=2)
    for session, run, scope in (
        (process.session, 2, "RUNNING"),
        (process.session, 3, "STREAM"),
        (0, 4, "RUNNING"),
    ):
        process.outcomes.on_cancellation(pb.Cancellation(session=session, run=run, scope=scope))
    assert [each.is_cancelled for each in requests] == [True, True, False, False]
    assert [each.is_unread for each in requests[2:]] == [True, False]


# --- reports ---


def test_a_lost_report_is_revealed_and_repeated_once_until_it_is_confirmed() -> None:
    process = Process()
    process.finish(*process.run(1, 1))
    (lost,) = process.reports()
    process.outcomes.tick(QUIET_S / 2)
    assert not process.outcomes.has_news
    process.outcomes.tick(QUIET_S)
    (empty,) = process.reports(QUIET_S)
    assert empty == pb.Report(number=lost.number + 1)
    for repeated in ([lost, empty], []):
        process.run(2, receipt=pb.Receipt(received=lost.number - 1, seen=empty.number))
        assert process.reports() == repeated
    assert process.outcomes.has_unconfirmed
    process.run(2, receipt=pb.Receipt(received=empty.number, seen=empty.number))
    process.outcomes.tick(100 * QUIET_S)
    assert not process.outcomes.has_unconfirmed and not process.outcomes.has_news


# --- the next process ---


@pytest.mark.parametrize("deaths", [1, 2, 3])
@pytest.mark.parametrize("is_compacted", [False, True])
def test_the_next_process_reports_what_became_of_each_run(deaths: int, is_compacted: bool) -> None:
    process = Process()
    session, (sent, unsent, failed, large, started, _) = process.session, process.run(1, 6)
    process.finish(sent, b"sent")
    process.finish(large, bytes(MAX_SAVED_BYTES + 1))
    process.reports()
    process.finish(unsent, b"unsent")
    process.outcomes.end(failed, pb.Outcome(kind=pb.Outcome.FAILED, value=b"failed"))
    process.outcomes.start(started)
    process.outcomes.progress(started, cb.Progress(lines=["last line"]))
    if is_compacted:
        process.compact()
    for _ in range(deaths):
        process = Process(process)
        reports = process.reports()
    expected = {1: b"sent", 2: b"unsent", 3: b"failed", 4: b"died", 5: b"died", 6: MISSED}
    assert values_in(reports, range(1, 8)) == expected
    assert [each.progress.lines for report in reports for each in report.progress] == [["last line"]]
    assert (process.session, process.died) == (session, 2 if deaths == 1 else 0)
    assert process.run(6, 1) == [] and len(process.run(7, 1)) == 1


def test_the_runs_of_a_scheduler_that_is_no_longer_there_are_dropped() -> None:
    process = Process()
    process.finish(*process.run(1, 1))
    following = Process(process, addresses="b")
    assert following.session != process.session and following.reports() == []


def test_an_executor_that_stops_returns_all_that_has_not_started_and_takes_no_more() -> None:
    process = Process()
    process.outcomes.start(process.run(1, 2)[0])
    process.outcomes.end_all(DIED)
    assert process.run(3, 1) == []
    assert values_in(process.reports(), range(1, 5)) == {1: b"died", 2: MISSED, 3: MISSED, 4: MISSED}
    process.compact()
    assert len(Process(process).run(5, 1)) == 1, "the next process takes runs again"


STEPS = (
    "send",
    "lose run",
    "start",
    "finish",
    "report",
    "lose report",
    "confirm",
    "compact",
    "die",
    "restart",
)


@settings(deadline=None, max_examples=150)
@given(st.lists(st.sampled_from(STEPS), min_size=10, max_size=60))
def test_the_ingress_learns_the_truth_about_each_run_whatever_is_lost_or_dies(steps: list[str]) -> None:
    process, incoming, sent = Process(), Incoming(), 0
    taken: list[pb.Report] = []
    queued: list[RunRequest] = []
    truth: dict[int, bytes] = {}
    for now, step in enumerate([*steps, "die", *["report", "confirm"] * 3]):
        if step in ("send", "lose run"):
            sent += 1
            queued += process.run(sent, 1) if step == "send" else ()
        elif step == "start" and queued:
            process.outcomes.start(queued[0])
            truth[queued[0].number] = b"died"
        elif step == "finish" and queued:
            truth[queued[0].number] = b"done"
            process.finish(queued.pop(0))
        elif step in ("report", "lose report"):
            process.outcomes.tick(100.0 * now)
            for status in process.statuses():
                for report in status.reports if step == "report" else ():
                    taken += [report] * incoming.take(report.number, status.oldest_report)
        elif step == "confirm":
            process.run(sent + 1, receipt=pb.Receipt(received=incoming.received, seen=incoming.seen))
        elif step == "compact":
            process.compact()
        elif step == "die":
            process, queued = Process(process), []
        elif step == "restart":  # of the Ingress
            incoming = Incoming()
    runs = range(1, sent + 1)
    assert values_in(taken, runs) == {run: truth.get(run, MISSED) for run in runs}
    assert not process.outcomes.has_unconfirmed


def test_reports_count_on_although_the_clock_was_set_back() -> None:
    before = Process()
    before.finish(before.run(1, 1)[0], b"result")
    before.reports()
    after = Outcomes("a", [].append, _numbers.__next__, 1, 0.0)
    after.recover(before.journal, DIED)
    assert after.schedulers[0].reports.oldest > before.outcomes.schedulers[0].reports.last
