"""Calls on Cloudburst executors, which never report their ends."""

from __future__ import annotations

import pytest

from ray_sched.core.calls.destination import ONCE
from ray_sched.core.cloudburst.handed_over_calls import (
    ANNA_GOSSIP_S,
    EXECUTOR_ENDED,
    LAST_WRITES_S,
    TIMED_OUT,
)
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


def exit_of(group: Group, tid: int) -> None:
    group.owner.handed_over.on_executor_ended(("10.0.0.1", tid), group.now)


def errors_after(group: Group, seconds: float) -> dict[str, str]:
    group.now += seconds
    group.owner.handed_over.expire(group.now, lambda address: False)
    return errors(group)


def test_a_call_gets_one_error_after_the_exit_of_its_last_executor(group: Group) -> None:
    group.call(CHAIN, "1")
    group.confirm()
    for tid in 1, 0, 1:
        exit_of(group, tid)
    assert errors_after(group, LAST_WRITES_S / 2) == {}, "its result may be on the way to the store"
    assert EXECUTOR_ENDED in errors_after(group, LAST_WRITES_S)["1"]
    group.owner.results.expire(group.now + RESTORED_S)
    assert (len(group.effects.fallbacks), group.calls) == (1, {})


def test_with_anna_the_error_waits_until_all_replicas_would_have_the_result() -> None:
    group = Group(**{"kvs.host": "10.0.0.9"})
    group.cloudburst(0, "a", "b", "c")
    group.call(CHAIN, "1")
    exit_of(group, 0)
    assert errors_after(group, ANNA_GOSSIP_S) == {}
    assert errors_after(group, 2 * LAST_WRITES_S).keys() == {"1"}


@pytest.mark.parametrize("risk", ["first executor", "continuation", "restart"])
def test_a_call_that_may_still_finish_gets_its_error_only_at_the_time_out(group: Group, risk: str) -> None:
    if risk == "continuation":
        group.call(CHAIN, "1", continuation=cb.Continuation(name=CHAIN))
        exit_of(group, 1)
    else:
        group.call(CHAIN, "1")
        group.restart() if risk == "restart" else exit_of(group, 0)
    assert errors_after(group, group.config.scheduler.silent_call_timeout_s - 10) == {}
    assert TIMED_OUT in errors_after(group, 10)["1"]


def test_the_next_ingress_stores_the_error_of_a_call_that_was_given_up(group: Group) -> None:
    group.call(CHAIN, "1")
    exit_of(group, 1)
    errors_after(group, 2 * LAST_WRITES_S)
    group.call(CHAIN, "last")
    group.effects.fallbacks.clear()
    group.restart()
    assert errors(group).keys() == {"1"}


def test_a_call_is_forgotten_after_a_time_out_unless_its_executor_is_silent(group: Group) -> None:
    group.call(CHAIN, "1")
    group.confirm()
    end = group.now + group.config.scheduler.silent_call_timeout_s
    group.owner.handed_over.expire(end - 1, lambda address: False)
    group.owner.handed_over.expire(end, lambda address: address[1] == 1)
    assert [*group.calls] == ["1"]
    group.owner.handed_over.expire(end, lambda address: False)
    assert (group.calls, errors(group)) == ({}, {})
