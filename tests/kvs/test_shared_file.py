"""A second writer in the store's file, and logs that belong to the file or do not."""

from __future__ import annotations

import os
import shutil
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from ray_sched.core.calls.destination import RESULTS, SHARED_VALUES
from ray_sched.errors import KvsError
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.shared_file import SharedConnection
from ray_sched.kvs.store import MAX_RECHECK_S, Store
from ray_sched.kvs.store_file import open_shared

HERE = Path(__file__).parent


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "store.db"


def use(jobs: SharedConnection, *keys: str) -> None:
    with jobs.transaction():
        jobs.execute("CREATE TABLE IF NOT EXISTS uses (key TEXT PRIMARY KEY)")
        jobs.executemany("INSERT INTO uses VALUES (?)", [(key,) for key in keys])


def keys(path: Path) -> set[str]:
    with closing(Store(str(path), clock=lambda: 0.0)) as store:
        return set(store.keys())


def killed(path: Path) -> Path:
    """Return a copy of the files as a kill would leave them now."""
    folder = path.parent / "killed"
    folder.mkdir()
    for file in path.parent.glob(f"{path.name}*"):
        shutil.copy(file, folder)
    return folder / path.name


def beside(path: Path) -> list[str]:
    return sorted(file.name.removeprefix(path.name) for file in path.parent.glob(f"{path.name}-*"))


@pytest.mark.parametrize("start", ["", "format_1.db", "format_2.db", "format_3.db"])
def test_two_write_at_once_and_leave_one_file(path: Path, start: str) -> None:
    if start:
        shutil.copy(HERE / start, path)
    written = [f"key {number}" for number in range(100)]

    def write_jobs() -> None:
        with closing(open_shared(str(path))) as jobs:
            for key in written:
                use(jobs, key)

    with ThreadPoolExecutor() as pool:
        other = pool.submit(write_jobs)
        for key in written:
            with closing(Store(str(path))) as store:
                store.put(key, LWW(1, b"v"))
        other.result()
    assert beside(path) == []
    assert keys(path) >= set(written)
    with closing(open_shared(str(path))) as jobs:
        assert jobs.execute("SELECT count(*) FROM uses").fetchall() == [(100,)]
        assert jobs.execute("PRAGMA synchronous").fetchall() == [(2,)]


def test_a_second_store_is_refused_under_another_name(path: Path) -> None:
    link = path.with_name("link")
    link.symlink_to(path)
    with closing(Store(str(path))), pytest.raises(KvsError, match="another process holds it"):
        Store(str(link), lock_timeout_s=0.01)


def test_the_start_does_not_read_the_tables_of_jobs(path: Path) -> None:
    with closing(open_shared(str(path))) as jobs:
        use(jobs, "key")
        ((page,),) = jobs.execute("SELECT rootpage FROM sqlite_master WHERE name = 'uses'")
    with path.open("r+b") as file:
        file.seek((page - 1) * 4096)
        file.write(b"broken" * 100)
    assert keys(path) == set()


def test_keys_that_jobs_need_stay_until_they_do_not(path: Path) -> None:
    now = 0.0
    needed = {"expired", "removed", f"{SHARED_VALUES}a/0", f"{RESULTS}0"}
    others = {f"{SHARED_VALUES}a/1", f"{RESULTS}1", f"{RESULTS}2"}
    with closing(open_shared(str(path))) as jobs:
        use(jobs, *needed)
        with closing(Store(str(path), clock=lambda: now, max_bytes=100_000)) as store:
            for key in sorted(needed | others):
                store.put(key, LWW(1, bytes(4000)), ttl_s=0 if key == "removed" else 10)
            store.remove("removed")
            store.remove(f"{SHARED_VALUES}a/")
            store.expire()
            assert set(store.keys()) == needed | {f"{RESULTS}2"}
        with closing(Store(str(path), clock=lambda: now)) as store:
            now = 11.0
            store.expire()
            assert set(store.keys()) == needed
            with jobs.transaction():
                jobs.execute("DELETE FROM uses")
            now += MAX_RECHECK_S
            store.expire()
            assert store.keys() == []


