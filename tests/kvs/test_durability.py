"""A server that is killed while it writes keeps all writes that it acknowledged."""

from __future__ import annotations

import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest

from ray_sched.errors import KvsError, TimedOutError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import SetLattice
from tests.waiting import WAIT_S

SERVER = """
import sys
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store

KvsServer(sys.argv[1], Store(sys.argv[2])).start()
print("ready", flush=True)
sys.stdin.read()
"""


def start(ip: str, path: Path, stack: ExitStack) -> subprocess.Popen[str]:
    command = [sys.executable, "-c", SERVER, ip, str(path)]
    server = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    stack.enter_context(server)
    stack.callback(server.kill)
    assert server.stdout is not None and server.stdout.readline() == "ready\n"
    return server


@pytest.mark.slow
def test_acknowledged_writes_survive_sigkill(ip: str, tmp_path: Path, stack: ExitStack) -> None:
    acknowledged: list[tuple[str, bytes]] = []
    written = threading.Semaphore(0)

    def write(client: KvsClient, key: str) -> None:
        try:
            for number in range(1_000_000):
                value = str(number).encode()
                client.put(key, SetLattice(frozenset({value})))
                acknowledged.append((key, value))
                written.release()
        except (TimedOutError, KvsError):
            pass

    for life in range(2):
        server = start(ip, tmp_path / "store.db", stack)
        with KvsClient(ip, ip, timeout_s=10.0) as client:
            writers = [threading.Thread(target=write, args=(client, f"{life}-{n}")) for n in range(4)]
            for writer in writers:
                writer.start()
            for _ in range(200 + 37 * life):
                assert written.acquire(timeout=60)
            server.kill()
            server.wait(WAIT_S)
            client.close()
            for writer in writers:
                writer.join(WAIT_S)

    start(ip, tmp_path / "store.db", stack)
    with KvsClient(ip, ip, timeout_s=10.0) as client:
        found = client.get_many({key for key, _ in acknowledged})
    for key, value in acknowledged:
        lattice = found[key]
        assert isinstance(lattice, SetLattice) and value in lattice.values
