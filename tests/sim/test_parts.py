"""The parts of a simulation."""

from __future__ import annotations

import itertools
import math
import random
import statistics
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ray_sched.core.runs.load import CacheLog
from ray_sched.errors import ConfigError
from ray_sched.sim.clock import Clock
from ray_sched.sim.scenario import Scenario
from ray_sched.sim.simulated_executor import Cache
from ray_sched.sim.traces import TraceRow, read_trace
from ray_sched.sim.traffic import DISTRIBUTIONS, ZipfKeys, arrivals, times


def test_events_happen_in_order() -> None:
    clock, seen = Clock(), []

    def note(name: str) -> None:
        seen.append((clock.now, name))
        if name == "b":
            clock.at(0.5, note, "late")

    for when, name in [(2.0, "c"), (1.0, "a"), (1.0, "b"), (9.0, "never")]:
        clock.at(when, note, name)
    clock.every(2.0, 1.5, lambda: note("period"))
    clock.run(5.0)
    assert seen == [(1.0, "a"), (1.0, "b"), (1.0, "late"), (1.5, "period"), (2.0, "c"), (3.5, "period")]
    assert clock.now == 5.0


@given(st.integers(0, 5), st.lists(st.sampled_from("abcdefgh")))
def test_a_cache_keeps_the_keys_that_were_read_last(capacity: int, reads: list[str]) -> None:
    cache, log = Cache(capacity), CacheLog()
    for number, key in enumerate(reads):
        cached = list(dict.fromkeys(reversed(reads[:number])))[:capacity]
        assert cache.read([key]) == ([] if key in cached else [key])
        if key not in cached:
            cache.add(key, 0.1, log)
        reported = {event.key: event.is_cached for event in log.events}
        assert {name for name in reported if reported[name]} == set(cache.keys())


@pytest.mark.parametrize("skew", [0.0, 1.0])
def test_popular_keys_are_read_more_often(skew: float) -> None:
    rng, keys = random.Random(7), ZipfKeys(20, skew)
    draws = [keys.draw(1, rng)[0] for _ in range(20_000)]
    total = sum(1 / rank**skew for rank in range(1, 21))
    for rank in (1, 2, 10):
        assert draws.count(f"key-{rank - 1}") / 20_000 == pytest.approx(1 / rank**skew / total, rel=0.1)
    assert len(set(keys.draw(100, rng))) == len(keys.draw(100, rng)) <= 20


@pytest.mark.parametrize(("name", "deviation"), [("constant", 0.0), ("exponential", 2.0), ("lognormal", 1.0)])
def test_run_times_have_the_given_mean_and_deviation(name: str, deviation: float) -> None:
    rng = random.Random(3)
    drawn = [DISTRIBUTIONS[name](2.0, 0.5, rng) for _ in range(20_000)]
    assert statistics.fmean(drawn) == pytest.approx(2.0, rel=0.03)
    assert statistics.pstdev(drawn) == pytest.approx(deviation, rel=0.05)


def arrived(until_s: float, **fields: Any) -> list[float]:
    scenario = Scenario(**fields)
    return list(itertools.takewhile(lambda t: t < until_s, times(scenario, random.Random(1))))


def test_constant_and_random_arrivals() -> None:
    assert arrived(1.1, arrivals="constant", rate_per_s=4.0) == [0.25, 0.5, 0.75, 1.0]
    poisson = arrived(200.0, rate_per_s=100.0)
    gaps = [b - a for a, b in itertools.pairwise(poisson)]
    assert len(poisson) == pytest.approx(20_000, rel=0.03)
    assert sum(gap > 0.01 for gap in gaps) / len(gaps) == pytest.approx(math.exp(-1), rel=0.03)


