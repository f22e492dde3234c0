"""Clients, and the functions of a client, get equal shares of executor time."""

import pytest

from ray_sched.core.calls.shares import MAX_UNINDEXED
from ray_sched.core.catalog.function_settings import FunctionSettings
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.wire.calls_pb2 import Outcome
from tests.core.scheduling.timed import Nodes
from tests.world.messages import CHAIN, arguments, header, ids


def backlog(group, name, count, client, given=b"", **fields):
    shared = header(name, client_id=client, **fields)
    group.submit(shared, *[f"{client} {name} {number}" for number in range(count)], given=given)


def share_of(group, function, seconds, run_s):
    group.busy_s.clear()
    group.work(seconds, lambda run, tid: run_s[run.function])
    return group.busy_s[function] / group.busy_s.total()


@pytest.mark.parametrize("clients", ["ab", "aa"])
@pytest.mark.parametrize("slow", ["function", "chain", "batches"])
@pytest.mark.parametrize("is_known", [True, False])
@pytest.mark.heavy
@pytest.mark.slow
def test_short_calls_get_half_of_the_time_beside_long_ones(clients, slow, is_known):
    group = Nodes(2)
    if is_known:
        group.table.set_run_time("quick", 50_000)
    if slow == "batches":
        group.owner.known.learn({"a": FunctionSettings(2)}, {})
    backlog(group, CHAIN if slow == "chain" else "a", 60, clients[0], is_dag=slow == "chain")
    backlog(group, "quick", 1000, clients[1])
    assert 0.42 < share_of(group, "quick", 25, {"a": 1.0, "quick": 0.05}) < 0.58


@pytest.mark.slow
def test_calls_that_take_much_longer_than_expected_are_charged_in_full():
    group = Nodes(4)
    backlog(group, "slow", 100, "a")
    backlog(group, "quick", 2000, "b")
    assert 0.42 < share_of(group, "quick", 400, {"slow": 20.0, "quick": 1.0}) < 0.58


def test_an_idle_client_saves_up_no_credit():
    group, run_s = Nodes(2), {"f": 1.0, "g": 1.0, "early": 1.0}
    backlog(group, "f", 200, "a")
    backlog(group, "early", 1, "b")
    share_of(group, "f", 50, run_s)
    backlog(group, "g", 200, "b")
    assert 0.4 <= share_of(group, "g", 10, run_s) <= 0.6


def test_a_series_of_new_clients_does_not_starve_an_old_one():
    group = Nodes(1)
    backlog(group, "old", 100, "a")
    for number in range(60):
        backlog(group, "new", 1, f"client {number}")
        group.work(1, lambda run, tid: 1.0)
    assert any(id.startswith("a old") for id, _ in group.started[40:])


@pytest.mark.parametrize("client", "ab")
def test_the_estimate_for_a_new_function_does_not_delay_later_calls(client):
    group = Nodes(1)
    backlog(group, "f", 300, "a")
    for number in range(5):
        group.work(0.02, lambda run, tid: 0.002)
        group.call(f"closure {number}", f"{number}", client_id=client)
        group.work(0.01, lambda run, tid: 0.002)
        assert f"{number}" in group.answers


def test_many_clients_take_turns():
    group, count = Nodes(1), MAX_UNINDEXED + 8
    for number in range(count):
        backlog(group, "f", 3, f"{number}")
    group.work(1000, lambda run, tid: 1.0)
    assert len({id.split()[0] for id, _ in group.started[: count + 2]}) == count
    group.later(1)
    assert not group.dispatcher.waiting.lanes["cpu"].any.shares.children


def test_a_client_whose_data_is_on_one_node_gets_its_share_of_all():
    group = Nodes(4)
    group.fetched(0, "k", 0.5)
    backlog(group, "near", 200, "a", arguments(CloudburstReference("k")).SerializeToString())
    backlog(group, "plain", 200, "b")
    assert 0.45 < share_of(group, "near", 30, {"near": 1.0, "plain": 1.0}) < 0.55


def test_a_returned_call_is_not_charged_for_the_slow_call_before_it():
    group = Nodes(1)
    for name in "fg":
        group.table.set_run_time(name, 600)
    group.report(0, is_late=True)
    backlog(group, "f", 1, "a")
    backlog(group, "g", 1, "b")
    slow, behind = group.report(0)
    backlog(group, "f", 5, "a")
    group.nodes[0].outcomes.end(behind, Outcome(kind=Outcome.RETURNED))
    group.report(0, is_late=True)
    group.now += 1
    assert ids(group.finish(slow))[0] == behind.id
