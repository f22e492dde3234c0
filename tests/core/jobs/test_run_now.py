from __future__ import annotations

from collections import deque
from collections.abc import Callable

import pytest

from ray_sched.core.calls.call import AttemptNotes
from ray_sched.wire import jobs_pb2 as pb
from tests.world.head import DAY, HOUR, Head
from tests.world.messages import arguments, header
from tests.world.world import START

DELAYS = [{"delay_s": 20}, {"delay_s": DAY}, {"at_unix_s": START + DAY}]
OUTAGES = [Head.restart_ingress, Head.lose_power, Head.down_and_up]


def run_now(head: Head, *ids: str, schedules: tuple[str, ...] = ()) -> pb.Retried:
    return pb.Retried.FromString(
        head.ask(head.handler.jobs.on_run_now, pb.RunNow(ids=ids, schedules=schedules))
    )


def set_paused(head: Head, is_paused: bool) -> None:
    head.ask(head.handler.jobs.on_pause, pb.SetPause(name="*", is_paused=is_paused))


def add_schedule(head: Head) -> None:
    given = arguments(1).SerializeToString()
    message = pb.Schedule(name="report", cron="0 * * * *", header=header().raw, arguments=given)
    head.ask(head.handler.jobs.on_schedule, message)


@pytest.mark.parametrize("delay", DELAYS)
def test_a_delayed_job_runs_at_once_and_not_again_at_its_time(head: Head, delay: dict[str, float]) -> None:
    head.submit("a", **delay)
    head.later(5)
    assert run_now(head, "a", "a") == pb.Retried(ids=["a"])
    assert head.finish_all() == ["a"]
    head.later(DAY)
    assert not head.running


@pytest.mark.parametrize("backoff_s", [20, HOUR])
def test_a_job_in_backoff_gets_its_next_attempt_and_no_further_one(head: Head, backoff_s: float) -> None:
    head.submit("a", retries=1)
    head.fail(after_s=backoff_s)
    assert not head.running
    run_now(head, "a")
    head.fail()
    assert head.states() == {"a": ("failed", 2)}


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize("delay", DELAYS)
def test_a_paused_job_stays_due_and_keeps_its_place_in_its_lock_after_an_outage(
    head: Head, delay: dict[str, float], outage: Callable[[Head], None]
) -> None:
    set_paused(head, True)
    head.submit("second", lock="order", **delay)
    head.later(1)
    head.submit("first", lock="order")
    head.later(1)
    run_now(head, "second")
    head.later(1)
    head.submit("third", lock="order")
    outage(head)
    assert not head.running
    set_paused(head, False)
    assert head.finish_all() == ["first", "second", "third"]


def test_each_refusal_has_its_reason(head: Head) -> None:
    head.submit("done")
    head.finish()
    head.submit("running", lock="order")
    head.submit("due", lock="order")
    reply = run_now(head, "done", "running", "due", "typo", schedules=("none",))
    assert not reply.ids
    assert dict(reply.refused) == {
        "done": "it has already ended",
        "running": "it is already running",
        "due": "it is already due: `ray-sched why` shows what it waits for",
        "typo": "no such job exists",
        "none": "no such schedule exists",
    }


def test_a_schedule_makes_additional_jobs_and_keeps_its_time(head: Head) -> None:
    add_schedule(head)
    for _ in range(2):
        assert run_now(head, schedules=("report",)).ids == head.finish_all()
    head.later(HOUR)
    head.finish()
    assert [job.schedule for job in head.jobs().values()] == ["report"] * 3


@pytest.mark.parametrize("outage", OUTAGES)
def test_the_additional_job_survives_an_outage_and_overlaps_with_no_other(
    head: Head, outage: Callable[[Head], None]
) -> None:
    add_schedule(head)
    set_paused(head, True)
    [id] = run_now(head, schedules=("report",)).ids
    outage(head)
    assert run_now(head, schedules=("report",)).refused["report"] == f"its job {id} has not ended yet"
    head.later(HOUR)
    set_paused(head, False)
    assert head.finish_all() == [id]


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize("backoff_s", [20, HOUR])
def test_a_job_has_its_arguments_and_last_failure_in_and_after_its_backoff(
    head: Head, backoff_s: float, outage: Callable[[Head], None]
) -> None:
    def details(state: str) -> tuple[str, list[str]]:
        job = head.jobs(search="4711", state=state)["a"]
        return job.traceback, [*job.prints]

    head.submit("a", retries=2)
    head.owner.table.calls["a"].notes = AttemptNotes(arguments="order=4711", prints=deque(["first"]))
    head.fail(after_s=backoff_s)
    assert details("waiting") == ("line 17", ["first"])
    outage(head)
    assert details("waiting") == ("line 17", ["first"])
    run_now(head, "a")
    assert details("running") == ("line 17", ["first"])
    head.lose_power()  # this attempt has neither a traceback nor output
    assert details("waiting") == ("", [])
