"""Chains of Cloudburst functions: when they run whole, and who stores their results."""

from __future__ import annotations

from typing import Any

import pytest

from ray_sched.core.catalog.function_settings import CLOUDBURST_FUNCTION
from ray_sched.core.runs.requests import RunRequest
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.world.group import Group
from tests.world.messages import CHAIN, PEER, value


def with_chain(stateless: str = "abc") -> Group:
    group = Group()
    group.owner.known.traits.update(dict.fromkeys("abc", CLOUDBURST_FUNCTION))
    group.join(0, "a", "b", "c")
    group.report(0, stateless=dict.fromkeys(stateless, 0))
    return group


def call(group: Group, **fields: Any) -> RunRequest:
    group.handler.requests.on_dag_call(cb.DagCall(name=CHAIN, **fields).SerializeToString(), PEER, group.now)
    [run] = group.flush()
    return run


def test_a_chain_runs_whole_if_no_function_keeps_state() -> None:
    assert call(with_chain()).header.functions == ("a", "b", "c")
    assert call(with_chain("ac")).header.is_step


def test_calls_with_a_chosen_store_key_keep_their_order() -> None:
    assert call(with_chain(), output_key="latest").header.is_step


@pytest.mark.parametrize("has_loaded_it", [False, True])
def test_new_code_runs_on_its_pin_until_it_is_known_to_keep_no_state(has_loaded_it: bool) -> None:
    group = with_chain()
    group.handler.on_registered("b")
    group.report(0, stateless={"a": 0, "b": group.owner.known.codes["b"] if has_loaded_it else 0, "c": 0})
    assert call(group).header.is_step != has_loaded_it


def test_code_that_another_scheduler_has_replaced_may_keep_state() -> None:
    group = with_chain()
    group.report(0, stateless={"a": 0, "c": 0})
    assert call(group).header.is_step


@pytest.mark.parametrize("is_stored", [False, True])
def test_the_ingress_stores_a_result_only_if_the_executor_has_not(is_stored: bool) -> None:
    group = with_chain()
    run = call(group)
    assert run.header.executor_may_store
    group.nodes[0].outcomes.end(run, pb.Outcome(value=value(4), is_stored=is_stored))
    group.report(0)
    assert not any(write.yields for write in group.writes)
    assert (group.store(), group.calls) == ({} if is_stored else {run.id: value(4)}, {})


@pytest.mark.parametrize("how", ["next process", "no process", "cancelled", "next Ingress"])
def test_no_error_replaces_a_result_that_the_executor_may_have_stored(how: str) -> None:
    group = with_chain()
    run, node = call(group), group.nodes[0]
    node.outcomes.start(run)
    if how == "cancelled":
        group.end(run, pb.Outcome.CANCELLED)
    elif how == "no process":
        node.is_cut = True
        group.later(group.config.scheduler.executor_timeout_s + 2)
    else:
        node.restart()
        group.report(0)
    if how == "next Ingress":
        group.restart()
    assert [(write.key, write.yields) for write in group.writes] == [(run.id, True)]


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_result_outlives_an_executor_that_ends_during_its_write(is_killed: bool) -> None:
    group = with_chain()
    run, node = call(group), group.nodes[0]
    node.outcomes.start(run)
    node.outcomes.save_result(run, value(4))
    if is_killed:
        node.restart()
    else:
        node.outcomes.end_all(pb.Outcome(kind=pb.Outcome.MAY_RETRY))
    group.report(0)
    assert group.store() == {run.id: value(4)}
