"""Calls on Cloudburst executors, which never report their ends."""

from __future__ import annotations

import pytest

from ray_sched.core.calls.destination import ONCE
from ray_sched.core.cloudburst.handed_over_calls import EXECUTOR_ENDED, INGRESS_ENDED, LAST_SENDS_S
from ray_sched.core.values.results import RESTORED_S
from ray_sched.wire import answer_forms
from ray_sched.wire import cloudburst_pb2 as cb
from tests.world.group import Group
from tests.world.messages import CHAIN, error_of


@pytest.fixture
def group() -> Group:
    group = Group()
    group.cloudburst(0, "a", "b")
    group.cloudburst(1, "c")
    return group


def errors(group: Group) -> dict[str, str]:
    group.flush()
    return {to.key: error_of(error).removeprefix("ERROR: ") for to, error in group.effects.fallbacks}


def test_callers_learn_where_the_result_will_be(group: Group) -> None:
    group.call(CHAIN, "1", key="k")
    group.call(CHAIN, "2", key="k")
    assert group.answers == {id: [answer_forms.will_be_at(ONCE + "1")] for id in "12"}
    schedules = [body for _, port, body in group.effects.to_cloudburst if port == "schedule"]
    assert [cb.DagSchedule.FromString(body).output_key for body in schedules] == [ONCE + "1"] * 3


def test_a_call_gets_one_error_if_any_of_its_executors_ends(group: Group) -> None:
    group.call(CHAIN, "1")
    group.confirm()
    group.owner.handed_over.on_executor_ended(("10.0.0.1", 2), group.now)
    assert errors(group) == {}
    for tid in 1, 0:
        group.owner.handed_over.on_executor_ended(("10.0.0.1", tid), group.now)
    assert EXECUTOR_ENDED in errors(group)["1"]
    group.owner.results.expire(group.now + RESTORED_S)
    assert (len(group.effects.fallbacks), group.calls) == (1, {})


def test_a_status_after_a_restart_ends_only_the_one_shot_calls_of_the_earlier_ingress(group: Group) -> None:
    group.table.book(group.table.executors["10.0.0.1", 1], group.now)
    group.call("f", "earlier")
    group.call(CHAIN, "chain")
    group.now += LAST_SENDS_S + 1
    group.call(CHAIN, "last")
    group.restart()
    group.now += 1
    group.cloudburst(0, "a", "b")
    group.call("f", "new")
    group.owner.handed_over.on_between_calls(
        ("10.0.0.1", 0), group.now, group.owner.handed_over.last_restored_at
    )
    assert errors(group).keys() == {"earlier", "last"}


def test_the_next_ingress_stores_the_error_of_a_call_that_was_given_up(group: Group) -> None:
    group.call(CHAIN, "1")
    group.owner.handed_over.on_executor_ended(("10.0.0.1", 0), group.now)
    group.now += LAST_SENDS_S + 1
    group.call(CHAIN, "last")
    group.restart()
    assert errors(group).keys() == {"1", "last"}


def test_a_call_is_forgotten_after_a_time_out_unless_its_executor_is_silent(group: Group) -> None:
    group.call(CHAIN, "1")
    group.confirm()
    end = group.now + group.config.scheduler.silent_call_timeout_s
    group.owner.handed_over.expire(end - 1, lambda address: False)
    group.owner.handed_over.expire(end, lambda address: address[1] == 1)
    assert [*group.calls] == ["1"]
    group.owner.handed_over.expire(end, lambda address: False)
    assert (group.calls, errors(group)) == ({}, {})


def test_after_a_restart_the_last_calls_and_continued_ones_get_an_error(group: Group) -> None:
    group.call(CHAIN, "early")
    group.call(CHAIN, "continued", continuation=cb.Continuation(name=CHAIN))
    group.now += LAST_SENDS_S + 1
    group.call(CHAIN, "last")
    group.restart()
    assert errors(group).keys() == {"continued", "last"} and INGRESS_ENDED in errors(group)["last"]
    group.owner.handed_over.on_executor_ended(("10.0.0.1", 0), group.now)
    assert EXECUTOR_ENDED in errors(group)["early"]
