from __future__ import annotations

from unittest import mock

import pytest

from ray_sched import Periodic
from ray_sched.core.jobs.cron import Cron
from ray_sched.core.jobs.rows import Commit
from ray_sched.errors import RaySchedError
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import jobs_pb2 as pb
from ray_sched.wire.apps_pb2 import AppRelease, DeployedFunction, DjangoProject
from ray_sched.wire.calls_pb2 import CallOptions
from tests.core.jobs.actions import listed, schedule
from tests.world.head import DAY, HOUR, Head
from tests.world.messages import given
from tests.world.world import START


def test_each_time_makes_a_job_in_one_commit_with_the_advance(head: Head) -> None:
    schedule(head)
    commits: list[Commit] = []
    head.before_commit = commits.append
    head.later(HOUR - 5)
    assert not head.running
    head.later(5)
    (commit,) = commits
    assert len(commit.rows) == len(commit.schedules) == 1
    first = head.finish()
    head.later(HOUR)
    (now,) = listed(head)
    assert (now.function, now.timezone, now.last_at, now.next_at) == (
        "f",
        "UTC",
        START + 2 * HOUR,
        START + 3 * HOUR,
    )
    assert {id: job.schedule for id, job in head.jobs().items()} == {first: "report", now.last_job: "report"}
    assert not head.answers  # its program is not told


def test_the_jobs_of_a_deployed_function_have_the_options_of_its_release(head: Head) -> None:
    schedule(head, retries=5, priority=3, declared_options=["retries"])
    head.handler.owner.deployed_options = {"f": CallOptions(retries=1, priority=7).SerializeToString()}
    head.later(HOUR)
    options = head.handler.owner.table.calls[listed(head)[0].last_job].header.options
    assert (options.retries, options.priority) == (1, 3)


def deploy(head: Head, *schedules: Periodic, number: int = 1, queue: str = "") -> None:
    function = DeployedFunction(name="f", queue=queue, schedules=[each.serialized("f") for each in schedules])
    django = DjangoProject(time_zone="Asia/Tokyo")
    release = AppRelease(number=number, state=AppRelease.SERVING, functions=[function], django=django)
    head.handler.owner.known.learn_releases((release.SerializeToString(),), head.now)
    head.handler.jobs.follow_releases(head.now)


def test_declared_schedules_follow_the_release_and_leave_the_others_alone(head: Head) -> None:
    schedule(head)
    deploy(head, Periodic("@daily"), Periodic("@weekly", name="weekly"))
    assert [(each.name, each.cron) for each in listed(head) if each.name != "report"] == [
        ("f", "@daily"),
        ("weekly", "@weekly"),
    ]
    with pytest.raises(RaySchedError, match="is declared in the code of f"):
        head.handler.jobs.schedules.check_not_declared("weekly")
    deploy(head, Periodic("@hourly"))
    assert [(each.name, each.next_at) for each in listed(head)] == [
        ("f", START + HOUR),
        ("report", START + HOUR),
    ]
    deploy(head)
    assert [each.name for each in listed(head)] == ["report"]


@pytest.mark.parametrize("after_s", [HOUR - 1, HOUR, HOUR + 1])
def test_an_unchanged_schedule_neither_misses_nor_repeats_a_run(head: Head, after_s: float) -> None:
    schedule(head)  # the declared one takes its place
    head.now += after_s
    for number in range(3):
        deploy(head, Periodic(listed(head)[0].cron, name="report"), number=number)
        head.later(2)
        if head.running:
            head.finish()
    assert len(head.jobs()) == 1
    assert [(each.last_at, each.next_at) for each in listed(head)] == [(START + HOUR, START + 2 * HOUR)]


@pytest.mark.parametrize(
    ("queue", "chosen", "zone"), [("", None, "UTC"), ("mail", None, "Asia/Tokyo"), ("mail", "UTC", "UTC")]
)
def test_the_schedule_of_a_django_task_has_the_projects_time_zone(
    head: Head, queue: str, chosen: str | None, zone: str
) -> None:
    deploy(head, Periodic("@daily", timezone=chosen), queue=queue)
    assert [each.timezone for each in listed(head)] == [zone]


