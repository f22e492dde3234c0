"""Outliers are avoided, and nothing else is. Estimates of the default policy leave no executor idle."""

import functools
import logging
import random
from collections import Counter

import pytest

from ray_sched.cli import group_status
from ray_sched.core.scheduling.health import Outlier
from ray_sched.policy import Policy
from ray_sched.wire import blocks
from tests.core.scheduling.timed import Nodes, ip
from tests.policies import Scripted
from tests.world.messages import arguments, header

pytestmark = pytest.mark.heavy

AT_ONCE_S = 0.0005


class Watched(Nodes):
    """Runs on `broken` executors fail at once. `reported` has all outliers so far."""

    def __init__(self, executors=4, per_node=4, **settings):
        self.broken, self.slow, self.reported = set(), set(), set()
        super().__init__(executors, per_node, **settings)

    @property
    def outliers(self):
        return self.dispatcher.health.outliers()

    def turn(self):
        super().turn()
        self.reported.update(self.outliers)

    def backlog(self, count, **fields):
        first = len(self.started)
        self.submit(header(**fields), *[f"{first} {number}" for number in range(count)])

    def map(self, count, **fields):
        items = blocks.joined([arguments(number).SerializeToString() for number in range(count)])
        self.submit(header(chunk_size=0, **fields), "map", given=items)

    def run(self, run_s=0.1, seconds=100_000):
        """Work off the calls. Return how many each executor has started."""

        def time_on(run, tid):
            return AT_ONCE_S if tid in self.broken else run_s * (10 if tid in self.slow else 1)

        before = len(self.started)
        self.work(seconds, time_on, self.broken.__contains__)
        return Counter(tid for _, tid in self.started[before:])

    def one_at_a_time(self, count, run_s=0.05, gap_s=0.0):
        started = Counter()
        for _ in range(count):
            self.call()
            started += self.run(run_s)
            self.later(gap_s)
        return started


@pytest.mark.parametrize(
    ("run_s", "most"),
    [
        (0.01, 10),
        (0.1, 10),
        (1, 10),
        *[pytest.param(each, 20, marks=pytest.mark.nightly) for each in (60, 600)],
    ],
)
@pytest.mark.parametrize("shape", ["map", "backlog"])
@pytest.mark.slow
def test_an_executor_that_fails_at_once_gets_few_items(shape, run_s, most):
    group = Watched()
    group.broken = {1}
    getattr(group, shape)(200)
    started = group.run(run_s)
    assert started.total() == 200 and started[1] <= most
    assert group.reported == {Outlier("executor", "10.0.0.1:1", "f", "failing")}


@pytest.mark.parametrize("shape", ["map", "backlog"])
@pytest.mark.slow
def test_the_short_time_of_failures_gives_a_broken_executor_no_capacity(shape):
    group = Watched()
    group.broken = {1}
    getattr(group, shape)(200)
    group.table.set_run_time("f", 30)  # as the broken executor reports, before the others have ended a call
    assert group.run()[1] <= 10


@pytest.mark.slow
def test_a_broken_executor_gets_no_further_block_of_short_items():
    group = Watched()
    group.broken = {1}
    group.table.set_run_time("f", 1000)
    group.map(200)
    assert group.run(0.001)[1] <= 50


@pytest.mark.slow
def test_a_broken_node_is_one_outlier():
    group = Watched(16, per_node=8)
    group.broken = {*range(8)}
    group.map(400)
    started = group.run()
    assert sum(started[tid] for tid in group.broken) <= 20
    assert group.reported == {Outlier("node", ip(0), "f", "failing")}


@pytest.mark.slow
def test_two_broken_executors_do_not_make_their_node_an_outlier():
    group = Watched(8)
    group.broken = {0, 1}
    group.map(400)
    started = group.run()
    assert started[0] + started[1] <= 20 and min(started[2], started[3]) > 55
    assert {each.name for each in group.reported} == {"10.0.0.1:0", "10.0.0.1:1"}


