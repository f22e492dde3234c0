"""Faults in the middle of a broadcast, in a whole group. Each node is a process with its own address."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ray_sched
from ray_sched.blobs import copies, transfers
from ray_sched.cluster import names
from ray_sched.config import Config
from ray_sched.kvs.value_files import folder_of
from ray_sched.serialization.reference import CloudburstReference
from tests.actors.in_process import group
from tests.actors.moved_bytes import needs_linux
from tests.addresses import new_addresses
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.nightly, needs_linux]
COUNT = 1_000_000
RANGE_BYTES = 1_000_000
NODE = f"""
import pickle, sys, threading, time
from pathlib import Path
from ray_sched.blobs import reader, transfers
from ray_sched.executor.executor_server import ExecutorServer

def stop_halfway(socket, request, send=transfers._request):
    if request.endswith(" {4 * RANGE_BYTES}"):
        (folder / f"{{ip}} reads from {{request.split()[0]}}").touch()
        while not (folder / "go on").exists():
            time.sleep(0.01)
    return send(socket, request)

folder, ip = Path(sys.argv[1]), sys.argv[2]
transfers._request, transfers.RANGE_BYTES = stop_halfway, {RANGE_BYTES}
reader.Reader._here = lambda *_: None  # as if it had shared memory of its own
ExecutorServer(pickle.loads((folder / "config").read_bytes()), 0, ip=ip).start()
threading.Event().wait()
"""


class Nodes:
    """A group with three nodes, whose fetches stop halfway until `go_on`."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.host, *ips = new_addresses(4)
        self._folder = folder
        config = Config(host=self.host).replace(**{"executor.count": 0, "executor.runtime_dir": str(folder)})
        (folder / "config").write_bytes(pickle.dumps(config))
        actors = stack.enter_context(group(config))
        self._sessions = actors[names.INGRESS]._loop.calls.owner.sessions
        self.processes = {}
        for ip in ips:
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", NODE, str(folder), ip]))
            stack.callback(process.kill)
            self.processes[ip] = process
        addresses = [(ip, 0) for ip in ips]
        eventually(lambda: not actors[names.POLICY].unknown(addresses), "the group knows its executors")
        self.client = stack.enter_context(closing(ray_sched.connect(self.host)))
        self.numbers_in = self.client.function(lambda values: (len(values), *map(int, np.unique(values))))

    def begin_broadcast(self, value: Any) -> list[Any]:
        calls = [self.numbers_in.options(retries=1)(value) for _ in self.processes]
        eventually(lambda: len(self._sources()) == len(calls), "all nodes have half", details=self._sources)
        return calls

    def serving_node(self) -> str:
        """Return the address of the node from which another one reads."""
        sessions = self._sessions.by_address.items()
        [ip] = [ip for (ip, _), session in sessions if session.origin.split()[1] in self._sources()]
        return ip

    def _sources(self) -> list[str]:
        return [file.name.split()[-1] for file in self._folder.glob("* reads from *")]

    def go_on(self) -> None:
        (self._folder / "go on").touch()


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    monkeypatch.setattr(transfers, "RANGE_BYTES", RANGE_BYTES)
    monkeypatch.setattr(copies, "TREE_S", WAIT_S)
    with ExitStack() as stack:
        yield Nodes(stack, tmp_path)


@pytest.mark.parametrize("way", ["argument", "share"])
def test_a_node_is_killed_while_it_serves_a_copy(nodes: Nodes, way: str) -> None:
    values = np.full(COUNT, 7)
    calls = nodes.begin_broadcast(nodes.client.share(values) if way == "share" else values)
    killed = nodes.processes[nodes.serving_node()]
    killed.kill()
    killed.wait()
    nodes.go_on()
    assert [each.result(WAIT_S) for each in calls] == [(COUNT, 7)] * 3


def test_a_key_is_overwritten_during_its_broadcast(nodes: Nodes) -> None:
    nodes.client.put("key", np.full(COUNT, 1))
    [old] = os.listdir(folder_of(nodes.host))
    calls = nodes.begin_broadcast(CloudburstReference("key"))
    for number in 2, 3:  # the second write may reuse the memory of the first value
        nodes.client.put("key", np.full(COUNT, number))
        eventually(lambda: old not in os.listdir(folder_of(nodes.host)), "the old file is removed")
    nodes.go_on()
    assert {each.result(WAIT_S) for each in calls} <= {(COUNT, 1), (COUNT, 3)}
    later = [nodes.numbers_in(CloudburstReference("key")) for _ in range(6)]
    assert {each.result(WAIT_S) for each in later} == {(COUNT, 3)}
