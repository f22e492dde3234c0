"""Ray's real autoscalers with our cluster files, and with fake machines."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import yaml
from ray.autoscaler._private import autoscaler
from ray.autoscaler._private.kuberay.autoscaling_config import _derive_autoscaling_config_from_ray_cr
from ray.autoscaler._private.load_metrics import LoadMetrics
from ray.autoscaler._private.util import prepare_config
from ray.autoscaler.node_provider import NodeProvider
from ray.autoscaler.tags import TAG_RAY_NODE_KIND, TAG_RAY_NODE_STATUS, TAG_RAY_USER_NODE_TYPE
from ray.autoscaler.v2.instance_manager.config import AutoscalingConfig
from ray.autoscaler.v2.scheduler import ResourceDemandScheduler, SchedulingRequest
from ray.autoscaler.v2.utils import ResourceRequestUtil
from ray.core.generated.common_pb2 import LABEL_OPERATOR_IN, LABEL_OPERATOR_NOT_IN

from ray_sched.cli.node import running
from ray_sched.cli.node.ray_command import RayCommand
from ray_sched.cluster import ray_nodes
from ray_sched.cluster.launch import config_loading

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")  # Ray leaves files open

ROOT = Path(__file__).parents[2]
KINDS = {"fast": {"labels": {"disk": "in(ssd,nvme)"}}, "other": {"labels": {"disk": "tape"}}}
SHIPPED = yaml.safe_load((ROOT / "deploy/group.yaml").read_text())["executor"]["kinds"]
CONFIG = config_loading.load({"executor": {"kinds": KINDS | SHIPPED | {"wide": {"num_cpus": 2}}}}, {}, {})
each_backlog = pytest.mark.parametrize(
    ("kind", "gpu_nodes", "nodes"), [("cpu", 0, 8), ("wide", 0, 8), ("gpu", 2, 1)]
)
"""The kind of which 100 executors are wanted, and the nodes with and without a GPU that the cluster gets."""


class FakeCloud(NodeProvider):
    def __init__(self) -> None:
        super().__init__({}, "test")
        self.machines: dict[str, dict[str, str]] = {}
        self.terminated: list[str] = []
        self.create_node({}, {TAG_RAY_NODE_KIND: "head", TAG_RAY_USER_NODE_TYPE: "scheduler"}, 1)

    def create_node(self, node_config: Any, tags: dict[str, str], count: int) -> None:
        for _ in range(count):
            name = f"{tags[TAG_RAY_USER_NODE_TYPE]}-{len(self.machines)}"
            self.machines[name] = tags | {TAG_RAY_NODE_STATUS: "up-to-date"}

    def non_terminated_nodes(self, tag_filters: Any) -> list[str]:
        return [name for name in self.machines if name not in self.terminated]

    def node_tags(self, node_id: str) -> dict[str, str]:
        return self.machines[node_id]

    def internal_ip(self, node_id: str) -> str:
        return node_id

    def terminate_node(self, node_id: str) -> None:
        self.terminated.append(node_id)


class AutoscaledHead:
    def __init__(self, folder: Path) -> None:
        shipped = yaml.safe_load((ROOT / "cluster.yaml").read_text())
        self.cluster = prepare_config(shipped | {"file_mounts": {}})
        self.cluster["provider"] |= {
            "type": "fake",  # nothing may reach AWS
            "foreground_node_launch": True,
            "disable_node_updaters": True,
            "worker_liveness_check": False,
        }
        self.types = self.cluster["available_node_types"]
        self.cloud = FakeCloud()
        self._file = folder / "ray_bootstrap_config.yaml"

    def upload(self) -> None:
        """Do what `ray up` does first."""
        self._file.write_text(json.dumps(self.cluster))

    def start(self) -> autoscaler.StandardAutoscaler:
        """Run the head up to `ray start`, and return the autoscaler that this command would start."""
        self.upload()
        command = RayCommand(["ray", "start", "--head", f"--autoscaling-config={self._file}"])
        with (
            mock.patch("subprocess.Popen", side_effect=AssertionError("this test must start no process")),
            mock.patch("subprocess.call", side_effect=SystemExit) as run,
            contextlib.suppress(SystemExit),
        ):
            running._run_head(command, CONFIG)
        file = RayCommand(run.call_args.args[0]).cluster_file
        with mock.patch.object(autoscaler, "_get_node_provider", return_value=self.cloud):
            started = autoscaler.StandardAutoscaler(
                file,
                LoadMetrics(),
                mock.Mock(),
                max_failures=0,
                update_interval_s=0,
                prom_metrics=mock.MagicMock(),
            )
        started.update()
        return started


@pytest.fixture
def head(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[AutoscaledHead]:
    monkeypatch.setattr(ray_nodes, "living_nodes", list)
    with mock.patch.dict(os.environ, RAY_SCHED_STATE_DIR=str(tmp_path)):
        yield AutoscaledHead(tmp_path)


@pytest.mark.parametrize(
    "change", [{"node_config": {"InstanceType": "m6i.4xlarge"}}, {"min_workers": 0, "max_workers": 0}]
)
def test_a_changed_cluster_file_terminates_workers_only_after_the_restart(
    head: AutoscaledHead, change: dict[str, Any]
) -> None:
    during_drain = head.start()
    head.types["executor"] |= change
    head.upload()
    during_drain.update()
    assert head.cloud.terminated == []
    head.start()
    assert head.cloud.terminated == ["executor-1"]


def bundle_of(options: dict[str, Any]) -> dict[str, float]:
    """Return the resources that the autoscaler sees for an actor with these options."""
    gpus = {"GPU": options["num_gpus"]} if "num_gpus" in options else {}
    return {"CPU": options["num_cpus"], **gpus, **options.get("resources", {})}


@each_backlog
def test_on_aws_only_a_kind_with_gpus_launches_gpu_nodes(
    head: AutoscaledHead, kind: str, gpu_nodes: int, nodes: int
) -> None:
    head.cluster["upscaling_speed"] = 1000  # otherwise it waits for the fake machines to join
    scaler = head.start()
    options = ray_nodes.options_of(CONFIG.kinds[kind], is_own_cluster=False)
    scaler.load_metrics.waiting_bundles = [bundle_of(options)] * 100
    scaler.update()
    types = [tags[TAG_RAY_USER_NODE_TYPE] for tags in head.cloud.machines.values()]
    assert (types.count("gpu_executor"), types.count("executor")) == (gpu_nodes, nodes)


@each_backlog
def test_on_kubernetes_only_a_kind_with_gpus_launches_gpu_pods(kind: str, gpu_nodes: int, nodes: int) -> None:
    cluster, *_ = yaml.safe_load_all((ROOT / "deploy/kuberay.yaml").read_text())
    cluster["metadata"]["namespace"] = "default"
    config = AutoscalingConfig(_derive_autoscaling_config_from_ray_cr(cluster), skip_content_hash=True)
    options = ray_nodes.options_of(CONFIG.kinds[kind], is_own_cluster=False)
    selector = [
        (name, LABEL_OPERATOR_NOT_IN if rule.startswith("!") else LABEL_OPERATOR_IN, [rule.removeprefix("!")])
        for name, rule in options.get("label_selector", {}).items()
    ]
    executor = ResourceRequestUtil.make(bundle_of(options), label_selectors=[selector] if selector else None)
    request = SchedulingRequest(
        disable_launch_config_check=True,
        node_type_configs=config.get_node_type_configs(),
        max_num_nodes=config.get_max_num_nodes(),
        resource_requests=ResourceRequestUtil.group_by_count([executor] * 100),
    )
    launched = {
        each.instance_type: each.count for each in ResourceDemandScheduler().schedule(request).to_launch
    }
    assert (launched.get("gpu-executor", 0), launched["executor"]) == (gpu_nodes, nodes)


def test_a_kind_gets_a_node_of_the_type_with_its_labels(head: AutoscaledHead) -> None:
    head.types["ssd"] = head.types["executor"] | {"min_workers": 0, "labels": {"disk": "ssd"}}
    scaler = head.start()
    options = ray_nodes.options_of(CONFIG.kinds["fast"], is_own_cluster=False)
    scaler.load_metrics.waiting_bundles = [bundle_of(options)] * 4
    scaler.update()
    scaler.update()
    assert [*head.cloud.machines] == ["scheduler-0", "executor-1", "ssd-2"]
    assert options["resources"].keys() <= scaler._node_resources("ssd-2").keys()


def test_running_workers_are_updated_when_their_type_gets_labels(head: AutoscaledHead) -> None:
    before = head.start().runtime_hash
    head.types["executor"]["labels"] = {"disk": "ssd"}
    assert head.start().runtime_hash != before


def test_nodes_that_were_labelled_by_hand_stay_usable(
    head: AutoscaledHead, monkeypatch: pytest.MonkeyPatch
) -> None:
    head.types["executor"]["labels"] = {"disk": "ssd"}
    head.start()
    node = {"NodeID": "a", "Labels": {"disk": "nvme"}, "Resources": {"CPU": 4}}
    monkeypatch.setattr(ray_nodes, "living_nodes", lambda: [node])
    for kind in KINDS:
        assert "resources" not in ray_nodes.options_of(CONFIG.kinds[kind], is_own_cluster=False)
