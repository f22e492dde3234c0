"""Sleeping calls of 1 to 4 cores on two nodes of 4: ours, Ray tasks and Dask's `resources`, in turns.

    python -m benchmarks.scheduling.sizes [--rounds 5] [--calls 120] [--only-ours]

Each round draws new sizes, and run times from 0.1 to 0.5 s. The *lower bound* is the calls' core time divided
by the 8 cores. Limits: 1.15 times that bound, and the time of the faster rival.

Two further rows have only ours. A call for a whole node must start within 2 s beside a backlog of 0.3 s
calls. A matrix product with `num_cpus=2` must use 1.5 cores, which needs an otherwise idle machine.
"""

from __future__ import annotations

import argparse
import os
import random
import statistics
import sys
import time
from collections.abc import Callable
from typing import Final

import numpy as np

import ray_sched
from benchmarks.data.pipelines import DASK
from benchmarks.harness.bench import Check
from benchmarks.harness.machines import HEAD, SMALL_STORE
from benchmarks.harness.nodes import ON_HEAD, isolated_network, run_on_head, start_group

NODES: Final = 2
CORES: Final = 4
FOR_RAY: Final = f"""{SMALL_STORE} --resources '{{"cores": {CORES}}}'"""
"""Our executors have the nodes' CPUs, so Ray's tasks state another resource."""
OURS: Final = "ours"

Calls = list[tuple[int, float]]
"""The cores and the run time of each call."""
Contender = Callable[[Calls], object]


def sleep(seconds: float) -> float:
    """Return when the call has started."""
    began = time.time()
    time.sleep(seconds)
    return began


def used_cores() -> float:
    """Multiply matrices, and return the CPU time divided by the duration."""
    matrix = np.ones((2500, 2500))
    began, used = time.perf_counter(), time.process_time()
    np.matmul(matrix, matrix)
    return (time.process_time() - used) / (time.perf_counter() - began)


def ours(client: ray_sched.Client) -> Contender:
    function = client.function(sleep)

    def run(calls: Calls) -> object:
        futures = [function.options(num_cpus=cores)(seconds) for cores, seconds in calls]
        return [future.result() for future in futures]

    return run


def rivals() -> dict[str, Contender]:
    import distributed
    import ray

    ray.init(f"{HEAD}:6379", _node_ip_address=HEAD, log_to_driver=False, configure_logging=False)
    tasks = {n: ray.remote(num_cpus=0, resources={"cores": n})(sleep) for n in range(1, CORES + 1)}
    dask = distributed.Client(DASK, timeout=120, set_as_default=False)
    dask.wait_for_workers(NODES)
    return {
        "Ray tasks": lambda calls: ray.get([tasks[cores].remote(seconds) for cores, seconds in calls]),
        "Dask": lambda calls: dask.gather(
            [dask.submit(sleep, seconds, resources={"cores": cores}, pure=False) for cores, seconds in calls]
        ),
    }


def times_the_bound(contender: Contender, seed: int, count: int) -> float:
    rng = random.Random(seed)
    calls = [(rng.randint(1, CORES), rng.uniform(0.1, 0.5)) for _ in range(count)]
    began = time.perf_counter()
    contender(calls)
    return (time.perf_counter() - began) * NODES * CORES / sum(cores * seconds for cores, seconds in calls)


def compare(contenders: dict[str, Contender], rounds: int, count: int) -> list[Check]:
    for contender in contenders.values():
        contender([(1, 0.3)] * 5 * NODES * CORES)  # Ray starts its workers
    ratios: dict[str, list[float]] = {name: [] for name in contenders}
    for seed in range(rounds):
        for name, contender in contenders.items():
            ratios[name].append(times_the_bound(contender, seed, count))
    medians = {name: statistics.median(each) for name, each in ratios.items()}
    for name, each in ratios.items():
        print(f"{name:10} {medians[name]:.3f} times the lower bound ({min(each):.3f} to {max(each):.3f})")
    own = medians.pop(OURS)
    checks = [Check("times the lower bound", own, 1.15, at_least=False)]
    if medians:
        checks.append(Check("times the faster rival", own / min(medians.values()), 1.0, at_least=False))
    return checks


def wait_for_a_node_s(client: ray_sched.Client) -> float:
    """Return how long a call for a whole node waits behind the backlog of its own program."""
    function = client.function(sleep)
    backlog = [function(0.3) for _ in range(15 * NODES * CORES)]
    backlog[2 * NODES * CORES].result()
    submitted = time.time()
    started = function.options(num_cpus=CORES)(0.3).result()
    for future in backlog:
        future.result()
    return started - submitted


def measure(options: argparse.Namespace) -> bool:
    others = {} if options.only_ours else rivals()
    with ray_sched.connect(HEAD) as client:
        checks = compare({OURS: ours(client), **others}, options.rounds, options.calls)
        longest_s = max(wait_for_a_node_s(client) for _ in range(options.rounds))
        checks.append(Check("longest wait for a whole node in seconds", longest_s, 2.0, at_least=False))
        product = client.function(used_cores)
        usual, with_two = (
            statistics.median(product.options(num_cpus=cores)().result() for _ in range(options.rounds))
            for cores in (None, 2)
        )
        checks.append(Check(f"cores of a product (without a size {usual:.2f})", with_two, 1.5, at_least=True))
    print(*checks, f"load average {os.getloadavg()[0]:.1f}", sep="\n")
    return all(check.passed for check in checks)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scheduling.sizes", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--calls", type=int, default=120, help="the number of calls in each round")
    parser.add_argument("--only-ours", action="store_true")
    parser.add_argument(ON_HEAD, action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.on_head:
        return not measure(options)
    with isolated_network() as network:
        nodes = [network.add() for _ in range(NODES)]
        if not options.only_ours:
            quietly = "--no-dashboard >/dev/null 2>&1 &"
            network.head.run(f"dask scheduler --host {HEAD} {quietly}")
            worker = f"dask worker {DASK} --nthreads {CORES} --resources cores={CORES} --no-nanny"
            for node in nodes:
                node.run(f"{worker} --host {node.ip} {quietly}")
        start_group(network, nodes, per_node=CORES, ray_options=FOR_RAY)
        return run_on_head(network, "benchmarks.scheduling.sizes")


if __name__ == "__main__":
    sys.exit(main())
