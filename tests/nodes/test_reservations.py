"""On a real cluster, the placement groups are the pins, also with two groups.

The second group is on the other node, and uses the executors of the first one.
"""

from __future__ import annotations

import itertools
import os
import signal
from collections.abc import Iterator
from typing import Any

import pytest
import ray
from ray.util import placement_group

import ray_sched
from ray_sched.client.client import Client
from ray_sched.cluster import names, reservations
from ray_sched.cluster.group import Group
from ray_sched.config import Config
from ray_sched.ray_access import named_actors
from tests.addresses import module_addresses
from tests.nodes.clusters import UNCLOSED, Nodes
from tests.nodes.state import all_reserved, answer, executors, pins, policy_status, reserved
from tests.waiting import WAIT_S, eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.usefixtures("without_extras", "seeded_nodes"),
    UNCLOSED,
]

HOST, NODE = module_addresses(__name__, 2)
CONFIG = Config(host=HOST, start_timeout_s=240.0).replace(
    **{
        "executor.count": 1,
        "executor.functions_per_executor": 1,
        "executor.min_count": 3,
        "executor.max_count": 3,
        "executor.scheduler_ips": (HOST, NODE),
        "constants.status_period_s": 0.5,
        "constants.nodes_period_s": 0.3,
        "constants.reservation_check_s": 0.5,
        "constants.sync_period_s": 1.0,
        "gossip.period_s": 3.0,  # after three silent periods, a group pins its peer's DAGs, too
        "policy.max_recent_calls": 0,
    }
)
STOP_S = 30.0


@pytest.fixture(scope="module")
def group() -> Iterator[Group]:
    """One executor on the node of the group, two on another node."""
    with pytest.MonkeyPatch.context() as patch, Nodes(patch) as nodes:
        # As in earlier versions, this node offers resources that are not used any more.
        nodes.add(NODE, 2, executor=2, pin=2)
        started = Group.start(CONFIG.replace(ray_address=nodes.address))
        eventually(lambda: len(executors(HOST)) == 3, "the other node's executors")
        yield started
        started.stop(STOP_S)
        assert all_reserved() == set()
        assert named_actors.roles_by_group() == {}


@pytest.fixture(scope="module")
def client(group: Group) -> Iterator[Client]:
    with ray_sched.connect(HOST) as client:
        for name in ("f", "g", "h"):
            client.register(lambda _, x=0: x + 1, name)
        yield client


def chain(*functions: str) -> tuple[list[str], list[tuple[str, str]]]:
    return list(functions), list(itertools.pairwise(functions))


def agree() -> bool:
    made = pins(HOST)
    return made == reserved() == all_reserved() and not policy_status(HOST).get("missing_pins", True)


def test_pins_are_ray_placement_groups_on_their_executors_nodes(client: Client) -> None:
    client.register_dag("d", *chain("f", "g", "h"))
    eventually(agree, "Ray shows the pins")
    where = sorted(name.split("/")[3].partition(":")[0] for name in reserved())
    assert where == [HOST, NODE, NODE]
    nodes = {node["NodeManagerAddress"]: node["NodeID"] for node in ray.nodes()}
    on = {
        name.split("/")[3].partition(":")[0]: info["bundles_to_node_id"][0]
        for name, info in reservations.listed().items()
    }
    assert on[NODE] == nodes[NODE] != on[HOST]
    eventually(lambda: ray.available_resources()[f"node:{NODE}"] == 0.998, "Ray counts them")
    client.delete_dag("d")
    eventually(lambda: all_reserved() == set(), "the reservations of a deleted DAG are removed")
    eventually(lambda: ray.available_resources()[f"node:{NODE}"] == 1, "all are free in Ray")


def test_changes_by_others_in_ray_are_repaired_and_counted(client: Client) -> None:
    client.register_dag("d", ["f"])
    eventually(agree, "Ray shows the pin")
    (name,) = reserved()
    before = policy_status(HOST)["reservations"]["differences"]
    reservations.remove_by_name(name)
    placement_group([{f"node:{NODE}": 0.001}], name=f"pin/old/f/{NODE}:1/{HOST}", lifetime="detached")
    eventually(
        lambda: reserved() == all_reserved() == {name}, "the removed one is back, the added one is removed"
    )
    eventually(
        lambda: policy_status(HOST)["reservations"]["differences"] >= before + 2,
        "the differences are counted",
    )
    client.delete_dag("d")


def test_after_deaths_the_reservations_are_the_pins(client: Client) -> None:
    client.register_dag("d", *chain("f", "g"))
    eventually(agree, "Ray shows the pins")
    os.kill(policy_status(HOST)["pid"], signal.SIGKILL)
    ip, _, tid = min(reserved()).split("/")[3].rpartition(":")
    ray.kill(names.find(HOST, names.executor_role(ip, int(tid))), no_restart=False)
    eventually(agree, "Ray's list and the pins agree")
    eventually(lambda: answer(client, "d", {"f": [1]}) == 3, "calls succeed again")
    client.delete_dag("d")
    eventually(lambda: all_reserved() == set() == pins(HOST), "nothing is left")


@pytest.mark.nightly
def test_two_groups_share_executors_and_dags(client: Client) -> None:
    without = {"executor.count": 0, "executor.min_count": 0, "kvs.host": HOST}
    second = Group.start(CONFIG.replace(host=NODE, **without))
    eventually(lambda: len(executors(NODE)) == 3, "the second group knows the first one's executors")
    with ray_sched.connect(NODE) as other:
        client.register_dag("d", ["f"])
        other.register_dag("e", *chain("g", "h"))
        both = pins(HOST) | pins(NODE)
        assert len(both) == 3
        eventually(lambda: reserved() == both, "Ray shows them")
        seen = {group: policy_status(group)["reservations"]["checks"] for group in (HOST, NODE)}
        eventually(
            lambda: all(policy_status(g)["reservations"]["checks"] > n + 3 for g, n in seen.items()),
            "both check Ray's list again",
        )
        assert all_reserved() == both
        eventually(lambda: exists(client, "e"), "the first group learns the second one's DAG")
        eventually(lambda: answer(client, "e", {"g": [1]}) == 3, "and calls it")
        client.delete_dag("e")
        eventually(lambda: all_reserved() == pins(HOST), "the second group's pins are removed")
        eventually(lambda: exists(other, "d"), "the second group learns the first one's DAG")
        client.delete_dag("d")
        eventually(lambda: not exists(other, "d") and not exists(client, "e"), "both forget deleted DAGs")

    at = {node["NodeManagerAddress"]: node["NodeID"] for node in ray.nodes()}
    assert node_of(HOST) == at["127.0.0.1"] and node_of(NODE) == at[NODE]
    assert gossip_status(HOST)["peers"] == [NODE]
    second.stop(STOP_S)
    eventually(lambda: all_reserved() == set() == pins(HOST), "nothing is left")
    assert len(executors(HOST)) == 3


def exists(client: Client, dag: str) -> bool:
    try:
        answer(client, dag, {})
    except ray_sched.NoSuchDagError:
        return False
    return True


def gossip_status(group: str) -> Any:
    return ray.get(names.find(group, names.GOSSIP).status.remote(), timeout=WAIT_S)


def node_of(group: str) -> Any:
    """Return the id of the node that a group's Gossip actor is on."""
    gossip = names.find(group, names.GOSSIP)
    asked = gossip.__ray_call__.remote(lambda _: ray.get_runtime_context().get_node_id())
    return ray.get(asked, timeout=WAIT_S)
