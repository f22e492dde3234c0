"""Waiting calls follow the release that serves their function."""

from __future__ import annotations

import pytest

from ray_sched.core.placement.scaling import needed_by_calls
from ray_sched.errors import BadMessageError
from tests.world.group import Group
from tests.world.messages import CHAIN, functions, header, ids


def serve(group: Group, **kinds: str) -> None:
    group.dispatcher.functions.replicas.learn({}, kinds)
    group.dispatcher.routes.clear()


def test_a_running_call_ends_on_the_old_release_and_waiting_ones_move_in_order() -> None:
    group = Group(1)
    serve(group, f="shop@1")
    group.join(1, kind="shop@1")
    group.join(2, kind="shop@2")
    assert group.tids(group.submit(header(), "running", "a", "b")) == [1]
    serve(group, f="shop@2")
    runs = group.flush()
    assert (ids(runs), group.tids(runs)) == (["a"], [2])
    assert group.finish(1) == []
    runs = group.finish(2)
    assert (ids(runs), group.tids(runs)) == (["b"], [2])


def test_calls_that_waited_before_the_first_deployment_move_and_others_stay() -> None:
    group = Group(1)
    group.submit(header("g"), "running", "other")
    group.submit(header(), "moved")
    group.join(1, kind="shop@1")
    serve(group, f="shop@1")
    assert ids(group.flush()) == ["moved"]
    assert ids(group.finish(0)) == ["other"]


def test_calls_wait_for_a_release_whose_executors_the_policy_has_not_named() -> None:
    group = Group(1)
    serve(group, f="shop@1")
    assert group.call(id="a") == group.later(1) == group.later(120) == []
    assert ids(group.join(1, kind="shop@1")) == ["a"]


def test_only_its_own_functions_run_on_a_release() -> None:
    group = Group(1)
    serve(group, f="shop@1")
    group.join(1, kind="shop@1")
    assert group.tids(group.call(kind="gpu")) == [1]
    with pytest.raises(BadMessageError, match="no kind of executor 'shop@1'"):
        group.call("g", kind="shop@1")


def test_a_dag_runs_a_deployed_function_on_its_release() -> None:
    group = Group(1)
    first, second = group.plans[CHAIN].chain[:2]
    serve(group, **{second: "shop@1"})
    group.join(1, kind="shop@1")
    assert functions(group.call(CHAIN)) == [first]
    runs = group.finish(0)
    assert (functions(runs), group.tids(runs)) == ([second], [1])


def test_a_release_that_has_ended_leaves_no_queue() -> None:
    group = Group(1)
    serve(group, f="shop@1")
    group.call()
    serve(group, f="shop@2")
    group.flush()
    group.later(1)
    assert "shop@1" not in {*group.dispatcher.waiting.lanes, *group.table.reporting}


@pytest.mark.parametrize(("busy", "needed"), [(0.6, 1), (0.9, 2)])
def test_a_release_gets_executors_by_how_busy_they_are(busy: float, needed: int) -> None:
    group = Group()
    serve(group, f="shop@1")
    group.join(0, kind="shop@1")
    group.finish(*group.call())
    group.report(0, busy=busy)
    assert needed_by_calls(group.dispatcher.waiting, group.table, {}, group.now) == {"shop@1": needed}
