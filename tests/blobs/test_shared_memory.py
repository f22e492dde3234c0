"""Shared memory that is full or removed, or that containers share: values stay right.

Each part runs in namespaces of its own, as a container does.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np
import pytest

from ray_sched.blobs import shared_files
from ray_sched.blobs.machine_cache import MachineCache
from ray_sched.blobs.result_folder import ResultFolder
from ray_sched.blobs.shared_memory import NearMark, is_near, shared_folder
from ray_sched.executor.state.value_cache import ValueCache, load_object
from ray_sched.kvs import change_counters
from ray_sched.kvs.change_counters import ChangeCounters
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.serialization.values import dumps
from ray_sched.wire import answer_forms
from tests.blobs.files import read_file, write_file
from tests.namespaces import CONTAINER

IP = "127.0.0.1"
SETUP = 'ip link set lo up; {} exec "$@"'


@pytest.fixture(autouse=True, scope="module")
def _namespaces() -> None:
    if subprocess.run([*CONTAINER, "ip", "link", "set", "lo", "up"], check=False).returncode:
        pytest.skip("this system does not let its users have namespaces")


def in_container(action: str, mount: str = "") -> list[str]:
    """Return the command that runs a function of this module."""
    code = f"import {__name__} as here; here.{action}()"
    return [*CONTAINER, "sh", "-ec", SETUP.format(mount), "sh", sys.executable, "-c", code]


@pytest.mark.parametrize("space", ["size=1m", "size=1m,nr_inodes=2"])
def test_full_memory_costs_only_time(space: str) -> None:
    mount = f"mount -t tmpfs -o {space} tmpfs /dev/shm;"
    subprocess.run(in_container("use_full_memory", mount), check=True)


def use_full_memory() -> None:
    with Path("/dev/shm/of-another-program").open("ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(4096))
    array = np.arange(100_000)
    assert not write_file(array)
    server = KvsServer(IP, Store(""))
    server.start()
    with KvsClient(IP, IP) as client:
        cache = ValueCache(client, MachineCache(IP, 1 << 30), 0.0, ChangeCounters(IP))
        for content in (b"1" * 100_000, b"2" * 100_000):
            client.put_bytes("key", dumps(content))
            assert load_object(cache.get_many({"key": True})["key"]) == content
    server.stop()
    if shared_folder() is not None:
        mark = NearMark(f"tcp://{IP}:5000")
        mark.renew()
        assert is_near(f"tcp://{IP}:5000")
        mark.remove()


@pytest.mark.parametrize("action", ["restart_the_store", "use_removed_memory"])
def test_removed_memory_costs_only_time(action: str) -> None:
    subprocess.run(in_container(action, "mount -t tmpfs tmpfs /dev/shm;"), check=True)


def log_out() -> None:
    """Do what systemd's `RemoveIPC` does."""
    shutil.rmtree(f"/dev/shm/ray_sched-{os.getuid()}")


def restart_the_store() -> None:
    killed = ChangeCounters(IP, is_store=True)
    counters = ChangeCounters(IP)
    before = counters.count("key")
    assert before is not None and before == killed.count("key")
    log_out()
    following = ChangeCounters(IP, is_store=True)
    following.add("key")
    assert counters.count("key") == following.count("key") != before


def use_removed_memory() -> None:
    change_counters.RENEW_S = 0.0  # type: ignore[misc]
    server = KvsServer(IP, Store(""))
    server.start()
    counters, mark = ChangeCounters(IP), NearMark(f"tcp://{IP}:5000")
    mark.renew()
    with KvsClient(IP, IP) as client:
        files = MachineCache(IP, 1 << 30)
        cache = ValueCache(client, files, 0.0, counters)
        for content in (b"1" * 100_000, b"2" * 100_000):
            client.put_bytes("key", dumps(content))
            assert load_object(cache.get_many({"key": True})["key"]) == content
            assert counters.count("key") is not None
            log_out()
            assert counters.count("key") is None
            cache.get_many({"key": True})
            assert files.names() == ["key"] and shared_folder() is not None
            assert read_file(write_file(content)) == content
            mark.renew()
            assert is_near(f"tcp://{IP}:5000")
    server.stop()


