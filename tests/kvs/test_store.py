from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_sched.core.calls.destination import RESULTS
from ray_sched.errors import BadMessageError, KvsError, LatticeMismatchError, StoreFullError
from ray_sched.kvs.lattices import LWW, Lattice, SetLattice, SingleCausal
from ray_sched.kvs.store import Store
from tests.kvs.strategies import STRATEGIES


def contents(path: Path) -> dict[str, Lattice | None]:
    with closing(Store(str(path))) as store:
        return {key: store.get(key) for key in sorted(store.keys())}


def sql(path: Path, statement: str) -> list[tuple[object, ...]]:
    with closing(sqlite3.connect(path, isolation_level=None)) as file:
        return file.execute(statement).fetchall()


def test_a_file_keeps_everything(tmp_path: Path) -> None:
    written: dict[str, Lattice | None] = {
        "": LWW(3, b"the empty key"),
        "lww": LWW(2**64 - 1, bytes(range(256))),
        "set": SetLattice(frozenset({b"a", b"b"})),
        "with\0zero and ünïcode \N{SNOWMAN}": LWW(1, b""),
    }
    with closing(Store(str(tmp_path / "store.db"))) as store:
        for key, lattice in written.items():
            assert lattice is not None
            store.put(key, lattice)
        assert {file.stat().st_mode & 0o777 for file in tmp_path.iterdir()} == {0o600}
    assert contents(tmp_path / "store.db") == written


def rank_of(lattice: Lattice) -> object:
    """Return what decides between two writes. If it is equal, their order does."""
    if hasattr(lattice, "vector_clock"):
        return frozenset((name, count) for name, count in lattice.vector_clock.items() if count)
    return getattr(lattice, "timestamp", getattr(lattice, "priority", object()))


