"""How many inputs three nodes fetch again: ours, Dask with `scatter` and Ray with `put`, in turns.

    python -m benchmarks.data.locality [--rounds N] [--run-ms MS] [--only-ours]

Each node runs one call at a time. A pass reads 36 arrays of 2 MB in a shuffled order, and waits for all
results. Each round has new arrays, and its first two passes do not count. The share that is fetched again is
the traffic between the machines divided by the size of the inputs, so other messages add a little to it.

Our caches hold 36 MB on each node. The rivals have no such limit: each of their nodes can hold all arrays.

Limits for references: 15 % are fetched again, in 1.5 times the time with futures as inputs.
"""

from __future__ import annotations

import argparse
import random
import statistics
import sys
import time
import uuid
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import numpy as np

import ray_sched
from benchmarks.data.pipelines import DASK, FOR_RAY
from benchmarks.harness.bench import Check, await_idle
from benchmarks.harness.machines import HEAD
from benchmarks.harness.nodes import ON_HEAD, isolated_network, moved_bytes, run_on_head, start_group

NODES: Final = 3
ARRAYS: Final = 36
ARRAY_BYTES: Final = 2_000_000
CACHE_BYTES: Final = 36_000_000
WARM_UP_PASSES: Final = 2
PASSES: Final = 5
BURST: Final = "references, burst"
MAP: Final = "references, map"
FUTURES: Final = "futures, burst"


class Contender(NamedTuple):
    store: Callable[[], list[Any]]
    """Stores new arrays, and returns a handle for each."""
    read: Callable[[list[Any]], list[int]]
    """Makes a call for each handle, and returns the results."""


class Round(NamedTuple):
    fetched: float
    pass_ms: float


def new_array(number: int, run_s: float = 0.0) -> Any:
    """Return an array that starts with its number. The rest is random, so that it cannot be compressed."""
    time.sleep(run_s)
    array = np.random.default_rng().random(ARRAY_BYTES // 8)
    array[0] = number
    return array


def number_of(array: Any, run_s: float) -> int:
    time.sleep(run_s)
    return int(array[0])


def ours(client: ray_sched.Client, run_s: float) -> dict[str, Contender]:
    keys: list[str] = []

    def references() -> list[Any]:
        while keys:
            client.delete(keys.pop())
        for number in range(ARRAYS):
            keys.append(uuid.uuid4().hex)
            client.put(keys[-1], new_array(number))
        return [ray_sched.CloudburstReference(key) for key in keys]

    def futures() -> list[Any]:
        # Calls that take some time are spread evenly over the nodes.
        return [client.submit(new_array, number, run_s=0.02) for number in range(ARRAYS)]

    def burst(inputs: list[Any]) -> list[int]:
        calls = [client.submit(number_of, each, run_s) for each in inputs]
        return [call.result() for call in calls]

    return {
        BURST: Contender(references, burst),
        MAP: Contender(references, lambda inputs: list(client.map(number_of, inputs, [run_s] * ARRAYS))),
        FUTURES: Contender(futures, burst),
    }


def rivals(run_s: float) -> dict[str, Contender]:
    import distributed
    import ray

    ray.init(f"{HEAD}:6379", _node_ip_address=HEAD, log_to_driver=False, configure_logging=False)
    task = ray.remote(num_cpus=0, resources={"task": 1})(number_of)
    dask = distributed.Client(DASK, timeout=120, set_as_default=False)
    dask.wait_for_workers(NODES)
    return {
        "Dask, scatter": Contender(
            lambda: dask.scatter([new_array(number) for number in range(ARRAYS)], hash=False),
            lambda inputs: dask.gather(dask.map(number_of, inputs, run_s=run_s, pure=False)),
        ),
        "Ray, put": Contender(
            lambda: [ray.put(new_array(number)) for number in range(ARRAYS)],
            lambda inputs: ray.get([task.remote(each, run_s) for each in inputs]),
        ),
    }


def measure(contender: Contender, rng: random.Random) -> Round:
    def read(passes: int) -> None:
        for _ in range(passes):
            order = rng.sample(range(ARRAYS), ARRAYS)
            if contender.read([inputs[number] for number in order]) != order:
                raise RuntimeError("a call has read the wrong array")

    inputs = contender.store()
    await_idle()
    read(WARM_UP_PASSES)
    before = moved_bytes()
    began = time.perf_counter()
    read(PASSES)
    pass_ms = (time.perf_counter() - began) / PASSES * 1e3
    return Round((moved_bytes() - before) / (PASSES * ARRAYS * ARRAY_BYTES), pass_ms)


def compare(own: dict[str, Contender], others: dict[str, Contender], count: int) -> bool:
    """Print the medians of `count` rounds, and return whether they are within the limits."""
    contenders = own | others
    rounds = [
        {name: measure(contender, random.Random(seed)) for name, contender in contenders.items()}
        for seed in range(count)
    ]
    fetched = {name: statistics.median(each[name].fetched for each in rounds) for name in contenders}
    for name in contenders:
        times_ms = [each[name].pass_ms for each in rounds]
        took = f"{statistics.median(times_ms):4.0f} ms a pass ({min(times_ms):.0f} to {max(times_ms):.0f})"
        print(f"{name:18} {fetched[name]:6.1%} fetched again, {took}")
    passed = True
    for name in BURST, MAP:
        ratios = {
            other: statistics.median(each[name].pass_ms / each[other].pass_ms for each in rounds)
            for other in others
        }
        share = Check("share fetched again", fetched[name], 0.15, at_least=False)
        times = [each[name].pass_ms / each[FUTURES].pass_ms for each in rounds]
        speed = Check.of_rounds("times futures", times, 1.5)
        rival = f"; {max(ratios.values()):.2f} times the faster rival" if others else ""
        print(f"{name}: {share}; {speed}{rival}")
        passed &= share.passed and speed.passed
    return passed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.data.locality", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--run-ms", type=float, default=5.0, help="how long each call sleeps; default: 5")
    parser.add_argument("--only-ours", action="store_true")
    parser.add_argument(ON_HEAD, action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.on_head:
        run_s = options.run_ms / 1e3
        others = {} if options.only_ours else rivals(run_s)
        with ray_sched.connect(HEAD) as client:
            return not compare(ours(client, run_s), others, options.rounds)
    with isolated_network(RAY_SCHED_EXECUTOR_CACHE_BYTES=str(CACHE_BYTES)) as network:
        nodes = [network.add() for _ in range(NODES)]
        if not options.only_ours:
            quietly = "--no-dashboard >/dev/null 2>&1 &"
            network.head.run(f"dask scheduler --host {HEAD} {quietly}")
            for node in nodes:
                node.run(f"dask worker {DASK} --host {node.ip} --nthreads 1 --no-nanny {quietly}")
        start_group(network, nodes, per_node=1, ray_options=FOR_RAY)
        return run_on_head(network, "benchmarks.data.locality")


if __name__ == "__main__":
    sys.exit(main())
