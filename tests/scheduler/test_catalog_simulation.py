"""Three members change one catalog at random, and agree in the end.

The members are the Scheduler's real parts, on a store in memory. Between any two writes of a member, another
one may act, or the writer may die. No gossip arrives: members only catch up now and then.

Meanwhile clients send calls with a few idempotency keys to the members' real Ingress handlers, which die with
their members. A client follows a refusal to the primary. Each key runs once.
"""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Iterable, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

from ray_sched.cluster.actor_client import ActorClient
from ray_sched.cluster.messages import HandedOverResults, PeerLoad, PinResult
from ray_sched.config import Config
from ray_sched.core.catalog.members import OWN_STORE, Roster
from ray_sched.core.catalog.registry import is_deleted_dag
from ray_sched.errors import RaySchedError, TimedOutError
from ray_sched.kvs.lattices import LWW, Lattice
from ray_sched.kvs.store import Store
from ray_sched.scheduler.catalog import Catalog
from ray_sched.scheduler.catalog_sync import CatalogSync
from ray_sched.scheduler.dag_catalog import DagCatalog
from ray_sched.scheduler.function_catalog import FunctionCatalog
from ray_sched.wire import cloudburst_pb2 as cb
from tests.dags import dag
from tests.world.head import Head

FUNCTIONS, DAGS = "fg", "de"
HOSTS = PRIMARY, _, _ = [f"127.0.61.{number}" for number in (1, 2, 3)]
KEYS = 8


class Killed(BaseException):
    pass


class FakeKvs:
    """The methods of `KvsClient` that the catalog uses."""

    def __init__(self, system: System) -> None:
        self._system, self._store = system, system.store
        self.is_dead = False

    def get(self, key: str) -> Lattice | None:
        stored = self._store.get(key)
        return None if isinstance(stored, LWW) and not stored.value else stored

    def get_many(self, keys: Iterable[str]) -> dict[str, Lattice | None]:
        return {key: self.get(key) for key in keys}

    def get_bytes(self, key: str) -> bytes | None:
        return getattr(self.get(key), "value", None)

    def existing(self, keys: Iterable[str]) -> list[str]:
        return [key for key in keys if self.get(key) is not None]

    def deleted(self, keys: Iterable[str]) -> list[str]:
        return [key for key in keys if key in self._store and is_deleted_dag(self.get_bytes(key) or b"")]

    def last_write(self, key: str, value: bytes) -> LWW:
        return LWW(2, value)

    def put_many(self, lattices: Mapping[str, Lattice], *, replaces: bool = False, links=None) -> None:
        fault = self._system.before_write()
        self.is_dead |= fault == "death"
        if self.is_dead:
            raise Killed
        for key, lattice in lattices.items() if fault != "lost request" else ():
            self._store.put(key, lattice, replaces=replaces)
        if fault:
            raise TimedOutError(fault)

    def put(self, key: str, lattice: Lattice) -> None:
        self.put_many({key: lattice})

    def put_bytes(self, key: str, value: bytes) -> None:
        self.put_many({key: self.last_write(key, value)}, replaces=True)

    def remove(self, key: str) -> None:
        self.put_bytes(key, b"")