@settings(deadline=None, max_examples=15)
@given(data=st.data())
def test_neither_the_order_of_writes_nor_a_restart_changes_the_value(
    tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    number = data.draw(st.sampled_from(sorted(STRATEGIES)))
    writes = st.lists(STRATEGIES[number], min_size=1, max_size=6, unique_by=rank_of)
    lattices = data.draw(writes)
    expected = Store()
    for lattice in lattices:
        expected.put("k", lattice)
    path = tmp_path_factory.mktemp("store") / "store.db"
    for lattice in data.draw(st.permutations(lattices)):
        with closing(Store(str(path))) as store:
            store.put("k", lattice)
    assert contents(path) == {"k": expected.get("k")}


def test_a_batch_is_committed_as_a_whole_or_not_at_all(tmp_path: Path) -> None:
    path = tmp_path / "store.db"
    with closing(Store(str(path))) as store:
        store.put("old", LWW(1, b"before"))
        store.put("removed", SetLattice(frozenset([b"a"])))
        with pytest.raises(ZeroDivisionError), store.batch():
            store.put("old", LWW(2, b"after"))
            store.put("new", LWW(1, b"v"))
            store.remove("removed")
            assert store.get("old") == LWW(2, b"after")
            _ = 1 // 0
        assert store.get("old") == LWW(1, b"before")
        assert sorted(store.keys()) == ["old", "removed"]
        with store.batch():
            store.put("old", LWW(3, b"at last"))
            store.remove("removed")
            store.remove("missing")
            store.put("removed", LWW(1, b"another type"))
    assert contents(path) == {"old": LWW(3, b"at last"), "removed": LWW(1, b"another type")}


@settings(deadline=None, max_examples=30)
@given(data=st.data())
def test_a_failed_batch_changes_no_value(data: st.DataObject) -> None:
    store = Store()
    number = data.draw(st.sampled_from(sorted(STRATEGIES)))
    some = st.lists(STRATEGIES[number], max_size=4)
    for lattice in data.draw(some):
        store.put("k", lattice)
    before = store.get("k"), store.bytes
    with pytest.raises(ZeroDivisionError), store.batch():
        for lattice in data.draw(some):
            store.put(
                "k", lattice, ttl_s=data.draw(st.sampled_from([0, 5])), replaces=data.draw(st.booleans())
            )
        if data.draw(st.booleans()):
            store.remove("k")
            store.put("k", LWW(1, b"another type"))
        _ = 1 // 0
    assert (store.get("k"), store.bytes) == before


def test_a_set_replaces_a_plain_value_if_that_is_wanted(tmp_path: Path) -> None:
    path, one, two = tmp_path / "store.db", SetLattice(frozenset([b"1"])), SetLattice(frozenset([b"2"]))
    with closing(Store(str(path), max_bytes=5000)) as store:
        store.put("k", LWW(1, bytes(2000)))
        with pytest.raises(LatticeMismatchError):
            store.put("k", one)
        with pytest.raises(StoreFullError):
            store.put("k", SetLattice(frozenset([bytes(4000)])), replaces=True)
        with pytest.raises(ZeroDivisionError), store.batch():
            store.put("k", one, replaces=True)
            _ = 1 // 0
        assert store.get("k") == LWW(1, bytes(2000))
        store.put("k", one, replaces=True)
        store.put("k", two, replaces=True)
        store.put("counter", SingleCausal({"a": 1}, frozenset()))
        for key, lattice in (("counter", one), ("k", LWW(9, b"plain"))):
            with pytest.raises(LatticeMismatchError):
                store.put(key, lattice, replaces=True)
    assert contents(path)["k"] == one.merge(two)


def test_a_write_adds_only_what_is_new(tmp_path: Path) -> None:
    """So its size does not depend on that of the value."""
    path = tmp_path / "store.db"
    with closing(Store(str(path))) as store:
        store.put("set", SetLattice(frozenset(b"%d" % number for number in range(1000))))
        store.put("set", SetLattice(frozenset([b"7", b"new"])))
        for writer in range(1000):
            store.put("counter", SingleCausal({f"{writer}": 1}, frozenset()))
        store.put("counter", SingleCausal({"7": 2}, frozenset()))
        counter = store.get("counter")
    assert isinstance(counter, SingleCausal) and sum(counter.vector_clock.values()) == 1001
    rows = sql(path, "SELECT payload FROM parts WHERE key = 'set' ORDER BY part")
    assert rows[1:] == [(SetLattice(frozenset([b"new"])).serialize(),)]
    assert sql(path, "SELECT count(*), max(part) FROM parts WHERE key = 'counter'") == [(1000, 999)]


def test_a_write_that_fails_is_undone(tmp_path: Path) -> None:
    store = Store(str(tmp_path / "store.db"))
    with pytest.raises(KvsError, match="could not write"):
        store.put("\ud800", LWW(1, b"SQLite cannot encode this key"))
    store.put("k", LWW(1, b"v"))
    store.close()
    with pytest.raises(KvsError, match="closed"):
        store.put("k", LWW(2, b"w"))
    assert (store.keys(), store.get("k")) == (["k"], LWW(1, b"v"))


def test_only_one_process_can_open_a_file(tmp_path: Path) -> None:
    path = str(tmp_path / "store.db")
    with closing(Store(path)), pytest.raises(KvsError, match="another process has locked it"):
        Store(path, lock_timeout_s=0.05)
    Store(path, lock_timeout_s=0.05).close()


def fill(path: Path) -> None:
    with closing(Store(str(path))) as store, store.batch():
        for number in range(300):
            store.put(f"k{number}", LWW(1, bytes(200)))


def overwrite(path: Path) -> None:
    content = path.read_bytes()
    path.write_bytes(content[:4096] + os.urandom(len(content) - 4096))


@pytest.mark.parametrize(
    "damage",
    [
        lambda path: path.write_text("This is not a database. " * 100),
        lambda path: (path.unlink(), sql(path, "CREATE TABLE of_another_program (x)")),
        lambda path: os.truncate(path, path.stat().st_size // 2),
        overwrite,
        lambda path: sql(path, "UPDATE parts SET payload = x'ffffff' WHERE key = 'k1'"),
    ],
    ids=["text", "another program's", "truncated", "overwritten", "bad payload"],
)
def test_a_broken_or_foreign_file_is_refused_and_not_changed(
    tmp_path: Path, damage: Callable[[Path], object]
) -> None:
    path = tmp_path / "store.db"
    fill(path)
    damage(path)
    before = path.read_bytes()
    with pytest.raises(
        KvsError, match=r"store\.db is not a store of ray-sched, or is corrupt .*move it away"
    ):
        Store(str(path))
    assert path.read_bytes() == before


def test_a_path_that_cannot_be_a_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(KvsError, match="No such file or directory"):
        Store(str(tmp_path / "missing" / "store.db"))
    with pytest.raises(KvsError, match="it is a folder"):
        Store(str(tmp_path))


def test_keys_expire_also_after_a_restart(tmp_path: Path) -> None:
    now = 1000.0
    path = tmp_path / "store.db"
    with closing(Store(str(path), clock=lambda: now)) as store:
        store.put("expires", LWW(1, b"x"), ttl_s=10)
        store.put("stays", LWW(1, b"x"), ttl_s=10)
        store.put("stays", LWW(2, b"x"))  # the latest write decides
    with closing(Store(str(path), clock=lambda: now)) as store:
        for now, keys in ((1009.0, ["expires", "stays"]), (1011.0, ["stays"])):  # noqa: B007
            store.expire()
            assert sorted(store.keys()) == keys
    assert list(contents(path)) == ["stays"]


def test_a_long_key_from_an_earlier_version_stays_usable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, key = str(tmp_path / "store.db"), "k" * 5_000_000
    with monkeypatch.context() as patch, closing(Store(path)) as store:
        patch.setattr("ray_sched.kvs.store.MAX_STORE_KEY_BYTES", len(key))
        store.put(key, LWW(1, b"old"))
    with closing(Store(path)) as store:
        assert store.get(key) == LWW(1, b"old")
        store.put(key, LWW(2, b"new"))
        assert store.get(key) == LWW(2, b"new")
        store.remove(key)
        with pytest.raises(BadMessageError, match="a new key must be at most"):
            store.put(key, LWW(3, b"again"))


def test_a_full_store_takes_only_what_makes_it_smaller() -> None:
    store = Store(max_bytes=5000)
    store.put("k", LWW(1, bytes(3000)))
    with pytest.raises(StoreFullError, match="the limit is 5000"):
        store.put("l", LWW(1, bytes(3000)))
    store.put("k", LWW(2, bytes(10)))
    store.put("l", LWW(1, bytes(3000)))
    for key in "kl":
        store.remove(key)
    assert store.bytes == 0


def test_the_oldest_results_make_space_for_others(tmp_path: Path) -> None:
    path = str(tmp_path / "store.db")
    results = [f"{RESULTS}{number}" for number in range(4)]
    with closing(Store(path, max_bytes=160_000)) as store:
        store.put("other", LWW(1, bytes(20_000)))
        for key in results[:3]:
            store.put(key, LWW(1, bytes(4000)))
        store.expire()
        assert store.keys() == ["other", *results[1:3]]
    with closing(Store(path, max_bytes=160_000)) as store:
        store.put(results[3], LWW(1, bytes(4000)))
        store.expire()
        assert len({*store.keys()} & {*results}) == 2
