"""No turn of the Ingress takes time in proportion to its queue. The tests count lines of Python."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from ray_sched.core.calls.states import QUEUED
from ray_sched.core.calls.table import CallTable
from ray_sched.core.limits.limits import LimitSettings
from ray_sched.core.slices import SLICE, Work
from ray_sched.ingress import call_reports
from ray_sched.ingress.handler import CallHandler
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.core.checks import check_calls
from tests.core.work import steps_of
from tests.world.head import DAY, PROGRAM, Head
from tests.world.messages import PEER, header, value

pytestmark = pytest.mark.slow

OTHER = "0123456789abcdef"
"""A program whose calls are no jobs."""
SIZES = 2 * SLICE, 8 * SLICE
Heads = Callable[[], Head]


@pytest.fixture
def heads(tmp_path: Path) -> Iterator[Heads]:
    """Starts Ingresses whose executor is busy with the job `first`."""
    started: list[Head] = []

    def start() -> Head:
        (folder := tmp_path / str(len(started))).mkdir()
        started.append(Head(folder).up())
        started[-1].submit("first")
        return started[-1]

    yield start
    for head in started:
        head.close()


def ids(program: str, number: int, first: int = 0) -> list[str]:
    return [f"{program}-{each}" for each in range(first, first + number)]


def add_calls(head: Head, number: int, first: int = 0, **fields: Any) -> None:
    fields = {"detached": False, "caller": "me", "reply_to": "tcp://10.0.0.9:1", **fields}
    head.submit(*ids(OTHER, number, first), **fields)


def longest_turn(head: Head, begin: Callable[[], object]) -> int:
    """Return the most work in one turn, from an event until nothing is due."""
    turns = [steps_of(begin)]
    while head.handler.due_at() <= head.now:
        head.now += 0.001
        turns.append(steps_of(lambda: head.handler.flush(head.now)))
    return max(turns)


def check_no_growth(steps_for: Callable[[int], int]) -> None:
    few, many = map(steps_for, SIZES)
    assert many < 1.3 * few


def begin_cancelling(head: Head, program: str) -> None:
    head.replies.clear()
    head.handler.requests.on_cancellation(pb.Cancellation(ids=[program]).SerializeToString(), PEER, head.now)


def test_the_status_walks_no_calls(heads: Heads) -> None:
    def steps_for(number: int) -> int:
        head = heads()
        add_calls(head, number)
        add_calls(head, number, number, lock="one")
        head.submit(*ids(PROGRAM, number), inputs=["first"])
        status = head.handler.status(head.now)
        assert status["waiting_by_program"] == {OTHER: 2 * number, PROGRAM: number}
        assert (status["waiting_calls"], status["held_calls"]) == (number + 1, 2 * number - 1)
        return steps_of(lambda: head.handler.status(head.now))

    check_no_growth(steps_for)


@pytest.mark.parametrize("name", ["f", "unknown", "first", "the page"])
def test_reports_are_made_in_slices(heads: Heads, name: str) -> None:
    def steps_for(number: int) -> int:
        head, reports = heads(), list[Any]()
        add_calls(head, number)
        work: Work[Any] = head.handler.why(name, head.now)
        if name == "the page":
            work = call_reports.recent_calls(head.owner, 10_000, head.now)
        steps = longest_turn(head, lambda: head.handler.work.start(work, head.now, reports.append))
        (report,) = reports
        assert len(report) == number + 1 if name == "the page" else bool(report.events) == (name != "unknown")
        return steps

    check_no_growth(steps_for)


def test_the_calls_of_a_program_are_cancelled_in_slices(heads: Heads) -> None:
    def steps_for(number: int) -> int:
        head = heads()
        add_calls(head, number)
        head.submit(f"{PROGRAM}-1")
        steps = longest_turn(head, lambda: begin_cancelling(head, OTHER))
        head.settle()
        assert [cb.GenericResponse.FromString(reply.body).success for reply in head.replies] == [True]
        assert len(head.answers) == number and [call.id for call in head.owner.dispatcher.waiting] == [
            f"{PROGRAM}-1"
        ]
        return steps

    check_no_growth(steps_for)


def test_a_cancellation_reaches_nested_calls_that_are_made_meanwhile(heads: Heads) -> None:
    head = heads()
    add_calls(head, 2 * SLICE)
    begin_cancelling(head, OTHER)
    head.now += 0.001
    head.owner.submit(header(depth=1), [f"{OTHER}-nested"], [b""], head.now)
    head.owner.submit(header(), [f"{OTHER}-later"], [b""], head.now)
    longest_turn(head, list)
    assert [call.id for call in head.owner.dispatcher.waiting] == [f"{OTHER}-later"]


def test_the_keys_of_a_cancelled_program_are_free_at_once(heads: Heads) -> None:
    head = heads()
    head.submit(f"{PROGRAM}-1", key="k")
    assert head.submit(f"{PROGRAM}-2", key="k") == f"{PROGRAM}-1"
    assert head.cancel(PROGRAM)
    assert head.submit(f"{PROGRAM}-3", key="k") == f"{PROGRAM}-3"


@pytest.mark.nightly
def test_shelved_jobs_are_cancelled_in_slices(heads: Heads) -> None:
    def steps_for(number: int) -> int:
        head = heads()
        head.submit(*ids(PROGRAM, number), delay_s=DAY)
        assert [*head.calls] == ["first"]
        steps = longest_turn(head, lambda: begin_cancelling(head, PROGRAM))
        head.settle()
        assert len(head.replies) == 1 and head.handler.status(head.now)["waiting_jobs"] == 0
        return steps

    check_no_growth(steps_for)


def test_jobs_that_wait_for_a_job_cost_nothing_until_it_ends(heads: Heads) -> None:
    def steps_for(number: int) -> int:
        head = heads()
        head.submit(*ids(PROGRAM, number), inputs=["first"])
        head.later(0.5)
        return steps_of(lambda: head.handler.tick(head.now + 0.5))

    check_no_growth(steps_for)


def test_jobs_that_wait_for_a_job_are_released_in_slices(heads: Heads) -> None:
    head = heads()
    head.submit(*ids(PROGRAM, 3 * SLICE), inputs=["first"])
    head.owner.interrupt(head.calls["first"], pb.Outcome.DONE, "", b"", head.now)
    head.owner.release_due(head.now)
    assert head.owner.dispatcher.waiting.count == SLICE


def test_the_rows_of_delayed_jobs_get_the_result_of_their_input(heads: Heads) -> None:
    head = heads()
    head.submit(*ids(PROGRAM, 2 * SLICE + 1), inputs=["first"], delay_s=DAY)
    head.finish(17)
    head.later(0.5)
    rows = head.files.jobs.by_ids(ids(PROGRAM, 2 * SLICE + 1))
    assert all(cb.Arguments.FromString(row.inputs).inputs["first"] for row in rows)


def test_calls_get_a_larger_limit_in_slices(heads: Heads) -> None:
    def steps_for(number: int) -> int:
        head = heads()
        head.owner.rules.set_limit("api", LimitSettings(1, 0, 0.0))
        add_calls(head, number, limit="api")
        steps = longest_turn(head, lambda: head.owner.rules.set_limit("api", LimitSettings(number, 0, 0.0)))
        assert [call.id for call in head.owner.dispatcher.waiting] == ids(OTHER, number)
        return steps

    check_no_growth(steps_for)


def test_a_stopping_group_turns_calls_away_in_slices_and_starts_none(heads: Heads) -> None:
    def steps_for(number: int) -> int:
        head = heads()
        add_calls(head, number)
        head.node.outcomes.succeed(head.node.open[0], value(None))

        def drain() -> None:
            assert head.handler.drain(head.now) > 0
            for status in head.node.statuses(head.now):  # the executor has capacity from now on
                head.handler.executors.on_status(status.SerializeToString(), head.now)

        steps = longest_turn(head, drain)
        assert len(head.answers) == number and len(head.runs) == 1 and head.handler.drain(head.now) == 0
        return steps

    check_no_growth(steps_for)


def begin_restart(head: Head, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(head, "settle", lambda: None)
        head.restart_ingress()


@pytest.mark.parametrize("are_jobs", [False, True])
def test_a_backlog_is_restored_in_slices(
    heads: Heads, monkeypatch: pytest.MonkeyPatch, are_jobs: bool
) -> None:
    def steps_for(number: int) -> int:
        head = heads()
        for first in range(0, number, SLICE):
            add_calls(head, SLICE, first, detached=are_jobs)
        steps = longest_turn(head, lambda: begin_restart(head, monkeypatch))
        head.settle()
        assert [call.id for call in head.owner.dispatcher.waiting] == ids(OTHER, number)
        return steps

    check_no_growth(steps_for)


def test_calls_wait_for_as_long_as_a_restart_takes(heads: Heads, monkeypatch: pytest.MonkeyPatch) -> None:
    head = heads()
    add_calls(head, 2 * SLICE)
    begin_restart(head, monkeypatch)
    handler: CallHandler = head.handler
    submit = pb.Submit(batches=[pb.Batch(header=header().raw, ids=["new"], arguments=[b""])])
    head.replies.clear()
    assert (
        handler.startup.when_serving(handler.requests.on_submit)(submit.SerializeToString(), PEER, head.now)
        is None
    )
    while not handler.takes_calls:
        head.now += 10.0
        handler.sweep(head.now)
        handler.tick(head.now)
        handler.flush(head.now)
    handler.tick(head.now)
    assert [reply.reason for reply in head.replies] == [""] and head.calls["new"].state.phase == QUEUED
    assert head.calls["first"].failures == 0 and not head.calls["first"].is_over
    check_calls(head.owner)


def test_the_journal_is_complete_at_each_slice_of_a_snapshot(heads: Heads) -> None:
    head, slices = heads(), 0
    for first in range(0, 4 * SLICE, SLICE):
        add_calls(head, SLICE, first, name="f" * 100, function=bytes(2**20))
    size = head.files.journal.size
    head.handler.tick(head.now)
    while head.handler.work.begun:
        slices += 1
        for id in ids(OTHER, 3, 600 * slices % (4 * SLICE)):
            head.cancel_now(id)
        head.owner.results.depart("me", head.now)
        head.owner.submit(header(), [f"new-{slices}"], [b""], head.now)
        head.handler.flush(head.now)
        restored = CallTable(0)
        restored.restore(record for records in head.files.journal.records() for record in records)
        assert [(id, call.state) for id, call in restored.calls.items()] == [
            (id, call.state) for id, call in head.calls.items()
        ]
    assert slices >= 4 and head.files.journal.size != size
