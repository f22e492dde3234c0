"""Large stored values in shared memory: who reads them where, and what outlives what."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from ray_sched.blobs import transfers
from ray_sched.blobs.machine_cache import MachineCache
from ray_sched.blobs.own_files import OwnFile
from ray_sched.blobs.reader import Kind, Ref
from ray_sched.blobs.transfers import BlobServer, Fetcher
from ray_sched.config import Config
from ray_sched.core.runs.load import ExecutorLoad
from ray_sched.errors import KvsError
from ray_sched.executor.state.machine_blobs import MachineBlobs
from ray_sched.executor.state.value_cache import ValueCache, load_object
from ray_sched.kvs import value_files
from ray_sched.kvs.change_counters import ChangeCounters
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.objects import put_pieces
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.kvs.transfers import Downloads
from ray_sched.kvs.value_files import ValueFiles, folder_of
from ray_sched.serialization.values import dumps_for_all, loads, pieces_for_all
from tests.addresses import module_addresses
from tests.blobs.files import nothing
from tests.waiting import WAIT_S, eventually

IP, *NODES = module_addresses(__name__, 6)
COUNT = 600_000


class Group:
    """A store, and nodes that each have a cache and a server."""

    def __init__(self, stack: ExitStack, path: Path, *, is_temporary: bool) -> None:
        self._stack, self._path, self.is_temporary = stack, path, is_temporary
        self._running = stack.enter_context(ExitStack())
        self.restart()
        stack.callback(self.files.clear)
        self.kvs = stack.enter_context(KvsClient(IP, IP, timeout_s=WAIT_S))

    def restart(self, max_bytes: int = 1 << 30) -> None:
        self._running.close()
        self.files = ValueFiles(IP, are_only_copies=self.is_temporary)
        if not self.is_temporary:
            self.files.clear()
        store = Store(str(self._path), scratch=self.is_temporary, max_bytes=max_bytes, files=self.files)
        self._running.callback(store.close)
        server = KvsServer(IP, store)
        server.start()
        self._running.callback(server.stop)

    def node(self, ip: str) -> ValueCache:
        files = MachineCache(ip, 1 << 30)
        self._stack.callback(files.clear)
        server = self._stack.enter_context(closing(BlobServer(ip, None, nothing)))
        fetcher = self._stack.enter_context(closing(Fetcher(None)))
        return ValueCache(self.kvs, files, 0.0, ChangeCounters(ip), None, fetcher, server.offer)

    def put(self, number: int, key: str = "key") -> None:
        put_pieces(self.kvs, key, pieces_for_all(np.full(COUNT, number)))

    def stored(self, key: str = "key") -> list[int]:
        """Return the numbers in a value, which is read without any file."""
        return [*np.unique(loads(self.kvs.get_bytes(key)))]


def read(node: ValueCache) -> Any:
    return load_object(node.get_many({"key": True})["key"])


@pytest.fixture(params=[True, False], ids=["temporary", "persistent"])
def group(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Group]:
    with ExitStack() as stack:
        yield Group(stack, tmp_path / "store.db", is_temporary=request.param)


@pytest.mark.slow
def test_readers_get_the_current_value_and_a_private_copy_without_parts(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(Downloads, "part")
    here, *others = map(group.node, NODES)
    kept = []
    for number in range(4):  # later values reuse the files of earlier ones
        group.put(number)
        kept.append(read(here))
        with monkeypatch.context() as elsewhere:
            elsewhere.setattr(KvsClient, "is_near", lambda kvs: False)
            for node in here, *others, here, *others:
                values = read(node)
                assert (values == number).all()
                values[:] = -1
    assert [[*np.unique(each)] for each in kept] == [[0], [1], [2], [3]]
    group.kvs.remove("key")
    assert here.get_many({"key": True}) == {"key": None}
    eventually(lambda: not os.listdir(folder_of(IP)), "the files are removed")


@pytest.mark.parametrize("has_file", [True, False])
@pytest.mark.parametrize("after_ranges", [1, 7, 12])
@pytest.mark.slow
def test_a_key_that_is_overwritten_during_its_broadcast_gives_whole_values(
    group: Group, monkeypatch: pytest.MonkeyPatch, after_ranges: int, has_file: bool
) -> None:
    def overwrite_and_request(*args: Any) -> bytes:
        requests.append(args)
        if len(requests) == after_ranges:
            group.put(2)
            eventually(lambda: not group.files.contents.keys() & old, "the old file is removed")
        return request(*args)

    requests: list[Any] = []
    request = transfers._request
    if has_file:
        group.put(1)
    monkeypatch.setattr(KvsClient, "is_near", lambda kvs: False)
    if not has_file:
        group.kvs.put_bytes("key", dumps_for_all(np.full(COUNT, 1)))
    old = {*group.files.contents}
    monkeypatch.setattr(transfers, "RANGE_BYTES", 1_000_000)
    monkeypatch.setattr(transfers, "_request", overwrite_and_request)
    nodes = [*map(group.node, NODES)]
    for node in nodes:
        allowed = ([2],) if len(requests) >= after_ranges else ([1], [2])
        assert [*np.unique(read(node))] in allowed
    assert all((read(node) == 2).all() for node in nodes)


def test_only_two_nodes_read_a_large_variable_from_the_store(
    group: Group, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads, content = [], os.urandom(8 * COUNT)
    group.kvs.put_bytes("key", content)
    monkeypatch.setattr(group.kvs, "get_bytes", lambda key: reads.append(key) or content)
    config = Config().replace(**{"executor.runtime_dir": str(tmp_path)})
    with ExitStack() as stack:
        for ip in NODES:
            base = Mock(config=config, ip=ip, tid=0, keys=None, kvs=group.kvs, load=ExecutorLoad())
            blobs = stack.enter_context(closing(MachineBlobs(base, print)))
            assert blobs.open(Ref(Kind.VARIABLE, "variable", key="key")).parts == [content]
    assert len(reads) == 2


@pytest.mark.parametrize("ip", [IP, NODES[0]], ids=["near", "far"])
def test_a_large_variable_is_read_from_the_file_of_the_store(
    group: Group, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ip: str
) -> None:
    content = os.urandom(8 * COUNT)
    put_pieces(group.kvs, "key", [memoryview(b""), memoryview(content)])
    assert group.kvs.get_bytes("key") == content
    monkeypatch.setattr(group.kvs, "get_bytes", None)
    monkeypatch.setattr(group.kvs, "is_near", lambda: ip == IP)
    config = Config().replace(**{"executor.runtime_dir": str(tmp_path)})
    base = Mock(config=config, ip=ip, tid=0, keys=None, kvs=group.kvs, load=ExecutorLoad())
    with closing(MachineBlobs(base, print)) as blobs:
        assert blobs.open(Ref(Kind.VARIABLE, "variable", key="key")).parts[-1] == content


def test_a_cache_on_the_machine_of_the_store_keeps_no_removed_value(group: Group) -> None:
    node = group.node(NODES[0])
    for key in "removed", "key":
        group.put(1, key)
        assert node.get_many({key: True})[key] is not None
        assert node._files.names() == [key]
        group.kvs.remove(key)
        eventually(lambda: not os.listdir(folder_of(IP)), "the file is removed")
        assert not os.path.exists(node._files.path_of(key))


@pytest.mark.slow
def test_values_outlive_the_process_of_the_store_and_a_logout(group: Group) -> None:
    group.put(1)
    group.restart()
    group.put(2, "other")
    assert (group.stored(), group.stored("other")) == ([1], [2])
    shutil.rmtree(folder_of(IP))
    assert group.stored() == [*np.unique(read(group.node(NODES[0])))] == [1]


@pytest.mark.parametrize("group", [True], indirect=True)
def test_a_value_that_is_lost_with_both_the_process_and_its_file_is_missing(group: Group) -> None:
    group.put(1)
    shutil.rmtree(folder_of(IP))
    group.restart()
    assert group.kvs.get("key") is None


@pytest.mark.slow
def test_values_beyond_the_limit_of_the_files_are_stored_in_parts(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(value_files, "MAX_BYTES", 20 * COUNT)
    for number in range(4):
        group.put(number, str(number))
    assert len(os.listdir(folder_of(IP))) == 2
    assert [group.stored(str(number)) for number in range(4)] == [[0], [1], [2], [3]]


@pytest.mark.parametrize("group", [True], indirect=True)
def test_a_file_counts_against_the_limit_of_a_temporary_store(group: Group) -> None:
    group.restart(max_bytes=COUNT)
    with pytest.raises(KvsError, match="full"):
        group.put(1)
    eventually(lambda: not os.listdir(folder_of(IP)), "the file is removed")


@pytest.mark.parametrize("is_near", [True, False], ids=["one machine", "another machine"])
def test_the_file_of_an_argument_is_a_value_that_outlives_the_process_of_the_store(
    group: Group, is_near: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(KvsClient, "is_near", lambda kvs: is_near)
    file = OwnFile.write([memoryview(b"pickle"), memoryview(os.urandom(8 * COUNT))])
    whole = bytes(file.content().whole)
    group.kvs.put_file("key", file.content(), 0)
    del file
    assert [bytes(each.whole) for each in group.files.contents.values()] == [whole]
    group.restart()
    assert group.kvs.get_bytes("key") == whole


@pytest.mark.parametrize("value", [np.arange(COUNT), "é" * COUNT], ids=["array", "text"])
@pytest.mark.parametrize("has_space", [True, False])
def test_the_value_of_a_writer_on_another_machine_gets_a_file_if_there_is_space(
    group: Group, value: Any, has_space: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(KvsClient, "is_near", lambda kvs: False)
    if not has_space:
        monkeypatch.setattr(value_files, "MAX_BYTES", COUNT)
    put_pieces(group.kvs, "key", pieces_for_all(value))
    assert len(os.listdir(folder_of(IP))) == has_space
    assert group.kvs.get_bytes("key") == dumps_for_all(value)
    if has_space:
        monkeypatch.delattr(Downloads, "part")
    assert np.array_equal(read(group.node(NODES[0])), value)
