"""A tour to read from top to bottom: a DAG on two nodes, a node that dies under load, and nodes that join.

Each node has a loopback address of its own, like a machine. With `ray[default]` (`make test-metrics`), the
tour also checks `ray list placement-groups`, which asks Ray's dashboard.
"""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import ray
from ray.util import placement_group_table

import ray_sched
from ray_sched.client.client import Client
from ray_sched.cluster.group import Group
from ray_sched.cluster.metrics_publisher import can_export
from ray_sched.config import Config
from tests.addresses import module_addresses
from tests.nodes.clusters import UNCLOSED, Nodes
from tests.nodes.state import answer, executors, pins, reserved, supply
from tests.ray_pages import ray_page
from tests.waiting import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("without_extras", "seeded_nodes"), UNCLOSED]

HEAD, RIGHT, LEFT, LATER, LAST = module_addresses(__name__, 5)
CONFIG = Config(host=HEAD, start_timeout_s=240.0).replace(
    **{
        # One function for each executor, as in the original cluster mode, so that a DAG can be too large.
        "executor.functions_per_executor": 1,
        "executor.idle_timeout_s": 2.0,
        "constants.status_period_s": 0.5,
        "constants.nodes_period_s": 0.3,
        "policy.max_recent_calls": 0,
    }
)
START_S, STOP_S = 240.0, 30.0
ENDED_S = 60.0
"""By then, every call has a result or an error. Calls on a dead node have it much earlier."""


def holders(function: str) -> set[str]:
    """Return the nodes that a function is on, from the names in Ray's list:
    `pin/<dag>/<function>/<ip>:<tid>`."""
    names = [info["name"] for info in placement_group_table().values() if info["state"] == "CREATED"]
    return {name.split("/")[3].split(":")[0] for name in names if f"/{function}/" in name}


def ray_prints(*command: str) -> str:
    """Return the output of a command of Ray."""
    ray = [sys.executable, "-m", "ray.scripts.scripts"]
    done = subprocess.run([*ray, *command], check=False, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
    return done.stdout


def ray_lists(nodes: Nodes) -> set[str]:
    """Return the pins in `ray list placement-groups`, or without `ray[default]` in the table that it
    prints."""
    if not nodes.dashboard:
        return reserved()
    assert dashboard_shows(nodes) == reserved()
    asked = ("list", "placement-groups", "--filter", "state=CREATED", "--format", "json")
    return {info["name"] for info in json.loads(ray_prints(*asked, "--address", nodes.address))}


def dashboard_shows(nodes: Nodes) -> set[str]:
    """Return the placement groups that a job's page in the dashboard lists."""
    page = ray_page(f"{nodes.dashboard}/api/v0/placement_groups?detail=1&limit=10000")
    rows = json.loads(page)["data"]["result"]["result"]
    return {row["name"] for row in rows if row["state"] == "CREATED"}


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AUTOSCALER_UPDATE_INTERVAL_S", "1")  # for `ray status`
        patch.setenv("RAY_DASHBOARD_STARTUP_TIMEOUT_S", "200")  # for busy machines
        with Nodes(patch, dashboard=can_export()) as nodes:
            yield nodes


def test_the_tour(nodes: Nodes) -> None:
    # A head node without a CPU for executors, and two nodes with two CPUs each.
    by_address = {RIGHT: nodes.add(RIGHT, 2), LEFT: nodes.add(LEFT, 2)}
    group = Group.start(CONFIG.replace(ray_address=nodes.address))
    with ray_sched.connect(HEAD) as client, ThreadPoolExecutor() as threads:
        for name in ("f", "g", "h", "k"):
            client.register(lambda _, x: x + 1, name)

        # A DAG brings three executors. Two of its functions are colocated: Ray's list shows them on one node.
        client.register_dag("tour", ["f", "g", "h"], [("f", "g"), ("g", "h")], colocated=["f", "g"])
        assert answer(client, "tour", {"f": [1]}) == 4
        assert len(pins(HEAD)) == 3
        eventually(lambda: pins(HEAD) == reserved(), "Ray shows them")
        assert holders("f") == holders("g") and len(holders("f")) == 1
        assert ray_lists(nodes) == pins(HEAD)

        # A node dies under load. Every call ends, and calls soon succeed again. One pin finds no capacity
        # until another node has joined.
        (victim,) = holders("f")
        with Load(client) as load:
            nodes.cut(by_address[victim])
            eventually(lambda: answer(client, "tour", {"f": [1]}) == 4, "calls succeed again", START_S)
            nodes.add(LATER, 2)
            eventually(
                lambda: pins_are_on({RIGHT, LEFT, LATER} - {victim}), "every pin is made again", START_S
            )
            before = load.succeeded
            eventually(lambda: load.succeeded > before + 20, "the load goes on")
        assert load.succeeded and not load.unanswered
        assert ray_lists(nodes) == pins(HEAD)

        # One CPU is left. A DAG of three functions waits, and takes nothing, until a further node has joined.
        more = threads.submit(client.register_dag, "more", ["f", "g", "k"], [("f", "g"), ("g", "k")])
        eventually(lambda: supply(HEAD)["wanted"] == 6, "three further executors are wanted")
        assert len(pins(HEAD)) == 3 and not more.done()
        nodes.add(LAST, 2)
        more.result(START_S)
        assert len(pins(HEAD)) == 6
        eventually(lambda: pins(HEAD) == reserved(), "Ray shows them")
        assert LAST in holders("f") | holders("g") | holders("k")

        # The pins of deleted DAGs disappear from Ray, and then the executors.
        for dag in ("tour", "more"):
            client.delete_dag(dag)
        eventually(lambda: reserved() == set() == pins(HEAD), "nothing is reserved")
        eventually(lambda: not executors(HEAD), "the executors leave", START_S)
    group.stop(STOP_S)


def pins_are_on(nodes: set[str]) -> bool:
    """Return whether all three pins of the DAG hold, on some of these nodes."""
    there = holders("f") | holders("g") | holders("h")
    return len(pins(HEAD)) == 3 and pins(HEAD) == reserved() and there <= nodes


class Load:
    """Three threads that make one call after the other until the end of the block: with a direct response,
    with a value in the store, and through the actor handle."""

    def __init__(self, client: Client) -> None:
        self.succeeded = 0
        self.unanswered: list[str] = []
        self._client = client
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._call_on, args=(way,)) for way in ("direct", "stored", "handle")
        ]

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _call(self, way: str) -> object:
        if way == "handle":
            scheduler = ray_sched.get_scheduler(HEAD)
            asked = scheduler.call_dag.remote("tour", {"f": [1]}, timeout_s=ENDED_S)
            return ray.get(asked, timeout=2 * ENDED_S)
        future = self._client.call_dag("tour", {"f": [1]}, direct_response=way == "direct")
        return future.get(timeout_s=ENDED_S)

    def _call_on(self, way: str) -> None:
        while not self._stopping.is_set():
            try:
                assert self._call(way) == 4
                self.succeeded += 1
            except ray_sched.NoResourcesError:
                time.sleep(0.01)
            except ray_sched.ExecutionError:
                pass
            except ray_sched.TimedOutError as error:
                self.unanswered.append(str(error))
