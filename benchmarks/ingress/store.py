"""The processor time of the store's process for one request. This needs no group.

    python -m benchmarks.ingress.store [--rival FOLDER] [--rounds 5]

`FOLDER` has the package `ray_sched` of another version. The two stores are measured in turns. One client
sends the requests of a Cloudburst client, each after the answer to the one before.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import zmq

from ray_sched.kvs.lattices import LWW
from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire.ports import KVS_STORAGE, tcp

SERVER: Final = """
import sys
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store

KvsServer(sys.argv[1], Store(sys.argv[2])).start()
print("ready", flush=True)
sys.stdin.read()
"""
ROUND_S: Final = 0.3
RESULT_S: Final = 0.003
"""How long a client polls for a result."""


class Client:
    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], ip: str) -> None:
        self._answers = context.socket(zmq.PULL)
        self._address = tcp(ip, self._answers.bind_to_random_port(f"tcp://{ip}"))
        self._requests = context.socket(zmq.PUSH)
        self._requests.connect(tcp(ip, KVS_STORAGE))

    def get(self, key: str) -> bool:
        """Return whether the key exists."""
        return self._ask(anna.GET, anna.KeyTuple(key=key))

    def put(self, key: str, size: int) -> None:
        payload = LWW(1, bytes(size)).serialize()
        if not self._ask(anna.PUT, anna.KeyTuple(key=key, lattice_type=anna.LWW, payload=payload)):
            raise RuntimeError(f"the store has refused {key}")

    def _ask(self, kind: anna.RequestType, pair: anna.KeyTuple) -> bool:
        request = anna.KeyRequest(type=kind, tuples=[pair], response_address=self._address, request_id="1")
        self._requests.send(request.SerializeToString())
        return not anna.KeyResponse.FromString(self._answers.recv()).tuples[0].error


class Served:
    """A store with a file, in a process of its own."""

    def __init__(self, stack: ExitStack, ip: str, package_folder: str) -> None:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        command = [sys.executable, "-c", SERVER, ip, f"{folder}/store.db"]
        process = subprocess.Popen(command, cwd=package_folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.enter_context(process)
        assert process.stdout is not None
        if not process.stdout.readline():
            raise RuntimeError(f"the store of {package_folder} did not start")
        self._threads = Path(f"/proc/{process.pid}/task")
        context = zmq.Context()
        stack.callback(context.destroy, 0)
        self.client, self._writer = Client(context, ip), Client(context, ip)
        self.client.put("small", 100)
        self.client.put("large", 100_000)

    def poll(self, key: str) -> None:
        writing = threading.Timer(RESULT_S, self._writer.put, (key, 100))
        writing.start()
        while not self.client.get(key):
            pass
        writing.join()

    def measure_us(self, work: Callable[[Served, str], object]) -> float:
        before_ns, end, count = self._used_ns(), time.monotonic() + ROUND_S, 0
        while time.monotonic() < end:
            work(self, next(NEW_KEYS))
            count += 1
        return (self._used_ns() - before_ns) / count / 1000

    def _used_ns(self) -> int:
        return sum(int(file.read_text().split()[0]) for file in self._threads.glob("*/schedstat"))


NEW_KEYS: Final = map(str, itertools.count())
ROWS: Final[dict[str, Callable[[Served, str], object]]] = {
    "GET of 100 bytes": lambda store, key: store.client.get("small"),
    "first GET of a missing key": lambda store, key: store.client.get(key),
    "PUT of 100 bytes": lambda store, key: store.client.put(key, 100),
    "a result, polled for 3 ms": Served.poll,
    "GET of 100 KB": lambda store, key: store.client.get("large"),
    "PUT of 100 KB": lambda store, key: store.client.put(key, 100_000),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rival", metavar="FOLDER")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with ExitStack() as stack:
        stores = [Served(stack, "127.0.31.1", str(Path(__file__).parents[2]))]
        if options.rival:
            stores.append(Served(stack, "127.0.31.2", options.rival))
        for name, work in ROWS.items():
            rounds = [[store.measure_us(work) for store in stores] for _ in range(options.rounds)]
            ours_us, *rival_us = map(statistics.median, zip(*rounds, strict=True))
            line = f"{name:28} {ours_us:6.0f} µs"
            if rival_us:
                ratio = statistics.median(ours / rival for ours, rival in rounds)
                line += f"   rival {rival_us[0]:6.0f} µs   ratio {ratio:.2f}"
            print(line, flush=True)


if __name__ == "__main__":
    main()
