"""The Scheduler's nameless releases, and groups that cannot have any."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import ray_sched
from ray_sched.cluster import names
from ray_sched.cluster.messages import ReleaseSupply
from ray_sched.config import Config
from ray_sched.core.catalog.function_settings import FunctionSettings
from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.kvs.lattices import LWW
from ray_sched.scheduler.setups import Setups
from ray_sched.wire.apps_pb2 import DeployedFunction
from tests.actors.in_process import group
from tests.actors.neighbours import HOST, Neighbours, restart_scheduler
from tests.waiting import WAIT_S, eventually

CONFIG = Config().replace(**{"executor.count": 1})
SETTINGS = {"f": FunctionSettings(8, 0.0, 2, "5d41402abc4b2a76")}
READY = ReleaseSupply(1, (DeployedFunction(name="f").SerializeToString(),))


class Store(dict[str, bytes]):
    get_bytes, put_bytes, remove = dict.get, dict.__setitem__, dict.pop

    def put_expiring(self, key, value, ttl_s, needs) -> None:
        self[key] = value

    def get(self, key: str) -> LWW | None:
        return LWW(1, self[key]) if key in self else None


def started(store: Store, published: list[Any], config: Config = CONFIG) -> Setups:
    setups = Setups(config, store, published.append)
    setups.load()
    return setups


def test_a_function_that_an_earlier_version_has_stored_gets_a_release() -> None:
    published = []
    setups = started(Store({"funcs/f": b"code"}), published)
    setups.follow(SETTINGS, {"f": "gpu"})
    wanted = setups.wanted()
    assert [(each.kind, each.least, each.functions) for each in wanted.values()] == [
        ("cpu", 0, ("f",)),
        ("gpu", 2, ("f",)),
    ]
    assert wanted[published[-1]["f"].serving].kind == "gpu"


def test_the_old_code_stays_in_the_store_through_a_restart_until_its_release_has_ended() -> None:
    store, published = Store({"funcs/f": b"old"}), []
    setups = started(store, published)
    setups.follow({"f": FunctionSettings(replicas=1, digest="old")}, {})
    setups.advance({(old := published[-1]["f"].serving): READY})
    store["funcs/f"] = b"new"
    setups = started(store, published)
    setups.follow({"f": FunctionSettings(replicas=1, digest="new")}, {})
    serving, new, _ = published[-1]["f"]
    assert serving == old and setups.is_loading({})
    assert not setups.is_loading({new: ReleaseSupply(error="it crashes")})
    setups.advance({old: READY, new: READY})
    assert old not in setups.wanted() and b"old" in store.values()
    setups.advance({new: READY})
    assert b"old" not in store.values()
    setups.follow({}, {})
    setups.advance({})
    assert setups.is_empty and store.keys() == {"funcs/f", "ray_sched/setups"}


def test_a_group_that_starts_no_executors_makes_no_releases() -> None:
    published = []
    setups = started(Store({"funcs/f": b"code"}), published, CONFIG.replace(**{"executor.count": 0}))
    setups.follow(SETTINGS, {})
    assert not published and not setups.wanted()


def test_in_local_mode_an_ordinary_executor_runs_the_setup_once_for_each_version(tmp_path: Path) -> None:
    config = CONFIG.replace(host=HOST, **{"executor.runtime_dir": str(tmp_path)})
    loads: list[int] = []
    with group(config) as actors, closing(ray_sched.connect(HOST)) as client:
        executor = ExecutorServer(config, 0)
        executor.start()
        try:
            eventually(lambda: not actors[names.POLICY].unknown([(HOST, 0)]), "the group knows its executor")
            for version, name in enumerate([None, "f", "f"]):
                remote = client.function(lambda: loads, name=name, setup=lambda v=version: loads.append(v))
                assert [remote().result(WAIT_S) for _ in range(3)] == [[version]] * 3
        finally:
            executor.stop()


def test_a_restarted_scheduler_never_lacks_the_settings_of_a_function(tmp_path: Path, monkeypatch) -> None:
    with ExitStack() as stack:
        neighbours, followed = Neighbours(stack, tmp_path), []
        neighbours.client.function(abs, name="f", setup=dict, replicas=2, executor="gpu")
        monkeypatch.setattr(Setups, "follow", lambda _, *given: followed.append(given))
        restart_scheduler(neighbours)
        assert followed
        for settings, kinds in followed:
            assert (settings["f"].replicas, kinds) == (2, {"f": "gpu"})
        assert [*map(neighbours.client.stored_kind, "fg")] == ["gpu", None]
