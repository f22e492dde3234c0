"""Shared memory that is full, or that containers share: values stay right.

Each part runs in namespaces of its own, as a container does.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np
import pytest

from ray_sched.blobs import shared_files
from ray_sched.blobs.shared_memory import NearMark, is_near, shared_folder
from ray_sched.executor.state.value_cache import ValueCache
from ray_sched.kvs.change_counters import ChangeCounters
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store

IP = "127.0.0.1"
CONTAINER = ["unshare", "--map-root-user", "--mount", "--net", "--pid", "--fork", "--mount-proc"]
SETUP = 'ip link set lo up; {} exec "$@"'


@pytest.fixture(autouse=True, scope="module")
def _namespaces() -> None:
    if subprocess.run([*CONTAINER, "ip", "link", "set", "lo", "up"], check=False).returncode:
        pytest.skip("this system does not let its users have namespaces")


def in_container(action: str, mount: str = "") -> list[str]:
    """Return the command that runs a function of this module."""
    code = f"import {__name__} as here; here.{action}()"
    return [*CONTAINER, "sh", "-ec", SETUP.format(mount), "sh", sys.executable, "-c", code]


@pytest.mark.parametrize("room", ["size=1m", "size=1m,nr_inodes=2"])
def test_full_memory_costs_only_time(room: str) -> None:
    mount = f"mount -t tmpfs -o {room} tmpfs /dev/shm;"
    subprocess.run(in_container("use_full_memory", mount), check=True)


def use_full_memory() -> None:
    with Path("/dev/shm/of-another-program").open("ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(4096))
    array = np.arange(100_000)
    assert not shared_files.write(array)
    server = KvsServer(IP, Store(""))
    server.start()
    with KvsClient(IP, IP) as client:
        cache = ValueCache(client, IP, 1 << 30, 0.0, ChangeCounters(IP))
        for content in (b"1" * 100_000, b"2" * 100_000):
            client.put_bytes("key", content)
            lattice = cache.get_many({"key": True})["key"]
            assert isinstance(lattice, LWW) and lattice.value == content
            cache.keep("key", lattice, content)
    server.stop()
    if shared_folder() is not None:
        mark = NearMark(f"tcp://{IP}:5000")
        assert is_near(f"tcp://{IP}:5000")
        mark.remove()


def test_the_mark_of_a_process_that_has_ended_does_not_count() -> None:
    address = f"tcp://{IP}:5001"
    code = f"from ray_sched.blobs.shared_memory import *; NearMark({address!r}); assert is_near({address!r})"
    subprocess.run([sys.executable, "-c", code], check=True)
    assert not is_near(address)
    NearMark(address).remove()


@pytest.fixture
def containers() -> Iterator[list[subprocess.Popen[str]]]:
    """Two containers that share this machine's memory, and have the same process ids and addresses."""
    with ExitStack() as stack:
        started = []
        for _ in range(2):
            process = subprocess.Popen(
                in_container("hold_a_value"), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            started.append(stack.enter_context(process))
            stack.callback(process.kill)
        yield started


def test_containers_that_share_memory_keep_to_their_own_values(
    containers: list[subprocess.Popen[str]],
) -> None:
    written = []
    for process in containers:
        assert process.stdout is not None
        pid, name, content = process.stdout.readline().split()
        assert pid == "1"
        written.append((process, name, content))
    assert ChangeCounters(IP).count("key") is None
    for process, name, content in written:
        subprocess.run(in_container("clean_up"), check=True)
        assert shared_files.read(name)[0] == content
        process.communicate("end")
        subprocess.run(in_container("clean_up"), check=True)
        with pytest.raises(FileNotFoundError):
            shared_files.read(name)


def hold_a_value() -> None:
    """Share a value until standard input ends. Then end as a killed process does."""
    counters = ChangeCounters(IP, is_store=True)
    content = os.urandom(8).hex()
    sys.stdout.write(f"{os.getpid()} {shared_files.write([content, np.ones(100_000)])} {content}\n")
    sys.stdout.flush()
    sys.stdin.read()
    counters.close()
    os._exit(0)


def clean_up() -> None:
    """Each process does this before it uses shared memory."""
    shared_files.folder()
