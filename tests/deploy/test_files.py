"""The files that start clusters: checked against Ray's own validation, KubeRay's schema, and our code.

Nothing is started here: see `played` and `cluster`.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml
from ray.autoscaler._private.util import prepare_config, validate_config

from ray_sched.cli.node.ray_command import GCS_PORT, PORTS
from ray_sched.cluster.launch import config_loading
from ray_sched.cluster.launch.bound_ports import group_ports
from ray_sched.cluster.ray_environment import EVERY_NODE
from ray_sched.config import PAGE_PORT, Config
from ray_sched.wire.ports import CLASSIC, FIRST_PLACED

ROOT = Path(__file__).parents[2]
GROUP = config_loading.load(ROOT / "deploy/group.yaml", {}, {})
EXECUTOR_PORTS = {CLASSIC.port(base, tid) for base in CLASSIC.bases for tid in range(FIRST_PLACED + 2000)}

each_cluster = pytest.mark.parametrize("name", ["cluster.yaml", "cluster-local.yaml"])


def read(name: str) -> Any:
    return yaml.safe_load((ROOT / name).read_text())


def ray_starts(cluster: dict[str, Any]) -> list[str]:
    """Return the commands that start Ray: on the head, and on workers."""
    commands = [*cluster["head_start_ray_commands"], *cluster["worker_start_ray_commands"]]
    return [command for command in commands if "ray start " in command]


@each_cluster
def test_ray_accepts_it(name: str) -> None:
    prepared = prepare_config(read(name))
    validate_config(prepared)
    assert prepared["max_workers"] >= 1


@each_cluster
def test_all_nodes_get_the_token_and_start_through_node_start(name: str) -> None:
    cluster = read(name)
    assert f"/home/{cluster['auth']['ssh_user']}/.ray/auth_token" in cluster["file_mounts"]
    head, worker = ray_starts(cluster)
    assert all(
        "ray-sched node start --config ~/ray_sched/deploy/group.yaml" in each for each in (head, worker)
    )
    assert "--kvs-path" in head
    assert "ray stop" not in (ROOT / name).read_text()


def test_the_store_on_aws_is_on_the_volume() -> None:
    volume, start = map(shlex.split, read("cluster.yaml")["head_start_ray_commands"])
    assert volume[1:3] == ["node", "volume"]
    assert os.path.dirname(start[start.index("--kvs-path") + 1]) == volume[3]


def test_ray_down_stops_the_node_and_other_commands_reach_ray(tmp_path: Path) -> None:
    programs = tmp_path / "venv/bin"
    programs.mkdir(parents=True)
    for name in ("ray", "ray-sched"):
        (programs / name).write_text(f'#!/bin/sh\necho {name} "$@"\n')
        (programs / name).chmod(0o755)
    shell = ["bash", "-c", f". {ROOT}/deploy/shell.sh; (ray stop); ray status"]
    printed = subprocess.check_output(shell, env={**os.environ, "HOME": str(tmp_path)}, text=True)
    assert printed == "ray-sched node stop\nray status\n"


def test_executors_run_on_all_nodes_but_the_head() -> None:
    types = read("cluster.yaml")["available_node_types"]
    assert types["scheduler"]["resources"] == {"CPU": 0}
    assert all(types[name]["resources"]["CPU"] > 0 for name in ("executor", "gpu_executor"))
    assert types["gpu_executor"]["resources"]["GPU"] == 1


def test_machines_on_aws_have_images_that_the_docs_look_up() -> None:
    """Without one, Ray takes an image with Python 3.6."""
    types = read("cluster.yaml")["available_node_types"]
    images = {machine["node_config"]["ImageId"] for machine in types.values()}
    assert images == set(re.findall(r"s/: (\w+)/: ", (ROOT / "docs/deploy.md").read_text()))


def test_the_security_group_opens_the_ports_in_use_and_no_others() -> None:
    rules = read("cluster.yaml")["provider"]["security_group"]["IpPermissions"]
    opened = {port for rule in rules for port in range(rule["FromPort"], rule["ToPort"] + 1)}
    needed = set(group_ports(Config(host="172.31.0.1", ray_address="172.31.0.1:6379"))) | {PAGE_PORT}
    assert opened == needed
    assert all(cidr["CidrIp"] != "0.0.0.0/0" for rule in rules for cidr in rule["IpRanges"])


def test_ray_uses_other_ports_than_the_group() -> None:
    workers = range(PORTS["min-worker-port"], PORTS["max-worker-port"] + 1)
    assert not {GCS_PORT, *PORTS.values(), *workers} & {*group_ports(Config()), *EXECUTOR_PORTS}


# --- the image ---


def longest_stop_s(variables: dict[str, str]) -> float:
    """Return the time for running calls, and that for the actors."""
    name = "RAY_SCHED_STOP_TIMEOUT_S"
    return 2 * config_loading.load(None, {name: variables[name]}, {}).stop_timeout_s


def test_a_group_in_the_image_stops_before_docker_kills_it() -> None:
    """Docker waits for 10 s by default. `played` stops one while its functions run."""
    variables = dict(re.findall(r"^ENV (\w+)=(\S+)", (ROOT / "deploy/Dockerfile").read_text(), re.MULTILINE))
    assert longest_stop_s(variables) + 2 <= 10
    service = read("deploy/compose.yaml")["services"]["scheduler"]
    assert longest_stop_s(service["environment"]) + 10 <= int(service["stop_grace_period"].removesuffix("s"))


def test_systemd_signals_only_the_main_process_and_waits_for_it() -> None:
    lines = re.findall(r"^(\w+)=(.*)", (ROOT / "deploy/ray-sched.service").read_text(), re.MULTILINE)
    unit, variables = dict(lines), dict(value.split("=") for name, value in lines if name == "Environment")
    runtime_dir = config_loading.load(None, variables, {}).executor.runtime_dir
    assert runtime_dir.startswith(f"/var/lib/{unit['StateDirectory']}/")
    assert longest_stop_s(variables) + 10 <= int(unit["TimeoutStopSec"])
    assert (unit["KillMode"], unit["OOMPolicy"]) == ("mixed", "continue")
    assert f"--kvs-path /var/lib/{unit['StateDirectory']}/" in unit["ExecStart"]


# --- KubeRay ---

TEXTS = {"type": "object", "additionalProperties": {"type": "string"}}


def fields(required: str = "", **types: Any) -> dict[str, Any]:
    """Return the schema of an object with these fields and no others."""
    return {
        "type": "object",
        "properties": {
            name: {"type": kind} if isinstance(kind, str) else kind for name, kind in types.items()
        },
        "additionalProperties": False,
        "required": required.split(),
    }


def array(items: Any) -> dict[str, Any]:
    return {"type": "array", "items": items}


CONTAINER = fields(
    "name image",
    name="string",
    image="string",
    command=array({"type": "string"}),
    lifecycle=fields(preStop=fields(exec=fields("command", command=array({"type": "string"})))),
    readinessProbe=fields(
        exec=fields("command", command=array({"type": "string"})),
        periodSeconds="integer",
        timeoutSeconds="integer",
    ),
    env=array(fields("name", name="string", value="string", valueFrom="object")),
    ports=array(fields("containerPort", name="string", containerPort="integer")),
    resources=fields(limits="object", requests="object"),
    volumeMounts=array(fields("name mountPath", name="string", mountPath="string")),
)
POD = fields(
    "spec",
    spec=fields(
        "containers",
        containers=array(CONTAINER),
        terminationGracePeriodSeconds="integer",
        securityContext=fields(fsGroup="integer"),
        volumes=array(fields("name", name="string", persistentVolumeClaim=fields(claimName="string"))),
    ),
)
RAY_CLUSTER = fields(
    "headGroupSpec",
    rayVersion="string",
    authOptions=fields(mode={"enum": ["disabled", "token"]}),
    enableInTreeAutoscaling="boolean",
    autoscalerOptions=fields(version={"enum": ["v1", "v2"]}, idleTimeoutSeconds="integer"),
    headGroupSpec=fields("template", rayStartParams=TEXTS, headService="object", template=POD),
    workerGroupSpecs=array(
        fields(
            "groupName minReplicas maxReplicas template",
            groupName="string",
            replicas="integer",
            minReplicas="integer",
            maxReplicas="integer",
            rayStartParams=TEXTS,
            template=POD,
        )
    ),
)
"""The fields of KubeRay 1.6 and Kubernetes that the manifest uses, with their types."""


@pytest.fixture
def manifest() -> dict[str, Any]:
    """The objects of the manifest by their kind."""
    objects = yaml.safe_load_all((ROOT / "deploy/kuberay.yaml").read_text())
    return {each["kind"]: each for each in objects}


def test_the_manifest_follows_the_schema_of_kuberay(manifest: dict[str, Any]) -> None:
    cluster = manifest["RayCluster"]
    assert cluster["apiVersion"] == "ray.io/v1"
    jsonschema.validate(cluster["spec"], RAY_CLUSTER)
    for group in cluster["spec"]["workerGroupSpecs"]:
        assert group["minReplicas"] <= group["replicas"] <= group["maxReplicas"]
        assert re.fullmatch(r"[a-z][a-z0-9-]*", group["groupName"])


def test_kuberay_adds_its_command_to_that_of_the_head(manifest: dict[str, Any]) -> None:
    """It leaves `ray start` out if the command has these words. It joins both with `&&`, so ours must end at
    once."""
    (head,) = manifest["RayCluster"]["spec"]["headGroupSpec"]["template"]["spec"]["containers"]
    (command,) = head["command"]
    assert "ray start" not in command
    assert command.startswith("(") and command.endswith("&)")


def test_the_head_stops_its_group_before_kubernetes_kills_it(manifest: dict[str, Any]) -> None:
    pod = manifest["RayCluster"]["spec"]["headGroupSpec"]["template"]["spec"]
    (head,) = pod["containers"]
    assert head["lifecycle"]["preStop"]["exec"]["command"][-1].startswith("ray-sched down ")
    variables = {entry["name"]: entry.get("value", "") for entry in head["env"]}
    assert longest_stop_s(variables) + 10 <= pod["terminationGracePeriodSeconds"]


def test_all_pods_have_one_image_and_run_at_full_speed(manifest: dict[str, Any]) -> None:
    spec = manifest["RayCluster"]["spec"]
    groups = [spec["headGroupSpec"], *spec["workerGroupSpecs"]]
    containers = [container for group in groups for container in group["template"]["spec"]["containers"]]
    assert len({container["image"] for container in containers}) == 1
    for container in containers:
        for name in ("RAY_worker_niceness", "RAY_memory_monitor_refresh_ms"):
            assert {"name": name, "value": "0"} in container["env"]
        for name in (
            "RAY_process_group_cleanup_enabled",
            "RAY_ROTATION_MAX_BYTES",
            "RAY_ROTATION_BACKUP_COUNT",
        ):
            assert {"name": name, "value": EVERY_NODE[name]} in container["env"]
        assert set(container["resources"]) == {"limits", "requests"}


def test_clients_wait_for_healthz_but_workers_do_not(manifest: dict[str, Any]) -> None:
    head = manifest["RayCluster"]["spec"]["headGroupSpec"]
    probe = head["template"]["spec"]["containers"][0]["readinessProbe"]
    assert f":{PAGE_PORT}/healthz" in probe["exec"]["command"][-1]
    assert head["headService"]["spec"]["publishNotReadyAddresses"]
    assert not manifest["Service"]["spec"].get("publishNotReadyAddresses")


def test_executors_run_on_all_pods_but_the_head(manifest: dict[str, Any]) -> None:
    spec = manifest["RayCluster"]["spec"]
    assert spec["headGroupSpec"]["rayStartParams"]["num-cpus"] == "0"
    for group in spec["workerGroupSpecs"]:
        assert "num-cpus" not in group["rayStartParams"]
        limits = group["template"]["spec"]["containers"][0]["resources"]["limits"]
        assert limits.get("nvidia.com/gpu", 0) == int(group["rayStartParams"].get("num-gpus", 0))


def test_the_service_names_the_ports_of_the_group(manifest: dict[str, Any]) -> None:
    service = manifest["Service"]["spec"]
    assert service["selector"]["ray.io/cluster"] == manifest["RayCluster"]["metadata"]["name"]
    named = {port["port"] for port in service["ports"]}
    assert named == set(group_ports(Config(host="172.31.0.1").replace(**{"executor.count": 0}))) | {PAGE_PORT}
