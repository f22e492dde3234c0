"""Long calls of one client leave an executor for the short calls of others."""

import pytest

from ray_sched.core.placement.reserve import QUIET_S, STUCK_S
from ray_sched.core.placement.scaling import needed_by_calls
from ray_sched.wire import internal_pb2
from tests.core.calls.test_waiting_calls import CHAIN, DIAMOND, Group


def group_of(executors):
    group = Group(executors)
    for name in ("short", "a", "b", "c"):
        group.table.set_run_time(name, 2000)
    return group


def short_call(group, client=b"service"):
    (tid,) = group.call("short", client=client)
    group.finish(tid)
    return tid


def long_calls(group, client=b"batch"):
    return [tid for _ in range(5) for tid in group.call("long", client=client)]


def wait(group, seconds):
    group.now += seconds
    assert not [*group.dispatcher.take_expired(group.now)]


@pytest.fixture
def group():
    """Long calls have two of three executors, and three more wait."""
    group = group_of(3)
    short_call(group)
    assert len(long_calls(group)) == 2
    return group


def test_short_calls_and_chains_pass_the_long_ones(group):
    reserved = short_call(group)
    assert group.call_dag(CHAIN) == [reserved]
    assert group.call("short", key="waits", client=b"service") == []
    group.finish(reserved)
    assert group.next()[0].id == "waits"
    assert group.dispatcher.next_waiting(group.now) is None


def test_no_branch_of_a_short_dag_gets_behind_a_long_call(group):
    group.table.set_run_time("d", 100)
    assert [short_call(group)] * 4 == group.call_dag(DIAMOND)


def test_long_calls_get_all_executors_when_no_short_ones_come(group):
    wait(group, QUIET_S)
    assert group.next()[0].name == "long"


def test_nested_calls_may_use_it(group):
    group.call("inner", depth=1, client=b"function")
    assert group.next()[0].name == "inner"


def test_a_cluster_grows_by_the_reserved_executor(group):
    assert needed_by_calls(group.dispatcher.waiting, group.table, {}, group.now) == {"cpu": 6}


def test_a_new_program_does_not_wait_for_the_end_of_very_long_calls(group):
    assert group.call("new", client=b"new") == []
    group.now += STUCK_S
    short_call(group)
    wait(group, 0.1)
    assert group.next()[0].name == "new"


def test_a_service_that_comes_later_waits_only_once():
    group = group_of(3)
    assert len(long_calls(group)) == 3
    assert group.call("short", client=b"service") == []
    wait(group, 60)
    for name in ("long", "short"):
        group.finish(0)
        assert group.next()[0].name == name
    group.finish(0)
    assert group.dispatcher.next_waiting(group.now) is None
    assert short_call(group) == 0


@pytest.mark.parametrize(("executors", "client"), [(3, b"batch"), (1, b"service")])
def test_nothing_is_reserved_for_the_same_client_or_of_a_single_executor(executors, client):
    group = group_of(executors)
    short_call(group, client)
    assert len(long_calls(group)) == executors


def test_many_functions_give_a_client_no_more_turns():
    group = group_of(1)
    for number in range(100):
        group.call(f"closure {number}", client=b"greedy")
    group.call("other", client=b"other")
    for name in ("closure 1", "other"):
        group.finish(0)
        assert group.next()[0].name == name


def test_the_first_run_on_a_new_executor_does_not_make_a_function_long(group):
    status = internal_pb2.ThreadStatus(open=1)
    for name in ("short", "new"):
        status.run_times.add(function=name, microseconds=500_000, is_first=True)
    group.dispatcher.on_load(("10.0.0.1", 0), status, group.now)
    assert (group.table.run_us["short"], group.table.run_us["new"]) == (2000, 500_000)
