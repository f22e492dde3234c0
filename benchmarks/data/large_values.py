"""Shared values, stored values and the items of streams, next to plain arguments and results.

The group is on one machine, and has a temporary store. Each repetition has other bytes.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import numpy as np

import ray_sched
from benchmarks.harness.bench import Check, Result, is_chosen
from benchmarks.harness.cpu_time import cpu_and_wall_s
from benchmarks.harness.scheduler import Scheduler
from ray_sched.client.client import Client
from ray_sched.serialization.reference import CloudburstReference

NAME: Final = "large values"
IP: Final = "127.0.6.42"
EXECUTORS: Final = 3
REPETITIONS_BY_MB: Final = {1: 60, 10: 20, 100: 3, 500: 1}
ROUNDS: Final = 5
LIMIT: Final = 2.0

Work = Callable[[Client, Any, int], None]
"""Takes a client, an array, and the number of repetitions."""
_marks = itertools.count(1)


def total(values: Any) -> float:
    return float(values.sum())


def same(values: Any) -> Any:
    return values


def filled(count: int, mark: int) -> Any:
    return np.full(count, float(mark))


def all_filled(count: int, repetitions: int) -> Iterator[Any]:
    for mark in range(repetitions):
        yield filled(count, mark)


def changed(values: Any, repetitions: int) -> Iterator[Any]:
    for _ in range(repetitions):
        values[0] = next(_marks)
        yield values


def read_by_all(client: Client, given: Any, expected: float) -> None:
    futures = [client.submit(total, given) for _ in range(EXECUTORS)]
    assert {each.result() for each in futures} == {expected}


def arguments(client: Client, values: Any, repetitions: int) -> None:
    for each in changed(values, repetitions):
        read_by_all(client, each, each[0])


def shared(client: Client, values: Any, repetitions: int) -> None:
    for each in changed(values, repetitions):
        read_by_all(client, client.share(each), each[0])


def stored(client: Client, values: Any, repetitions: int) -> None:
    for each in changed(values, repetitions):
        client.put("values", each)
        read_by_all(client, CloudburstReference("values"), each[0])


def there_and_back(client: Client, values: Any, repetitions: int) -> None:
    for each in changed(values, repetitions):
        assert total(client.submit(same, each).result()) == each[0]


def put_and_get(client: Client, values: Any, repetitions: int) -> None:
    for each in changed(values, repetitions):
        client.put("values", each)
        assert total(client.get("values")) == each[0]


def results(client: Client, values: Any, repetitions: int) -> None:
    for mark in range(repetitions):
        assert total(client.submit(filled, len(values), mark).result()) == mark * len(values)


def items(client: Client, values: Any, repetitions: int) -> None:
    totals = [*map(total, client.function(all_filled).stream(len(values), repetitions))]
    assert totals == [mark * len(values) for mark in range(repetitions)]


ROWS: Final[dict[str, tuple[Work, Work]]] = {
    "share, next to an argument": (shared, arguments),
    "put, next to an argument": (stored, arguments),
    "put and get, next to an argument and a result": (put_and_get, there_and_back),
    "an item, next to a result": (items, results),
}


def measure(only: str, rounds: int | None = None) -> Iterator[Result]:
    rows = {
        name: (megabytes, works)
        for (row, works), megabytes in itertools.product(ROWS.items(), REPETITIONS_BY_MB)
        if is_chosen(name := f"{NAME}: {row}, {megabytes} MB", only)
    }
    if not rows:
        return
    with Scheduler(IP, EXECUTORS, "--temporary") as group:
        group.await_executors(EXECUTORS)
        with ray_sched.connect(IP) as client:
            for name, (megabytes, works) in rows.items():
                values, repetitions = np.zeros(megabytes * 125_000), REPETITIONS_BY_MB[megabytes]
                runs = [partial(work, client, values, repetitions) for work in works]
                yield _compare(name, runs, repetitions, group.pid, rounds or ROUNDS)


def _compare(name: str, runs: list[Any], repetitions: int, pid: int, rounds: int) -> Result:
    """Compare the CPU times of two runs. A first round does not count."""
    _, *measured = [[cpu_and_wall_s(run, pid)[0] for run in runs] for _ in range(1 + rounds)]
    ours_ms, plain_ms = (1e3 * statistics.median(each) / repetitions for each in zip(*measured, strict=True))
    check = Check.of_rounds("times the CPU time", [ours / plain for ours, plain in measured], LIMIT)
    return Result(name, 1, checks=(check,), notes=(f"{ours_ms:.1f} ms, next to {plain_ms:.1f} ms",))