class Member:
    def __init__(self, system: System, host: str) -> None:
        config = Config(host=host, join="" if host == PRIMARY else PRIMARY).replace(**{"executor.count": 0})
        kvs: Any = FakeKvs(system)
        self.catalog = Catalog(config, kvs)
        self.functions = FunctionCatalog(config, kvs, self.catalog)
        self.dags = DagCatalog(config, self.catalog, self.functions)
        self.sync = CatalogSync(config, kvs, self.catalog, self.functions, self.dags)
        self.catalog.roster = Roster(frozenset([OWN_STORE, *HOSTS]), is_member=True)
        self.catalog.versions.read()
        self.sync.load()

    def act(self, rng: random.Random) -> None:
        function, name, choice = rng.choice(FUNCTIONS), rng.choice(DAGS), rng.random()
        self.sync.catch_up()
        if choice < 0.3:
            message = cb.Function(name=function, body=rng.randbytes(4), kind=rng.choice(["", "gpu"]))
            self.functions.create_function(message)
        elif choice < 0.4:
            self.functions.remove_function(function)
        elif choice < 0.7:
            self.dags.create_dag(dag(name, function), rng.randint(1, 3), replace=rng.random() < 0.5)
        elif choice < 0.9:
            self.dags.delete_dag(name)

    def view(self) -> object:
        self.sync.catch_up()
        self.dags.follow_owners()
        catalog = self.catalog
        code = self.functions.digests(FUNCTIONS)
        return (
            {**catalog.registry.dags()},
            catalog.functions(),
            code,
            {f: catalog.updates.kinds.get(f) for f in code},
        )


class System:
    def __init__(self, seed: int, folder: Path) -> None:
        self.rng, self.store = random.Random(seed), Store()
        self.has_faults = False
        self._busy: set[str] = set()
        self.members = {host: Member(self, host) for host in HOSTS}
        self.ingresses = {host: _ingress(host, folder / host) for host in HOSTS}
        self.keys_of_calls: dict[str, str] = {}

    def call_with_key(self) -> None:
        id, key = f"call-{len(self.keys_of_calls)}", str(self.rng.randrange(KEYS))
        self.keys_of_calls[id] = key
        options = {"key": key, "detached": self.rng.random() < 0.5}
        try:
            self.ingresses[self.rng.choice(HOSTS)].submit(id, **options)
        except RaySchedError as refusal:
            assert f"only the primary, {PRIMARY}" in str(refusal)
            self.ingresses[PRIMARY].submit(id, **options)
        if (ingress := self.ingresses[self.rng.choice(HOSTS)]).running:
            ingress.finish()

    def keys_that_ran(self) -> list[str]:
        for ingress in self.ingresses.values():
            ingress.finish_all()
        return sorted(self.keys_of_calls[run.id] for each in self.ingresses.values() for run in each.runs)

    def step(self) -> None:
        """Let a member act that is not in the middle of a change."""
        if idle := sorted(self.members.keys() - self._busy):
            host = self.rng.choice(idle)
            self._busy.add(host)
            try:
                with contextlib.suppress(RaySchedError):
                    self.members[host].act(self.rng)
            except Killed:
                self.members[host] = Member(self, host)
                self.ingresses[host].restart_ingress()
            self._busy.remove(host)

    def before_write(self) -> str:
        """Return what goes wrong with a write; "" if nothing."""
        if not self.has_faults:
            return ""
        if self.rng.random() < 0.15:
            self.step()
        return self.rng.choices(["", "death", "lost request", "lost answer"], [94, 2, 2, 2])[0]


def _ingress(host: str, folder: Path) -> Head:
    folder.mkdir()
    return Head(folder).up(is_durable=False, join="" if host == PRIMARY else PRIMARY)


def answer(actor: ActorClient, method: str, *args: Any) -> Future[Any]:
    """Answer for the Policy and the Ingress: all pins succeed, and no DAG has calls."""
    answered: Future[Any] = Future()
    if method == "drained_dags":
        answered.set_result(dict.fromkeys(args[0], HandedOverResults(set(), False, PeerLoad.NONE)))
    else:
        answered.set_result(PinResult(()))
    return answered


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "20"))))
@pytest.mark.slow
def test_the_catalogs_converge_and_no_key_runs_twice(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ActorClient, "ask", answer)
    system = System(seed, tmp_path)
    for _ in range(5):
        system.has_faults = True
        for _ in range(10):
            system.step()
            system.call_with_key()
        system.has_faults = False
        newcomer = Member(system, "127.0.61.4")
        assert [member.view() for member in system.members.values()] == [newcomer.view()] * 3
    assert system.keys_that_ran() == sorted({*system.keys_of_calls.values()})
    for ingress in system.ingresses.values():
        ingress.close()
