"""How long work takes with executors that sleep, against an ideal queue.

    python -m benchmarks.scheduling.balance [--seconds 20] [--rows waiting,distant,many]
                                 [--loads 0.5,0.8,0.95] [--systems ours,ray,dask]

`waiting` has 8 executors. Calls arrive at random times (Poisson) and take random times (exponential, 50 ms on
average; those of a chain take a third of it in each of three functions). The ideal is computed from the times
that the functions then took: one queue, first come, first served, and nothing between a call's end and the
next one's start. A latency is measured from the moment when the call was due until its result is in the hands
of the program that made it.

`distant` has 4 executors that are a round trip of 2 ms away, and calls of 10 ms. `many` has 60 executors, and
calls of 100 ms. Both make all calls at once. The ideal is the time that the functions took, divided by the
executors. Each row is the median of three rounds.

The program ends with status 1 where ours misses what is to be reached.
"""

from __future__ import annotations

import argparse
import heapq
import json
import math
import os
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any, Final, NamedTuple

from benchmarks.harness import machines
from benchmarks.harness.scheduler import START_S, Scheduler

HOST: Final = "127.0.6.14"
EXECUTORS: Final = 8
MEAN_S: Final = 0.05
KINDS: Final = ("one-shot", "DAG of one", "chain of three")
SYSTEMS: Final = ("ours", "ray", "dask")
MEAN_TIMES, P99_TIMES = 1.10, 1.2
"""What ours is to reach against the ideal, where the load is at most..."""
CHECKED_LOAD: Final = 0.8
WAITERS: Final = 400
WARM_UP_CALLS: Final = 40
ROUND_TRIP_S: Final = 0.002
BUSY_TIMES: Final = 1.15
"""What the rows of `BUSY` are to reach against the ideal."""
ROUNDS: Final = 3


class Busy(NamedTuple):
    title: str
    executors: int
    call_s: float


BUSY: Final = {
    "distant": Busy("10 ms on 4 executors, 2 ms away", 4, 0.01),
    "many": Busy("100 ms on 60 executors", 60, 0.1),
}

Begin = Callable[[str, float], Callable[[], list[float]]]
"""Start a call of that kind that takes so long; returns what waits for its result (see `sleep`)."""


class Arrival(NamedTuple):
    at: float
    takes: float


def arrivals(load: float, seconds: float, seed: int) -> list[Arrival]:
    rng, at = random.Random(seed), 0.0
    found: list[Arrival] = []
    while True:
        at += rng.expovariate(load * EXECUTORS / MEAN_S)
        if at >= seconds:
            return found
        found.append(Arrival(at, rng.expovariate(1 / MEAN_S)))


def ideal(calls: list[Arrival]) -> list[float]:
    """The latencies with one queue and no cost."""
    free_at = [0.0] * EXECUTORS
    latencies = []
    for at, takes in calls:
        end = max(at, free_at[0]) + takes
        heapq.heapreplace(free_at, end)
        latencies.append(end - at)
    return latencies


def measure(begin: Begin, kind: str, calls: list[Arrival]) -> tuple[list[float], list[float]]:
    """The latencies of a system, and those of the ideal."""

    def wait(result: Callable[[], list[float]], due: float) -> tuple[float, float]:
        took = result()[1]
        return time.monotonic() - due, took

    with ThreadPoolExecutor(WAITERS) as waiters:
        for each in [begin(kind, 0.01) for _ in range(WARM_UP_CALLS)]:
            each()
        start = time.monotonic() + 0.1
        found = []
        for at, takes in calls:
            time.sleep(max(0.0, start + at - time.monotonic()))
            found.append(waiters.submit(wait, begin(kind, takes), start + at))
        latencies, took = zip(*(each.result() for each in found), strict=True)
        return list(latencies), ideal([Arrival(call.at, s) for call, s in zip(calls, took, strict=True)])