@pytest.mark.parametrize("count", [1, 400])  # with checkpoints, and without
def test_the_own_log_is_applied(path: Path, count: int) -> None:
    with closing(Store(str(path))) as store, closing(open_shared(str(path), scratch=True)) as jobs:
        for number in range(count):
            store.put(str(number), LWW(1, bytes(500)))
            use(jobs, str(number))
        path = killed(path)
    assert len(keys(path)) == count
    assert beside(path) == []


def test_the_own_log_is_applied_after_a_kill_in_a_checkpoint(path: Path) -> None:
    with closing(Store(str(path))) as store, closing(open_shared(str(path))) as jobs:
        for number in range(20):
            store.put(str(number), LWW(1, bytes(5000)))
        copy = killed(path)
        jobs.checkpoint()
        copy.write_bytes(path.read_bytes()[: copy.stat().st_size + 4096])
    assert len(keys(copy)) == 20


@pytest.mark.parametrize("opens_first", [Store, open_shared])
@pytest.mark.parametrize("copy", ["earlier", "later", "other", "format_2.db", "missing"])
def test_a_foreign_log_is_set_aside(path: Path, copy: str, opens_first: type[Store]) -> None:
    folder = path.parent
    shutil.copy(HERE / "format_2.db", folder)
    Store(str(folder / "other")).close()
    with closing(Store(str(path))) as store, closing(open_shared(str(path))) as jobs:
        store.put("first", LWW(1, b"v"))
        jobs.checkpoint()
        shutil.copy(path, folder / "earlier")
        store.put("second", LWW(1, bytes(50_000)))
        jobs.checkpoint()
        use(jobs, "only the other writer is in the log")
        target = killed(path)
        store.put("third", LWW(1, b"v"))
    shutil.copy(path, folder / "later")
    log = Path(f"{target}-wal").read_bytes()
    target.unlink()
    if copy != "missing":
        shutil.copy(folder / copy, target)
    opens_first(str(target)).close()
    assert keys(target) == keys(folder / copy)
    assert beside(target)[-1] == "-wal.foreign-1"
    assert Path(f"{target}-wal.foreign-1").read_bytes() == log


@pytest.mark.parametrize("name", ["format_1.db", "format_2.db"])
@pytest.mark.parametrize("is_own", [True, False])
def test_a_log_of_an_earlier_format_is_applied_if_it_fits(path: Path, name: str, is_own: bool) -> None:
    shutil.copy(HERE / name, path)
    row = LWW(1, os.urandom(3000))
    insert = "INSERT INTO parts (key, part, type, payload) VALUES (?, 0, ?, ?)"
    with closing(sqlite3.connect(path, isolation_level=None)) as old:
        old.execute("PRAGMA locking_mode=EXCLUSIVE")
        for number in range(50):
            old.execute(insert, (f"new {number}", row.type, row.serialize()))
            if number == 40:
                old.execute("PRAGMA wal_checkpoint").fetchall()
        target = killed(path)
    if not is_own:
        shutil.copy(HERE / name, target)
    assert sum(key.startswith("new ") for key in keys(target)) == (50 if is_own else 0)
    assert beside(target) == ([] if is_own else ["-wal.foreign-1"])


@pytest.mark.parametrize(
    "content", [bytes(4096), b"SQLite format 3\0".ljust(4096, b"\0")], ids=["other", "first"]
)
def test_a_log_counts_although_a_kill_has_left_half_a_frame(path: Path, content: bytes) -> None:
    """The frame says that it has the first page, but still has the content of an earlier frame."""
    with closing(Store(str(path))) as store:
        store.put("key", LWW(1, b"v"))
        copy = killed(path)
    with open(f"{copy}-wal", "r+b") as log:
        salt = log.read(32)[16:24]
        while (header := log.read(24))[8:16] == salt:
            log.seek(4096, os.SEEK_CUR)
        log.seek(-len(header), os.SEEK_CUR)
        log.write((1).to_bytes(4, "big") + bytes(4) + salt + bytes(8) + content)
    assert keys(copy) == {"key"} and beside(copy) == []
