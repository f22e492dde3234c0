"""`cluster.yaml` with Ray's AWS provider against moto, without SSH. The disk is a loop device."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any
from unittest import mock

import boto3
import moto
import pytest
import yaml
from botocore.client import BaseClient
from ray.autoscaler import sdk
from ray.autoscaler._private import commands, providers
from ray.autoscaler._private.aws import node_provider

from ray_sched.cli.node.aws_volume import BLANK_TAG, StoreVolume, VolumeError
from tests.deploy.cluster.machines import Machine, skip_unless_possible
from tests.deploy.played.containers import ROOT, Network

# Ray leaves files open, and uses a deprecated function.
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore:datetime.datetime.utcnow")


class Aws:
    def __init__(self, folder: Path) -> None:
        self.cluster = yaml.safe_load((ROOT / "cluster.yaml").read_text()) | {"file_mounts": {}}
        self.ec2 = boto3.client("ec2", self.cluster["provider"]["region"])
        self.volume = StoreVolume(self.ec2, self.cluster["cluster_name"])
        self._file = folder / "cluster.yaml"
        image = self.ec2.describe_images()["Images"][0]["ImageId"]
        for each in self.cluster["available_node_types"].values():
            each["node_config"]["ImageId"] = image

    def node_config(self, name: str) -> dict[str, Any]:
        return self.cluster["available_node_types"][name]["node_config"]

    def up(self) -> str:
        """Return the head's id."""
        self._file.write_text(yaml.safe_dump(self.cluster))
        providers._clear_provider_cache()
        sdk.create_or_update_cluster(str(self._file), no_config_cache=True)
        running = [{"Name": "instance-state-name", "Values": ["running"]}]
        (found,) = self.ec2.describe_instances(Filters=running)["Reservations"]
        return str(found["Instances"][0]["InstanceId"])

    def down(self) -> None:
        sdk.teardown_cluster(str(self._file))

    def described(self, volume: dict[str, Any]) -> dict[str, Any]:
        return dict(self.ec2.describe_volumes(VolumeIds=[volume["VolumeId"]])["Volumes"][0])


@pytest.fixture
def aws(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Aws]:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    variables = {"HOME": tmp_path, "RAY_TMPDIR": tmp_path, "AWS_EC2_METADATA_DISABLED": "true"}
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))  # Ray's cache of cluster files
    monkeypatch.setattr("time.sleep", lambda seconds: None)  # Ray waits 30 s for IAM
    monkeypatch.setattr(commands, "NodeUpdaterThread", lambda **_: mock.Mock(exitcode=0))
    monkeypatch.setattr(commands, "exec_cluster", mock.Mock())
    # moto takes seconds to list all instance types.
    monkeypatch.setattr(node_provider, "list_ec2_instances", cache(node_provider.list_ec2_instances))
    with moto.mock_aws(config={"iam": {"load_aws_managed_policies": True}}):
        yield Aws(tmp_path)


def test_the_volume_outlives_each_head(aws: Aws) -> None:
    first = aws.up()
    volume = aws.volume.attach(50)
    assert aws.described(volume)["Encrypted"]
    aws.volume.mark_as_used(volume["VolumeId"])

    aws.node_config("executor")["InstanceType"] = "m6i.4xlarge"
    assert aws.up() == first
    assert aws.volume.attach(50)["VolumeId"] == volume["VolumeId"]

    aws.node_config("scheduler")["InstanceType"] = "m6i.2xlarge"
    second = aws.up()
    again = aws.volume.attach(50)
    assert second != first and again["VolumeId"] == volume["VolumeId"]
    assert BLANK_TAG not in {tag["Key"] for tag in again["Tags"]}
    assert [each["InstanceId"] for each in aws.described(volume)["Attachments"]] == [second]

    aws.down()
    assert aws.described(volume)["State"] == "available"


