"""The objects that an executor keeps loaded for `copy=False`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from ray_sched.blobs.machine_cache import MachineCache
from ray_sched.executor.state import value_cache
from ray_sched.executor.state.loaded_objects import IDLE_S, MAX_OBJECTS, LoadedObjects
from ray_sched.kvs.change_counters import ChangeCounters
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.objects import set_lattice
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.serialization.values import dumps
from tests.addresses import module_addresses
from tests.waiting import WAIT_S
from tests.wire.fakes import FakeAnna, Pusher

IP, ELSEWHERE = module_addresses(__name__, 2)
"""An address without change counters, as on another machine."""
PADDING = bytes(100_000)


@pytest.fixture
def kvs() -> Iterator[KvsClient]:
    with closing(Store()) as store:
        server = KvsServer(IP, store)
        server.start()
        with KvsClient(IP, IP, timeout_s=WAIT_S) as client:
            yield client
        MachineCache(IP, 1).clear()
        server.stop()


class Program:
    pass


class Loader:
    def __init__(
        self,
        kvs: KvsClient,
        limit: int = 1 << 30,
        changes: str = IP,
        max_bytes: int = 1 << 30,
    ) -> None:
        self.files = MachineCache(IP, max_bytes)
        self.cache = value_cache.ValueCache(kvs, self.files, 0.0, ChangeCounters(changes))
        self.program = Program()
        self.objects = LoadedObjects(self.cache, limit, lambda: self.program)

    def get(self, key: str, copy: bool = False) -> Any:
        stored = self.cache.get_many({key: True})[key]
        assert stored is not None
        return self.objects.get(key, stored, copy=copy)


@pytest.mark.parametrize("size", [0, 10_000, 100_000])
@pytest.mark.parametrize("options", [{}, {"changes": ELSEWHERE}, {"max_bytes": 0}])
def test_an_object_is_loaded_once_for_each_stored_value(kvs: KvsClient, size: int, options: Any) -> None:
    loaders = Loader(kvs, **options), Loader(kvs, **options)
    for number in range(3):
        kvs.put_bytes("key", dumps([number, bytes(size)]))
        for loader in loaders:
            loaded = loader.get("key")
            assert loaded == loader.get("key", copy=True) == [number, bytes(size)]
            assert loader.get("key") is loaded is not loader.get("key", copy=True)


def test_a_set_is_loaded_again_when_it_grows(kvs: KvsClient) -> None:
    loader = Loader(kvs)
    for members in [1], [1, 2]:
        kvs.put("set", set_lattice(members))
        assert loader.get("set") is loader.get("set") == members


def test_a_successor_with_the_same_timestamp_in_an_anna_is_loaded() -> None:
    with (
        closing(Pusher()) as pusher,
        closing(FakeAnna(ELSEWHERE, pusher)),
        KvsClient(ELSEWHERE, IP, timeout_s=WAIT_S) as anna,
    ):
        loaders = [Loader(anna, changes=ELSEWHERE) for _ in range(2)]
        timestamp = int(time.time() * 10) + 6000
        for number, loader in enumerate(loaders):
            anna.put("key", LWW(timestamp, dumps([number, PADDING])))
            assert loader.get("key")[0] == number
        assert loaders[0].get("key") is loaders[0].get("key") == [1, PADDING]
        loaders[0].files.clear()


def test_a_modified_object_reaches_no_copy_and_no_other_program(kvs: KvsClient) -> None:
    loader = Loader(kvs)
    kvs.put_bytes("key", dumps([PADDING]))
    loader.get("key").append("changed")
    loader.files.clear()
    loader.get("key").append("changed")
    assert loader.get("key", copy=True) == [PADDING]
    loader.program = Program()
    assert loader.get("key") == [PADDING]


def test_the_least_recently_used_and_idle_objects_are_freed(kvs: KvsClient) -> None:
    loader = Loader(kvs, limit=250_000)
    for key in "abc":
        kvs.put_bytes(key, dumps([PADDING]))
    loaded = {key: loader.get(key) for key in "abac"}
    loader.objects.expire(time.monotonic())
    assert loader.get("a") is loaded["a"]
    assert loader.get("b") is not loaded["b"]
    loader.objects.expire(time.monotonic() + IDLE_S + 1)
    assert loader.get("a") is not loaded["a"]


@pytest.mark.parametrize(("limit", "kept"), [(0, 1), (1 << 30, MAX_OBJECTS)])
def test_the_number_of_objects_is_bounded(kvs: KvsClient, limit: int, kept: int) -> None:
    loader, loaded = Loader(kvs, limit), []
    for key in map(str, range(kept + 1)):
        kvs.put_bytes(key, dumps([]))
        loaded.append(loader.get(key))
    assert loader.get("1") is loaded[1]
    assert loader.get("0") is not loaded[0]
