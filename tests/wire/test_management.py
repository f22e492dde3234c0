"""The management node, and the other schedulers that it names."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.waiting import eventually
from tests.wire.conftest import Scheduler
from tests.wire.fakes import AnnaClient, FakeManagement, FakePeer, Stage, dag
from tests.wire.fakes import messages as m


@pytest.fixture
def management(cluster: Scheduler) -> Iterator[FakeManagement]:
    assert cluster.management is not None
    yield cluster.management
    cluster.management.schedulers = []


@pytest.fixture
def peer(cluster_stage: Stage) -> Iterator[FakePeer]:
    with closing(FakePeer(cluster_stage.node(), cluster_stage.pusher)) as peer:
        yield peer


def test_peers_that_the_management_node_names_get_dags_and_locations(
    cluster_stage: Stage, management: FakeManagement, peer: FakePeer
) -> None:
    [executor] = cluster_stage.executors(1)
    function = cluster_stage.function()
    name = cluster_stage.create_dag([function])
    location = m.SchedulerStatus.FunctionLocation(name=function, ip=executor.ip, tid=executor.tid)
    management.schedulers = [cluster_stage.scheduler_ip, peer.ip]
    peer.wait_for(where=lambda update: name in update.dags and location in update.function_locations)
    assert set(management.mailbox.all("schedulers")) == {b""}


def test_a_management_node_that_hangs_delays_nothing(
    cluster_stage: Stage, management: FakeManagement, peer: FakePeer
) -> None:
    cluster_stage.executors(1)
    management.schedulers = [cluster_stage.scheduler_ip, peer.ip]
    peer.wait_for()
    with closing(FakePeer(cluster_stage.node(), cluster_stage.pusher)) as later_peer:
        with management.hung():
            name = cluster_stage.create_dag([cluster_stage.function()])
            assert cluster_stage.client.call_dag(name).success
            peer.wait_for(2, where=lambda update: name in update.dags)
            management.schedulers = [later_peer.ip]
        # The request without an answer does not block the next ones.
        later_peer.wait_for(where=lambda update: name in update.dags)


def test_statistics_count_calls(cluster_stage: Stage, management: FakeManagement) -> None:
    [executor] = cluster_stage.executors(1)
    function = cluster_stage.function()
    name = cluster_stage.create_dag([function])
    for _ in range(3):
        assert cluster_stage.client.call_dag(name).success
    executor.wait_for("schedule", 3)

    def are_counted() -> bool:
        reports = management.wait_for_statistics()
        functions = [entry for report in reports for entry in report.functions if entry.name == function]
        dags = [entry for report in reports for entry in report.dags if entry.name == name]
        # In each period, a DAG's count is the number of its interarrival times plus one.
        assert all(entry.call_count == len(entry.interarrival) + 1 for entry in dags)
        return bool(dags) and sum(entry.call_count for entry in functions) == 3

    eventually(are_counted, "the calls are counted")


def test_a_dag_of_another_scheduler_is_called_on_its_executors(cluster_stage: Stage, peer: FakePeer) -> None:
    """This is the last test, because each deletion waits for the peer's calls from now on."""
    # Only the peer knows the executor and the function.
    executor = cluster_stage.executor()
    function, name = cluster_stage.name("function"), cluster_stage.dag_name()
    body = dag(name, [function]).SerializeToString()
    with closing(
        AnnaClient(cluster_stage.client.connect(), cluster_stage.node(), cluster_stage.pusher)
    ) as anna:
        anna.put(name, m.LWW, m.LWWValue(timestamp=int(time.time() * 10), value=body))
    assert cluster_stage.client.call_dag(name).error == m.NO_SUCH_DAG

    peer.tell(cluster_stage.scheduler_ip, [name], [(function, executor.ip, executor.tid)])
    eventually(lambda: cluster_stage.client.call_dag(name).success, "the peer's DAG is learned")
    assert executor.wait_for("schedule")[0].target_function == function
    assert cluster_stage.client.delete_dag(name).success
