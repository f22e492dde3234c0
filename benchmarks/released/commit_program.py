"""The program that `commits.py` runs with each version. So it uses only the API of the last release.

It starts a group, and prints the seconds until its first result. For each name of a row on its standard
input, it then prints the seconds of a short burst of calls.
"""

from __future__ import annotations

import asyncio
import dataclasses
import http.client
import random
import statistics
import sys
import time
import urllib.parse
import warnings
from collections.abc import Callable
from typing import Any, Final

import numpy as np

import ray_sched

ROWS: Final = (
    "one call",
    "a chain of three",
    "a DAG with two branches",
    "a map of 10,000 tiny calls",
    "a map of 2,000 dataclasses",
    "a sweep of 12 tiny items",
    "1,000 futures",
    "200 new closures",
    "500 async calls",
    "100 MB there and back",
    "f(f(f(x))) with 20 MB",
    "one job",
    "one HTTP call",
)
scale = 0


@dataclasses.dataclass
class Point:
    x: int
    label: str


def identity(x: Any) -> Any:
    return x


def scaled(x: int) -> int:
    return scale * x


def increment(x: Any) -> Any:
    return x + 1


def double(x: int) -> int:
    return 2 * x


def add(x: Any, y: Any) -> Any:
    return x + y


async def increment_async(x: int) -> int:
    await asyncio.sleep(0)
    return x + 1


def closure(x: float) -> Callable[[], float]:
    return lambda: x + 1


def median_s(job: Callable[[], object], times: int) -> float:
    durations = []
    for _ in range(times):
        began = time.perf_counter()
        job()
        durations.append(time.perf_counter() - began)
    return statistics.median(durations)


def bursts(client: ray_sched.Client) -> dict[str, tuple[Callable[[], object], int]]:
    """Return the job of each row, and how often it runs in a burst."""
    assert client.group is not None
    one, waiting = client.function(increment, name="one"), client.function(increment_async)
    chain = client.dag(lambda x: one(one(one(x))), name="chain")
    twice, total = client.function(double), client.function(add)
    branches = client.dag(lambda x: total(one(x), twice(x)), name="branches")
    array, smaller_array = np.zeros(100_000_000 // 8), np.zeros(20_000_000 // 8)
    points = [Point(x, str(x)) for x in range(2000)]
    page = urllib.parse.urlsplit(client.group.url)
    headers = {"Authorization": f"Bearer {page.query.partition('=')[2]}", "Content-Type": "application/json"}

    def results(futures: list[Any]) -> list[Any]:
        return [future.result() for future in futures]

    def sweep() -> None:
        global scale
        scale += 1
        list(client.map(scaled, range(12)))

    def send_array() -> None:
        array[0] += 1  # so that no cache has these bytes
        one(array).result()

    def pass_futures() -> None:
        smaller_array[0] += 1
        one(one(one(smaller_array))).result()

    def post() -> None:
        connection = http.client.HTTPConnection(page.netloc)
        connection.request("POST", "/functions/one", '{"x": 1}', headers)
        assert connection.getresponse().read().strip() == b"2"
        connection.close()

    jobs: list[tuple[Callable[[], object], int]] = [
        (lambda: one(1).result(), 100),
        (lambda: chain(1).result(), 100),
        (lambda: branches(1).result(), 50),
        (lambda: list(client.map(increment, range(10_000))), 1),
        (lambda: list(client.map(identity, points)), 1),
        (sweep, 10),
        (lambda: results([one(x) for x in range(1000)]), 1),
        (lambda: results([client.submit(closure(random.random())) for _ in range(200)]), 1),
        (lambda: results([waiting(x) for x in range(500)]), 1),
        (send_array, 1),
        (pass_futures, 3),
        (lambda: one.enqueue(1).result(), 30),
        (post, 30),
    ]
    return dict(zip(ROWS, jobs, strict=True))


def main() -> None:
    warnings.simplefilter("ignore")  # the jobs of this group are not durable
    with ray_sched.start(executors=3) as client:
        client.submit(increment, 1).result()
        print(time.monotonic() - float(sys.argv[1]), flush=True)
        by_row = None
        for line in sys.stdin:
            by_row = by_row or bursts(client)
            print(median_s(*by_row[line.strip()]), flush=True)


if __name__ == "__main__":
    main()
