"""A group with an executor in this process, and the bytes that its connections carry."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

import ray_sched
from ray_sched.blobs.result_folder import ResultFolder
from ray_sched.cluster import names
from ray_sched.config import Config
from ray_sched.core.calls.destination import RESULTS
from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.kvs.client import KvsClient
from ray_sched.serialization.values import dumps, dumps_for_all
from ray_sched.wire import ports
from tests.actors.in_process import group
from tests.actors.neighbours import HOST
from tests.waiting import WAIT_S, eventually

SIZE = 4_400_000
"""Above 4 MiB, so that it exceeds a transfer's chunk and a channel's buffer."""
OVERHEAD = 200_000
"""Bytes of calls, functions and statuses."""
BYTES_RECEIVED = struct.Struct("=128xQ")
"""`tcpi_bytes_received` in `struct tcp_info`."""
INGRESS_PORTS = {port.number for port in ports.SCHEDULER}
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="it reads Linux's TCP_INFO")
durable = pytest.mark.parametrize("machine", [True], ids=["durable"], indirect=True)
VALUES = np.ones(SIZE // 8)


class Moved(NamedTuple):
    in_all: int
    to_ingress: int


def received() -> dict[tuple[Any, Any], int]:
    """Return the bytes that each connection of this process has received, by both its addresses."""
    counts = {}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                with socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM) as each:
                    info = each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_RECEIVED.size)
                    [counts[each.getsockname(), each.getpeername()]] = BYTES_RECEIVED.unpack(info)
    return counts


def moved_by(work: Callable[[], object]) -> Moved:
    before = received()
    work()
    new = {ends: count - before.get(ends, 0) for ends, count in received().items()}
    to_ingress = [count for ((_, port, *_), _), count in new.items() if port in INGRESS_PORTS]
    moved = Moved(sum(new.values()), sum(to_ingress))
    print(moved)
    return moved


class Machine:
    def __init__(self, stack: ExitStack, folder: Path, *, is_durable: bool = False, **settings: Any) -> None:
        settings |= {"executor.count": 0, "executor.runtime_dir": str(folder)}
        settings["kvs.timeout_s"] = WAIT_S  # a request that is repeated would count twice
        settings["kvs.path"] = str(folder / "store.db") if is_durable else ""
        self.config = config = Config(host=HOST).replace(**settings)
        actors = stack.enter_context(group(config))
        policy, self.ingress = actors[names.POLICY], actors[names.INGRESS]._loop.calls
        executor = ExecutorServer(config, 0)
        executor.start()
        stack.callback(executor.stop)
        # Until then, the client would expect Cloudburst executors, and send futures' values itself.
        eventually(lambda: not policy.unknown([(HOST, 0)]), "the group knows its executor")
        self.client = client = stack.enter_context(contextlib.closing(ray_sched.connect(HOST)))
        self.kvs = stack.enter_context(KvsClient(HOST, HOST))
        self.written: list[str] = []
        """The keys of all large arguments that were ever stored."""
        self.make = client.function(lambda interval_s=0.0: time.sleep(interval_s) or np.ones(SIZE // 8))
        self.total = client.function(lambda values: int(values.sum()))
        assert self.total(np.ones(1)).result(WAIT_S) == 1

    def consume(self, future: Any, key: str = "") -> None:
        """Let a call read a result, and wait until the store has that at a key."""
        assert self.total(future).result(WAIT_S) == SIZE // 8
        if key:
            eventually(lambda: self.kvs.existing([key]), "the result is stored")

    def blobs(self) -> list[str]:
        """Return the names of the large results in the machine's folder."""
        with contextlib.closing(ResultFolder.of(HOST)) as folder:
            return folder.names()

    def given_keys(self) -> list[str]:
        """Return the keys of the large arguments in the store."""
        return self.kvs.existing(self.written)

    def has_plain_value(self, key: str) -> bool:
        """Return whether the store has the result as Cloudburst programs read it."""
        stored = dumps if key.startswith(RESULTS) else dumps_for_all  # only native clients find a long call
        return self.kvs.get_bytes(key) == stored(np.ones(SIZE // 8))
