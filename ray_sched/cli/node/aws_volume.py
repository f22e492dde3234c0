"""`ray-sched node volume`: puts the store on an EBS volume that outlives the head.

The volume is found by a tag with the cluster's name. It is formatted only if this command has created it, has
never mounted it, and finds no signature on it. The content cannot show that a volume is new: the unwritten
blocks of an encrypted volume read as random bytes.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from ray_sched.cli.node.systemd import run_as_root
from ray_sched.errors import ConfigError, RaySchedError

STORE_TAG: Final = "ray-sched-store"
"""Its value is the name of the cluster."""
BLANK_TAG: Final = "ray-sched-blank"
"""A volume has this tag from its creation until it has a file system."""
_DEVICE: Final = "/dev/sdf"
_WAIT_S: Final = 900.0
"""Time for each step of AWS. The earlier head may drain for minutes before it releases the volume."""
_POLL_S: Final = 2.0
_NO_SIGNATURE: Final = 2
"""The exit code of `blkid --probe`."""
_FSTAB: Final = Path("/etc/fstab")


class VolumeError(RaySchedError):
    """The volume of the store cannot be used."""


def mount_store(cluster: dict[str, Any], folder: Path, size_gb: int) -> None:
    """Mount the volume of the cluster that a cluster file describes. Raises RaySchedError."""
    if cluster["provider"].get("type") != "aws":
        raise ConfigError("a volume requires a cluster file with the provider aws")
    try:
        import boto3
        from botocore.exceptions import BotoCoreError, ClientError
    except ImportError:
        raise ConfigError("a volume requires boto3: pip install boto3") from None
    try:
        volume = StoreVolume(boto3.client("ec2", cluster["provider"]["region"]), cluster["cluster_name"])
        found = volume.attach(size_gb)
        device = _await_device(found["VolumeId"])
        is_blank = any(tag["Key"] == BLANK_TAG for tag in found["Tags"])
        ensure_file_system(device, may_format=is_blank)
        if is_blank:
            volume.mark_as_used(found["VolumeId"])
    except (BotoCoreError, ClientError) as error:
        raise VolumeError(f"cannot attach the volume of the store: {error}") from None
    mount(device, folder)
    click.echo(f"The store is on the volume {found['VolumeId']}, at {folder}. `ray down` does not delete it.")


class StoreVolume:
    """The volume of a cluster, as EC2 sees it."""

    def __init__(self, ec2: Any, cluster_name: str) -> None:
        self._ec2 = ec2
        self._cluster_name = cluster_name

    def attach(self, size_gb: int) -> dict[str, Any]:
        """Attach the volume to the head, and return its description. A cluster without one gets a new one."""
        head = self._head()
        zone = head["Placement"]["AvailabilityZone"]
        volume = self._find() or self._create(zone, size_gb)
        volume_id = volume["VolumeId"]
        if volume["AvailabilityZone"] != zone:
            raise VolumeError(
                f"the store is on the volume {volume_id} in {volume['AvailabilityZone']}, but the head is in "
                f"{zone}; set provider.availability_zone to {volume['AvailabilityZone']}"
            )
        if head["InstanceId"] not in _holders(volume):
            _wait(lambda: self._is_available(volume_id), f"the volume {volume_id} to be available")
            self._ec2.attach_volume(VolumeId=volume_id, InstanceId=head["InstanceId"], Device=_DEVICE)
        return volume

    def mark_as_used(self, volume_id: str) -> None:
        self._ec2.delete_tags(Resources=[volume_id], Tags=[{"Key": BLANK_TAG}])

    def _head(self) -> dict[str, Any]:
        heads = self._instances(
            {
                "tag:ray-cluster-name": [self._cluster_name],
                "tag:ray-node-type": ["head"],
                "instance-state-name": ["pending", "running"],
            }
        )
        if len(heads) != 1:
            raise VolumeError(
                f"the cluster {self._cluster_name} must have one running head, not {len(heads)}"
            )
        return heads[0]

    def _find(self) -> dict[str, Any] | None:
        found = self._ec2.describe_volumes(Filters=_filters({f"tag:{STORE_TAG}": [self._cluster_name]}))
        volumes = [each for each in found["Volumes"] if each["State"] not in ("deleting", "deleted")]
        if len(volumes) > 1:
            ids = ", ".join(each["VolumeId"] for each in volumes)
            raise VolumeError(f"only one volume may have the tag {STORE_TAG}={self._cluster_name}: {ids}")
        return dict(volumes[0]) if volumes else None

    def _create(self, zone: str, size_gb: int) -> dict[str, Any]:
        values = {"Name": f"{self._cluster_name}-store", STORE_TAG: self._cluster_name, BLANK_TAG: "true"}
        tags = [{"Key": key, "Value": value} for key, value in values.items()]
        volume = self._ec2.create_volume(
            AvailabilityZone=zone,
            Size=size_gb,
            VolumeType="gp3",
            Encrypted=True,
            TagSpecifications=[{"ResourceType": "volume", "Tags": tags}],
        )
        click.echo(f"The cluster had no store volume. Created the empty volume {volume['VolumeId']}.")
        return {**volume, "Tags": tags}

    def _is_available(self, volume_id: str) -> bool:
        """Return whether a volume can be attached. Raises VolumeError if another machine keeps it."""
        # A filter finds nothing, where an id would be an error, while AWS does not list a new volume yet.
        volumes = self._ec2.describe_volumes(Filters=_filters({"volume-id": [volume_id]}))["Volumes"]
        holders = [holder for volume in volumes for holder in _holders(volume)]
        for instance in self._instances({"instance-id": holders}) if holders else []:
            if instance["State"]["Name"] not in ("shutting-down", "terminated"):
                raise VolumeError(
                    f"the store is on the volume {volume_id}, which is attached to {instance['InstanceId']}; "
                    "stop that machine, and detach the volume"
                )
        return any(volume["State"] == "available" for volume in volumes)

    def _instances(self, wanted: dict[str, list[str]]) -> list[dict[str, Any]]:
        reservations = self._ec2.describe_instances(Filters=_filters(wanted))["Reservations"]
        return [instance for each in reservations for instance in each["Instances"]]


def ensure_file_system(device: Path, *, may_format: bool) -> None:
    """Format a device that has no signature, if that is allowed. Raises VolumeError if it is not."""
    probe = run_as_root("blkid", "--probe", str(device), allowed=(0, _NO_SIGNATURE))
    if probe.returncode == 0:
        return
    if probe.stderr:  # it has the same exit code for a device that it cannot read
        raise VolumeError(f"cannot read {device}: {probe.stderr.strip()}")
    if not may_format:
        raise VolumeError(
            f"{device} has no file system, but may contain data, so it was not formatted; repair it with "
            f"e2fsck, or remove the volume's tag {STORE_TAG} to start with an empty store"
        )
    run_as_root("mkfs.ext4", "-q", str(device))


def mount(device: Path, folder: Path) -> None:
    """Mount a device for this user, now and at each boot. Raises RaySchedError.

    The folder below the mount belongs to root, so that no empty store can begin there.
    """
    if not os.path.ismount(folder):
        run_as_root("mkdir", "-p", str(folder))
        if any(folder.iterdir()):
            raise VolumeError(f"{folder} contains files that the mount would hide; move them elsewhere")
        run_as_root("mount", str(device), str(folder))
    if folder.stat().st_dev != device.stat().st_rdev:
        raise VolumeError(f"a device other than {device} is mounted at {folder}")
    run_as_root("chown", f"{os.getuid()}:{os.getgid()}", str(folder))
    entry = f"{device} {folder} auto defaults,nofail 0 2"
    if entry not in _FSTAB.read_text().splitlines():
        run_as_root("tee", "--append", str(_FSTAB), stdin=f"\n{entry}\n")


def device_names(volume_id: str) -> list[Path]:
    """Return where Linux may show the volume: on Nitro machines, and on older ones."""
    serial = volume_id.replace("-", "")
    return [Path(f"/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_{serial}"), Path("/dev/xvdf")]


def _await_device(volume_id: str) -> Path:
    names = device_names(volume_id)
    _wait(lambda: any(name.exists() for name in names), f"the device of the volume {volume_id}")
    return next(name for name in names if name.exists())


def _wait(is_done: Callable[[], bool], what: str) -> None:
    if is_done():
        return
    click.echo(f"Waiting up to {_WAIT_S:g} s for {what} ...")
    deadline = time.monotonic() + _WAIT_S
    while not is_done():
        if time.monotonic() > deadline:
            raise VolumeError(f"timed out waiting for {what}")
        time.sleep(_POLL_S)


def _holders(volume: dict[str, Any]) -> list[str]:
    """Return the machines that have a volume and do not detach it."""
    attachments = volume.get("Attachments", [])
    return [each["InstanceId"] for each in attachments if each["State"] in ("attaching", "attached")]


def _filters(wanted: dict[str, list[str]]) -> list[dict[str, Any]]:
    return [{"Name": name, "Values": values} for name, values in wanted.items()]