@pytest.mark.parametrize("gap_s", [0, pytest.param(60, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("run_s", [0.005, 0.05, 5])
@pytest.mark.slow
def test_an_executor_that_becomes_slow_loses_calls_that_come_one_at_a_time(run_s, gap_s):
    group = Watched()
    group.table.set_run_time("f", min(10**6, round(run_s * 1e6)))
    [favourite] = group.one_at_a_time(5, run_s)
    group.slow = {favourite}
    assert group.one_at_a_time(40, run_s, gap_s)[favourite] <= 10
    group.one_at_a_time(20, run_s, gap_s)
    assert group.outliers == [Outlier("executor", f"10.0.0.1:{favourite}", "f", "slow")]


@pytest.mark.slow
def test_a_slow_executor_still_helps_with_a_long_backlog():
    group = Watched()
    group.slow = {1}
    group.backlog(1000)
    assert group.run()[1] >= 25 and group.reported


@pytest.mark.parametrize("fault", ["broken", "slow"])
@pytest.mark.parametrize("backlog", [False, True])
@pytest.mark.slow
def test_a_recovered_executor_gets_work_within_a_minute(fault, backlog):
    group = Watched()
    [tid] = group.one_at_a_time(3, 0.5)
    getattr(group, fault).add(tid)
    if backlog:
        group.backlog(2400)
    work = (lambda s: group.run(0.5, s)) if backlog else (lambda s: group.one_at_a_time(2 * s, 0.5))
    work(200)
    assert group.outliers
    getattr(group, fault).clear()
    assert work(60)[tid] > 20 and not group.outliers


def test_a_short_function_is_not_watched_for_good_after_a_slow_first_call():
    group = Watched()
    group.one_at_a_time(1, 0.5)
    group.table.set_run_time("f", 1000)
    group.one_at_a_time(1, 0.001)
    assert not group.dispatcher.health._functions


def test_a_suspect_still_runs_other_functions():
    group = Watched()
    group.broken = {1}
    group.backlog(100)
    group.run()
    assert len(group.submit(header("g"), *"abcd")) == 4


@pytest.mark.parametrize("executors", [1, 4])
@pytest.mark.slow
def test_a_function_that_fails_everywhere_is_not_delayed(executors):
    group = Watched(executors)
    group.broken = {*range(executors)}
    began = group.now
    group.backlog(200)
    assert group.run().total() == 200
    assert group.now - began < 1 and not group.reported


@pytest.mark.slow
def test_bad_inputs_do_not_wait_long_for_executors_that_run_something_else():
    group = Watched()
    [free] = {*range(4)} - {*group.tids(group.submit(header("long"), *"abc"))}
    group.backlog(200)
    group.work(10, lambda run, tid: AT_ONCE_S if tid == free else 1000, free.__eq__)
    assert len(group.answers) == 200 and not group.reported


INPUTS = {
    "a tenth is bad": lambda rng, number: None if rng.random() < 0.1 else 0.05,
    "half is bad": lambda rng, number: None if rng.random() < 0.5 else 0.05,
    "most are bad": lambda rng, number: None if rng.random() < 0.9 else 0.05,
    "bad in rows": lambda rng, number: None if number % 200 > 170 else 0.05,
    "exponential times": lambda rng, number: rng.expovariate(10),
    "heavy tail": lambda rng, number: 0.05 * rng.lognormvariate(0, 1.5),
    "two sizes": lambda rng, number: rng.choice([0.01, 0.01, 0.01, 0.5]),
    "growing times": lambda rng, number: 0.01 * 10 ** (number // 300),
}


@pytest.mark.parametrize("per_node", [2, 4])
@pytest.mark.parametrize("inputs", INPUTS)
@pytest.mark.slow
def test_bad_inputs_and_uneven_run_times_make_no_outlier_and_cost_little(inputs, per_node):
    group, rng = Watched(per_node=per_node), random.Random(per_node)
    times_s = [INPUTS[inputs](rng, number) for number in range(900)]
    began = group.now
    group.submit(header(), *map(str, range(900)))
    group.work(
        10_000,
        lambda run, tid: times_s[int(run.id)] or AT_ONCE_S,
        lambda tid: not times_s[int(group.nodes[tid].open[0].id)],
    )
    assert len(group.answers) == 900 and not group.reported
    assert group.now - began <= 1.05 * group.busy_s["f"] / 4 + max(filter(None, times_s))


@pytest.mark.slow
def test_status_metrics_and_one_line_of_the_log_name_an_outlier(caplog):
    group = Watched()
    group.broken = {1}
    group.backlog(400)
    with caplog.at_level(logging.WARNING):
        for _ in range(8):
            group.run(seconds=1)
            group.handler.tick(group.now)
    assert caplog.messages == [
        "executor 10.0.0.1:1 is an outlier: the function f is failing there, but not elsewhere"
    ]
    assert group.handler.outlier_gauges["10.0.0.1:1", "failing"] == 1

    class Asked:
        name = "group"

        def status(self):
            return {"ingress": group.handler.status(group.now)}

    lines = group_status.as_tables(group_status.of_group(Asked())).splitlines()
    assert ["executor", "10.0.0.1:1", "f", "failing"] in [line.split() for line in lines]
    group.broken.clear()
    group.backlog(2000)
    group.run(seconds=40)
    group.handler.tick(group.now)
    assert not any(group.handler.outlier_gauges.values())


def test_a_policy_that_picks_the_least_load_balances_a_backlog(monkeypatch):
    def least_load(call, candidates):
        return min(candidates.all, key=lambda each: each.load_s)

    monkeypatch.setattr(Scripted, "answer", least_load)
    group = Watched(**{"policy.name": "tests.policies:Scripted"})
    group.table.set_run_time("odd", 100_000)
    group.submit(header("odd"), *map(str, range(48)))
    assert max(group.run().values()) <= 13


def test_a_policy_that_ignores_health_gets_its_executor(monkeypatch):
    monkeypatch.setattr(Policy, "place_call", lambda self, call, candidates: candidates.all[1])
    group = Watched()
    group.broken = {1}
    group.backlog(20)
    assert group.run() == {1: 20}


# --- affinity ---


class Models(Watched):
    """960 calls of 10 ms use 24 models. Four executors keep 8 each, and a load takes 0.2 s."""

    def __init__(self, **fields):
        super().__init__()
        self.table.set_run_time("f", 10_000)
        self._caches = [functools.lru_cache(8)(str) for _ in range(4)]
        for number, model in enumerate(random.Random(0).sample([*range(24)] * 40, 960)):
            self.owner.submit(header(affinity=f"{model}", **fields), [f"{model} {number}"], [b""], self.now)
            self.turn()

    @property
    def loads(self):
        return sum(cache.cache_info().misses for cache in self._caches)

    def run_s(self, run, tid):
        if tid in self.broken:
            return AT_ONCE_S
        before = self.loads
        self._caches[tid](run.id.split()[0])
        return 0.01 + 0.2 * (self.loads - before)


@pytest.mark.slow
def test_a_retry_after_a_passing_failure_keeps_its_model():
    group, rng = Models(retries=5), random.Random(1)
    group.work(100, group.run_s, lambda tid: rng.random() < 0.1)
    assert len(group.answers) == 960 and group.loads <= 0.04 * 960 and not group.reported


def test_the_last_attempt_leaves_its_model():
    group = Watched()
    [first] = group.call(affinity="a", retries=1)
    group.end(first)
    assert group.tids(group.later(2)) not in ([], [group.tid(first)])


@pytest.mark.slow
def test_the_models_of_a_broken_executor_move_and_the_others_stay():
    group = Models()
    group.work(1.5, group.run_s)
    group.broken, before = {1}, len(group.started)
    group.work(100, group.run_s, group.broken.__contains__)
    assert len(group.answers) == 960 and group.loads <= 0.1 * 960
    assert sum(tid == 1 for _, tid in group.started[before:]) <= 10


@pytest.mark.parametrize("values", [1, 4])
@pytest.mark.slow
def test_slow_first_calls_are_no_proof_of_a_slow_warm_up(values):
    group = Watched()
    for value in range(values):
        group.call(affinity=f"{value}")
    group.run(60)
    group.backlog(200, affinity="0")
    assert len(group.run(0.1, seconds=3)) == 4
