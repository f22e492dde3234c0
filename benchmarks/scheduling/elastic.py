"""How a cluster follows the work: ray_sched and Ray tasks in turns, on nodes that Ray's autoscaler starts.

    python -m benchmarks.scheduling.elastic [--rounds 3] [--only long,short,trickle] [--nodes 4]

Each part begins without a node for work, and ends with quiet time until there is none again:

| part | work |
| --- | --- |
| long | 40 calls of 3 s at once |
| short | 1,000 calls of a millisecond at once |
| trickle | a call of 0.1 s every second, 20 in all |

Each part has a function of its own, which has run before.

The nodes are Ray's fake ones: real processes of Ray on this machine, with two CPUs each. Ray removes a node
that was idle for 5 s; executors leave after `--idle` seconds without work. Node-seconds count from the first
call until the last node is gone. `first` is the time from a node's start until the first result, without the
call's own run time.

The program ends with status 1 if a limit is missed.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import cache
from typing import Any, Final, NamedTuple

from ray_sched.ray_access.ray_environment import OWN_CLUSTER

HOST: Final = "127.0.6.24"
RUNS: Final[dict[str, tuple[int, float, float]]] = {
    "long": (40, 3.0, 0.0),
    "short": (1000, 0.001, 0.0),
    "trickle": (20, 0.1, 1.0),
}
"""Number of calls, their run time, and the time between them."""
BEFORE: Final = {"long": 1, "short": 200, "trickle": 20}
"""Calls of each function before the first part, because the first ones load modules and take longer."""
NODE_IDLE_S: Final = 5.0
GONE_S: Final = 120.0
TIME_TIMES, NODE_TIMES, FIRST_S = 1.15, 1.0, 3.0
"""The limits: times of Ray tasks, and seconds."""

Function = Callable[[float], None]
Submit = Callable[[Function, float], Future[Any]]
"""Start a call that takes so long."""


@cache
def function_of(run: str) -> Function:
    def sleep(seconds: float, run: str = run) -> None:
        """Sleep. `run` makes it another function for each part."""
        time.sleep(seconds)

    return sleep


class Measured(NamedTuple):
    took_s: float
    node_s: float
    first_s: float
    nodes: int


class Nodes:
    """Counts the living nodes for work in a thread of its own."""

    def __init__(self) -> None:
        import ray

        self._list = ray.nodes
        self._ended = threading.Event()
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._count, daemon=True)
        self.reset()
        self._thread.start()

    def reset(self) -> None:
        with self._lock:
            self.node_s, self.most, self.present, self.first_at = 0.0, 0, -1, 0.0

    def _count(self) -> None:
        last = time.monotonic()
        while not self._ended.wait(0.1):
            present = sum(node["Alive"] and node["Resources"].get("CPU", 0) > 0 for node in self._list())
            now = time.monotonic()
            with self._lock:
                self.node_s += present * (now - last)
                self.most, self.present = max(self.most, present), present
                self.first_at = self.first_at or (now if present else 0.0)
            last = now

    def await_none(self) -> None:
        deadline = time.monotonic() + GONE_S
        while self.present:
            if time.monotonic() > deadline:
                raise RuntimeError(f"{self.present} nodes are still there after {GONE_S:g} s")
            time.sleep(0.1)

    def stop(self) -> None:
        self._ended.set()
        self._thread.join()


def measure(run: str, submit: Submit, nodes: Nodes) -> Measured:
    calls, run_s, interval_s = RUNS[run]
    nodes.reset()
    nodes.await_none()
    nodes.reset()
    began = time.monotonic()
    ended: list[float] = []
    futures = []
    for _ in range(calls):
        futures.append(submit(function_of(run), run_s))
        futures[-1].add_done_callback(lambda _: ended.append(time.monotonic()))
        time.sleep(interval_s)
    for future in futures:
        future.result(GONE_S)  # raises an error if the call was refused or lost
    # A call without a pause before it ends at the earliest one run time after the node has come.
    first_s = min(ended) - max(nodes.first_at, began) - run_s
    took_s = max(ended) - began
    time.sleep(0.2)
    nodes.await_none()
    return Measured(took_s, nodes.node_s, first_s, nodes.most)


@contextmanager
def ours(address: str, idle_s: float) -> Iterator[Submit]:
    import ray_sched
    from ray_sched.cluster.group import Group
    from ray_sched.config import Config

    settings = {"executor.idle_timeout_s": idle_s, "web.port": 0}
    group = Group.start(Config(host=HOST, ray_address=address, start_timeout_s=300).replace(**settings))
    try:
        with ray_sched.connect(HOST, timeout_s=30) as client:
            yield client.submit
    finally:
        group.stop(60)


def ray_task(function: Function, seconds: float) -> Future[Any]:
    future: Future[Any] = as_task(function).remote(seconds).future()
    return future


@cache
def as_task(function: Function) -> Any:
    import ray

    return ray.remote(num_cpus=1)(function)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default=",".join(RUNS))
    parser.add_argument("--nodes", type=int, default=4, help="that the autoscaler may start")
    parser.add_argument("--idle", type=float, default=0.5, help="executor.idle_timeout_s")
    given = parser.parse_args()
    os.environ.update(OWN_CLUSTER)
    from tests.nodes.clusters import AutoscaledNodes

    found: dict[tuple[str, str], list[Measured]] = {}
    with AutoscaledNodes(cpus=2, max_nodes=given.nodes, idle_timeout_s=NODE_IDLE_S) as cluster:
        nodes = Nodes()
        with ours(cluster.address, given.idle) as submit:
            systems = {"ours": submit, "ray": ray_task}
            runs = given.only.split(",")
            for start in systems.values():
                earlier = [start(function_of(run), RUNS[run][1]) for run in runs for _ in range(BEFORE[run])]
                for future in earlier:
                    future.result(GONE_S)
            for number in range(given.rounds):
                for run in runs:
                    for system in sorted(systems, reverse=bool(number % 2)):
                        measured = measure(run, systems[system], nodes)
                        found.setdefault((run, system), []).append(measured)
                        print(f"{run:8} {system:5} {show(measured)}", flush=True)
        nodes.stop()
    sys.exit(report(found))


def show(measured: Measured) -> str:
    return (
        f"{measured.took_s:7.1f} s   {measured.node_s:7.1f} node-seconds   first {measured.first_s:5.1f} s   "
        f"{measured.nodes} nodes"
    )


def report(found: dict[tuple[str, str], list[Measured]]) -> int:
    """Print the medians, and compare them; returns 1 if a limit is missed."""
    missed = []
    medians = {
        key: Measured(*(statistics.median(column) for column in zip(*measured, strict=True)))
        for key, measured in found.items()
    }
    print("\nMedians")
    for run in dict.fromkeys(run for run, _ in found):
        own, other = medians[run, "ours"], medians[run, "ray"]
        took, used = own.took_s / other.took_s, own.node_s / other.node_s
        print(f"{run:8} ours  {show(own)}\n{run:8} ray   {show(other)}")
        print(f"{'':14} {took:.2f} times the time, {used:.2f} times the node-seconds of Ray tasks")
        limits = (
            ("time", took, TIME_TIMES),
            ("node-seconds", used, NODE_TIMES),
            ("first", own.first_s, FIRST_S),
        )
        missed += [
            f"{run}: {what} {value:.2f}, at most {most}" for what, value, most in limits if value > most
        ]
    print("\n".join(missed) or "All is reached.")
    return bool(missed)


if __name__ == "__main__":
    main()
