"""Long calls of one client leave an executor for the short calls of others."""

import pytest

from ray_sched.core.scheduling.reserve import QUIET_S, STUCK_S
from ray_sched.core.scheduling.scaling import needed_by_calls
from ray_sched.ingress.call_reports import _why_in_state
from tests.world.group import Group
from tests.world.messages import CHAIN, DIAMOND, functions, ids


def group_of(executors):
    group = Group(executors)
    for name in ("short", "a", "b", "c"):
        group.table.set_run_time(name, 2000)
    return group


def short_call(group, client="service"):
    (run,) = group.call("short", client_id=client)
    group.finish(run)
    return group.tid(run)


def long_calls(group):
    return [run for _ in range(5) for run in group.call("long", client_id="batch")]


def wait(group, seconds):
    group.now += seconds
    group.dispatcher.tick(group.now)
    return functions(group.flush())


@pytest.fixture
def group():
    """Long calls have two of three executors, and three more wait."""
    group = group_of(3)
    short_call(group)
    assert len(long_calls(group)) == 2
    return group


def test_why_names_the_reserved_executor_beside_which_a_long_call_waits(group):
    waiting = next(iter(group.dispatcher.waiting))
    expected = f"other than 10.0.0.1:{short_call(group)} (rule: reserved for short calls)"
    assert expected in _why_in_state(group.owner, waiting, group.now)


def test_short_calls_and_chains_pass_the_long_ones(group):
    reserved = short_call(group)
    assert group.tids(group.call(CHAIN, client_id="service")) == [reserved]
    assert group.call("short", "waits", client_id="service") == []
    assert ids(group.finish(reserved)) == ["waits"]
    assert group.finish(reserved) == []


def test_no_branch_of_a_short_dag_gets_behind_a_long_call(group):
    group.table.set_run_time("d", 100)
    reserved = short_call(group)
    group.call(DIAMOND, "dag", client_id="service")
    for _ in range(4):
        group.finish(reserved)
    assert "dag" in group.answers


def test_long_calls_get_all_executors_when_no_short_ones_come(group):
    assert wait(group, QUIET_S) == ["long"]


def test_nested_calls_may_use_it(group):
    assert functions(group.call("inner", depth=1, client_id="function")) == ["inner"]


def test_a_cluster_grows_by_the_reserved_executor(group):
    assert needed_by_calls(group.dispatcher.waiting, group.table, {}, group.now) == {"cpu": 6}


def test_a_new_program_does_not_wait_for_the_end_of_very_long_calls(group):
    assert group.call("new", client_id="new") == []
    group.now += STUCK_S
    short_call(group)
    assert wait(group, 0.1) == ["new"]


def test_a_service_that_comes_later_waits_only_once():
    group = group_of(3)
    assert len(long_calls(group)) == 3
    assert group.call("short", client_id="service") == []
    wait(group, 60)
    assert [functions(group.finish(0)) for _ in range(3)] == [["long"], ["short"], []]
    assert short_call(group) == 0


@pytest.mark.parametrize(("executors", "client"), [(3, "batch"), (1, "service")])
def test_nothing_is_reserved_for_the_same_client_or_of_a_single_executor(executors, client):
    group = group_of(executors)
    short_call(group, client)
    assert len(long_calls(group)) == executors
