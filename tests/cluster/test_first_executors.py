from __future__ import annotations

from unittest import mock

from ray_sched.cluster import names
from ray_sched.cluster.executors import START_S, Demand, Executors
from ray_sched.cluster.messages import WantedRelease
from ray_sched.cluster.watched_executors import Watched
from ray_sched.config import Config
from ray_sched.ray_access import named_actors
from ray_sched.wire.ports import FIRST_PLACED


def test_a_backlog_leaves_capacity_for_the_first_executor_of_an_app(monkeypatch):
    callbacks = dict.fromkeys(["retire", "on_started", "on_died", "on_supply"], mock.Mock())
    executors = Executors(Config(ray_address="head:6379").replace(**{"executor.count": 0}), **callbacks)
    started = []

    def start(kind, now):
        started.append(kind)
        executors._watched[str(len(started))] = Watched(mock.Mock(), True, kind, now)

    monkeypatch.setattr(executors, "_start", start)
    monkeypatch.setattr("ray_sched.cluster.ray_nodes.to_add", lambda *_: "")
    executors.run_releases({"shop@1": WantedRelease("cpu", 1, None, 600.0)})
    executors.need(Demand(calls={"cpu": 4}))
    for now in 1.0, 2.0:
        executors._scale(now)
    assert sorted(started) == ["cpu", "shop@1"]
    executors._scale(1.0 + START_S)
    assert started.count("cpu") == 4


def test_an_executor_stays_watched_if_another_group_has_one_with_its_number(monkeypatch):
    callbacks = dict.fromkeys(["retire", "on_started", "on_died", "on_supply"], mock.Mock())
    executors = Executors(Config(group="own"), **callbacks)
    role = names.executor_role("", FIRST_PLACED)
    own = executors._watched[named_actors.actor_name("own", role)] = Watched(mock.Mock(), True, "cpu", 0.0)
    monkeypatch.setattr(named_actors, "roles_by_group", lambda: {"own": [role], "other": [role]})
    monkeypatch.setattr(names, "find", mock.Mock())
    monkeypatch.setattr("ray_sched.ray_access.ray_internals.draining_nodes", set)
    monkeypatch.setattr("ray_sched.cluster.ray_nodes.to_add", lambda *_: "")
    executors._look(1.0)
    assert executors._watched.get(named_actors.actor_name("own", role)) is own
