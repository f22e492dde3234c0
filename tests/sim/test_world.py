"""Whole simulations, compared with queueing theory and with each other."""

from __future__ import annotations

import math
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_sched.config import Config
from ray_sched.sim.outcome import SimulationResult
from ray_sched.sim.scenario import Scenario
from ray_sched.sim.world import simulate

NO_PERIODS = {"constants.status_period_s": 1e4, "scheduler.executor_timeout_s": 1e6}


def run(policy: str, config: dict[str, Any] | None = None, **scenario: Any) -> SimulationResult:
    config = {"policy.name": policy, **(config or {})}
    return simulate(Scenario(**scenario), Config().replace(**config))


# --- queueing theory ---


@pytest.mark.parametrize("call", ["one-shot", "dag"])
@pytest.mark.nightly
def test_executors_that_report_their_load_share_one_queue(call: str) -> None:
    """The mean time in an M/M/c queue follows from Erlang's formula for the probability to wait."""
    servers, load = 4, 0.7
    offered = servers * load
    waits = offered**servers / math.factorial(servers) / (1 - load)
    waits /= waits + sum(offered**n / math.factorial(n) for n in range(servers))
    outcome = run(
        "locality", executors=servers, load=load, call=call, service_ms=50, network_ms=0, duration_s=120
    )
    assert outcome.refused == 0
    assert outcome.mean_s == pytest.approx(0.05 * (1 + waits / (servers * (1 - load))), rel=0.1)


def test_all_costs_add_to_the_latency() -> None:
    outcome = run(
        "round-robin", executors=3, functions=3, mode="cluster", arrivals="constant", rate_per_s=1,
        service="constant", service_ms=10, network_ms=2, overhead_ms=1, references=3, skew=0, cache_keys=0,
        miss_ms=5, call_cost_us=4000, function_cost_us=1000, duration_s=20,
    )  # fmt: skip
    # One executor runs the whole chain: four messages, three runs, and three misses in the first run.
    scheduler_s = 0.004 + 3 * 0.001
    assert outcome.latencies_s[-1] == pytest.approx(4 * 0.002 + 3 * 0.011 + 3 * 0.005 + scheduler_s)
    assert outcome.hit_rate == 0


@pytest.mark.parametrize(
    ("size", "must_wait"), [({}, False), ({"max_cpus": 2}, True), ({"max_memory": 1.0}, True)]
)
@pytest.mark.slow
def test_drawn_sizes_overload_a_node_that_suffices_without_them(
    size: dict[str, Any], must_wait: bool
) -> None:
    outcome = run(
        "locality", executors=2, per_node=2, call="one-shot", arrivals="constant", rate_per_s=19,
        service="constant", service_ms=100, duration_s=20, **size,
    )  # fmt: skip
    assert outcome.refused == 0
    assert (outcome.mean_s > 0.2) == must_wait


# --- policies and settings ---


@pytest.mark.slow
def test_locality_uses_the_caches() -> None:
    scenario: dict[str, Any] = {
        "load": 0.2, "references": 1, "keys": 500, "cache_keys": 50, "duration_s": 20,
    }  # fmt: skip
    chance, locality = run("random", **scenario), run("locality", **scenario)
    assert locality.hit_rate > chance.hit_rate + 0.1
    assert locality.utilization < chance.utilization


@pytest.mark.slow
def test_cloudburst_executors_get_the_next_one_shot_call_after_their_status() -> None:
    outcome = run(
        "random", NO_PERIODS, executors=4, reports="original", call="one-shot", mode="cluster", load=3,
        service="constant", duration_s=20,
    )  # fmt: skip
    assert outcome.refused == 0
    assert outcome.utilization > 0.8


@pytest.mark.slow
def test_a_group_learns_by_gossip_which_executors_hold_a_function() -> None:
    # Three executors hold the function. They report to the first group, where the DAG was created.
    scenario: dict[str, Any] = {
        "executors": 12, "reports": "original", "mode": "cluster", "replicas": 3, "schedulers": 4,
        "rate_per_s": 10, "duration_s": 20,
    }  # fmt: skip
    assert run("random", **scenario).refused == 0
    no_gossip = {"gossip.period_s": 1e6, "scheduler.executor_timeout_s": 6.0}
    assert run("random", no_gossip, **scenario).refused_share > 0.3
    assert run("random", no_gossip, **scenario, statuses="all").refused == 0


@settings(max_examples=15)
@given(
    st.builds(
        Scenario,
        executors=st.integers(4, 12),
        per_node=st.integers(1, 3),
        mode=st.sampled_from(["local", "cluster"]),
        schedulers=st.integers(1, 2),
        statuses=st.sampled_from(["own", "all"]),
        call=st.sampled_from(["dag", "one-shot"]),
        dags=st.integers(1, 2),
        functions=st.integers(1, 2),
        replicas=st.integers(0, 1),
        arrivals=st.sampled_from(["poisson", "constant", "bursts"]),
        load=st.floats(0.05, 3.0),
        service=st.sampled_from(["constant", "exponential", "lognormal"]),
        references=st.integers(0, 2),
        cache_keys=st.integers(0, 20),
        call_cost_us=st.floats(0, 20_000),
        duration_s=st.just(6.0),
        warm_up_s=st.floats(0, 5),
        drain_s=st.sampled_from([0.0, 5.0]),
        seed=st.integers(0, 1000),
    ),
    st.sampled_from(["random", "round-robin", "locality"]),
)
@pytest.mark.slow
def test_each_call_is_completed_refused_or_in_flight(scenario: Scenario, policy: str) -> None:
    config = Config().replace(**{"policy.name": policy, "policy.max_recent_calls": 50})
    outcome = simulate(scenario, config)
    assert outcome.all_arrivals == outcome.all_completed + outcome.all_refused + outcome.all_in_flight
    assert outcome.arrivals >= outcome.completed + outcome.refused
    assert all(latency >= 0 for latency in outcome.latencies_s)
    assert all(-1e-9 <= share <= 1 + 1e-9 for share in outcome.utilizations)
