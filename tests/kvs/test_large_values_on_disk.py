"""Large values are only in the store's file."""

from __future__ import annotations

import os
import sqlite3
import tracemalloc
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psutil
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.core.calls.destination import GIVEN
from ray_sched.errors import BadMessageError, KvsError, StoreFullError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.exchange import LeftOut
from ray_sched.kvs.lattices import LWW, SetLattice
from ray_sched.kvs.store import Store
from ray_sched.kvs.store_file import DiskFullError, StoreFile
from ray_sched.kvs.transfers import Downloads, Uploads
from ray_sched.kvs.value_parts import MAX_PARTS, PART_BYTES, LargeLWW, NoTransferError
from ray_sched.wire import anna_pb2 as anna
from tests.waiting import WAIT_S

from .conftest import read, serve

MB = 1 << 20
LARGE = os.urandom(2 * PART_BYTES + 7)
AT_ONE = LWW(1, b"").serialize()


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "store.db")


@pytest.fixture
def store(path: str) -> Iterator[Store]:
    with closing(Store(path, max_bytes=MB)) as store:
        yield store


def swept_parts(store: Store) -> int:
    """Return how many parts the file has after a complete sweep."""
    while store.sweep():
        pass
    with closing(sqlite3.connect(store.path)) as file:
        return int(file.execute("SELECT count(*) FROM large").fetchone()[0])


def bytes_read() -> int:
    return int(psutil.Process().io_counters().read_chars)


def fail(*arguments: object) -> None:
    raise KvsError("the disk has failed")