@contextmanager
def ours() -> Iterator[Begin]:
    import ray_sched

    with Scheduler(HOST, EXECUTORS) as group:
        group.await_executors(EXECUTORS)  # `up` waits for the first one only
        with ray_sched.connect(HOST) as client:
            nap = client.register(lambda _, given: sleep(given), "nap")
            for name in ("first", "second", "third"):
                client.register(lambda _, given: sleep(given), name)
            client.register_dag("one", ["nap"])
            client.register_dag(
                "chain", ["first", "second", "third"], [("first", "second"), ("second", "third")]
            )

            def begin(kind: str, takes: float) -> Any:
                if kind == "one-shot":
                    return nap(takes).get
                if kind == "DAG of one":
                    return client.call_dag("one", {"nap": [takes]}, direct_response=True).get
                return client.call_dag("chain", {"first": [takes / 3]}, direct_response=True).get

            yield begin


@contextmanager
def ray() -> Iterator[Begin]:
    import ray

    ray.init(num_cpus=EXECUTORS, include_dashboard=False, log_to_driver=False, configure_logging=False)
    stage = ray.remote(sleep)

    def begin(kind: str, takes: float) -> Any:
        if kind == "chain of three":
            last = stage.remote(stage.remote(stage.remote(takes / 3)))
        else:
            last = stage.remote(takes)
        return lambda: ray.get(last, timeout=60)

    yield begin
    ray.shutdown()


@contextmanager
def dask() -> Iterator[Begin]:
    from distributed import Client

    with Client(n_workers=EXECUTORS, threads_per_worker=1, processes=True, dashboard_address=None) as client:

        def begin(kind: str, takes: float) -> Any:
            if kind != "chain of three":
                return client.submit(sleep, takes, pure=False).result
            given: Any = takes / 3
            for _ in range(3):
                given = client.submit(sleep, given, pure=False)
            return given.result

        yield begin


def run(system: str, loads: list[float], seconds: float, seed: int) -> dict[str, list[float]]:
    """Mean and 99th percentile by kind and load, as times of the ideal's."""
    found: dict[str, list[float]] = {}
    with {"ours": ours, "ray": ray, "dask": dask}[system]() as begin:
        for load in loads:
            calls = arrivals(load, seconds, seed)
            for kind in KINDS:
                if kind == "DAG of one" and system != "ours":  # nothing else than a call there
                    found[f"{kind} {load:g}"] = found[f"one-shot {load:g}"]
                    continue
                latencies, wanted = measure(begin, kind, calls)
                found[f"{kind} {load:g}"] = [
                    statistics.mean(latencies) / statistics.mean(wanted),
                    p99(latencies) / p99(wanted),
                ]
    return found


def busy_times(host: str, row: Busy, seconds: float) -> float:
    """Return how long calls take that keep all executors busy, as times of the ideal."""
    import ray_sched

    with ray_sched.connect(host) as client:
        nap = client.function(lambda seconds: (os.getpid(), sleep(seconds)[1]))

        def one_round(each: int) -> tuple[set[int], float]:
            began = time.monotonic()
            calls = [nap(row.call_s) for _ in range(each * row.executors)]
            pids, took = zip(*(call.result(START_S) for call in calls), strict=True)
            return {*pids}, (time.monotonic() - began) / (sum(took) / row.executors)

        deadline, used = time.monotonic() + START_S, set[int]()
        while len(used := used | one_round(2)[0]) < row.executors:
            if time.monotonic() > deadline:
                raise RuntimeError(f"only {len(used)} of {row.executors} executors run calls")
            time.sleep(1.0)  # the others start faster meanwhile
        each = math.ceil(seconds / ROUNDS / row.call_s)
        return statistics.median(one_round(each)[1] for _ in range(ROUNDS))


def many(seconds: float) -> float:
    row = BUSY["many"]
    with Scheduler(HOST, row.executors):
        return busy_times(HOST, row, seconds)


