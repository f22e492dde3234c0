"""`client.map` on one machine, next to joblib, `multiprocessing.Pool` and Ray tasks.

All have three workers that have run the function before. The pool is measured with several values of
`chunksize`, and its best median counts. All others have their default settings.
"""

from __future__ import annotations

import multiprocessing
import random
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from multiprocessing.pool import Pool
from typing import Any, Final, NamedTuple

import joblib
import psutil

import ray_sched
from benchmarks.calls.users import EXECUTORS, IP, ROUNDS, SETTLE_S, compare, start_ray, total_ms
from benchmarks.harness.bench import Check, Result, is_chosen
from benchmarks.harness.scheduler import Scheduler, status_of
from ray_sched.client.client import Client

TINY_ITEMS: Final = 200_000
RAY_ITEMS: Final = 2_000
"""Ray would need minutes for all tiny items. Its time for this many is scaled up."""
LIST_ITEMS: Final = 1000
SHORT_ITEMS: Final = 5_000
UNEVEN_ITEMS: Final = 2_000
CHUNK_SIZES: Final = (1, 10, 100, None)
MOST_TIMES_POOL: Final = 1.1
MOST_INGRESS_US: Final = 10


class Contenders(NamedTuple):
    client: Client
    pool: Pool
    ingress: psutil.Process


def increment(x: int) -> int:
    return x + 1


def work(seconds: float) -> float:
    """Use this much processor time."""
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass
    return seconds


def measure(only: str) -> Iterator[Result]:
    """Yield the rows whose names contain `only`."""
    rows = [row for row in ROWS if is_chosen(row[0], only)]
    if not rows:
        return
    with ExitStack() as running:
        pool = running.enter_context(multiprocessing.get_context("forkserver").Pool(EXECUTORS))
        running.enter_context(Scheduler(IP, EXECUTORS)).await_executors(EXECUTORS)
        time.sleep(SETTLE_S)
        client = running.enter_context(closing(ray_sched.connect(IP)))
        ingress = psutil.Process(status_of(IP)["actors"]["ingress"]["pid"])
        for name, row in rows:
            yield row(name, Contenders(client, pool, ingress))


def tiny(row: str, on: Contenders) -> Result:
    ray = start_ray()
    task = ray.remote(increment)

    def ours(count: int) -> list[int]:
        return list(on.client.map(increment, range(count)))

    def in_lists(count: int) -> list[list[int]]:
        lists = [range(start, start + LIST_ITEMS) for start in range(0, count, LIST_ITEMS)]
        return list(on.client.map(lambda items: [*map(increment, items)], lists))

    def with_joblib(count: int) -> Any:
        return joblib.Parallel(EXECUTORS)(joblib.delayed(increment)(x) for x in range(count))

    def with_ray(count: int) -> Any:
        return ray.get([task.remote(x) for x in range(count)])

    try:
        for warm_up in (ours, in_lists, with_joblib, with_ray):
            warm_up(1000)
        return compare(
            row,
            {
                "ours": lambda: total_ms(partial(ours, TINY_ITEMS)),
                "joblib": lambda: total_ms(partial(with_joblib, TINY_ITEMS)),
                "ours in lists": lambda: total_ms(partial(in_lists, TINY_ITEMS)),
                "Pool.map": lambda: total_ms(lambda: on.pool.map(increment, range(TINY_ITEMS))),
                "Ray tasks": lambda: total_ms(partial(with_ray, RAY_ITEMS)) * TINY_ITEMS / RAY_ITEMS,
            },
            {"joblib": 1, "Ray tasks": 0.01},
        )
    finally:
        ray.shutdown()


def against_the_pool(items: Sequence[float], row: str, on: Contenders) -> Result:
    jobs: dict[str, Callable[[], Any]] = {"ours": lambda: list(on.client.map(work, items))}
    jobs |= {f"pool with chunksize {size}": partial(on.pool.map, work, items, size) for size in CHUNK_SIZES}
    list(on.client.map(work, items[:100]))
    rounds = [{name: total_ms(job) for name, job in jobs.items()} for _ in range(ROUNDS)]
    medians = {name: statistics.median(each[name] for each in rounds) for name in jobs}
    best = min(medians.keys() - {"ours"}, key=medians.__getitem__)
    times = [each["ours"] / each[best] for each in rounds]
    note = ", ".join(f"{name} {ms:.0f} ms" for name, ms in medians.items())
    return Result(row, 1, checks=(Check.of_rounds("times pool", times, MOST_TIMES_POOL),), notes=(note,))


def uneven_times() -> list[float]:
    """Return run times of which nearly all are 0.1 ms, and one in a hundred is up to half a second."""
    rng = random.Random(1)
    return [rng.uniform(0.01, 0.5) if rng.random() < 0.01 else 0.0001 for _ in range(UNEVEN_ITEMS)]


def ingress_time(row: str, on: Contenders) -> Result:
    """The time includes what the Ingress and Ray's threads in its process use without any call."""

    def us_per_item() -> float:
        before = sum(on.ingress.cpu_times()[:2])
        list(on.client.map(work, [0.001] * SHORT_ITEMS))
        return (sum(on.ingress.cpu_times()[:2]) - before) / SHORT_ITEMS * 1e6

    used_us = [us_per_item() for _ in range(ROUNDS)]
    return Result(row, 1, checks=(Check.of_rounds("µs an item", used_us, MOST_INGRESS_US),))


ROWS: Final[Sequence[tuple[str, Callable[[str, Contenders], Result]]]] = (
    ("map of 200,000 tiny calls", tiny),
    ("map of calls of 1 ms", partial(against_the_pool, [0.001] * SHORT_ITEMS)),
    ("map of uneven calls", partial(against_the_pool, uneven_times())),
    ("map, time of the Ingress", ingress_time),
)