def test_after_an_outage_the_latest_missed_time_runs_once(head: Head) -> None:
    schedule(head)
    head.lose_power(3 * DAY + 600)
    schedule(head)  # as a program does at its start
    for _ in range(3):
        head.later(1)
        head.finish_all()
    assert len(head.runs) == 1 and listed(head)[0].last_at == START + 3 * DAY


def test_a_time_is_skipped_while_the_job_before_it_is_open(head: Head) -> None:
    schedule(head, retries=1)
    for _ in range(3):
        head.later(HOUR)
    head.lose_power()
    head.later(HOUR)
    (now,) = listed(head)
    assert (now.skipped, now.skipped_at, len(head.jobs())) == (3, START + 4 * HOUR, 1)
    head.finish()
    head.later(HOUR)
    assert len(head.jobs()) == 2


@pytest.mark.parametrize("loses_power", [False, True])
def test_a_schedule_that_is_removed_and_added_again_waits_for_its_open_job(head: Head, loses_power) -> None:
    schedule(head, retries=1)
    head.later(HOUR)
    head.ask(head.handler.jobs.on_unschedule, pb.Unschedule(name="report"))
    if loses_power:
        head.lose_power()
    schedule(head)
    head.later(HOUR)
    assert len(head.jobs()) == listed(head)[0].skipped == 1
    head.finish()
    head.later(HOUR)
    assert len(head.jobs()) == 2


def test_a_job_that_only_the_journal_has_is_not_made_again(head: Head) -> None:
    schedule(head)
    head.is_disk_full = True
    head.later(HOUR)
    head.is_disk_full = False
    head.restart_ingress()
    head.later(5)
    assert len(head.finish_all()) == 1 and not listed(head)[0].skipped


def test_a_time_is_skipped_while_a_job_that_only_the_journal_had_is_open(head: Head) -> None:
    schedule(head)
    head.is_disk_full = True
    head.later(HOUR)
    head.is_disk_full = False
    head.restart_ingress()
    head.later(HOUR)
    assert len(head.jobs()) == listed(head)[0].skipped == 1


@pytest.mark.parametrize(("day", "runs_at"), [(72, 1.0), (289, 0.5)], ids=["28 March", "31 October"])
def test_a_night_in_which_the_clocks_change_has_one_job(head: Head, day: int, runs_at: float) -> None:
    midnight = START - 8 * HOUR + day * DAY  # in UTC
    head.lose_power(midnight - 2 * HOUR - head.unix_s)
    schedule(head, "30 2 * * *", timezone="Europe/Berlin")
    for _ in range(30):
        head.later(900)
        head.finish_all()
    assert len(head.runs) == 1 and listed(head)[0].last_at == midnight + runs_at * HOUR


def test_a_name_is_replaced_and_removed(head: Head) -> None:
    schedule(head)
    schedule(head, "30 8 * * *", argument=2)
    head.lose_power()
    head.later(HOUR / 2)
    assert [*map(given, head.runs)] == [[2]] and len(listed(head)) == 1
    replies = [head.ask(head.handler.jobs.on_unschedule, pb.Unschedule(name="report")) for _ in range(2)]
    assert [cb.GenericResponse.FromString(reply).success for reply in replies] == [True, False]
    head.lose_power()
    assert not listed(head)


def test_a_time_during_a_stop_runs_after_the_next_start(head: Head) -> None:
    schedule(head)
    head.handler.drain(head.now)
    head.later(HOUR)
    head.down_and_up()
    head.later(1)
    assert len(head.finish_all()) == 1


def test_a_refused_schedule_changes_nothing(head: Head) -> None:
    schedule(head)
    with pytest.raises(RaySchedError, match="cannot have an idempotency key, a delay"):
        schedule(head, key="k")
    head.is_disk_full = True
    with pytest.raises(RaySchedError, match="the disk is full"):
        schedule(head, "* * * * *")
    assert [each.cron for each in listed(head)] == ["0 * * * *"]


def test_a_step_that_cannot_hold_is_refused_but_a_stored_one_goes_on(head: Head) -> None:
    with pytest.raises(RaySchedError, match="cannot mean every 90 minutes"):
        schedule(head, cron="*/90 * * * *")
    with mock.patch.object(Cron, "_check_steps"):  # as earlier versions did
        schedule(head, cron="*/90 * * * *")
    head.down_and_up()
    head.later(HOUR)
    assert head.finish_all() == [listed(head)[0].last_job]
