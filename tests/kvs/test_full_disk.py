"""The store on a disk of 32 MB, which it and another program fill."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from ray_sched.errors import KvsError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.kvs.store_file import reserve_space_to_open
from tests.namespaces import UNSHARE

WITH_SMALL_DISK = 'mount -t tmpfs -o size=32m tmpfs "$1" && exec "$2" -m "$3" "$4" "$1" "$5"'


@pytest.mark.timeout(300)
@pytest.mark.parametrize("size", [700_000, 5_000_000])
@pytest.mark.slow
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


def fill(path: Path) -> None:
    with path.open("ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(4096))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
