"""Kinds take turns on a node that is too small for all. Only Ray and the executors are fake."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import Future
from unittest import mock

import pytest

from ray_sched.cluster import ray_nodes
from ray_sched.cluster.executors import Demand, Executors
from ray_sched.cluster.messages import ExecutorInfo
from ray_sched.cluster.watched_executors import Watched
from ray_sched.config import Config, KindConfig
from ray_sched.core.executors.availability import YIELD_S
from ray_sched.core.scheduling.scaling import needed_by_calls
from tests.world.working import WorkingGroup

CPUS = 4
START_S = 2.0


class Cluster(WorkingGroup):
    """One node. Ray places the waiting actors that fit, the oldest first."""

    def __init__(self, monkeypatch, large=CPUS, **settings):
        settings = {"executor.kinds": {"large": KindConfig(num_cpus=large)}, **settings}
        super().__init__((), **settings)
        self.held_s = Counter()
        self._placed_at = {}
        config = Config(ray_address="head:6379").replace(**{"executor.count": 0, **settings})
        ignored = dict.fromkeys(["on_started", "on_died", "on_supply"], mock.Mock())
        self.policy = Executors(config, retire=self._retire, **ignored)
        node = {"NodeID": "node", "Labels": {}, "Resources": {"CPU": CPUS}}
        monkeypatch.setattr(ray_nodes, "living_nodes", lambda: [node])
        monkeypatch.setattr(self.policy, "_start", self._start_actor)
        monkeypatch.setattr(self.policy, "_kill", self._remove)
        for kind, state in self.policy._kinds.items():
            state.to_add = self.table.to_add[kind] = ""
        self.on_heartbeat = self._step

    def _start_actor(self, kind, now):
        self.policy._watched[str(next(self._numbers))] = Watched(mock.Mock(), True, kind, now)

    def _remove(self, name):
        del self.policy._watched[name]
        self._placed_at.pop(name, None)
        if self.workers.pop(int(name), None):
            self.table.remove(self.nodes.pop(int(name)).status.address)

    def _retire(self, address, yields):
        answer = Future()
        answer.set_result(self.handler.executors.retire(address, self.now, yields=yields))
        return answer

    def _step(self):
        policy, watched = self.policy, self.policy._watched
        self.table.age(self.now)
        self.held_s.update(dict.fromkeys({each.kind for each in watched.values() if each.info}, 0.5))
        policy.need(Demand(needed_by_calls(self.dispatcher.waiting, self.table, {}, self.now)))
        policy._scale(self.now)
        while not policy._calls.empty():
            policy._calls.get()()
        for name in [name for name, each in watched.items() if each.is_leaving]:
            self._remove(name)
        for name, each in watched.items():
            cpus = [
                policy._kinds[watched[other].kind].settings.num_cpus for other in {*self._placed_at, name}
            ]
            if sum(cpus) <= CPUS and self.now >= self._placed_at.setdefault(name, self.now) + START_S:
                self._begin(name, each)

    def _begin(self, name, watched):
        if watched.info is None:
            tid = int(name)
            watched.address = "10.0.0.1", tid
            watched.info = ExecutorInfo(watched.address, "node", 1, watched.kind, 0.0)
            self.add_worker(tid, watched.kind)

    def backlog(self, name, count, **fields):
        for _ in range(count):
            self.start("p", name, **fields)


@pytest.mark.parametrize("backlog", ["small", "outer"])
@pytest.mark.parametrize("large, settings", [(CPUS, {}), (2, {}), (1, {"executor.max_count": 3})])
@pytest.mark.slow
def test_a_call_of_a_large_kind_starts_beside_the_backlog_of_a_small_one(
    monkeypatch, backlog, large, settings
):
    group = Cluster(monkeypatch, large, **settings)
    group.define("small", 1.0)
    group.define("outer", 0.5, inner="small", items=2)
    group.backlog(backlog, 200)
    group.work(20)
    came_at, id = group.now, group.start("q", "small", kind="large")
    group.work(25, until=lambda: id in group.started_at)
    assert group.started_at[id] - came_at <= 25
    assert sum(node.status.kind == "cpu" for node in group.nodes.values()) >= min(2, CPUS - large)
    group.work(1000, until=group.is_done)
    assert group.is_done()


@pytest.mark.slow
def test_a_kind_with_long_calls_gets_no_more_time_than_one_with_short_calls(monkeypatch):
    group = Cluster(monkeypatch)
    group.define("short", 5.0)
    group.define("long", 50.0)
    group.backlog("short", 300)
    group.backlog("long", 10, kind="large")
    group.work(500)
    assert group.held_s["cpu"] == pytest.approx(group.held_s["large"], rel=0.25)


@pytest.mark.slow
def test_a_call_that_does_not_end_leaves_the_others_half_of_the_time(monkeypatch):
    group = Cluster(monkeypatch)
    group.define("endless", 1e6)
    group.define("f", 2.0)
    group.start("e", "endless")
    group.backlog("f", 1000)
    group.work(10)
    group.start("q", "f", kind="large")
    group.work(380)
    assert group.used_s["p"] > 0.45 * 3 * 390


@pytest.mark.slow
def test_no_executor_leaves_in_vain(monkeypatch):
    group = Cluster(monkeypatch, **{"executor.min_count": 1})
    group.define("f", 1.0)
    group.backlog("f", 400)
    group.work(10)
    before = {*group.workers}
    group.start("q", "f", kind="large")
    group.work(60)
    assert {*group.workers} == before


def test_an_executor_that_is_no_longer_asked_to_yield_takes_calls_again():
    group = WorkingGroup(["cpu"])
    group.on_heartbeat = lambda: group.table.age(group.now)
    group.define("f", 1.0)
    _, second = group.start("p", "f"), group.start("p", "f")
    group.work(0.1)
    assert not group.handler.executors.retire(("10.0.0.1", 0), group.now, yields=True)
    group.work(YIELD_S - 1)
    assert second not in group.started_at
    group.work(2)
    assert second in group.started_at
