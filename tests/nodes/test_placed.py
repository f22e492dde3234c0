"""Executors on a Ray cluster whose nodes were started by hand, and which others use, too."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import ray

import ray_sched
from ray_sched.client.client import Client
from ray_sched.cluster.group import Group
from ray_sched.cluster.remote_group import RemoteGroup
from ray_sched.config import Config, KindConfig
from ray_sched.ray_access import named_actors
from tests.addresses import module_addresses, new_address
from tests.nodes.clusters import UNCLOSED, Nodes
from tests.nodes.state import executors, policy_status, supply
from tests.waiting import WAIT_S, eventually

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.usefixtures("without_extras"),
    UNCLOSED,
]

HOST, RIGHT, LEFT = module_addresses(__name__, 3)
IDLE_S = 1.0
TOKEN = "secret"
START_S, STOP_S = 240.0, 30.0


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    """Three nodes, with one CPU each. They have no resources of ours."""
    with pytest.MonkeyPatch.context() as patch, Nodes(patch, cpus=1) as nodes:
        nodes.add(RIGHT, 1)
        nodes.add(LEFT, 1)
        yield nodes


@pytest.fixture(scope="module")
def client(nodes: Nodes) -> Iterator[Client]:
    config = Config(host=HOST, ray_address=nodes.address, start_timeout_s=START_S).replace(
        **{"executor.idle_timeout_s": IDLE_S, "constants.nodes_period_s": 0.5, "web.token": TOKEN}
    )
    config = config.replace(**{"executor.kinds": {"wide": KindConfig(num_cpus=2)}})
    group = Group.start(config)
    with ray_sched.connect(HOST) as client:
        yield client
    group.stop(STOP_S)


def all_have_left() -> bool:
    return not executors(HOST) and ray.available_resources().get("CPU") == 3


def test_long_calls_run_on_all_nodes_which_hash_alike_and_whose_prints_are_in_the_logs(
    client: Client,
) -> None:
    def meet(others: int) -> tuple[str, int]:
        """Return this node's address and a hash when so many others run at the same time."""
        import ray_sched

        client = ray_sched.connect()
        print("printed on", ray.util.get_node_ip_address())
        client.counter("met").add(1)
        while client.counter("met").value < others:
            time.sleep(0.02)
        return str(ray.util.get_node_ip_address()), hash("text")

    calls = [client.submit(meet, 3) for _ in range(3)]
    nodes, hashes = zip(*[call.result(timeout=START_S) for call in calls], strict=True)
    assert {*nodes} == {"127.0.0.1", RIGHT, LEFT} and len({*hashes}) == 1
    ray.get(ray.remote(num_cpus=0)(lambda: print("printed on behalf of another program")).remote())
    group, deadline = RemoteGroup(client._connection, WAIT_S), time.monotonic() + WAIT_S
    lines, _, silent = group.logs({}, 1000)
    while silent and time.monotonic() < deadline:  # on a busy machine, a node's reader may start too late
        lines, _, silent = group.logs({}, 1000)
    printed = sorted(line for line in lines if line.startswith("printed on"))
    assert (printed, silent) == ([f"printed on {node}" for node in sorted(nodes)], [])


APP = """
import os, time, ray, ray_sched

@ray_sched.function
def meet(counter):
    met = ray_sched.connect().counter(counter)
    met.add(1)
    while met.value < 2:
        time.sleep(0.02)
    return os.environ["VERSION"], ray.util.get_node_ip_address(), hash("text")
"""


def test_an_app_runs_on_two_nodes_and_is_deployed_again(client: Client, tmp_path: Path) -> None:
    (tmp_path / "far.py").write_text(APP)
    of_others = client.submit(hash, "text").result(START_S)
    for version in "12":
        client.deploy("far", env={"VERSION": version}, executors=(2, 2), folder=tmp_path)
        calls = [client.function("far.meet")(f"app {version}") for _ in range(2)]
        versions, nodes, hashes = zip(*[call.result(START_S) for call in calls], strict=True)
        assert (versions, len({*nodes})) == ((version, version), 2)
        assert hashes == (of_others, of_others)
    client.remove("far")


def test_the_replicas_of_a_function_with_setup_start_their_partners(client: Client, tmp_path: Path) -> None:
    def load() -> None:
        (tmp_path / ray.util.get_node_ip_address()).touch()

    eventually(all_have_left, "the executors leave")
    model = client.function(abs, name="model", setup=load, replicas=2)
    try:
        eventually(
            lambda: len([*tmp_path.iterdir()]) == 2,
            "two nodes have a replica",
            details=lambda: policy_status(HOST),
        )
        assert model(-1).result(START_S) == 1
        assert ray.available_resources()["CPU"] == 1
    finally:
        client.remove("model")


def test_after_the_idle_time_the_cpus_are_free_and_calls_bring_executors_back(client: Client) -> None:
    eventually(all_have_left, "the executors leave")
    assert client.submit(pow, 2, 10).result(timeout=START_S) == 1024
    eventually(all_have_left, "they leave again")
    url, headers = f"http://{HOST}:8266/functions/double", {"Authorization": f"Bearer {TOKEN}"}
    client.function(lambda x: 2 * x, name="double")
    assert httpx.post(url, json=[4], headers=headers, timeout=START_S).json() == 8


