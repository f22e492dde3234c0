"""Whether something takes longer, or more memory, because there are many of its kind.

    python -m benchmarks.ingress.growth [--only "a set"]

For each row, a group gets 1, 10 and 100 times the usual number. At each of them, the time of a single one is
compared with that of a request which never changes. Its memory is what all actors have taken since, divided
by the number. Ends with exit code 1 if one of them grows to more than 1.5 times.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final, NamedTuple

import ray_sched
from benchmarks.groups.processes import usage
from benchmarks.harness.scheduler import Scheduler
from ray_sched.client.client import Client
from ray_sched.errors import RaySchedError
from ray_sched.serialization.values import dumps
from ray_sched.wire import cloudburst_pb2 as cb

IP: Final = "127.0.6.14"
LEVELS: Final = (1, 10, 100)
MOST_TIMES: Final = 1.5
ROUNDS: Final = 20
IN_ROUND: Final = 10
THREADS: Final = 16
USUAL_CALLS: Final = 100
NOISE_MB: Final = 20.0
"""What the memory of a group changes by itself."""
SETTLE_S: Final = 2.0


class Measured(NamedTuple):
    number: int
    ms: float
    ratio: float
    """The same, divided by the time of a request that never changes."""
    memory_mb: float
    """What all actors use."""


class Row(NamedTuple):
    name: str
    usual: int
    add: Callable[[Client, int], object]
    """Makes one more, with this number."""
    remove: Callable[[Client, int], object] | None = None
    """If given, each one that is measured is removed again, and that time counts, too."""


def delete_dag(client: Client, number: int) -> None:
    client.delete_dag(f"dag {number}")


def register(client: Client, number: int) -> None:
    """The code is always the same. `client.register` would add the source files of this package."""
    client.register_message(cb.Function(name=f"function {number}", body=dumps(abs)))


def add_to_set(client: Client, number: int) -> None:
    client.set("growth").add(number)


def put(client: Client, number: int) -> None:
    client.put(f"key {number}", number)


def create_dag(client: Client, number: int) -> None:
    client.register_dag(f"dag {number}", ["function 0"], wait_s=60.0)


ROWS: Final = (
    Row("register a function", 100, register),
    Row("add to a set", 1_000, add_to_set),
    Row("put a key", 1_000, put),
    Row("create a DAG", 10, create_dag, delete_dag),
)


def memory_mb(scheduler: Scheduler) -> float:
    time.sleep(SETTLE_S)
    return sum(each.memory_mb for each in usage(scheduler).values())


def timed_ms(make: Callable[[], object], number: int) -> float:
    """Return the mean time of a single one."""
    began = time.perf_counter()
    for _ in range(number):
        make()
    return (time.perf_counter() - began) / number * 1e3


def compare(
    client: Client, scheduler: Scheduler, made: int, measure_ms: Callable[[], float], rounds: int = ROUNDS
) -> Measured:
    """Measure, and in turns the time of a request that never changes, because the machine may be busy."""
    times, ratios = [], []
    for _ in range(rounds):
        reference_ms = timed_ms(lambda: client.put("always the same", 0), IN_ROUND)
        times.append(measure_ms())
        ratios.append(times[-1] / reference_ms)
    return Measured(made, statistics.median(times), statistics.median(ratios), memory_mb(scheduler))


def grow(row: Row, client: Client, scheduler: Scheduler) -> Iterator[Measured]:
    numbers = itertools.count()
    made = 0

    def measured() -> None:
        number = next(numbers)
        row.add(client, number)
        if row.remove is not None:
            row.remove(client, number)

    with ThreadPoolExecutor(THREADS) as threads:
        for level in LEVELS:
            missing = level * row.usual - made
            for _ in threads.map(lambda number: row.add(client, number), itertools.islice(numbers, missing)):
                pass
            made += missing + (0 if row.remove is not None else ROUNDS * IN_ROUND)
            yield compare(client, scheduler, made, lambda: timed_ms(measured, IN_ROUND))


@contextmanager
def busy_executor(client: Client) -> Iterator[None]:
    """Let all calls wait until the end of the block."""
    with tempfile.NamedTemporaryFile() as file:

        def hold(path: str) -> None:
            while os.path.exists(path):
                time.sleep(0.01)

        held = client.submit(hold, file.name)
        yield
    held.result()


def wait_in_queue(client: Client, scheduler: Scheduler) -> Iterator[Measured]:
    """The time of a call that waits is that of all, from sending the first one to the last result."""
    for level in LEVELS:
        number = level * USUAL_CALLS
        used_mb = 0.0

        def calls_ms(number: int = number) -> float:
            nonlocal used_mb
            began = time.perf_counter()
            with busy_executor(client):
                calls = [client.submit(abs, each) for each in range(number)]
                sent_s = time.perf_counter() - began
                used_mb = memory_mb(scheduler)
                began = time.perf_counter()
            for call in calls:
                call.result()
            return (sent_s + time.perf_counter() - began) / number * 1e3

        measured = compare(client, scheduler, number, calls_ms, rounds=3)
        yield measured._replace(memory_mb=used_mb)


def put_megabytes(client: Client, scheduler: Scheduler) -> Iterator[Measured]:
    for megabytes in LEVELS:
        content = os.urandom(megabytes << 20)
        yield compare(
            client,
            scheduler,
            megabytes,
            lambda content=content: timed_ms(lambda: client.put("large", content), 1) / len(content) * 2**20,  # type: ignore[misc]
            rounds=5,
        )


def report(name: str, measured: list[Measured]) -> bool:
    """Print a row, and return whether it passes."""
    first, middle, last = measured
    times = max(middle.ratio, last.ratio) / first.ratio
    early = (middle.memory_mb - first.memory_mb + NOISE_MB) / (middle.number - first.number)
    late = (last.memory_mb - middle.memory_mb) / (last.number - middle.number)
    passed = times <= MOST_TIMES and late <= MOST_TIMES * early
    numbers = "  ".join(
        f"{each.number:>7,}: {each.ms:7.2f} ms, {each.memory_mb:5.0f} MB" for each in measured
    )
    print(f"{name:20} {numbers}   {times:4.2f} times  {'passes' if passed else 'FAILS'}", flush=True)
    return passed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.ingress.growth", description=__doc__)
    parser.add_argument("--only", default="", help="the rows whose name contains this")
    only = parser.parse_args().only
    rows: dict[str, Callable[[Client, Scheduler], Iterator[Measured]]] = {
        row.name: lambda client, scheduler, row=row: grow(row, client, scheduler)  # type: ignore[misc]
        for row in ROWS
    }
    rows |= {"put a megabyte": put_megabytes, "a waiting call": wait_in_queue}
    passed = []
    with Scheduler(IP, 1) as scheduler, ray_sched.connect(IP) as client:
        scheduler.await_executors(1)
        register(client, 0)
        for name, measure in rows.items():
            if only not in name:
                continue
            try:
                passed.append(report(name, list(measure(client, scheduler))))
            except RaySchedError as error:
                print(f"{name:20} FAILS: {error}", flush=True)
                passed.append(False)
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
