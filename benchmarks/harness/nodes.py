"""Starts a group on several nodes of `machines.py`, and runs a benchmark on its head."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Final

from benchmarks.harness.bench import home_for_ray
from benchmarks.harness.machines import HEAD, LACKING, SMALL_STORE, Machine, Network, are_possible, link_bytes
from benchmarks.harness.scheduler import START_S

ON_HEAD: Final = "--on-head"
"""The hidden option that tells a benchmark that it runs inside the network."""


@contextmanager
def isolated_network(**variables: str) -> Iterator[Network]:
    """Yield a network whose processes have these environment variables. Exit if that is not possible."""
    if not are_possible():
        sys.exit(LACKING)
    with home_for_ray() as home, closing(Network(HOME=home, **variables)) as network:
        yield network


def start_group(
    network: Network,
    nodes: Sequence[Machine],
    per_node: int,
    ray_options: str = SMALL_STORE,
    up_options: str = "",
) -> None:
    """Start Ray and a group, and wait for its executors. The head has the store, and no executor."""
    network.start_ray(dict.fromkeys(nodes, per_node), ray_options)
    count = len(nodes) * per_node
    up = f"ray-sched up --host {HEAD} --address {HEAD}:6379 --no-web --detach {up_options}"
    network.head.run(f"RAY_SCHED_EXECUTOR_MIN_COUNT={count} RAY_SCHED_EXECUTOR_MAX_COUNT={count} {up}")
    status = f"ray-sched status --host {HEAD} --json 2>/dev/null"
    deadline = time.monotonic() + START_S
    while len(json.loads(network.head.run(status))["executors"]) < count:
        if time.monotonic() > deadline:
            raise TimeoutError(f"fewer than {count} executors within {START_S:g} s")


def run_on_head(network: Network, module: str) -> int:
    """Run a module with this program's arguments and `ON_HEAD`, and return its exit code."""
    with network.head.start(sys.executable, "-u", "-m", module, *sys.argv[1:], ON_HEAD) as program:
        for line in program.stdout or ():
            print(line, end="", flush=True)
    return program.returncode


def moved_bytes() -> float:
    """Return the bytes that were sent between machines so far, including headers and heartbeats."""
    return link_bytes().total() / 2  # each byte passes two links