@pytest.mark.parametrize("size", [LARGE_BYTES, 500_000, 5_000_000])
def test_they_take_no_memory_and_are_not_read_at_the_start(path: str, size: int) -> None:
    keys = [f"{GIVEN}{number}" for number in range(20 * MB // size)]
    tracemalloc.start()
    try:
        with closing(Store(path, max_bytes=MB)) as store:
            for key in keys:
                store.put(key, LWW(1, key.encode().ljust(size)))
            assert tracemalloc.get_traced_memory()[0] < MB
            counted = store.bytes
    finally:
        tracemalloc.stop()
    before = bytes_read()
    with closing(Store(path, max_bytes=MB)) as store:
        assert bytes_read() - before < MB
        assert store.bytes == counted
        assert all(store.get(key) == LWW(1, key.encode().ljust(size)) for key in keys)


def test_a_transfer_holds_only_the_part_that_is_under_way(store: Store) -> None:
    uploads, downloads, count = Uploads(store), Downloads(store.large), 80
    tracemalloc.start()
    try:
        for _ in range(2):  # the second value is compared with the first
            for part in range(count):
                with store.batch():
                    uploads.add("t", "k", part, bytes([part]) * PART_BYTES)
            with store.batch():
                store.put("k", uploads.finish("t", "k", count, anna.LWW, AT_ONE))
        value = store.get("k")
        assert isinstance(value, LargeLWW) and value.timestamp == 1
        id = downloads.add_stored(value.stored)
        assert all(downloads.part(id, part) == bytes([part]) * PART_BYTES for part in range(count))
        assert tracemalloc.get_traced_memory()[1] < 2 * MB
    finally:
        tracemalloc.stop()


def test_the_limit_holds_for_what_is_in_memory(ip: str, stack: ExitStack, path: str) -> None:
    serve(ip, stack, stack.enter_context(closing(Store(path, max_bytes=MB))))
    client = stack.enter_context(KvsClient(ip, ip, timeout_s=WAIT_S))
    client.put_bytes("large", bytes(2 * MB))
    with pytest.raises(KvsError, match="the key-value store is full"):
        client.put("set", SetLattice(frozenset([bytes(2 * MB)])))
    with pytest.raises(KvsError, match="the key-value store is full"):
        for number in range(20):
            client.put_bytes(str(number), bytes(LARGE_BYTES - 1))
    assert client.get_bytes("large") == bytes(2 * MB)


def test_they_count_in_a_temporary_file(path: str) -> None:
    with closing(Store(path, scratch=True, max_bytes=MB)) as store:
        store.put("k", LWW(1, LARGE))
        with pytest.raises(StoreFullError):
            store.put("l", LWW(1, LARGE))
        assert swept_parts(store) == 3


def test_asking_whether_a_key_exists_reads_nothing(
    ip: str, stack: ExitStack, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = stack.enter_context(closing(Store(path)))
    values = {"small": b"x", "one part": bytes(LARGE_BYTES), "parts": LARGE, "deleted": b""}
    for key, value in values.items():
        store.put(key, LWW(1, value))
    store.put("set", SetLattice(frozenset()))
    monkeypatch.setattr(StoreFile, "read_part", fail)
    monkeypatch.setattr(Downloads, "add_stored", fail)
    serve(ip, stack, store)
    client = stack.enter_context(KvsClient(ip, ip, timeout_s=WAIT_S))
    assert {*client.existing([*values, "set", "missing"])} == {"small", "one part", "parts", "set"}
    left_out = client.get_changed({"parts": 0}, max_bytes=1)["parts"]
    assert client.get_changed({"parts": left_out.version}) == {"parts": LeftOut(left_out.version, len(LARGE))}


def test_a_reader_keeps_its_value_until_the_last_part(store: Store) -> None:
    store.put("k", LWW(1, LARGE))
    value, downloads = store.get("k"), Downloads(store.large)
    assert isinstance(value, LargeLWW)
    readers = [downloads.add_stored(value.stored) for _ in range(2)]
    store.put("k", LWW(2, b"small"))
    for id in readers:
        assert swept_parts(store) == 3
        assert b"".join(downloads.part(id, part) for part in range(3)) == LARGE
    assert swept_parts(store) == 0
    with pytest.raises(NoTransferError):
        downloads.part(readers[0], 2)


def test_a_full_disk_takes_the_space_of_removed_values_that_are_being_read(store: Store) -> None:
    store.put("k", LWW(1, LARGE))
    value, downloads = store.get("k"), Downloads(store.large)
    assert isinstance(value, LargeLWW) and store._file is not None
    id = downloads.add_stored(value.stored)
    store._file._connection.execute("PRAGMA max_page_count=1")  # the file cannot grow
    with pytest.raises(DiskFullError):
        store.put("l", LWW(1, LARGE))
    assert store.keys() == ["k"] and store.get("k") == LWW(1, LARGE)
    store.remove("k")
    store.put("l", LWW(1, LARGE[::-1]))
    assert store.get("l") == LWW(1, LARGE[::-1])
    with pytest.raises(NoTransferError):
        downloads.part(id, 0)


def test_a_part_cannot_reach_into_another_value(store: Store) -> None:
    uploads = Uploads(store)
    with store.batch():
        uploads.add("t", "k", 0, b"x")
    store.put("next", LWW(1, LARGE))
    with store.batch(), pytest.raises(BadMessageError, match=r"must have at most .* parts"):
        uploads.add("t", "k", MAX_PARTS, b"x")
    assert store.get("next") == LWW(1, LARGE)


def test_a_sweep_that_fails_is_repeated(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    store.put("k", LWW(1, LARGE * 10))
    store.remove("k")
    with monkeypatch.context() as patch, pytest.raises(KvsError, match="has failed"):
        patch.setattr(StoreFile, "commit", fail)
        store.sweep()
    assert swept_parts(store) == 0


@pytest.mark.parametrize("restarts", [False, True])
def test_an_upload_with_gaps_leaves_nothing(store: Store, stack: ExitStack, restarts: bool) -> None:
    uploads = Uploads(store)
    with store.batch():
        for part in (1, 5, MAX_PARTS - 1):
            uploads.add("t", "k", part, b"x")
    if restarts:
        store.close()
        store = stack.enter_context(closing(Store(store.path)))
    else:
        uploads.drop("t")
    assert not store.sweep() and swept_parts(store) == 0


def test_an_upload_goes_on_after_a_batch_that_fails(store: Store) -> None:
    uploads = Uploads(store)
    with store.batch():
        uploads.add("t", "k", 0, b"first, ")
    with pytest.raises(KvsError, match="has failed"), store.batch():
        uploads.add("t", "k", 1, b"lost")
        store.put("k", uploads.finish("t", "k", 2, anna.LWW, AT_ONE))
        fail()
    assert swept_parts(store) == 1
    with store.batch():
        with pytest.raises(NoTransferError):
            uploads.finish("t", "k", 2, anna.LWW, AT_ONE)
        uploads.add("t", "k", 1, b"second")
        store.put("k", uploads.finish("t", "k", 2, anna.LWW, AT_ONE))
    assert store.get("k") == LWW(1, b"first, second")


def test_large_values_in_the_rows_of_an_earlier_version_leave_the_memory(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = {key: LWW(7, os.urandom(PART_BYTES)) for key in ("a", "b", "changed")}
    with monkeypatch.context() as patch, closing(Store(path)) as store:
        patch.setattr("ray_sched.kvs.store.LARGE_BYTES", PART_BYTES + 1)
        for key, value in values.items():
            store.put(key, value, ttl_s=3600)
        assert swept_parts(store) == 0
        expiries = dict(store._expiries)
    values["changed"] = LWW(8, b"small")
    for _ in range(2):
        with closing(Store(path)) as store:
            store.put("changed", values["changed"])
            assert swept_parts(store) == 2 and store.bytes < 10_000
            assert {key: store.get(key) for key in values} == values
            assert store._expiries == {key: expiries[key] for key in "ab"}


VALUES = [None, b"small", bytes(LARGE_BYTES), LARGE, LARGE[::-1]]
WRITES = st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from(range(len(VALUES)))), max_size=3)
STEPS = st.tuples(WRITES, st.sampled_from(["commit", "fail", "sweep", "restart"]))


@settings(deadline=None, max_examples=25, derandomize=True)
@given(steps=st.lists(STEPS, max_size=8))
def test_the_file_has_exactly_the_parts_of_committed_values(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[list[tuple[str, int]], str]]
) -> None:
    expected: dict[str, bytes | None] = {}
    with ExitStack() as stack:
        store = stack.enter_context(
            closing(Store(str(tmp_path_factory.mktemp("store") / "db"), scratch=True))
        )
        for writes, action in steps:
            with suppress(ZeroDivisionError), store.batch():
                for key, number in writes:
                    if (value := VALUES[number]) is None:
                        store.remove(key)
                    else:
                        store.put(key, LWW(1, value), replaces=True)
                if action == "fail":
                    raise ZeroDivisionError
                expected |= {key: VALUES[number] for key, number in writes}
            if action == "sweep":
                store.sweep()
            elif action == "restart":
                store.close()
                store = stack.enter_context(closing(Store(store.path, scratch=True)))
        sizes = [len(value) for value in expected.values() if value and len(value) >= LARGE_BYTES]
        assert swept_parts(store) == sum(size // PART_BYTES + 1 for size in sizes)
        assert {key: getattr(read(store, key), "value", None) for key in expected} == expected
