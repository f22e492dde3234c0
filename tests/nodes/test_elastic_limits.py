"""A cluster with the limits of `cluster.yaml`."""

from __future__ import annotations

import pytest
import ray
import yaml

import ray_sched
from ray_sched.cluster.group import Group
from tests.addresses import module_address
from tests.nodes.clusters import AutoscaledNodes
from tests.nodes.elastic import ROOT, START_S, STOP_S, config, nodes
from tests.nodes.state import executors
from tests.waiting import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.cluster, pytest.mark.usefixtures("without_extras")]

SHIPPED_HOST = module_address(__name__)


def test_the_shipped_cluster_serves_a_call_after_its_idle_time() -> None:
    """As `ray up cluster.yaml`: one node always runs, and its executors leave it."""
    shipped = yaml.safe_load((ROOT / "cluster.yaml").read_text())["available_node_types"]["executor"]
    cpus, least = shipped["resources"]["CPU"], shipped["min_workers"]
    with AutoscaledNodes(cpus, max_nodes=least + 1, idle_timeout_s=2.0, min_nodes=least) as cluster:
        group = Group.start(config(SHIPPED_HOST, cluster.address))
        with ray_sched.connect(SHIPPED_HOST) as client:
            for number in range(2):
                assert client.submit(pow, 2, number).result(timeout=START_S) == 2**number
                eventually(lambda: not executors(SHIPPED_HOST), "the executor leaves", START_S)
            assert nodes() == least
            eventually(
                lambda: ray.available_resources().get("CPU") == cpus * least, "others can use the CPUs"
            )
        group.stop(STOP_S)
