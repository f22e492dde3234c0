"""A cluster that follows the work: Ray's autoscaler adds nodes for executors, and removes them again."""

from __future__ import annotations

import time
from collections.abc import Iterator

import httpx
import pytest
import ray

import ray_sched
from ray_sched.cli import trace_report
from ray_sched.client.client import Client
from ray_sched.cluster.group import Group
from ray_sched.config import PAGE_PORT
from tests.addresses import module_address
from tests.nodes.clusters import AutoscaledNodes
from tests.nodes.elastic import START_S, STOP_S, config, nodes
from tests.nodes.state import executors, supply
from tests.waiting import eventually

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.usefixtures("without_extras", "seeded_nodes"),
]

HOST = module_address(__name__)
TOKEN = "secret"


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    with AutoscaledNodes(cpus=2, max_nodes=2, idle_timeout_s=2.0) as cluster:
        with_page = {"web.port": PAGE_PORT, "web.token": TOKEN}
        group = Group.start(config(HOST, cluster.address).replace(**with_page))
        with ray_sched.connect(HOST) as client:
            yield client
        group.stop(STOP_S)


def is_quiet() -> bool:
    return not nodes() and not executors(HOST) and not supply(HOST)["starting"]


def test_the_first_call_starts_a_node_which_goes_after_the_idle_time(client: Client) -> None:
    assert nodes() == 0
    assert client.submit(pow, 2, 10).result(timeout=START_S) == 1024
    assert nodes() == 1, "one call asks for one executor"
    eventually(is_quiet, "the executor leaves, and Ray removes the node", START_S)


def test_a_call_over_http_starts_a_node(client: Client) -> None:
    eventually(is_quiet, "everything is gone", START_S)
    client.function(lambda x: 2 * x, name="double")
    url, headers = f"http://{HOST}:{PAGE_PORT}/functions/double", {"Authorization": f"Bearer {TOKEN}"}
    assert httpx.post(url, json=[4], headers=headers, timeout=START_S).json() == 8


def test_many_calls_start_all_nodes_and_none_is_refused(client: Client, tmp_path) -> None:
    go = tmp_path / "go"

    def work(number: int) -> int:
        while not go.exists():  # or the first node may do all the work before the second one starts
            time.sleep(0.1)
        return number

    calls = [client.submit(work, number) for number in range(20)]
    try:
        eventually(lambda: nodes() == 2, "all nodes start", START_S)
    finally:
        go.touch()
    assert [call.result(timeout=START_S) for call in calls] == list(range(20))
    eventually(is_quiet, "everything is gone", START_S)


def test_a_dag_waits_for_capacity_and_can_be_called_after_the_idle_time(client: Client) -> None:
    for name in ("f", "g"):
        client.register(lambda _, x: x + 1, name)
    client.register_dag("chain", ["f", "g"], [("f", "g")])
    assert client.call_dag("chain", {"f": [1]}).result(timeout=START_S) == 3
    eventually(is_quiet, "a DAG without calls keeps no node", START_S)
    assert client.call_dag("chain", {"f": [2]}).result(timeout=START_S) == 4
    client.delete_dag("chain")


def test_cancelled_calls_leave_no_demand(client: Client) -> None:
    eventually(is_quiet, "everything is gone", START_S)
    call = client.submit(pow, 2, 3)
    eventually(lambda: supply(HOST)["starting"] == 1, "an executor is wanted")
    assert call.cancel()
    eventually(lambda: not supply(HOST)["starting"] and not supply(HOST)["wanted"], "it is withdrawn")


def test_if_ray_can_add_no_node_the_call_says_so(client: Client) -> None:
    eventually(lambda: not executors(HOST) and not supply(HOST)["starting"], "no executor has a CPU", START_S)
    taken = ray.util.placement_group([{"CPU": 2}] * 2)
    assert taken.wait(START_S), "others have all nodes that Ray may start"
    group, call = Group.attach(HOST), client.submit(pow, 2, 3)

    def why() -> str:
        return trace_report.as_text(trace_report.gather(call.id, group.why(call.id)))

    eventually(lambda: "Ray has had no capacity for 1 of them" in why(), "it is explained", details=why)
    assert supply(HOST)["wanted"] == 1
    assert not call.done()
    assert call.cancel()
    ray.util.remove_placement_group(taken)
