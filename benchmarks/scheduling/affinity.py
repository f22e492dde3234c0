"""One model for each customer: calls with and without `affinity`, next to Ray Serve's model multiplexing.

    python -m benchmarks.scheduling.affinity [--rounds N] [--only-ours] [--serve ONGOING:IN_FLIGHT ...]

It needs `pip install "ray[serve]"`, except with `--only-ours`. A shuffled backlog of 960 calls of 10 ms uses
24 models. A model takes 0.2 s to load, and each of four executors or replicas caches 8. Each round has new
processes, whose start does not count. The run without affinity is slow, so it has only one round.

Ray Serve is called through a handle, without HTTP and access logs. A replica runs one call at a time, as an
executor does. Unlike an executor, it can load a model meanwhile. Its result depends on
`max_ongoing_requests`, and on how many requests the caller has in flight. `--serve` sets both.

Limits: 10 % of the calls load a model, in the time of the fastest Ray Serve. With one affinity value for all
calls, all executors work.
"""

from __future__ import annotations

import argparse
import asyncio
import functools
import logging
import os
import random
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final, NamedTuple

import ray_sched
from benchmarks.harness.bench import Check, await_idle
from benchmarks.harness.machines import HEAD
from benchmarks.harness.nodes import ON_HEAD, isolated_network, run_on_head

EXECUTORS: Final = 4
MODELS: Final = 24
CACHED_MODELS: Final = 8
CALLS: Final = 960
LOAD_S: Final = 0.2
RUN_S: Final = 0.01
SERVE_SETTINGS: Final = ("100:960", "100:16")
QUIET: Final = {"enable_access_log": False, "log_level": "ERROR"}
OURS: Final = "with affinity"


class Round(NamedTuple):
    seconds: float
    answers: list[tuple[int, int]]
    """For each call: the process id, and how many models that process had loaded by then."""

    @property
    def load_share(self) -> float:
        last_counts = dict(sorted(self.answers))
        return sum(last_counts.values()) / len(self.answers)


@functools.lru_cache(CACHED_MODELS)
def load(model: str) -> str:
    time.sleep(LOAD_S)
    return model


def predict(model: str) -> tuple[int, int]:
    load(model)
    time.sleep(RUN_S)
    return os.getpid(), load.cache_info().misses


def on_ours(models: list[str], *, with_affinity: bool = True) -> Round:
    with ray_sched.start(executors=EXECUTORS) as client:
        list(client.map(time.sleep, [0.1] * 4 * EXECUTORS))
        plain = client.function(predict)
        await_idle()
        began = time.perf_counter()
        calls = [(plain.options(affinity=model) if with_affinity else plain)(model) for model in models]
        answers = [call.result() for call in calls]
        return Round(time.perf_counter() - began, answers)


def on_serve(setting: str, models: list[str]) -> Round:
    max_ongoing, in_flight = map(int, setting.split(":"))
    serve = import_module("ray.serve")

    class Replica:
        def __init__(self) -> None:
            self._running = asyncio.Lock()
            self._loads = 0

        @serve.multiplexed(max_num_models_per_replica=CACHED_MODELS)  # type: ignore[untyped-decorator]
        async def model(self, model: str) -> str:
            self._loads += 1
            await asyncio.sleep(LOAD_S)
            return model

        async def ping(self) -> None:
            await asyncio.sleep(0.1)

        async def __call__(self) -> tuple[int, int]:
            await self.model(serve.get_multiplexed_model_id())
            async with self._running:
                await asyncio.sleep(RUN_S)
            return os.getpid(), self._loads

    async def call_all() -> list[Any]:
        slots = asyncio.Semaphore(in_flight)

        async def call(model: str) -> Any:
            async with slots:
                return await handles[model].remote()

        return await asyncio.gather(*map(call, models))

    deployment = serve.deployment(
        Replica, num_replicas=EXECUTORS, max_ongoing_requests=max_ongoing, logging_config=QUIET
    )
    name = f"models-{time.monotonic_ns()}"
    handle = serve.run(deployment.bind(), name=name, route_prefix=None)
    handles = {model: handle.options(multiplexed_model_id=model) for model in set(models)}
    for response in [handle.ping.remote() for _ in range(4 * EXECUTORS)]:
        response.result()
    await_idle()
    began = time.perf_counter()
    answers = asyncio.run(call_all())
    seconds = time.perf_counter() - began
    serve.delete(name)
    return Round(seconds, answers)


def start_serve(settings: list[str]) -> dict[str, Callable[[list[str]], Round]]:
    """Start Ray Serve, and return a contender for each of the settings."""
    ray = import_module("ray")
    ray.init("local", num_cpus=EXECUTORS, include_dashboard=False, log_to_driver=False, _node_ip_address=HEAD)
    import_module("ray.serve").start(proxy_location="Disabled", logging_config=QUIET)
    logging.getLogger("ray.serve").setLevel(logging.ERROR)
    return {f"Ray Serve {each}": functools.partial(on_serve, each) for each in settings}


def backlog(seed: int) -> list[str]:
    return random.Random(seed).sample([f"model-{number % MODELS}" for number in range(CALLS)], CALLS)


def show(name: str, rounds: list[Round]) -> None:
    share = statistics.median(each.load_share for each in rounds)
    seconds = [each.seconds for each in rounds]
    spread = f" ({min(seconds):.1f} to {max(seconds):.1f})" if len(rounds) > 1 else ""
    print(f"{name:28} {share:6.1%} of the calls load a model, {statistics.median(seconds):4.1f} s{spread}")


def compare(count: int, serve_settings: list[str]) -> bool:
    """Print the medians of `count` rounds, and return whether they are within the limits."""
    rivals = start_serve(serve_settings) if serve_settings else {}
    contenders: dict[str, Callable[[list[str]], Round]] = {OURS: on_ours, **rivals}
    rounds: list[dict[str, Round]] = [{} for _ in range(count)]
    for number, each in enumerate(rounds):
        for name, run in contenders.items():
            each[name] = run(backlog(number))
            show(f"round {number + 1}: {name}", [each[name]])
    for name in contenders:
        show(name, [each[name] for each in rounds])
    show("without affinity", [on_ours(backlog(0), with_affinity=False)])

    single = on_ours(["model-0"] * CALLS)
    calls = sorted(Counter(pid for pid, _ in single.answers).values(), reverse=True)
    print(f"one affinity value: {calls} calls per executor, {single.seconds:.1f} s")

    share = statistics.median(each[OURS].load_share for each in rounds)
    checks = [
        Check("share that loads a model", share, 0.1, at_least=False),
        Check("executors for one value", len(calls), EXECUTORS, at_least=True),
    ]
    for name in rivals:
        ratios = [each[OURS].seconds / each[name].seconds for each in rounds]
        checks.append(Check.of_rounds(f"times {name},", ratios, 1.0))
    print(*checks, sep="\n")
    return all(check.passed for check in checks)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scheduling.affinity", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only-ours", action="store_true")
    parser.add_argument("--serve", nargs="+", default=SERVE_SETTINGS, metavar="ONGOING:IN_FLIGHT")
    parser.add_argument(ON_HEAD, action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.on_head:
        return not compare(options.rounds, [] if options.only_ours else options.serve)
    with isolated_network() as network:
        return run_on_head(network, "benchmarks.scheduling.affinity")


if __name__ == "__main__":
    sys.exit(main())
