"""What a user times: whole calls from Python with default settings, next to Ray and Dask.

Each row measures ours and the rivals in turns, several times in one run, and compares the medians. A group of
three executors, a Ray cluster and a Dask cluster run at the same time; those that are not measured are idle.
"""

from __future__ import annotations

import asyncio
import os
import random
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

import distributed
import numpy as np

import ray_sched
from benchmarks.apps import http_rates
from benchmarks.harness.bench import Check, Result, await_idle, is_chosen
from benchmarks.harness.scheduler import Scheduler, status_of
from ray_sched.client.client import Client
from ray_sched.ray_access.ray_environment import OWN_CLUSTER
from ray_sched.ray_access.ray_internals import without_api_server

IP: Final = "127.0.6.13"
EXECUTORS: Final = 3
SETTLE_S: Final = 3.0
"""The actors that calls do not need start last."""
ROUNDS: Final = 5
CALLS: Final = 400
TASKS: Final = 10_000
ARRAY_BYTES: Final = 100_000_000
REFERENCE_BYTES: Final = 10_000_000


def increment(x: Any) -> Any:
    return x + 1


def first(values: Any) -> float:
    return float(values[0])


def p50_ms(call: Callable[[], Any], calls: int = CALLS) -> float:
    """Return the median latency of a caller that waits for each result."""
    times = []
    for _ in range(calls):
        began = time.perf_counter()
        call()
        times.append(time.perf_counter() - began)
    return statistics.median(times[calls // 5 :]) * 1e3


def total_ms(job: Callable[[], Any]) -> float:
    began = time.perf_counter()
    job()
    return (time.perf_counter() - began) * 1e3


def array_ms(call: Callable[[Any], Any], size_bytes: int, calls: int = 1) -> float:
    """Return the median time of calls with an array. Each has other bytes, so that no cache has them."""
    arrays = (np.random.default_rng().random(size_bytes // 8) for _ in range(calls))
    return statistics.median([total_ms(partial(call, given)) for given in arrays][calls // 5 :])


Contenders = dict[str, Callable[[], float]]
Limits = dict[str, float]
"""How many times as long as each rival ours may take."""


def compare(row: str, contenders: Contenders, limits: Limits | None = None, rounds: int = ROUNDS) -> Result:
    """Measure all contenders in turns. The first one is ours."""
    ours, *_ = contenders
    measured: list[dict[str, float]] = [{} for _ in range(rounds)]
    for each in measured:
        for name, measure in contenders.items():
            await_idle()
            each[name] = measure()
    medians = {name: statistics.median(each[name] for each in measured) for name in contenders}
    checks = [
        Check.of_rounds(f"times {rival}", [each[ours] / each[rival] for each in measured], limit)
        for rival, limit in (limits or {}).items()
    ]
    note = ", ".join(f"{name} {value:,.{0 if value >= 100 else 2}f} ms" for name, value in medians.items())
    return Result(row, 1, checks=tuple(checks), notes=(note,))


def measure(only: str) -> Iterator[Result]:
    """Yield the rows whose names contain `only`."""
    rows = [row for row in ROWS if is_chosen(row[0], only)]
    if not rows:
        return
    with ExitStack() as running:
        client = start_group(running)
        ray = start_ray()
        running.callback(ray.shutdown)
        for name, row in rows:
            yield row(name, client, ray)


def start_group(running: ExitStack) -> Client:
    """Start a group that ends with `running`, and return its client."""
    running.enter_context(Scheduler(IP, EXECUTORS)).await_executors(EXECUTORS)
    time.sleep(SETTLE_S)
    return running.enter_context(ray_sched.connect(IP))


def start_ray() -> Any:
    os.environ.update(OWN_CLUSTER)
    import ray

    with without_api_server():
        ray.init(num_cpus=4, include_dashboard=False, log_to_driver=False, configure_logging=False)
    return ray


def start_dask() -> Any:
    return distributed.Client(
        n_workers=EXECUTORS, threads_per_worker=1, processes=True, dashboard_address=None
    )


def results(futures: list[Any]) -> list[Any]:
    return [future.result() for future in futures]


def actors(ray: Any, number: int) -> list[Any]:
    class Incrementer:
        def increment(self, x: Any) -> Any:
            return x + 1

    return [ray.remote(Incrementer).remote() for _ in range(number)]


def one_call(row: str, client: Client, ray: Any) -> Result:
    ours, (actor,) = client.function(increment), actors(ray, 1)
    task = ray.remote(increment)
    return compare(
        row,
        {
            "ours": lambda: p50_ms(lambda: ours(1).result()),
            "Ray actor": lambda: p50_ms(lambda: ray.get(actor.increment.remote(1))),
            "Ray task": lambda: p50_ms(lambda: ray.get(task.remote(1))),
        },
        {"Ray actor": 0.5},
    )


def chain(row: str, client: Client, ray: Any) -> Result:
    from ray.dag import InputNode

    function = client.function(increment)

    @client.dag
    def ours(x: Any) -> Any:
        return function(function(function(x)))

    stages = actors(ray, 3)

    def on_actors() -> Any:
        given: Any = 1
        for stage in stages:
            given = stage.increment.remote(given)
        return ray.get(given)

    def as_compiled_graph() -> float:
        """Its actors wait without sleeping, so it lives only while it is measured."""
        with InputNode() as given:
            node = given
            for stage in stages:
                node = stage.increment.bind(node)
        graph = node.experimental_compile()
        try:
            return p50_ms(lambda: ray.get(graph.execute(1)))
        finally:
            graph.teardown()

    return compare(
        row,
        {
            "ours": lambda: p50_ms(lambda: ours(1).result()),
            "Ray actors": lambda: p50_ms(on_actors),
            "compiled graph": as_compiled_graph,
        },
    )


def tasks(row: str, client: Client, ray: Any) -> Result:
    task = ray.remote(increment)
    with start_dask() as dask:
        return compare(
            row,
            {
                "ours": lambda: total_ms(lambda: list(client.map(increment, range(TASKS)))),
                "Ray tasks": lambda: total_ms(lambda: ray.get([task.remote(x) for x in range(TASKS)])),
                "Dask": lambda: total_ms(lambda: dask.gather(dask.map(increment, range(TASKS), pure=False))),
            },
            {"Ray tasks": 0.03},
            rounds=3,  # the rivals need a minute for each
        )


def futures(row: str, client: Client, ray: Any) -> Result:
    ours, task = client.function(increment), ray.remote(increment)
    return compare(
        row,
        {
            "ours": lambda: total_ms(lambda: results([ours(x) for x in range(TASKS)])),
            "Ray tasks": lambda: total_ms(lambda: ray.get([task.remote(x) for x in range(TASKS)])),
        },
        {"Ray tasks": 0.1},
    )


def closures(row: str, client: Client, ray: Any) -> Result:
    def closure(x: float) -> Callable[[], float]:
        return lambda: x + 1

    def new() -> Iterator[Callable[[], float]]:
        return (closure(random.random()) for _ in range(CALLS))

    with start_dask() as dask:
        return compare(
            row,
            {
                "ours": lambda: total_ms(lambda: results([client.submit(each) for each in new()])),
                "Ray tasks": lambda: total_ms(lambda: ray.get([ray.remote(each).remote() for each in new()])),
                "Dask": lambda: total_ms(lambda: dask.gather([dask.submit(each) for each in new()])),
            },
        )


def variable(row: str, client: Client, ray: Any) -> Result:
    def timed(call_all: Callable[[Any], Any]) -> Callable[[], float]:
        def measure() -> float:
            values = np.random.default_rng().random(6_400_000)
            return total_ms(lambda: call_all(lambda i: values[i]))

        return measure

    with start_dask() as dask:
        return compare(
            row,
            {
                "ours": timed(lambda function: list(client.map(function, range(20)))),
                "Ray tasks": timed(lambda function: ray.get([*map(ray.remote(function).remote, range(20))])),
                "Dask": timed(lambda function: dask.gather(dask.map(function, range(20), pure=False))),
            },
        )


def registered(row: str, client: Client, ray: Any) -> Result:
    ours, plain = client.register(lambda library, x: x + 1, "increment"), client.function(increment)
    return compare(
        row,
        {
            "registered": lambda: total_ms(lambda: list(client.map(ours, range(TASKS)))),
            "plain": lambda: total_ms(lambda: list(client.map(plain, range(TASKS)))),
        },
    )


def waiting(row: str, client: Client, ray: Any) -> Result:
    async def wait() -> None:
        await asyncio.sleep(1)

    took_ms = [total_ms(lambda: results([client.submit(wait) for _ in range(1000)])) for _ in range(3)]
    return Result(row, 1, checks=(Check("seconds", statistics.median(took_ms) / 1000, 5, at_least=False),))


def http(row: str, client: Client, ray: Any) -> Result:
    client.function(increment, name="http")
    with http_rates.bare_server(IP) as bare:
        ours = status_of(IP)["actors"]["web"]["url"]
        return compare(
            row,
            {
                "ours": lambda: http_rates.ms_per_request(ours),
                "bare Starlette": lambda: http_rates.ms_per_request(bare),
            },
            {"bare Starlette": 1 / 0.4},  # at least 0.4 of its requests a second
        )


def array(row: str, client: Client, ray: Any) -> Result:
    ours, (actor,) = client.function(increment), actors(ray, 1)
    return compare(
        row,
        {
            "ours": lambda: array_ms(lambda given: ours(given).result(), ARRAY_BYTES, 5),
            "Ray actor": lambda: array_ms(
                lambda given: ray.get(actor.increment.remote(given)), ARRAY_BYTES, 5
            ),
        },
        {"Ray actor": 0.9},
    )


def reference(row: str, client: Client, ray: Any) -> Result:
    ours = client.function(first)
    client.put("benchmark", np.zeros(REFERENCE_BYTES // 8))
    refers = ray_sched.CloudburstReference("benchmark")
    return compare(
        row,
        {
            "with the reference": lambda: p50_ms(lambda: ours(refers).result()),
            "without": lambda: p50_ms(lambda: ours([1.0]).result()),
        },
    )


ROWS: Final = (
    ("one call, p50", one_call),
    ("chain of three, p50", chain),
    ("10,000 small tasks", tasks),
    ("10,000 futures", futures),
    ("400 new closures", closures),
    ("20 calls, variable of 51 MB", variable),
    ("map of a registered function", registered),
    ("1,000 async calls of 1 s", waiting),
    ("HTTP, 16 connections", http),
    ("100 MB array, there and back", array),
    ("cached reference to 10 MB", reference),
)