def test_a_restarted_policy_finds_the_executors_and_starts_no_second_set(client: Client) -> None:
    def stay() -> None:
        """Keep the executor from leaving, however long the restart takes."""
        steps = ray_sched.library().set("restart")
        steps.add("runs")
        while "may end" not in steps:
            time.sleep(0.1)

    eventually(all_have_left, "the executors of other tests leave")
    call = client.submit(stay)
    eventually(lambda: "runs" in client.set("restart") and supply(HOST)["there"] == 1, "it runs", START_S)
    before = set(named_actors.roles_by_group()[HOST])
    os.kill(policy_status(HOST)["pid"], signal.SIGKILL)
    try:
        eventually(lambda: supply(HOST)["there"] == 1, "the new process finds the executor")
        assert set(named_actors.roles_by_group()[HOST]) == before
    finally:
        client.set("restart").add("may end")
    assert call.result(timeout=WAIT_S) is None


def test_a_program_in_ray_finds_the_group_from_every_node(client: Client) -> None:
    @ray.remote(num_cpus=0, scheduling_strategy="SPREAD")
    def ask() -> Any:
        with ray_sched.connect() as own:
            return own.submit(pow, 2, 5).result(timeout=START_S)

    assert ray.get([ask.remote() for _ in range(3)], timeout=START_S) == [32] * 3


def test_a_call_survives_a_node_that_dies_while_an_executor_starts_there(
    client: Client, nodes: Nodes
) -> None:
    eventually(all_have_left, "all CPUs are free")
    taken = ray.util.placement_group([{"CPU": 1}] * 3, strategy="SPREAD")
    assert taken.wait(WAIT_S)
    late = nodes.add(new_address(), 1)
    call = client.submit(pow, 2, 6)
    eventually(lambda: supply(HOST)["starting"] == 1, "an executor starts")
    nodes.cut(late)
    ray.util.remove_placement_group(taken)
    assert call.result(timeout=START_S) == 64


def test_an_executor_that_no_node_can_have_is_refused_in_words(client: Client) -> None:
    client.register(lambda _, x: x, "f")
    with pytest.raises(ray_sched.NoResourcesError, match="add a node with a GPU to the Ray cluster"):
        client.register_dag("gpus", [ray_sched.DagFunction("f", gpu=True)])


def test_a_drained_node_finishes_its_call_and_gets_no_new_ones(client: Client, nodes: Nodes) -> None:
    def place(seconds: float) -> str:
        ip = str(ray.util.get_node_ip_address())
        ray_sched.library().set("busy").add(ip)
        while RIGHT not in ray_sched.library().set("drained"):  # its executor may take long to start
            time.sleep(0.1)
        time.sleep(seconds)
        return ip

    def present() -> set[str]:
        return {ip for ip, _ in executors(HOST)}

    calls = [client.submit(place, 5.0) for _ in range(9)]
    eventually(lambda: RIGHT in client.set("busy"), "a call runs on each node", START_S)
    node = next(each["NodeID"] for each in ray.nodes() if each["NodeManagerAddress"] == RIGHT)
    drain = ["drain-node", "--address", nodes.address, "--node-id", node, "--reason-message", "test"]
    reason = ["--reason", "DRAIN_NODE_REASON_PREEMPTION"]
    subprocess.run([sys.executable, "-m", "ray.scripts.scripts", *drain, *reason], check=True)
    client.set("drained").add(RIGHT)
    eventually(lambda: RIGHT not in present(), "its executor leaves")
    assert RIGHT in [call.result(timeout=START_S) for call in calls]
    places = [client.submit(place, 0.5) for _ in range(6)]
    assert {call.result(timeout=START_S) for call in places} <= {"127.0.0.1", LEFT}


def test_each_kind_runs_on_a_node_that_has_what_it_needs(ip: str, client: Client, nodes: Nodes) -> None:
    place = client.function(lambda: (ray.util.get_node_ip_address(), os.environ.get("CUDA_VISIBLE_DEVICES")))
    with pytest.raises(ray_sched.NoResourcesError, match="add a node with 2 CPUs"):
        place.options(executor="wide")().result(START_S)
    nodes.add(ip, 2, gpus=1)
    eventually(lambda: not any(kind["to_add"] for kind in policy_status(HOST)["supply"].values()))
    eventually(lambda: not place.options(executor="gpu")().exception(START_S), "the Ingress knows that, too")
    assert place.options(executor="gpu")().result(START_S) == (ip, "0")
    assert place.options(executor="wide")().result(START_S)[0] == ip
    hashed = client.function(lambda: hash("text"))
    assert len({hashed.options(executor=kind)().result(START_S) for kind in ("gpu", "wide")}) == 1


def test_a_call_of_a_wide_kind_does_not_wait_for_the_end_of_a_backlog(client: Client) -> None:
    """The node with 2 CPUs is from the test before."""
    eventually(lambda: not executors(HOST), "all executors have left", START_S)
    backlog = [client.submit(time.sleep, 1) for _ in range(2000)]
    try:
        eventually(lambda: not ray.available_resources().get("CPU"), "the backlog has all CPUs", START_S)
        assert client.function(abs, executor="wide")(-1).result(START_S) == 1
        assert not backlog[-1].done()
    finally:
        for call in reversed(backlog):
            call.cancel()
