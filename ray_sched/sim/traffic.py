"""The calls of a simulation: when they arrive, which DAG they call, how long functions run, and what they
read.

All of this is drawn with random generators of its own, so that all policies get the same calls.
"""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from ray_sched.errors import ConfigError
from ray_sched.sim.scenario import Scenario
from ray_sched.sim.traces import TraceRow, read_trace


class Arrival(NamedTuple):
    time_s: float
    dag: int
    keys: tuple[str, ...]
    """The keys that its first function reads."""
    service_s: tuple[float, ...]
    """How long each of its functions runs if all keys are cached."""
    num_cpus: int = 0
    memory: int = 0


def arrivals(scenario: Scenario) -> Iterator[Arrival]:
    """Return the calls in order. Raises ConfigError if the trace is wrong."""
    if scenario.trace:
        rows = _recorded(scenario)
    else:
        rows = map(TraceRow, times(scenario, random.Random(f"{scenario.seed}/times")))
    return _fill_in(rows, scenario)


def _recorded(scenario: Scenario) -> Iterable[TraceRow]:
    """Return the calls of the trace. If all are later than the simulation, it starts at the first one."""
    rows: Iterable[TraceRow] = read_trace(scenario.trace, scenario.dags)
    first_s = next(iter(rows)).time_s
    if first_s >= scenario.duration_s:  # for example, Unix timestamps
        rows = [row._replace(time_s=row.time_s - first_s) for row in rows]
    if not any(scenario.warm_up_s <= row.time_s < scenario.duration_s for row in rows):
        raise ConfigError(
            f"{scenario.trace}: no call arrives between warm_up_s, {scenario.warm_up_s:g}, and duration_s, "
            f"{scenario.duration_s:g}; only those are measured"
        )
    return rows


def _fill_in(rows: Iterable[TraceRow], scenario: Scenario) -> Iterator[Arrival]:
    for_dags, for_service, for_keys, for_sizes = (
        random.Random(f"{scenario.seed}/{what}") for what in ("dags", "service", "keys", "sizes")
    )
    draw = DISTRIBUTIONS[scenario.service]
    keys = ZipfKeys(scenario.keys, scenario.skew)
    functions = 1 if scenario.call == "one-shot" else scenario.functions
    for row in rows:
        if row.time_s >= scenario.duration_s:
            return
        yield Arrival(
            row.time_s,
            int(for_dags.random() * scenario.dags) if row.dag is None else row.dag,
            keys.draw(scenario.references, for_keys) if row.keys is None else row.keys,
            tuple(
                draw(scenario.service_ms / 1e3, scenario.service_cv, for_service)
                if row.service_s is None
                else row.service_s
                for _ in range(functions)
            ),
            for_sizes.randint(1, scenario.max_cpus) if scenario.max_cpus > 1 else 0,
            int(for_sizes.random() * scenario.max_memory * scenario.node_memory_gb * 1e9),
        )


# --- what is drawn ---


def _lognormal(mean_s: float, variation: float, rng: random.Random) -> float:
    sigma2 = math.log(1 + variation**2)
    return rng.lognormvariate(math.log(mean_s) - sigma2 / 2, math.sqrt(sigma2))


DISTRIBUTIONS: Final[dict[str, Callable[[float, float, random.Random], float]]] = {
    "constant": lambda mean_s, variation, rng: mean_s,
    "exponential": lambda mean_s, variation, rng: rng.expovariate(1 / mean_s),
    "lognormal": _lognormal,
}
"""Functions that draw a run time (s) from its mean (s) and its coefficient of variation."""


RATES: Final = (1, 1, 1, 1, 1, 2, 4, 10, 24, 30, 26, 18, 12, 14, 16, 14, 12, 9, 6, 4, 3, 2, 1, 1)
"""Rates of calls by hour, compared with each other. Most come in the morning."""


class ZipfKeys:
    """Keys of which the k-th most popular one is read in proportion to 1 / k ** skew."""

    def __init__(self, count: int, skew: float) -> None:
        self._sums = list(itertools.accumulate(1 / rank**skew for rank in range(1, count + 1)))

    def draw(self, count: int, rng: random.Random) -> tuple[str, ...]:
        """Draw that many keys. One that is drawn twice is returned once."""
        ranks = rng.choices(range(len(self._sums)), cum_weights=self._sums, k=count)
        return tuple(dict.fromkeys(f"key-{rank}" for rank in ranks))


def times(scenario: Scenario, rng: random.Random) -> Iterator[float]:
    """Return when calls arrive (s), without end."""
    # A Poisson process of any rate is one of rate 1 in which time is measured in expected calls.
    expected = 0.0
    while True:
        expected += 1.0 if scenario.arrivals == "constant" else rng.expovariate(1.0)
        time_s = expected / scenario.rate
        if scenario.arrivals == "bursts":
            time_s = _in_bursts(time_s, scenario)
        elif scenario.arrivals == "day":
            time_s = _in_day(time_s, scenario.duration_s)
        yield time_s


def _in_day(mean_time_s: float, day_s: float) -> float:
    """Map an arrival time at a constant rate to the matching time under the hourly `RATES`."""
    hour_s, left_s = day_s / len(RATES), mean_time_s
    for hour, rate in enumerate(itertools.cycle(RATES)):
        expected_s = hour_s * rate * len(RATES) / sum(RATES)
        if left_s < expected_s:
            return hour_s * (hour + left_s / expected_s)
        left_s -= expected_s
    raise AssertionError("a cycle has no end")


def _in_bursts(mean_time_s: float, scenario: Scenario) -> float:
    """Map an arrival time at a constant rate to the matching time under periodic bursts.

    The same number of calls is expected by both times.
    """
    period_s, length_s, factor = scenario.burst_period_s, scenario.burst_length_s, scenario.burst_factor
    periods, within_s = divmod(mean_time_s, period_s)
    in_burst_s = factor * length_s
    if within_s < in_burst_s:
        return periods * period_s + within_s / factor
    calm_s = period_s - length_s
    return periods * period_s + length_s + (within_s - in_burst_s) * calm_s / (period_s - in_burst_s)
