"""The store on a disk of 32 MB, which it and another program fill."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from ray_sched.cli.backup import write_backup
from ray_sched.errors import KvsError
from ray_sched.ingress.job_file import JobFile
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.objects import payload_of
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.kvs.store_file import DiskFullError, StoreFile, reserve_space_to_open
from tests.namespaces import UNSHARE, fill
from tests.waiting import eventually

pytestmark = pytest.mark.slow

WITH_SMALL_DISK = 'mount -t tmpfs -o size=32m tmpfs "$1" && exec "$2" -m "$3" "$4" "$1" "$5"'


@pytest.mark.timeout(300)
@pytest.mark.parametrize("size", [700_000, 5_000_000])
def test_a_full_disk_is_named_and_deleting_makes_space(ip: str, tmp_path: Path, size: int) -> None:
    """In a namespace of its own, every user may mount a disk, unless the system forbids it."""
    namespace = [*UNSHARE, "--mount", "bash", "-c"]
    mount = [*namespace, 'mount -t tmpfs tmpfs "$0"', str(tmp_path)]
    if subprocess.run(mount, check=False, capture_output=True).returncode:
        pytest.skip("this system does not let its users mount a disk")
    subprocess.run(
        [*namespace, WITH_SMALL_DISK, "bash", str(tmp_path), sys.executable, __name__, ip, str(size)],
        check=True,
    )


@pytest.mark.parametrize("size", [10, 100_000, 5_000_000])
def test_code_waits_in_memory_while_the_disk_is_full(
    ip: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    def refuse(file: StoreFile, size: int) -> None:
        raise DiskFullError("the disk is full")

    def saved() -> dict[str, bytes]:
        """Return what a crash would leave."""
        write_backup(path, str(tmp_path / "copy"))
        with closing(Store(str(tmp_path / "copy"))) as copy:
            return {key: payload_of(copy.get(key)) for key in copy.keys()}  # noqa: SIM118

    path, old, new = str(tmp_path / "store.db"), os.urandom(size), os.urandom(size)
    with closing(Store(path)) as store, closing(JobFile(path, is_durable=True)) as jobs:
        jobs.open()
        server = KvsServer(ip, store)
        server.start()
        with KvsClient(ip, ip) as client:
            client.put_expiring("funcs/renewed~1", old, 100)
            with monkeypatch.context() as patch:
                patch.setattr(StoreFile, "_check_space", refuse)
                for key in ("funcs/renewed~1", "funcs/new~1", "funcs/new~1", "funcs/removed~1"):
                    client.put_expiring(key, new, 100)
                    assert client.get_bytes(key) == new
                client.remove("funcs/removed~1")
                for key in ("funcs/named", "value~1"):
                    with pytest.raises(KvsError, match="the disk is full"):
                        client.put_bytes(key, new)
                with pytest.raises(KvsError, match="is full"):
                    jobs.check_space(1)
                eventually(lambda: not store.large.has_unused, "unused parts are deleted")
                assert saved() == {"funcs/renewed~1": old}
            eventually(lambda: not store.unsaved, "the code is saved")
            jobs.check_space(1)
            assert saved() == {"funcs/renewed~1": new, "funcs/new~1": new}
        server.stop()


def main(ip: str, disk: Path, size: int) -> None:
    with closing(Store(str(disk / "store.db"))) as store:
        server = KvsServer(ip, store)
        server.start()
        with KvsClient(ip, ip) as client:
            counts = []
            for _ in range(3):
                keys = put_until_full(client, size)
                counts.append(len(keys))
                fill(disk / "of another program")
                assert not os.statvfs(disk).f_bavail
                for key in keys:
                    client.remove(key)
            assert counts[0] * size > 14_000_000 and min(counts) > counts[0] * 0.8, counts
            accepted = put_until_full(client, size)
            fill(disk / "of another program")
        server.stop()
    for _ in range(2):
        reserve_space_to_open(store.path)
        fill(disk / "of another program")
        with closing(Store(store.path)) as store:
            assert sorted(store.keys()) == sorted(accepted)
            for key, value in accepted.items():
                found = store.get(key)
                assert isinstance(found, LWW) and found.value == value


def put_until_full(client: KvsClient, size: int) -> dict[str, bytes]:
    """Return all values that the store took."""
    accepted: dict[str, bytes] = {}
    while True:
        key, value = f"key {len(accepted)}", os.urandom(size)
        try:
            client.put_bytes(key, value)
        except KvsError as error:
            assert "the disk is full" in str(error)
            assert client.get_bytes(key) is None
            assert all(client.get_bytes(key) == value for key, value in accepted.items())
            return accepted
        accepted[key] = value


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
