"""Which calls an executor has, and what becomes of them if messages get lost or the executor is gone."""

from __future__ import annotations

import pytest

from ray_sched.core.calls.sessions import ENDED, SILENT, SUCCESSOR_S
from ray_sched.wire import calls_pb2 as pb
from tests.world.group import Group
from tests.world.messages import RUNNING, header, ids, value

A = "10.0.0.1", 0
TIMEOUT_S = 10.0


@pytest.fixture
def group() -> Group:
    return Group(1, **{"scheduler.executor_timeout_s": TIMEOUT_S, "scheduler.silent_call_timeout_s": 30.0})


def test_a_lost_run_is_sent_again_and_counts_as_no_attempt(group: Group) -> None:
    group.nodes[0].is_cut = True
    assert group.call(id="1") == []
    group.nodes[0].is_cut = False
    assert ids(group.later(1.0)) == ["1"]
    assert group.later(3.0) == [] and not group.answers


def test_a_lost_report_is_sent_again(group: Group) -> None:
    (run,) = group.call(id="1")
    group.nodes[0].is_cut = True
    group.finish(run, 5)
    group.nodes[0].is_cut = False
    assert group.later(3.0) == []
    assert group.answers == {"1": [value(5)]}
    assert not group.nodes[0].outcomes.has_unconfirmed


def test_a_lost_cancellation_is_sent_again_until_the_run_has_ended(group: Group) -> None:
    (run,) = group.call(id="1")
    group.nodes[0].is_cut = True
    group.cancel("1", RUNNING)
    group.nodes[0].is_cut = False
    group.later(1.0)
    assert run.is_cancelled
    group.end(run)
    group.later(2.0)
    group.effects.to_executors.clear()
    group.later(2.0)
    assert group.effects.to_executors == []


def test_the_calls_of_a_silent_executor_fail_however_old_they_are(group: Group) -> None:
    group.call(id="1")
    group.later(100.0)
    group.nodes[0].is_cut = True
    group.later(TIMEOUT_S)
    assert not group.answers and {*group.effects.probes} == {A}
    group.later(1.0)
    assert SILENT in group.error("1")
    assert not group.table.with_capacity["cpu"]


def test_the_late_result_of_an_executor_that_comes_back_disturbs_nothing(group: Group) -> None:
    (late,) = group.call(id="1", retries=1)
    group.nodes[0].is_cut = True
    group.join(1)
    (again,) = group.later(TIMEOUT_S + 2.0)
    group.nodes[0].is_cut = False
    group.report(0)
    assert late.is_cancelled
    group.finish(late, "late")
    assert not group.answers
    group.finish(again, "again")
    assert group.answers == {"1": [value("again")]}
    group.later(1.0)
    assert sorted(group.tids(group.submit(header(), "2", "3"))) == [0, 1]


def test_an_executor_that_greets_connections_may_be_silent_for_longer(group: Group) -> None:
    group.call(id="1")
    group.nodes[0].is_cut = True
    for _ in range(30):
        group.later(1.0)
        group.owner.sessions.on_alive(A, group.now)
    assert not group.answers
    group.later(1.0)
    assert SILENT in group.error("1")


def test_the_time_in_which_the_ingress_was_suspended_does_not_count(group: Group) -> None:
    group.call(id="1")
    group.later(1.0)
    group.now += 2 * TIMEOUT_S
    group.later(2.0)
    assert not group.answers


@pytest.mark.parametrize(("pid", "is_gone"), [(1, True), (0, True), (99, False)])
def test_calls_fail_soon_after_ray_reports_the_death_of_their_process(
    group: Group, pid: int, is_gone: bool
) -> None:
    group.call(id="1")
    group.nodes[0].is_cut = True
    group.owner.sessions.on_died(A, pid, group.now)
    group.later(SUCCESSOR_S - 1)
    assert not group.answers
    group.later(1.0)
    assert ENDED in group.error("1") if is_gone else not group.answers


def test_an_executor_that_gets_a_call_just_before_its_time_out_is_probed_first(group: Group) -> None:
    group.nodes[0].is_cut = True
    group.later(TIMEOUT_S)
    group.call(id="1")
    group.later(1.0)
    assert group.effects.probes == [A] and not group.answers
    group.later(2.0)
    assert SILENT in group.error("1")


def test_the_first_status_of_a_process_may_come_after_its_death(group: Group) -> None:
    node = group.nodes[0]
    node.restart()
    group.owner.sessions.on_died(A, node.pid, group.now)
    group.report(0)
    node.is_cut = True
    group.call(id="1")
    group.later(SUCCESSOR_S)
    assert ENDED in group.error("1")


def test_the_next_process_reports_what_became_of_each_run(group: Group) -> None:
    node = group.nodes[0]
    group.table.set_run_time("f", 10)
    done, started, _ = group.submit(header(), "done", "started", "behind it")
    node.outcomes.succeed(done, value(5))
    node.outcomes.start(started)
    group.owner.sessions.on_died(A, node.pid, group.now)
    node.restart()
    assert ids(group.report(0) + group.later(2 * SUCCESSOR_S)) == ["behind it"]
    assert group.answers.keys() == {"done", "started"}
    assert group.answers["done"] == [value(5)] and "died" in group.error("started")


def test_a_new_session_at_an_address_ends_the_calls_of_the_old_one(group: Group) -> None:
    group.call(id="1")
    assert group.join(0) == []
    assert ENDED in group.error("1")


def test_a_restarted_ingress_gets_the_results_that_came_while_it_was_away(group: Group) -> None:
    (run,) = group.call(id="1")
    group.nodes[0].is_cut = True
    group.finish(run, 5)
    group.nodes[0].is_cut = False
    assert group.restart() == group.later(3.0) == []
    assert group.answers == {"1": [value(5)]}


def test_a_restarted_ingress_gives_up_on_an_executor_that_does_not_come_back(group: Group) -> None:
    group.call(id="1")
    group.nodes[0].is_cut = True
    group.restart()
    group.later(TIMEOUT_S + 1)
    assert SILENT in group.error("1")


def test_new_runs_arrive_after_the_clock_was_set_back(group: Group) -> None:
    group.finish(*group.call())
    group.now -= 500.0
    group.restart()
    assert ids(group.call(id="next")) == ["next"]


def test_a_late_message_from_before_the_clock_was_set_back_blocks_no_executor(group: Group) -> None:
    outcomes, session = group.nodes[0].outcomes, group.owner.sessions.by_address[A]
    outcomes.on_run(pb.Run(session=session.id, first=session.sent + 10**10), group.now)
    outcomes.schedulers[0].next.Clear()  # its report of missed runs has come already
    assert not group.call(id="ignored", retries=1)
    assert ids(group.later(3)) == ["ignored"]
