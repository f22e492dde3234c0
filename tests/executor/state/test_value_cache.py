"""The cache of large values that the executors of a machine share."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import numpy as np
import pytest

from ray_sched.blobs.machine_cache import MachineCache
from ray_sched.blobs.shared_memory import address_path
from ray_sched.core.runs.load import CacheLog
from ray_sched.executor.state.value_cache import CachedValue, ValueCache
from ray_sched.kvs.change_counters import ChangeCounters
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.kvs.transfers import Downloads
from ray_sched.serialization.values import dumps, dumps_for_all
from tests.addresses import module_addresses
from tests.waiting import WAIT_S
from tests.wire.fakes import FakeAnna, Pusher

IP, ELSEWHERE = module_addresses(__name__, 2)
"""An address without change counters, as on another machine."""
LARGE = np.arange(100_000)


class Reader:
    """Reads values as an executor does."""

    def __init__(
        self, kvs: KvsClient, *, changes: str = IP, max_bytes: int = 1 << 30, max_age_s: float = 0
    ) -> None:
        self.log = CacheLog()
        self.files = MachineCache(IP, max_bytes, self.log.evicted)
        self.cache = ValueCache(kvs, self.files, max_age_s, ChangeCounters(changes), self.log)

    def read(self, key: str) -> tuple[Any, bool]:
        """Return the value, and whether the node had it."""
        lattice = self.cache.get_many({key: True})[key]
        assert lattice is not None
        value = self.cache.reveal(lattice, True)
        return value, isinstance(lattice, CachedValue) and not lattice.was_fetched

    def events(self) -> list[tuple[str, str]]:
        names = {(True, True): "cached", (True, False): "fetched", (False, False): "evicted"}
        return [(each.key, names[each.HasField("fetch_us"), each.is_cached]) for each in self.log.events]


@pytest.fixture
def kvs() -> Iterator[KvsClient]:
    store = Store()
    server = KvsServer(IP, store)
    server.start()
    with KvsClient(IP, IP, timeout_s=WAIT_S) as client:
        yield client
    MachineCache(IP, 1).clear()
    server.stop()
    store.close()


@pytest.mark.parametrize("changes", [IP, ELSEWHERE], ids=["here", "elsewhere"])
def test_a_value_is_read_once_for_all_executors_until_it_changes(kvs: KvsClient, changes: str) -> None:
    one, other = Reader(kvs, changes=changes), Reader(kvs, changes=changes)
    kvs.put_bytes("key/1", dumps(LARGE))
    assert [one.read("key/1")[1], one.read("key/1")[1], other.read("key/1")[1]] == [False, True, True]
    for number in range(5):
        kvs.put_bytes("key/1", dumps(LARGE + number))
        for reader in (one, other):
            value, _ = reader.read("key/1")
            assert value[0] == number
            value[0] = -1  # a function may change its own
    assert one.files.names() == ["key/1"]


@pytest.fixture
def parts_sent(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of the parts of large values that the store has sent."""
    sizes, part = [], Downloads.part

    def measured(*args: Any) -> bytes:
        sizes.append(len(content := part(*args)))
        return content

    monkeypatch.setattr(Downloads, "part", measured)
    return sizes


def test_a_hit_on_another_node_does_not_transfer_the_value(kvs: KvsClient, parts_sent: list[int]) -> None:
    reader = Reader(kvs, changes=ELSEWHERE)
    kvs.put_bytes("key", dumps(LARGE))
    assert [reader.read("key")[1] for _ in range(2)] == [False, True]
    assert sum(parts_sent) == len(dumps(LARGE))


@pytest.mark.parametrize("changes", [IP, ELSEWHERE], ids=["here", "elsewhere"])
@pytest.mark.slow
def test_executors_that_need_a_value_at_once_fetch_one_copy(
    kvs: KvsClient, parts_sent: list[int], changes: str
) -> None:
    readers, together = [Reader(kvs, changes=changes) for _ in range(4)], threading.Barrier(4)

    def read(reader: Reader) -> int:
        together.wait(WAIT_S)
        return int(reader.read("key")[0][-1])

    for number in range(2):  # the second time, the node has an outdated copy
        kvs.put_bytes("key", stored := dumps(np.full(5_000_000, number)))
        parts_sent.clear()
        with ThreadPoolExecutor(4) as pool:
            assert [*pool.map(read, readers)] == [number] * 4
        assert sum(parts_sent) == len(stored)
        assert readers[0].read("key")[1]
    assert sum(each.log.counts["cache_misses"] for each in readers) == 2


def test_a_value_that_no_call_has_unpickled_is_cached_all_the_same(
    kvs: KvsClient, parts_sent: list[int]
) -> None:
    kvs.put_bytes("key", dumps(LARGE))
    Reader(kvs).cache.get_many({"key": True})  # its call waits for another key
    reader = Reader(kvs)
    assert [reader.read("key")[1] for _ in range(2)] == [True, True]
    assert sum(parts_sent) == len(dumps(LARGE))


@pytest.mark.parametrize("size", [10, 100_000, 1_000_000])
@pytest.mark.parametrize("changes", [IP, ELSEWHERE], ids=["here", "elsewhere"])
def test_a_key_that_is_deleted_and_written_in_one_tick_has_the_new_value(
    kvs: KvsClient, changes: str, size: int
) -> None:
    readers = Reader(kvs, changes=changes), Reader(kvs, changes=changes)
    for number in range(3):
        kvs.put("key", LWW(7, dumps([number, bytes(size)])))
        assert [reader.read("key")[0][0] for reader in readers] == [number] * 2
        kvs.remove("key")