@pytest.mark.parametrize(("factor", "share"), [(3.0, 0.6), (5.0, 1.0)])
def test_bursts_do_not_change_the_mean_rate(factor: float, share: float) -> None:
    times = arrived(200.0, arrivals="bursts", rate_per_s=100.0, burst_factor=factor)
    in_bursts = sum(time % 10.0 <= 2.0 for time in times)
    assert len(times) == pytest.approx(20_000, rel=0.03)
    assert in_bursts == pytest.approx(share * len(times), rel=0.03)


def test_the_rate_follows_from_the_load() -> None:
    assert Scenario(executors=10, load=0.5, service_ms=100, functions=2).rate == pytest.approx(25.0)
    assert Scenario(executors=10, load=0.5, service_ms=100, functions=2, call="one-shot").rate == 50.0
    assert Scenario(load=0.5, rate_per_s=7.0).rate == 7.0


@pytest.fixture
def trace(tmp_path: Path) -> Path:
    return tmp_path / "trace.csv"


def test_a_trace_gives_times_dags_keys_and_run_times(trace: Path) -> None:
    trace.write_text("time_s,dag,keys,service_ms\n0.5,1,a b a,20\n0.75,0,,30.5\n")
    scenario = Scenario(trace=str(trace), dags=2, functions=2, warm_up_s=0)
    given = [(a.time_s, a.dag, a.keys, a.service_s) for a in arrivals(scenario)]
    assert given == [(0.5, 1, ("a", "b"), (0.02, 0.02)), (0.75, 0, (), (0.0305, 0.0305))]


def test_missing_cells_of_a_trace_are_drawn(trace: Path) -> None:
    trace.write_text("dag, time_s\n,1\n,1\n,100\n")
    scenario = Scenario(trace=str(trace), references=2, service="constant", service_ms=5, warm_up_s=0)
    given = list(arrivals(scenario))
    assert [a.time_s for a in given] == [1.0, 1.0]  # the last one is after duration_s
    assert all(a.dag == 0 and a.service_s == (0.005,) and 1 <= len(a.keys) <= 2 for a in given)


TABLE = "time_s,dag,keys,service_ms\n0.5,1,kéy b,1200.5\n12,0,,30\n"


@pytest.mark.parametrize(
    "text",
    [
        TABLE,
        TABLE.replace(",", ";"),
        TABLE.replace(",", ";").replace(".", ","),
        TABLE.replace(",", "\t"),
        TABLE.replace("\n", "\r\n"),
        TABLE.replace("\n", ",\n") + ",,,,\n \n",
        TABLE.replace("time_s", "Time (s)").replace("service_ms", "Service_ms"),
        TABLE.replace("1,k", "1.0,k"),
        "sep=,\nRecorded calls\n\n" + TABLE,
        "service_ms,user,keys,time_s,dag\n30,u1,,12,0\n1200.5,u2,kéy b,0.5,1\n",
    ],
)
def test_traces_are_read_as_programs_and_spreadsheets_save_them(trace: Path, text: str) -> None:
    for number, encoding in enumerate(("utf-8", "utf-8-sig", "utf-16")):
        file = trace.with_name(f"{number}.csv")
        file.write_bytes(text.encode(encoding))
        assert read_trace(str(file), 2) == (
            TraceRow(0.5, 1, ("kéy", "b"), 1.2005),
            TraceRow(12, 0, (), 0.03),
        )


def test_columns_that_are_not_read_are_named(trace: Path, caplog: pytest.LogCaptureFixture) -> None:
    trace.write_text("time_s,run_ms\n1,2\n")
    read_trace(str(trace), 1)
    assert caplog.messages == [f"{trace}: only time_s, dag, keys, service_ms are read, not run_ms"]


def test_a_trace_with_unix_timestamps_begins_with_its_first_call(trace: Path) -> None:
    trace.write_text("time_s\n1766548800.25\n1766548802.75\n1766548900\n")
    assert [a.time_s for a in arrivals(Scenario(trace=str(trace), warm_up_s=1))] == [0.0, 2.5]


