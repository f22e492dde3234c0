"""Ordinary ways to write a sweep with a large object, each next to the quickest way."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any, Final

import cloudpickle

from benchmarks.calls.users import compare, results, start_group, total_ms
from benchmarks.harness.bench import Result, is_chosen
from ray_sched.client.client import Client

WORDS: Final = 50_000
TEXTS: Final = 2000
PRICES: Final = 300_000
SUBMITS: Final = 100


class Model:
    def __init__(self) -> None:
        salt = time.time_ns()  # so that no executor has loaded this model before
        self.numbers = {f"word{number}": number + salt for number in range(WORDS)}

    def transform(self, row: str) -> int:
        return sum(self.numbers.get(word, 0) for word in row.split())


model: Model
prices: dict[str, float] = {}


def price_of(number: int) -> float:
    return prices[f"item{number}"]


def method(row: str, client: Client) -> Result:
    texts = [f"word{number} word{2 * number} other" for number in range(TEXTS)]

    def map_ms(function_of: Callable[[Model], Callable[[str], int]]) -> float:
        global model
        model = Model()
        return total_ms(lambda: list(client.map(function_of(model), texts)))

    return compare(
        row,
        {
            "method": lambda: map_ms(lambda new: new.transform),
            "lambda": lambda: map_ms(lambda _: lambda text: model.transform(text)),  # noqa: PLW0108
        },
        {"lambda": 2},
    )


def processor_ms(job: Callable[[], Any]) -> float:
    began = time.process_time()
    job()
    return (time.process_time() - began) * 1e3


def submits(row: str, client: Client) -> Result:
    """The figures are the program's processor time for each call."""

    def each_ms(call: Callable[[int], Any]) -> float:
        salt = time.time()
        prices.update({f"item{number}": number + salt for number in range(PRICES)})
        return processor_ms(lambda: results([*map(call, range(SUBMITS))])) / SUBMITS

    def dumps_ms() -> float:
        return statistics.median(processor_ms(lambda: cloudpickle.dumps(prices)) for _ in range(3))

    return compare(
        row,
        {
            "submit": lambda: each_ms(lambda number: client.submit(price_of, number)),
            "cloudpickle.dumps": dumps_ms,
            "client.function": lambda: each_ms(client.function(price_of)),
        },
        {"cloudpickle.dumps": 1.3},
    )


ROWS: Final = (("sweep with a model's method", method), ("sweep with a global dictionary", submits))


def measure(only: str) -> Iterator[Result]:
    """Yield the rows whose names contain `only`."""
    rows = [row for row in ROWS if is_chosen(row[0], only)]
    if not rows:
        return
    with ExitStack() as running:
        client = start_group(running)
        for name, row in rows:
            yield row(name, client)
