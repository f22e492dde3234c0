"""Blobs between machines, and in the folder of one."""

import contextlib
import os
import subprocess
import sys
import tempfile
import threading
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from ray_sched.blobs import shared_files, transfers
from ray_sched.blobs.own_files import Sharing
from ray_sched.blobs.result_folder import ResultFolder
from ray_sched.blobs.transfers import BlobServer, Fetcher
from ray_sched.client.values.arguments import ArgumentDependencies, add_arguments
from ray_sched.config import Config
from ray_sched.journal.runtime_folder import remove_files
from ray_sched.wire import cloudburst_pb2 as cb
from tests.addresses import new_address
from tests.blobs.files import read_file, write_file
from tests.waiting import eventually


def test_a_forked_process_hashes_large_values_as_its_parent_does():
    content = os.urandom(10_000_000)
    before = shared_files.digest(content)
    assert before != shared_files.digest(content[:-1] + bytes([content[-1] ^ 1]))
    code = f"""
import os, sys
from ray_sched.blobs.shared_files import digest
content = sys.stdin.buffer.read()
digest(content)
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]) if os.fork() else digest(content) != {before!r})
"""
    subprocess.run([sys.executable, "-c", code], input=content, check=True, timeout=60)


@pytest.fixture
def fetcher():
    with contextlib.closing(Fetcher(None)) as fetcher:
        yield fetcher


def test_only_who_has_the_token_gets_blobs(fetcher, monkeypatch):
    monkeypatch.setattr(transfers, "CHUNK_BYTES", 100_000)
    monkeypatch.setattr(transfers, "RANGE_BYTES", 300_000)
    content = os.urandom(1_000_000)
    name = write_file(content)
    with contextlib.closing(
        BlobServer("127.0.0.1", None, shared_files.content_of, {"say": str.upper})
    ) as server:
        assert fetcher.read(server.origin, name).load() == content
        assert fetcher.ask(server.origin, "say", "this") == "THIS"
        for origin, wanted in ((server.origin + "0", name), (server.origin, f"{name}/../{name}")):
            with pytest.raises(FileNotFoundError):
                fetcher.read(origin, wanted)
    shared_files.remove(name)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_transfer_ends_when_its_server_does(fetcher):
    def content_of(name):
        threading.Thread(target=server.close).start()
        eventually(lambda: server._is_closed, "the server closes")
        raise SystemExit  # its thread sends no reply

    server = BlobServer("127.0.0.1", None, content_of)
    with pytest.raises(ConnectionError, match="closed"):
        fetcher.read(server.origin, "name")


@pytest.mark.parametrize("memory_bytes", [0, 2**60], ids=["disk", "memory"])
def test_results_stay_until_the_last_user_of_their_folder_leaves(tmp_path, memory_bytes):
    ip, parts = f"test-{tmp_path.name}", shared_files.parts_of(np.arange(100_000), by_name=False)
    executor = ResultFolder.create(ip, tmp_path, memory_bytes)
    for name in ("kept", "removed"):
        executor.add(name, shared_files.size_of(parts), lambda file: shared_files.write_parts(file, parts))
    read = executor.content_of("removed").load()
    executor.remove("removed")
    assert executor.names() == ["kept"] and read[-1] == 99_999
    assert [file.name for file in tmp_path.glob("*/*")] == ([] if memory_bytes else ["kept"])
    program = ResultFolder.of(ip)
    executor.close()
    assert program.content_of("kept").load()[-1] == 99_999
    program.close()
    assert ResultFolder.of(ip) is None and not [*tmp_path.iterdir()]


def test_spare_files_make_space_for_a_result(tmp_path, monkeypatch):
    name = write_file(np.arange(100_000))
    shared_files.remove(name)
    monkeypatch.setattr(
        ResultFolder, "_missing_bytes", lambda *_: len([*shared_files.folder().parent.glob(f"*/{name}.*")])
    )
    with contextlib.closing(ResultFolder.create(f"test-{tmp_path.name}", tmp_path, 0)) as folder:
        folder.add("result", 1, lambda file: os.write(file, b"x"))
        assert folder.names() == ["result"] and not [*tmp_path.iterdir()]


@pytest.fixture
def own_spare_files(monkeypatch):
    """Keeps other processes from taking or adding spare files."""
    with tempfile.TemporaryDirectory(dir=shared_files.folder().parents[1]) as own:
        monkeypatch.setattr(shared_files, "shared_folder", lambda: Path(own))
        shared_files.folder.cache_clear()
        yield
    shared_files.folder.cache_clear()


@pytest.mark.usefixtures("own_spare_files")
def test_a_result_takes_the_spare_file_that_fits(tmp_path):
    sizes, files = [100_000, 1_100_000, 3_300_000], {}

    def write(size, file):
        os.pwrite(file, bytes(size), 0)
        assert files.setdefault(size, os.fstat(file).st_ino) == os.fstat(file).st_ino

    with contextlib.closing(ResultFolder.create(f"test-{tmp_path.name}", tmp_path, 1 << 60)) as folder:
        for sizes_in_order in sizes, sizes[::-1], sizes[1:] + sizes[:1]:
            for size in sizes_in_order:
                folder.add(str(size), size, partial(write, size))
            for size in sizes:
                folder.remove(str(size))


def test_the_next_executor_removes_what_a_killed_one_has_begun_to_write(tmp_path):
    ip = f"test-{tmp_path.name}"
    code = f"""
import os, pathlib
from ray_sched.blobs.result_folder import ResultFolder
ResultFolder.create({ip!r}, pathlib.Path({str(tmp_path)!r}), 0).add("result", 1, lambda file: os._exit(0))
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
    assert len([*tmp_path.glob("*/*")]) == 1
    with contextlib.closing(ResultFolder.create(ip, tmp_path, 0)):
        assert not [*tmp_path.glob("*/*")]


def test_the_files_of_killed_executors_end_with_their_own_group(tmp_path):
    config = Config(host=new_address()).replace(**{"executor.runtime_dir": str(tmp_path)})
    code = f"""
import os, pathlib
from ray_sched.blobs.result_folder import ResultFolder
folder = ResultFolder.create({config.host!r}, pathlib.Path({str(tmp_path)!r}), 2**60)
for name in ("kept", "spare"):
    folder.add(name, 1, lambda file: os.write(file, b"x"))
folder.remove("spare")
print(os.getpid(), end="", flush=True)
os._exit(0)
"""
    pid = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60)
    remove_files(config)
    assert ResultFolder.of(config.host) is None
    assert not [
        file
        for file in shared_files.folder().parent.glob("values*/*")
        if file.name.lstrip(".").startswith(f"{pid}-")
    ]


def test_objects_of_numpy_that_own_no_memory_can_be_arguments():
    for argument in (np.poly1d(np.ones(100_000)), np.frombuffer(bytes(800_000)), np.str_("x" * 100_000)):
        needs, arguments = ArgumentDependencies(), cb.Arguments()
        add_arguments(arguments, "call", [argument], needs, shares=Sharing(), by_name=False)
        assert np.all(read_file(arguments.values[0].shared) == argument)