def test_a_trace_without_calls_that_count_is_refused(trace: Path) -> None:
    trace.write_text("time_s\n1\n100\n")
    with pytest.raises(ConfigError, match="no call arrives between warm_up_s, 10, and duration_s, 60"):
        arrivals(Scenario(trace=str(trace)))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (
            "",
            "the header row is missing: expected time_s (the time of a call in seconds), "
            "and optionally dag, keys",
        ),
        ("time\n1\n", "the header row is missing"),
        ("time_s,Time (s)\n1,2\n", "line 1: two columns have the name time_s"),
        ("time_s\n", "there are no calls below the header row"),
        ("time_s\n1\nsoon\n", "line 3: time_s must be a number >= 0, got 'soon'"),
        ("Calls\n\ntime_s\nnan\n", "line 4: time_s must be a number >= 0, got 'nan'"),
        ("time_s,dag\n1,3\n", "line 2: dag must be an integer below --dags (3), got 3"),
        ("time_s,dag\n1,0.5\n", "line 2: dag must be an integer below --dags (3), got 0.5"),
        ("time_s,service_ms\n1,inf\n", "line 2: service_ms must be a number >= 0, got 'inf'"),
        ("time_s,dag\n1\n", "line 2: the numbers of cells (1) and columns (2) differ"),
        ("time_s\n1,2\n", "line 2: the numbers of cells (2) and columns (1) differ"),
        ('time_s,service_ms\n1,"1,200"\n', "line 2: service_ms must be a number >= 0, got '1,200'"),
        ("time_s;service_ms\n0,5;1.200\n", "no thousands separator"),
        ("time_s\n\xff\n", "cannot be read as text: save it as UTF-8"),
    ],
)
def test_errors_in_traces(trace: Path, text: str, words: str) -> None:
    trace.write_text(text, encoding="latin-1")
    with pytest.raises(ConfigError) as caught:
        read_trace(str(trace), 3)
    assert str(caught.value).startswith(str(trace)) and words in str(caught.value)


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"warm_up_s": 60.0}, "warm_up_s must be less than duration_s (60), got 60.0"),
        ({"schedulers": 11}, "schedulers must be at most one for each of the 10 nodes, got 11"),
        ({"replicas": 31}, "replicas must be at most executors (30), got 31"),
        ({"arrivals": "bursts", "burst_length_s": 10.0}, "burst_length_s must be less than burst_period_s"),
        ({"arrivals": "bursts", "burst_factor": 6.0}, "at most burst_period_s / burst_length_s (5)"),
        ({"mode": "cluster", "dags": 2, "functions": 3, "replicas": 6}, "executors must be at least 36"),
    ],
)
def test_fields_that_contradict_each_other_are_refused(fields: dict[str, object], words: str) -> None:
    with pytest.raises(ConfigError) as caught:
        Scenario(**fields).check()
    assert words in str(caught.value)


@given(
    st.sampled_from(["local", "cluster"]),
    st.integers(1, 40),
    st.integers(1, 3),
    st.integers(1, 3),
    st.integers(0, 10),
)
def test_each_function_has_the_given_number_of_holders(
    mode: str, executors: int, dags: int, functions: int, replicas: int
) -> None:
    scenario = Scenario(mode=mode, executors=executors, dags=dags, functions=functions, replicas=replicas)
    try:
        scenario.check()
    except ConfigError:
        return
    holders = scenario.holders()
    assert all(set(numbers) <= set(range(executors)) for numbers in holders.values())
    counts = [len(set(holders[name])) for chain in scenario.function_names for name in chain]
    if replicas or mode == "local":
        assert counts == [replicas or executors] * len(counts)
    else:
        assert sum(counts) == executors and max(counts) - min(counts) <= 1
    if mode == "cluster":
        held = [number for numbers in holders.values() for number in numbers]
        assert len(held) == len(set(held)), "an executor holds one function"