def test_the_program_hears_that_large_results_have_no_space(tmp_path: Path) -> None:
    mount = f"for each in /dev/shm {tmp_path}; do mount -t tmpfs -o size=1m tmpfs $each; done;"
    mount += f"export RESULTS={tmp_path}/results;"
    done = subprocess.run(
        in_container("fill_both_folders", mount), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("are written to the store") == 1


def fill_both_folders() -> None:
    from tests.executor.bench import Bench  # it imports Ray, which the other containers do not need

    with tempfile.TemporaryDirectory() as folder, Bench(IP, Path(folder), "ingress") as bench:
        bench.start(config=bench.config.replace(**{"executor.result_dir": os.environ["RESULTS"]}))
        bench.register("random", lambda library, size: os.urandom(size))
        ingress, fields = bench.ingress, {"reply_to": "a", "caller": "a", "stay_bytes": 1000, "prints": 30}
        runs = []
        for size in (700_000, 2_000_000, 2_000_000):
            runs.append(ingress.run("random", size, **fields))
            ingress.outcome(runs[-1])  # the executor would return a run that waits behind a slow one
        assert answer_forms.is_blob(ingress.outcome(runs[0]).value)
        with KvsClient(IP, IP) as client:
            for run in runs[1:]:
                stored = client.get_bytes(answer_forms.blob_in(ingress.outcome(run).value).key)
                assert len(shared_files.Content(bytearray(stored)).load()) == 2_000_000
        [line] = [line for run in runs for progress in ingress.progress[run] for line in progress.lines]
        assert "2.0 MB cannot be stored on its node (No space left" in line and "executor.result_dir" in line


def test_the_cache_gives_way_to_a_result_but_not_in_vain() -> None:
    subprocess.run(in_container("crowd_the_cache", "mount -t tmpfs tmpfs /dev/shm;"), check=True)


def crowd_the_cache() -> None:
    cache = MachineCache(IP, 1 << 30)
    for used_at, name in enumerate(("old", "new")):
        cache.add(name, lambda file: shared_files.write_parts(file, [memoryview(bytes(1_000_000))]))
        os.utime(cache.path_of(name), (used_at, used_at))
    with tempfile.TemporaryDirectory() as disk:
        folder = ResultFolder.create(IP, Path(disk), 2_500_000, cache)
        for name, size in (("fits", 1_000_000), ("too-large", 2_000_000)):
            folder.add(name, size, lambda file, size=size: os.write(file, bytes(size)))
            assert cache.names() == ["new"]
        assert [file.name for file in Path(disk).glob("*/*")] == ["too-large"]


def test_the_mark_of_a_process_that_has_ended_does_not_count() -> None:
    address = f"tcp://{IP}:5001"
    code = f"from ray_sched.blobs.shared_memory import *; NearMark({address!r}).renew()"
    code += f"; assert is_near({address!r})"
    subprocess.run([sys.executable, "-c", code], check=True)
    assert not is_near(address)
    mark = NearMark(address)
    mark.renew()
    mark.remove()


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


@pytest.mark.slow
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
        assert read_file(name)[0] == content
        process.communicate("end")
        subprocess.run(in_container("clean_up"), check=True)
        with pytest.raises(FileNotFoundError):
            read_file(name)


def hold_a_value() -> None:
    """Share a value until standard input ends. Then end as a killed process does."""
    counters = ChangeCounters(IP, is_store=True)
    content = os.urandom(8).hex()
    sys.stdout.write(f"{os.getpid()} {write_file([content, np.ones(100_000)])} {content}\n")
    sys.stdout.flush()
    sys.stdin.read()
    counters.close()
    os._exit(0)


def clean_up() -> None:
    """Each process does this before it uses shared memory."""
    shared_files.folder()
