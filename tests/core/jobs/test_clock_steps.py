"""The clock steps, forwards and backwards. Schedules, delays and lifetimes recover."""

from __future__ import annotations

from unittest import mock

import pytest

from ray_sched.core.backoff import JOB_BACKOFF
from ray_sched.core.limits.limits import Start
from ray_sched.wire import jobs_pb2
from tests.core.jobs.actions import YEAR, both_ways, listed, schedule, step
from tests.world.head import DAY, HOUR, Head
from tests.world.messages import ADDRESS, given
from tests.world.world import START


def test_a_clock_that_is_a_year_ahead_for_two_seconds_changes_nothing(head: Head) -> None:
    schedule(head)
    head.submit("failed", key="k")
    head.fail()
    head.submit("delayed", delay_s=2 * HOUR)
    head.unix_s += YEAR
    head.later(1)
    head.submit("meanwhile", delay_s=HOUR / 2)
    head.later(1)
    head.unix_s -= YEAR
    head.later(1)
    assert head.states() == {"failed": ("failed", 1), "delayed": ("waiting", 0), "meanwhile": ("waiting", 0)}
    assert head.submit("again", key="k") == "failed"
    head.later(HOUR / 2)
    assert head.finish_all() == ["meanwhile"]
    head.later(HOUR / 2)
    assert head.finish_all() == [listed(head)[0].last_job]


@both_ways
def test_a_schedule_goes_on_after_the_clock_was_ahead(head: Head, how: str) -> None:
    schedule(head)
    step(head, YEAR, how)
    head.later(1)
    assert len(head.finish_all()) == 1
    step(head, -YEAR, how)
    assert listed(head)[0].next_at == START + HOUR
    head.later(HOUR)
    assert len(head.finish_all()) == 1


def test_a_time_that_comes_again_does_not_run_again(head: Head) -> None:
    schedule(head)
    head.later(HOUR)
    head.finish()
    step(head, -600)
    head.later(600)
    assert not head.running
    head.later(HOUR)
    assert len(head.finish_all()) == 1


@both_ways
def test_a_delay_that_began_while_the_clock_was_ahead_ends(head: Head, how: str) -> None:
    step(head, YEAR)
    head.submit("shelved", delay_s=HOUR)
    head.submit("in memory", delay_s=50)
    step(head, -YEAR, how)
    head.later(50)
    assert head.finish_all() == ["in memory"]
    head.later(HOUR - 60)
    assert not head.running
    head.later(10)
    assert head.finish_all() == ["shelved"]


def test_a_backoff_that_began_while_the_clock_was_ahead_ends(head: Head) -> None:
    head.submit("a", retries=20)
    step(head, YEAR)
    head.fail()
    while head.calls:  # until it is shelved
        head.later(60)
        head.fail()
    step(head, -YEAR)
    head.later(JOB_BACKOFF.longest_s)
    assert head.running == ["a"]


@both_ways
def test_a_clock_that_was_behind_lets_nothing_end_early(head: Head, how: str) -> None:
    head.submit("failed")
    head.fail()
    head.submit("delayed", delay_s=DAY)
    step(head, -20 * YEAR, how)
    head.later(60)
    step(head, 20 * YEAR)
    assert head.states() == {"failed": ("failed", 1), "delayed": ("waiting", 0)}
    head.later(DAY - 60)
    assert head.running == ["delayed"]


@pytest.mark.parametrize("seconds", [-HOUR, HOUR])
def test_a_job_with_a_time_follows_the_clock(head: Head, seconds: float) -> None:
    head.submit("input")
    head.submit("shelved", at_unix_s=START + 2 * HOUR)
    head.submit("in memory", at_unix_s=START + 2 * HOUR, inputs=["input"])
    head.finish()
    step(head, seconds)
    head.later(START + 2 * HOUR - head.unix_s - 1)
    assert not head.running
    head.later(1)
    assert {*head.finish_all()} == {"shelved", "in memory"}


@both_ways
def test_what_has_ended_while_the_clock_was_ahead_expires(head: Head, how: str) -> None:
    step(head, YEAR)
    head.submit("first", key="k")
    head.finish()
    step(head, -YEAR, how)
    head.later(HOUR - 120)
    assert head.submit("second", key="k") == "first"
    head.later(130)
    assert head.submit("third", key="k") == "third"
    head.later(DAY - HOUR)
    assert [*head.jobs()] == ["third"]


def test_a_row_expires_whose_commit_is_under_way_when_the_clock_is_set_back(head: Head) -> None:
    step(head, YEAR)
    head.submit("first")
    commits = head.handler.jobs._commits
    with mock.patch.object(commits, "run") as delayed:
        head.finish()
        step(head, -YEAR)
    for each in delayed.call_args_list:
        commits.run(*each.args[:2], head.now)
    assert [*head.jobs()] == ["first"]
    head.later(DAY + HOUR)
    assert not head.jobs()


def test_starts_from_the_future_do_not_use_up_a_rate_at_each_restart(head: Head) -> None:
    head.ask(head.handler.jobs.on_limit, jobs_pb2.SetLimit(name="mail", rate=1, window_s=HOUR))
    step(head, YEAR)
    head.submit("a", limit="mail")
    head.finish()
    step(head, -YEAR)
    head.later(HOUR)
    head.submit("b", limit="mail")
    head.finish()
    assert head.files.jobs.starts() == [Start("mail", "b/0", pytest.approx(head.unix_s, abs=1))]


@pytest.mark.parametrize("key", ["", "k"])
def test_a_step_and_a_restart_leave_the_row_of_a_failed_job_alone(head: Head, key: str) -> None:
    head.submit("job", key=key, caller="program", reply_to=ADDRESS)
    head.fail()
    if not key:
        head.lose_power()
    head.watch("job")
    rows = head.files.jobs.by_ids(["job"])
    head.unix_s += HOUR
    head.restart_ingress()
    assert head.files.jobs.by_ids(["job"]) == rows
    head.retry("job")
    assert [*map(given, head.node.open)] == [["job"]]


def test_a_restart_does_not_bring_back_the_expired_row_of_a_job_that_was_read(head: Head) -> None:
    head.submit("job")
    head.fail()
    head.later(7 * DAY - 2)
    head.watch("job")
    head.later(3)
    head.restart_ingress()
    assert head.states() == {}


def test_a_schedule_knows_its_unwritten_job_after_a_step_back_and_a_restart(head: Head) -> None:
    schedule(head)
    head.is_disk_full = True
    step(head, -DAY)
    head.later(HOUR)
    head.restart_ingress()
    head.later(HOUR)
    head.is_disk_full = False
    assert len(head.jobs()) == 1
