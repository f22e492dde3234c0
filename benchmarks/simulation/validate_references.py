"""The case `references` of `validate_sim`: calls that each read a stored array, on three nodes.

The simulation gets two figures from the idle group: the overhead of a call, and the cost of a cache miss.
The real hit rate follows from the traffic between the machines, not from the group's own counters.
"""

from __future__ import annotations

import dataclasses
import json
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

import numpy as np

import ray_sched
from benchmarks.harness.bench import await_idle
from benchmarks.harness.machines import HEAD
from benchmarks.harness.nodes import isolated_network, moved_bytes, start_group
from ray_sched.cluster.launch import config_loading
from ray_sched.sim.scenario import Scenario
from ray_sched.sim.traffic import arrivals
from ray_sched.sim.world import simulate

ARRAY_BYTES: Final = 4_000_000
PROBES: Final = 40
PROBE_INTERVAL_S: Final = 0.03
HOPS: Final = 4
"""From the client to the Ingress to an executor, and back."""
TIMEOUT_S: Final = 60.0

SCENARIO: Final = Scenario(
    executors=6,
    per_node=2,
    call="one-shot",
    service_ms=50.0,
    references=1,
    keys=36,
    skew=0.0,
    cache_keys=18,
    duration_s=40.0,
    warm_up_s=10.0,
)


def read(array: Any, seconds: float) -> None:
    time.sleep(seconds)


def store(client: ray_sched.Client, key: str) -> ray_sched.CloudburstReference:
    client.put(key, np.random.default_rng().random(ARRAY_BYTES // 8))
    return ray_sched.CloudburstReference(key)


def calibrate(client: ray_sched.Client) -> Scenario:
    """Return the scenario with the measured overhead and miss cost."""

    def latency_ms(reference: ray_sched.CloudburstReference) -> float:
        time.sleep(PROBE_INTERVAL_S)
        began = time.monotonic()
        probe(reference, 0.0).result()
        return (time.monotonic() - began) * 1e3

    probe = client.function(read, name="probe")
    references = [store(client, f"probe-{number}") for number in range(PROBES)]
    await_idle()
    cold_ms = statistics.median(map(latency_ms, references))
    warm_ms = statistics.median(map(latency_ms, references[:1] * PROBES))
    overhead_ms = max(0.0, warm_ms - HOPS * SCENARIO.network_ms)
    return dataclasses.replace(SCENARIO, overhead_ms=overhead_ms, miss_ms=cold_ms - warm_ms)


def measure(client: ray_sched.Client, scenario: Scenario) -> tuple[float, list[float]]:
    """Submit each call at its time. Return the hit rate and the sorted latencies (ms) after the warm-up."""

    def on_done(sent_at: float, _: object) -> None:
        latencies_ms.put((time.monotonic() - sent_at) * 1e3)

    function = client.function(read, name="read")
    calls = list(arrivals(scenario))
    keys = {call.keys[0] for call in calls}
    references = {key: store(client, f"{scenario.load}-{key}") for key in keys}
    latencies_ms = SimpleQueue[float]()
    futures: list[ray_sched.Future[None]] = []
    bytes_before = None
    began = time.monotonic()
    for call in calls:
        time.sleep(max(0.0, began + call.time_s - time.monotonic()))
        is_counted = call.time_s >= scenario.warm_up_s
        if is_counted and bytes_before is None:
            bytes_before = moved_bytes()
        sent_at = time.monotonic()
        futures.append(function(references[call.keys[0]], call.service_s[0]))
        if is_counted:
            futures[-1].add_done_callback(partial(on_done, sent_at))
    for future in futures:
        future.result(TIMEOUT_S)
    assert bytes_before is not None
    misses = (moved_bytes() - bytes_before) / ARRAY_BYTES
    count = sum(call.time_s >= scenario.warm_up_s for call in calls)
    return 1 - misses / count, sorted(latencies_ms.get() for _ in range(count))


def rows_on_head(file: str, loads: Sequence[float]) -> Iterator[dict[str, Any]]:
    config = config_loading.load(file, {}, {})
    with ray_sched.connect(HEAD) as client:
        calibrated = calibrate(client)
        for load in loads:
            scenario = dataclasses.replace(calibrated, load=load)
            hit_rate, latencies_ms = measure(client, scenario)
            simulated = simulate(scenario, config)
            yield {
                "policy": config.policy.name,
                "load": load,
                "calls": len(latencies_ms),
                "overhead_ms": scenario.overhead_ms,
                "miss_ms": scenario.miss_ms,
                "hit_rate": (hit_rate, simulated.hit_rate),
                "p50_ms": (statistics.median(latencies_ms), simulated.quantile_s(0.5) * 1e3),
                "p99_ms": (latencies_ms[int(0.99 * len(latencies_ms))], simulated.quantile_s(0.99) * 1e3),
            }


def compare(file: str, loads: Sequence[float]) -> Iterator[dict[str, Any]]:
    """Start a group with this configuration file, and yield the real and simulated figures of each load."""
    cache_bytes = int((SCENARIO.cache_keys + 0.5) * ARRAY_BYTES)  # each cached file also has a header
    with isolated_network(RAY_SCHED_EXECUTOR_CACHE_BYTES=str(cache_bytes)) as network:
        nodes = [network.add() for _ in range(SCENARIO.nodes)]
        start_group(network, nodes, SCENARIO.per_node, up_options=f"--config {file}")
        with network.head.start(sys.executable, "-m", __name__, file, *map(str, loads)) as program:
            yield from map(json.loads, program.stdout or ())
    if program.returncode:
        raise RuntimeError(f"the measurement exited with code {program.returncode}")


if __name__ == "__main__":
    for row in rows_on_head(sys.argv[1], [float(each) for each in sys.argv[2:]]):
        print(json.dumps(row), flush=True)