def distant(seconds: float) -> float:
    """The program and the group are on one machine, and the executors on another one."""
    count, head = BUSY["distant"].executors, machines.HEAD
    with closing(machines.Network(RAY_SCHED_EXECUTOR_MIN_COUNT=str(count))) as network:
        network.start_ray({network.add(ROUND_TRIP_S): count})
        network.head.run(f"ray-sched up --host {head} --address {head}:6379 --detach")
        output = network.head.run(
            f"python -m benchmarks.scheduling.balance --alone distant --seconds {seconds}"
        )
    return float(output.splitlines()[-1])


def sleep(given: float | list[float]) -> list[float]:
    """Sleep for so many seconds. Returns them, and for how long this and the functions before it slept."""
    seconds, before = given if isinstance(given, list) else (given, 0.0)
    began = time.monotonic()
    time.sleep(seconds)
    return [seconds, before + time.monotonic() - began]


def p99(latencies: list[float]) -> float:
    return statistics.quantiles(latencies, n=100)[98]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=20.0, help="of calls, for each row")
    parser.add_argument("--rows", default=",".join(["waiting", *BUSY]))
    parser.add_argument("--loads", default="0.5,0.8,0.95")
    parser.add_argument("--systems", default=",".join(SYSTEMS))
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--alone", help=argparse.SUPPRESS)
    given = parser.parse_args()
    loads = [float(load) for load in given.loads.split(",")]
    if given.alone == "distant":
        print(busy_times(machines.HEAD, BUSY["distant"], given.seconds))
        return
    if given.alone:
        sys.stdout.write(json.dumps(run(given.alone, loads, given.seconds, given.seed)) + "\n")
        return
    rows, found = given.rows.split(","), {}
    if unknown := {*rows} - {"waiting", *BUSY}:
        parser.error(f"--rows takes waiting, {', '.join(BUSY)}, not {', '.join(unknown)}")
    for system in given.systems.split(",") if "waiting" in rows else ():
        command = [sys.executable, "-m", "benchmarks.scheduling.balance", "--alone", system]
        options = ["--loads", given.loads, "--seconds", str(given.seconds), "--seed", str(given.seed)]
        told = subprocess.run([*command, *options], check=True, stdout=subprocess.PIPE)
        found[system] = json.loads(told.stdout.splitlines()[-1])
    missed = report(found) if found else []
    for name in [name for name in BUSY if name in rows]:
        title = BUSY[name].title
        if name == "distant" and not machines.are_possible():
            print(f"{title}: left out, because {machines.LACKING}")
            continue
        times = (distant if name == "distant" else many)(given.seconds)
        print(f"{title:32}{times:9.2f} times the ideal", flush=True)
        if times > BUSY_TIMES:
            missed.append(f"{title}: more than {BUSY_TIMES} times the ideal")
    print("\n".join(missed) or "All is reached.")
    sys.exit(bool(missed))


def report(found: dict[str, dict[str, list[float]]]) -> list[str]:
    """Print the table of `waiting`, and return where ours misses what is to be reached."""
    print(f"{'mean and p99, times the ideal':32}" + "".join(f"{system:>16}" for system in found))
    missed = []
    for row in next(iter(found.values())):
        cells = {system: told[row] for system, told in found.items()}
        print(f"{row:32}" + "".join(f"{mean:9.2f} {high:6.2f}" for mean, high in cells.values()))
        load = float(row.rsplit(" ", 1)[1])
        if "ours" in cells:
            mean, high = cells["ours"]
            if load <= CHECKED_LOAD and (mean > MEAN_TIMES or high > P99_TIMES):
                missed.append(f"{row}: more than {MEAN_TIMES} times the mean or {P99_TIMES} times the p99")
            if "ray" in cells and mean > cells["ray"][0]:
                missed.append(f"{row}: slower than Ray")
    return missed


if __name__ == "__main__":
    main()
