"""Calls from one machine to another, next to Ray.

The machines are two network namespaces with a pair of veth devices, and each has its own shared memory. The
program and Ray's head are on the first one. Our group and Ray's workers are on the second one.
"""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import psutil

import ray_sched
from benchmarks.calls import grid_search
from benchmarks.calls.users import EXECUTORS, array_ms, compare, increment, p50_ms, results, total_ms
from benchmarks.harness.bench import Check, Result, is_chosen

NAME: Final = "two machines"
ARRAY_BYTES: Final = 50_000_000
MOST_COPIES: Final = 1.1
"""The indexes of the folds travel, too."""
HERE, THERE = "10.9.0.1", "10.9.0.2"
ISOLATED: Final = ("unshare", "--map-root-user", "--net", "--mount-proc", "--pid", "--kill-child")
SET_UP: Final = f"""
mount -t tmpfs none /run; mount -t tmpfs none /dev/shm; ip link set lo up
ip netns add there; ip link add here type veth peer name there netns there
ip address add {HERE}/24 dev here; ip link set here up
ray start --head --node-ip-address {HERE} --num-cpus 0 --include-dashboard false
ip netns exec there sh -ec '
    mount -t tmpfs none /dev/shm; ip link set lo up; ip address add {THERE}/24 dev there; ip link set there up
    ray start --address {HERE}:6379 --node-ip-address {THERE} --num-cpus {EXECUTORS}
    ray-sched up --host {THERE} --executors {EXECUTORS} --detach'
"""


def measure(only: str) -> Iterator[Result]:
    if not is_chosen(NAME, only):
        return
    if subprocess.run(["env", *ISOLATED, "ip", "link"], capture_output=True, check=False).returncode:
        print(f"{NAME}: left out, because this needs `ip`, and the right to create namespaces")
        return
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        variables = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")} | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "RAY_SCHED_STATE_DIR": folder,
            "TMPDIR": folder,
            "RAY_AUTH_MODE": "disabled",
            "RAY_worker_niceness": "0",
            "RAY_USAGE_STATS_ENABLED": "0",
        }
        command = [*ISOLATED, sys.executable, "-m", __name__, f"{folder}/results"]
        subprocess.run(command, env=variables, stdout=subprocess.DEVNULL, check=True)
        yield from pickle.loads(Path(folder, "results").read_bytes())


def _rows() -> Iterator[Result]:
    import ray

    subprocess.run(["sh", "-ec", SET_UP], check=True)
    ray.init(f"{HERE}:6379", _node_ip_address=HERE, log_to_driver=False, configure_logging=False)
    client = ray_sched.connect(THERE)
    ours, task = client.function(increment), ray.remote(lambda x: x + 1)

    yield compare(
        f"{NAME}: one call, p50",
        {
            "ours": lambda: p50_ms(lambda: ours(1).result()),
            "Ray task": lambda: p50_ms(lambda: ray.get(task.remote(1))),
        },
        {"Ray task": 0.25},
    )
    yield compare(
        f"{NAME}: 2,000 calls",
        {
            "ours": lambda: total_ms(lambda: results([ours(x) for x in range(2000)])),
            "Ray tasks": lambda: total_ms(lambda: ray.get([task.remote(x) for x in range(2000)])),
        },
    )
    yield compare(
        f"{NAME}: 50 MB and back",
        {
            "ours": lambda: array_ms(lambda given: ours(given).result(), ARRAY_BYTES),
            "Ray task": lambda: array_ms(lambda given: ray.get(task.remote(given)), ARRAY_BYTES),
        },
        rounds=9,
    )
    copies = {"ours": _copies_sent(client.joblib), "Ray": _copies_sent(grid_search.ray_backend)}
    yield Result(
        f"{NAME}: {grid_search.NAME}",
        1,
        checks=(Check("times the data", copies["ours"], MOST_COPIES, at_least=False),),
        notes=(
            "sent over the link: " + ", ".join(f"{name} {each:.2f} times" for name, each in copies.items()),
        ),
    )


def _copies_sent(backend: grid_search.Backend) -> float:
    """Return the bytes that a search sends to the other machine, divided by the size of its data."""
    before = psutil.net_io_counters(pernic=True)["here"].bytes_sent
    grid_search.search(backend, grid_search.new_data())
    return (psutil.net_io_counters(pernic=True)["here"].bytes_sent - before) / grid_search.DATA_BYTES


if __name__ == "__main__":
    Path(sys.argv[1]).write_bytes(pickle.dumps([*_rows()]))
