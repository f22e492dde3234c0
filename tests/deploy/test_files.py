"""The files that start clusters: checked against Ray's own validation, KubeRay's schema, and our code.

Nothing is started here: see `played` and `cluster`.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml
from ray.autoscaler._private.util import prepare_config, validate_config
from ray.autoscaler.tags import TAG_RAY_CLUSTER_NAME

from ray_sched.cli import key_files
from ray_sched.cli.node.aws_volume import STORE_TAG
from ray_sched.cli.node.definition import NodeDefinition
from ray_sched.cli.node.ray_command import GCS_PORT, PORTS
from ray_sched.cluster.launch import config_loading
from ray_sched.cluster.launch.bound_ports import group_ports
from ray_sched.config import PAGE_PORT, Config
from ray_sched.errors import ConfigError
from ray_sched.ray_access.ray_environment import EVERY_NODE
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import CLASSIC, CLIENTS, FIRST_PLACED, OWN_PORTS, SCHEDULER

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


def test_the_policy_of_the_head_names_its_cluster_and_nothing_beyond_ec2() -> None:
    statements = json.loads((ROOT / "deploy/aws-head-policy.json").read_text())["Statement"]
    for statement in statements:
        actions = re.findall(r"\w+:[\w*]+", str(statement["Action"]))
        assert all(re.fullmatch(r"ec2:\w+", action) for action in actions)
        for name, value in statement.get("Condition", {}).get("StringEquals", {}).items():
            if "Tag/" in name:
                assert name.partition("/")[2] in (TAG_RAY_CLUSTER_NAME, STORE_TAG)
                assert value == read("cluster.yaml")["cluster_name"]


# --- access keys ---


def with_keys(name: str) -> str:
    """Return a file in which the one line for access keys is enabled."""
    text, count = re.subn(
        r"(?m)^( *)# (curve:.*|.*RAY_SCHED_SECURITY_CURVE.*)", r"\1\2", (ROOT / name).read_text()
    )
    assert count == 1
    return text


@each_cluster
@pytest.mark.skipif(not shutil.which("rsync"), reason="rsync is not installed")
def test_one_line_turns_keys_on_for_ray_up(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "group.yaml").write_text(with_keys("deploy/group.yaml"))
    command = ["ray", "start", "--head", "--node-ip-address=127.0.0.1"]
    head = NodeDefinition.of(command, str(tmp_path / "group.yaml"), "", {})
    with pytest.raises(ConfigError, match="ray-sched keys new"):  # before a running group is stopped
        head.config()

    key_files.new("alice", tmp_path / "clone/keys")
    excluded = [f"--exclude={pattern}" for pattern in read(name)["rsync_exclude"]]
    subprocess.run(["rsync", "-a", *excluded, f"{tmp_path}/clone/", tmp_path / "ray_sched"], check=True)
    security = head.config().security
    assert security.functions_call
    assert [*Path(security.curve, "clients").iterdir()] == [Path(security.curve, "clients/alice.key")]


def test_one_line_turns_keys_on_for_systemd() -> None:
    variables = dict(re.findall(r"(?m)^Environment=(\w+)=(.*)", with_keys("deploy/ray-sched.service")))
    security = config_loading.load(None, variables, {}).security
    assert security.functions_call and f"--dir {security.curve}`" in (ROOT / "docs/deploy.md").read_text()


def test_one_line_turns_keys_on_for_kubernetes(tmp_path: Path) -> None:
    spec = next(yaml.safe_load_all(with_keys("deploy/kuberay.yaml")))["spec"]
    head, *workers = (
        group["template"]["spec"] for group in (spec["headGroupSpec"], *spec["workerGroupSpecs"])
    )
    variables = {entry["name"]: entry.get("value", "") for entry in head["containers"][0]["env"]}
    security = config_loading.load(ROOT / "deploy/group.yaml", variables, {}).security
    assert security.functions_call
    for pod in (head, *workers):
        assert {"name": "keys", "mountPath": security.curve} in pod["containers"][0]["volumeMounts"]
        assert pod["volumes"][-1]["secret"]["defaultMode"] == 0o440 and pod["securityContext"]["fsGroup"]
    key_files.new("alice", tmp_path / "keys")
    for item in workers[0]["volumes"][-1]["secret"]["items"]:
        shutil.copy(tmp_path / "keys" / item["key"], tmp_path / item["path"])
    assert Keys.of_executor(str(tmp_path)) and not (tmp_path / "group.key_secret").exists()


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


def test_compose_builds_each_tag_once() -> None:
    files = read("deploy/compose.yaml"), read("deploy/compose.keys.yaml")
    tags = [each["image"] for file in files for each in file["services"].values() if "build" in each]
    assert len(tags) == len({*tags})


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
SECRET = fields(
    "secretName",
    secretName="string",
    optional="boolean",
    defaultMode="integer",
    items=array(fields("key path", key="string", path="string")),
)
POD = fields(
    "spec",
    spec=fields(
        "containers",
        containers=array(CONTAINER),
        terminationGracePeriodSeconds="integer",
        securityContext=fields(fsGroup="integer"),
        volumes=array(
            fields("name", name="string", persistentVolumeClaim=fields(claimName="string"), secret=SECRET)
        ),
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
            labels=TEXTS,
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


def test_the_network_policy_opens_only_the_ports_of_clients(manifest: dict[str, Any]) -> None:
    policy = read("deploy/network-policy.yaml")["spec"]
    own = {"matchLabels": {"ray.io/cluster": manifest["RayCluster"]["metadata"]["name"]}}
    members, clients = policy["ingress"]
    assert policy["podSelector"] == own and members == {"from": [{"podSelector": own}]}
    opened = {
        port
        for each in clients["ports"]
        for port in range(each["port"], each.get("endPort", each["port"]) + 1)
    }
    of_others = {port.number for port in SCHEDULER if port.admits != CLIENTS}
    of_group = {port["port"] for port in manifest["Service"]["spec"]["ports"]}
    assert opened == (of_group - of_others) | {*range(OWN_PORTS.start, OWN_PORTS.stop)}


def test_the_service_names_the_ports_of_the_group(manifest: dict[str, Any]) -> None:
    service = manifest["Service"]["spec"]
    assert service["selector"]["ray.io/cluster"] == manifest["RayCluster"]["metadata"]["name"]
    named = {port["port"] for port in service["ports"]}
    assert named == set(group_ports(Config(host="172.31.0.1").replace(**{"executor.count": 0}))) | {PAGE_PORT}
