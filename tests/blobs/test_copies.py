"""Broadcasts over real sockets. Each node is a reader with a server, and a folder of its own."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from ray_sched.blobs import copies, shared_files, transfers
from ray_sched.blobs.copies import Source
from ray_sched.blobs.reader import Kind, Reader, Ref, no_store
from ray_sched.blobs.shared_files import Content
from ray_sched.blobs.transfers import BlobServer, Fetcher
from tests.blobs.files import nothing
from tests.waiting import WAIT_S

VALUE = os.urandom(1_000_000)
FILE = shared_files.joined([memoryview(VALUE)])


class Node:
    def __init__(self, network: Network, path: Path) -> None:
        self.path = path
        self.on_chunk: Callable[[int], object] = lambda at: None
        self.server = network.stack.enter_context(closing(BlobServer("127.0.0.1", None, nothing)))
        self._network = network
        self._fetcher = network.stack.enter_context(closing(Fetcher(None)))
        self._reader = Reader(self, tuple, self._make_copy, offer=self.server.offer)

    def get(self, origin: str, name: str, write: transfers.Write, copy: Source | None) -> None:
        """Fetch as `Fetcher.get` does, and count the bytes."""

        def counted(chunk: memoryview, at: int, size: int) -> None:
            self.on_chunk(at)
            with self._network.counting:
                self._network.sent[origin] += len(chunk)
            write(chunk, at, size)

        self._fetcher.get(origin, name, counted, copy)

    def _make_copy(self, ref: Ref, write: Callable[[int], None]) -> Content:
        with self.path.open("wb") as file:
            write(file.fileno())
        return Content(str(self.path))

    def read(self, name: str = "value", store: Callable[[str], bytes | None] = no_store) -> bytes:
        ref = Ref(Kind.RESULT, name, [self._network.origin], "key")
        return bytes(self._reader.open(ref, store).parts[0])


class Network:
    def __init__(self, stack: ExitStack, folder: Path) -> None:
        def content_of(name: str) -> Content:
            return Content(bytearray(FILE)) if name == "value" else nothing(name)

        self.stack = stack
        self.sent = Counter[str]()
        self.counting = threading.Lock()
        self.origin = stack.enter_context(closing(BlobServer("127.0.0.1", None, content_of))).origin
        self.nodes = [Node(self, folder / str(number)) for number in range(7)]


@pytest.fixture
def network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    monkeypatch.setattr(transfers, "SPREAD_BYTES", 100_000)
    monkeypatch.setattr(transfers, "CHUNK_BYTES", 50_000)
    monkeypatch.setattr(transfers, "RANGE_BYTES", 100_000)
    monkeypatch.setattr(copies, "TREE_S", WAIT_S)
    with ExitStack() as stack:
        yield Network(stack, tmp_path)


@pytest.mark.parametrize("threads", [1, 7], ids=["in turn", "at once"])
def test_no_node_sends_more_than_two_copies(network: Network, threads: int) -> None:
    with ThreadPoolExecutor(threads) as pool:
        assert set(pool.map(Node.read, network.nodes)) == {VALUE}
    assert max(network.sent.values()) == network.sent[network.origin] == 2 * len(FILE)


def test_only_two_nodes_read_a_value_that_only_the_store_has(network: Network) -> None:
    reads = []
    for node in network.nodes:
        assert node.read("stored", lambda key: reads.append(key) or FILE) == VALUE
    assert len(reads) == 2


def test_a_copy_is_served_while_it_arrives(network: Network) -> None:
    first, second, third, *_ = network.nodes
    is_halfway, was_served = threading.Event(), threading.Event()
    first.on_chunk = lambda at: at == 500_000 and (is_halfway.set() or was_served.wait(WAIT_S))
    third.on_chunk = lambda at: at == 450_000 and was_served.set()
    with ThreadPoolExecutor(1) as pool:
        slow = pool.submit(first.read)
        assert is_halfway.wait(WAIT_S)
        assert second.read() == third.read() == slow.result() == VALUE
    assert was_served.is_set() and network.sent[first.server.origin] == len(FILE)


@pytest.mark.parametrize("fault", ["killed", "evicted", "replaced"])
def test_a_copy_that_ends_in_mid_transfer_costs_a_retry_from_another(network: Network, fault: str) -> None:
    *earlier, last = network.nodes
    grandparent, parent = earlier[0], earlier[2]

    def replace() -> None:
        with parent.path.with_suffix(".new").open("wb") as file:
            shared_files.write_parts(file.fileno(), [memoryview(bytes(len(VALUE)))], note=2)
        os.rename(file.name, parent.path)

    faults = [{"killed": parent.server.close, "evicted": parent.path.unlink, "replaced": replace}[fault]]
    last.on_chunk = lambda at: at == 500_000 and faults and faults.pop()()
    assert {node.read() for node in network.nodes} == {VALUE}
    assert 0 < network.sent[parent.server.origin] < len(FILE)
    assert network.sent[grandparent.server.origin] == 3 * len(FILE)


SERVING_NODE = """
import sys
from contextlib import ExitStack
from pathlib import Path
from tests.blobs.test_copies import Network, Node, transfers

transfers.CHUNK_BYTES, transfers.RANGE_BYTES = 50_000, 100_000
network = Network(ExitStack(), Path(sys.argv[2]))
network.origin = sys.argv[1]
(node := Node(network, Path(sys.argv[2], "killed"))).read()
print(node.server.origin, flush=True)
input()
"""


def test_a_process_is_killed_while_it_serves_a_copy(network: Network, tmp_path: Path) -> None:
    command = [sys.executable, "-c", SERVING_NODE, network.origin, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        killed = process.stdout.readline().strip()
        network.nodes[1].on_chunk = lambda at: at == 500_000 and (process.kill(), process.wait())
        assert {node.read() for node in network.nodes[:2]} == {VALUE}
    assert 0 < network.sent[killed] < len(FILE)


def test_a_copy_whose_fetch_starts_again_is_withdrawn(tmp_path: Path) -> None:
    copy = copies.Copy()
    with (tmp_path / "file").open("wb", buffering=0) as file:
        copy.on_restart()
        copy.on_written(file.fileno(), file.write(b"old"), 6)
        assert copy.available() == (b"old", 6)
        copy.on_restart()
        copy.on_written(file.fileno(), 6, 6)
        with pytest.raises(FileNotFoundError):
            copy.available()
