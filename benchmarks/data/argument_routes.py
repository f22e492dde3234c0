"""Each optional route of a large argument, compared with the route that would replace it.

Run `python -m benchmarks.data.argument_routes [local] [durable] [remote]` on Linux. It needs `ip`, and the
right to make namespaces. Each setup has its own group. Two clients take turns, and one of them has the route
turned off. The CPU time is that of all processes. A route must be 1.5 times as fast to stay.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from unittest import mock

import numpy as np
import psutil

import ray_sched
from benchmarks.data.two_machines import HERE, ISOLATED, THERE
from ray_sched.client.peers.capabilities import Peer

ROUNDS: Final = 5
CALLS_BY_MEGABYTES: Final = {2: 10, 16: 2}
MAP_ITEMS: Final = 5
INSIDE: Final = "--inside"
UP: Final = "ray-sched up --executors 1 --detach"
NETWORK: Final = f"""
mount -t tmpfs none /run; mount -t tmpfs none /dev/shm; ip link set lo up
ip netns add there; ip link add here type veth peer name there netns there
ip address add {HERE}/24 dev here; ip link set here up
ip -n there link set lo up; ip -n there address add {THERE}/24 dev there; ip -n there link set there up
"""
SETUPS: Final = {
    "local": f"{UP} --host {HERE} --temporary",
    "durable": f"{UP} --host {HERE}",
    "remote": f"ip netns exec there sh -ec 'mount -t tmpfs none /dev/shm; {UP} --host {THERE} --temporary'",
}

Work = Callable[[ray_sched.Client, Any], None]


def total(values: Any) -> float:
    return float(values.sum())


def plain_call(client: ray_sched.Client, values: Any) -> None:
    client.submit(total, values).result(60)


def call_with_key(client: ray_sched.Client, values: Any) -> None:
    client.function(total).options(key=uuid.uuid4().hex)(values).result(60)


def calls_with_one_array(client: ray_sched.Client, values: Any) -> None:
    for future in [client.submit(total, values) for _ in range(MAP_ITEMS)]:
        future.result(60)


def client_without_files(host: str) -> ray_sched.Client:
    """Return a client that sends its large arguments through the store, as one with access keys does."""
    with mock.patch.multiple(Peer, reads_local_files=False, fetches_files=False):
        return ray_sched.connect(host)


def cpu_s() -> float:
    """Return the CPU time of all processes in this PID namespace."""
    return sum(sum(each.info["cpu_times"][:4]) for each in psutil.process_iter(["cpu_times"]))


def compare(title: str, work: Work, with_route: ray_sched.Client, without: ray_sched.Client) -> None:
    for megabytes, calls in CALLS_BY_MEGABYTES.items():
        values = np.random.default_rng().random(megabytes * 125_000)
        repetitions = max(1, calls // MAP_ITEMS) if work is calls_with_one_array else calls
        wall: dict[ray_sched.Client, list[float]] = {with_route: [], without: []}
        cpu = dict.fromkeys(wall, 0.0)
        for client in wall:
            work(client, values)
        for _ in range(ROUNDS):
            for client, times in wall.items():
                cpu[client] -= cpu_s()
                for _ in range(repetitions):
                    values += 1  # or a cache would have it
                    began = time.perf_counter()
                    work(client, values)
                    times.append(time.perf_counter() - began)
                cpu[client] += cpu_s()
        fast, slow = (statistics.median(times) * 1000 for times in wall.values())
        print(
            f"{title}, {megabytes} MB: {fast:.1f} ms, without it {slow:.1f} ms; "
            f"ratio {slow / fast:.2f}, of CPU time {cpu[without] / cpu[with_route]:.2f}",
            flush=True,
        )


def measure(setup: str) -> None:
    subprocess.run(["sh", "-ec", NETWORK + SETUPS[setup]], check=True, stdout=subprocess.DEVNULL)
    host = THERE if setup == "remote" else HERE
    client = ray_sched.connect(host)
    through_store = client_without_files(host)
    if setup == "local":
        compare("shared memory", plain_call, client, through_store)
        compare("linked files", call_with_key, client, through_store)
    elif setup == "durable":
        compare("a file beside the store", call_with_key, client, through_store)
    else:
        compare("direct transfer", plain_call, client, through_store)
        with mock.patch("ray_sched.client.values.large_arguments.LargeArguments.reuse_with"):
            without_reuse = client_without_files(host)
            plain_call(without_reuse, np.ones(1))
        compare("deduplication in the store", calls_with_one_array, through_store, without_reuse)


def main(setups: list[str]) -> None:
    for setup in setups or SETUPS:
        with tempfile.TemporaryDirectory(dir="/tmp") as folder:
            variables = os.environ | {
                "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
                "RAY_SCHED_STATE_DIR": folder,
                "TMPDIR": folder,
            }
            command = [*ISOLATED, sys.executable, "-m", "benchmarks.data.argument_routes", INSIDE, setup]
            subprocess.run(command, env=variables, check=True)


if __name__ == "__main__":
    if INSIDE in sys.argv:
        measure(sys.argv[-1])
    else:
        main(sys.argv[1:])