@pytest.mark.nightly
def test_the_narrower_policy_has_each_request_of_the_head(aws: Aws, monkeypatch: pytest.MonkeyPatch) -> None:
    """moto does not evaluate the policy's conditions, so this compares the names of the actions."""
    boto3.client("iam").create_instance_profile(InstanceProfileName="ray-sched-head")
    aws.node_config("scheduler")["IamInstanceProfile"] = {"Name": "ray-sched-head"}
    aws.up()
    assert boto3.client("iam").list_roles()["Roles"] == []  # Ray has made none with full access
    cluster = commands._bootstrap_config(aws.cluster, no_config_cache=True)
    requests, send = set[str](), BaseClient._make_api_call

    def record(client: Any, name: str, parameters: Any) -> Any:
        requests.add(f"{client.meta.service_model.service_name}:{name}")
        return send(client, name, parameters)

    monkeypatch.setattr(BaseClient, "_make_api_call", record)
    aws.volume.mark_as_used(aws.volume.attach(50)["VolumeId"])
    provider = providers._get_node_provider(cluster["provider"], cluster["cluster_name"], use_cache=False)
    (worker,) = provider.create_node(cluster["available_node_types"]["executor"]["node_config"], {}, 1)
    assert worker in provider.non_terminated_nodes({})
    provider.set_node_tags(worker, {"ray-node-status": "up-to-date"})
    provider.terminate_nodes([worker])
    allowed = re.findall(r"ec2:\w+", (ROOT / "deploy/aws-head-policy.json").read_text())
    assert "ec2:TerminateInstances" in requests and requests <= {*allowed}


@pytest.mark.nightly
def test_a_volume_that_cannot_be_attached_is_an_error(aws: Aws) -> None:
    aws.up()
    volume = aws.volume.attach(50)
    aws.down()
    zone = volume["AvailabilityZone"]
    image = aws.node_config("scheduler")["ImageId"]
    created = aws.ec2.run_instances(
        ImageId=image, MinCount=1, MaxCount=1, Placement={"AvailabilityZone": zone}
    )
    other = created["Instances"][0]["InstanceId"]
    aws.ec2.attach_volume(VolumeId=volume["VolumeId"], InstanceId=other, Device="/dev/sdf")
    aws.ec2.stop_instances(InstanceIds=[other])
    aws.up()
    with pytest.raises(VolumeError, match=f"attached to {other}"):
        aws.volume.attach(50)

    aws.cluster["provider"]["availability_zone"] = "us-west-2b"
    aws.up()
    with pytest.raises(VolumeError, match=f"availability_zone to {zone}"):
        aws.volume.attach(50)


@pytest.fixture
def loop_device(tmp_path: Path) -> Iterator[str]:
    skip_unless_possible()
    disk = tmp_path / "volume"
    disk.write_bytes(os.urandom(2**24))  # as a new, encrypted volume reads
    attached = subprocess.run(
        ["losetup", "--find", "--show", disk], capture_output=True, text=True, check=False
    )
    if attached.returncode:
        pytest.skip(f"there is no loop device: {attached.stderr}")
    yield attached.stdout.strip()
    subprocess.run(["losetup", "--detach", attached.stdout.strip()], check=True)


def test_only_a_blank_volume_is_formatted_and_fstab_has_it(loop_device: str, tmp_path: Path) -> None:
    def mount(may_format: bool) -> str:
        steps = f"ensure_file_system(disk, may_format={may_format}); mount(disk, Path('/store'))"
        return f"python -c \"from ray_sched.cli.node.aws_volume import *; disk = Path('/dev/xvdf'); {steps}\""

    with Network(tmp_path) as network:
        head = Machine(network, "head", 110)
        subprocess.run(["cp", "-a", loop_device, head.devices / "xvdf"], check=True)
        try:
            head.boot()
            assert "may contain data" in head.run(mount(may_format=False), fails=True)
            head.run(mount(may_format=True) + "; echo jobs >/store/kvs.db")
            head.begin_shutdown()
            head.await_shutdown()
            head.boot()
            # In a container, systemd leaves the devices of fstab alone.
            assert head.run("sudo mount --all; cat /store/kvs.db") == "jobs\n"
            head.run("sudo umount /store; ! touch /store/kvs.db")
            assert head.run(mount(may_format=True) + "; cat /store/kvs.db") == "jobs\n"
        finally:
            head.cut_power()