def test_a_copy_from_another_store_at_the_same_address_is_not_used() -> None:
    for number in range(2):  # as after the restore of a backup
        with closing(Store()) as store, KvsClient(IP, IP, timeout_s=WAIT_S) as kvs:
            store.put("key", LWW(7, dumps(LARGE + number)))
            server = KvsServer(IP, store)
            server.start()
            try:
                assert Reader(kvs).read("key")[0][0] == number
            finally:
                server.stop()
    MachineCache(IP, 1).clear()


def test_the_counters_of_a_killed_store_say_nothing_about_an_anna_at_its_address() -> None:
    program = f"from ray_sched.kvs.change_counters import *; ChangeCounters({ELSEWHERE!r}, is_store=True)"
    subprocess.run([sys.executable, "-c", program], check=True)
    try:
        assert ChangeCounters(ELSEWHERE).count("key") is None
    finally:
        os.unlink(address_path("changes", ELSEWHERE))


def test_a_large_value_in_an_anna_may_have_a_successor_with_the_same_timestamp() -> None:
    with (
        closing(Pusher()) as pusher,
        closing(FakeAnna(ELSEWHERE, pusher)),
        KvsClient(ELSEWHERE, IP, timeout_s=WAIT_S) as kvs,
    ):
        reader, now = Reader(kvs, changes=ELSEWHERE), int(time.time() * 10)
        for number in range(2):
            kvs.put("new", LWW(now + 600, dumps(LARGE + number)))
            assert reader.read("new")[0][0] == number
        kvs.put("old", LWW(now - 600, dumps(LARGE)))
        assert [reader.read("old")[1] for _ in range(2)] == [False, True]
        reader.files.clear()


def test_an_executor_that_caches_an_old_value_late_does_not_replace_the_new_one(kvs: KvsClient) -> None:
    one, slow = Reader(kvs), Reader(kvs)
    kvs.put_bytes("key", dumps(LARGE))
    old = kvs.get("key")
    kvs.put_bytes("key", dumps(LARGE + 1))
    one.read("key")
    slow.cache._keep("key", old)
    assert one.read("key")[0][0] == 1


def test_each_argument_has_memory_of_its_own(kvs: KvsClient) -> None:
    reader = Reader(kvs)
    kvs.put_bytes("key", dumps_for_all(LARGE))
    reader.read("key")
    cached = reader.cache.get_many({"key": True})["key"]
    assert isinstance(cached, CachedValue)
    one, other = cached.load(), cached.load()
    one[0] = -1
    assert other[0] == 0


def test_small_values_are_current(kvs: KvsClient) -> None:
    reader = Reader(kvs)
    for number in range(5):
        kvs.put_bytes("small", dumps(number))
        assert [reader.read("small")[0] for _ in range(2)] == [number] * 2
    kvs.remove("small")
    assert reader.cache.get_many({"small": True}) == {"small": None}


@pytest.mark.parametrize(
    ("changes", "max_age_s"),
    [(IP, 0), (ELSEWHERE, 0), (ELSEWHERE, 600)],
    ids=["here", "elsewhere", "elsewhere-cached"],
)
def test_the_least_recently_used_values_go_first(kvs: KvsClient, changes: str, max_age_s: float) -> None:
    reader = Reader(kvs, changes=changes, max_age_s=max_age_s, max_bytes=2_000_000)  # two of 800,000 bytes
    for key in "abc":
        kvs.put_bytes(key, dumps(LARGE))
    for key in "abac":
        reader.read(key)
    assert reader.files.names() == ["a", "c"]
    assert reader.events() == [("a", "cached"), ("b", "cached"), ("b", "evicted"), ("c", "cached")]
    assert reader.log.counts == {
        "cache_hits": 1,
        "cache_misses": 3,
        "fetched_bytes": 3 * len(dumps(LARGE)),
    }


def test_values_that_are_too_small_or_too_large_are_reported_and_evict_nothing(kvs: KvsClient) -> None:
    reader = Reader(kvs, max_bytes=1_000_000)
    for key, value in {"fits": LARGE, "small": 1, "huge": np.arange(200_000)}.items():
        kvs.put_bytes(key, dumps(value))
        reader.read(key)
    assert reader.events() == [("fits", "cached"), ("small", "fetched"), ("huge", "fetched")]
    assert reader.log.counts["cache_misses"] == 2


def test_an_executor_that_ends_clears_the_cache_for_a_moment_only(kvs: KvsClient) -> None:
    one, ending = Reader(kvs), Reader(kvs)
    kvs.put_bytes("key", dumps(LARGE))
    one.read("key")
    ending.files.clear()
    assert one.files.names() == []
    assert [one.read("key")[1] for _ in range(3)] == [False, True, True]


def test_without_a_cache_each_read_asks_the_store(kvs: KvsClient) -> None:
    reader = Reader(kvs, max_bytes=0)
    kvs.put_bytes("key", dumps(LARGE))
    assert [reader.read("key")[1] for _ in range(2)] == [False, False]


def test_a_cloudburst_store_is_asked_once_per_max_age(kvs: KvsClient) -> None:
    reader = Reader(kvs, changes=ELSEWHERE, max_age_s=600)
    kvs.put_bytes("key", dumps(LARGE))
    reader.read("key")
    kvs.put_bytes("key", dumps(LARGE + 1))
    value, is_cached = reader.read("key")
    assert (value[0], is_cached) == (0, True)
