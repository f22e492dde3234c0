"""A second writer in the store's file, and logs that belong to the file or do not."""

from __future__ import annotations

import os
import random
import shutil
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from ray_sched.cli.backup import write_backup
from ray_sched.core.calls.destination import RESULTS
from ray_sched.errors import KvsError
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.store import Store
from ray_sched.kvs.store_file import open_shared
from tests.kvs.store_files import assert_refused, beside, keys, killed, use

HERE = Path(__file__).parent


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "store.db"


@pytest.mark.parametrize("start", ["", "format_1.db", "format_2.db", "format_3.db", "format_4.db"])
@pytest.mark.nightly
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
    with closing(Store(str(path))), pytest.raises(KvsError, match="another process has locked it"):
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
    needed = {"expired", "removed", f"{RESULTS}0"}
    others = {f"{RESULTS}1", f"{RESULTS}2"}
    with closing(open_shared(str(path))) as jobs:
        use(jobs, *needed)
        with closing(Store(str(path), clock=lambda: now, max_bytes=100_000)) as store:
            for key in sorted(needed | others):
                store.put(key, LWW(1, bytes(4000)), ttl_s=0 if key == "removed" else 10)
            store.remove("removed")
            store.expire()
            assert set(store.keys()) == needed | {f"{RESULTS}2"}
        with closing(Store(str(path), clock=lambda: now)) as store:
            now = 11.0
            store.expire()
            assert set(store.keys()) == needed
            with jobs.transaction():
                jobs.execute("DELETE FROM uses")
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


@pytest.mark.parametrize("has_reader", [True, False])
@pytest.mark.parametrize("name", ["format_1.db", "format_2.db", "format_3.db", "format_4.db"])
def test_the_own_log_is_applied_after_vacuum(path: Path, name: str, has_reader: bool) -> None:
    """VACUUM moves the tables of a converted file to other pages."""
    shutil.copy(HERE / name, path)
    with (
        closing(Store(str(path))) as store,
        closing(open_shared(str(path))) as jobs,
        closing(sqlite3.connect(path, isolation_level=None)) as reader,
    ):
        stored = store.keys()
        for key in stored:
            store.remove(key)
        use(jobs, "first")
        reader.execute("VACUUM")
        if has_reader:
            reader.execute("BEGIN")
            reader.execute("SELECT * FROM uses").fetchall()
        for number in range(20):
            use(jobs, str(number))
        jobs.checkpoint()
        path = killed(path)
    with closing(open_shared(str(path))) as jobs:
        assert jobs.execute("SELECT count(*) FROM uses").fetchall() == [(21,)]
        assert jobs.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.slow
def test_the_own_log_is_applied_whatever_other_programs_do(path: Path, seed: int) -> None:
    choices = random.Random(seed)
    shutil.copy(HERE / "format_2.db", path)
    with (
        closing(Store(str(path))) as store,
        closing(sqlite3.connect(path, isolation_level=None)) as reader,
        closing(sqlite3.connect(path, isolation_level=None, timeout=0)) as shell,
    ):
        for number in range(15):
            store.put(str(number % 4), LWW(number + 1, choices.randbytes(choices.choice([1, 700_000]))))
            if choices.random() < 0.3:
                reader.execute("COMMIT" if reader.in_transaction else "BEGIN")
                reader.execute("SELECT count(*) FROM parts").fetchall()
            statements = ["VACUUM", "PRAGMA wal_checkpoint", "PRAGMA wal_checkpoint(TRUNCATE)", "SELECT 1"]
            shell.execute(choices.choice(statements)).fetchall()
            copy = killed(path)
            with closing(Store(str(copy))) as restarted:
                assert restarted.get(str(number % 4)) == store.get(str(number % 4))
            shutil.rmtree(copy.parent)


@pytest.mark.parametrize("opens_first", [Store, open_shared])
@pytest.mark.parametrize(
    "copy", ["stopped", "earlier", "later", "other", "format_2.db", "format_3.db", "missing"]
)
@pytest.mark.slow
def test_a_foreign_log_is_refused(path: Path, copy: str, opens_first: type[Store]) -> None:
    folder = path.parent
    for name in ("format_2.db", "format_3.db"):
        shutil.copy(HERE / name, folder)
    for file in (path, folder / "other"):
        Store(str(file)).close()
    shutil.copy(path, folder / "stopped")
    with closing(Store(str(path))) as store, closing(open_shared(str(path))) as jobs:
        store.put("first", LWW(1, b"v"))
        jobs.checkpoint()
        shutil.copy(path, folder / "earlier")
        store.put("second", LWW(1, bytes(3_000_000)))  # SQLite makes a checkpoint
        use(jobs, "only the other writer is in the log")
        target = killed(path)
        store.put("third", LWW(1, b"v"))
    shutil.copy(path, folder / "later")
    target.rename(folder / "real")
    if copy != "missing":
        shutil.copy(folder / copy, target)
    assert_refused(target, opens_first)
    (folder / "real").replace(target)
    assert keys(target) == {"first", "second"}


def test_a_copy_of_the_stopped_store_does_not_get_the_next_log(path: Path) -> None:
    Store(str(path)).close()
    stopped = path.read_bytes()
    with closing(Store(str(path))) as store:
        store.put("by mistake", LWW(1, b"v"))
        path = killed(path)
    path.write_bytes(stopped)
    assert_refused(path)


def test_a_store_goes_on_after_its_folder_was_removed(tmp_path: Path) -> None:
    """That of a group without `kvs.path` is in the folder for temporary files."""
    (folder := tmp_path / "runtime").mkdir()
    with closing(Store(str(folder / "store.db"), scratch=True)) as store:
        shutil.rmtree(folder)
        store.put("key", value := LWW(1, bytes(3_000_000)))
        assert store.get("key") == value


DIE_IN_A_COMMIT = """
import os, sqlite3, sys
file = sqlite3.connect(sys.argv[1], isolation_level=None)
file.execute("PRAGMA cache_size=1")
file.execute("BEGIN")
file.execute("CREATE TABLE unfinished AS SELECT zeroblob(100000)")
os._exit(0)
"""


@pytest.mark.parametrize("backs_up_first", [False, True])
def test_a_backup_opens_after_a_kill_that_has_left_a_journal(path: Path, backs_up_first: bool) -> None:
    """A new file or a backup has a `-journal` for a moment, while SQLite switches it to a log."""
    original = Path(shutil.copy(HERE / "format_3.db", path.parent))
    write_backup(str(original), str(path))
    subprocess.run([sys.executable, "-c", DIE_IN_A_COMMIT, str(path)], check=True)
    assert beside(path) == ["-journal"]
    if backs_up_first:
        write_backup(str(path), str(path.with_name("copy")))
    assert (keys(path), beside(path)) == (keys(original), [])


def test_a_new_file_opens_after_a_kill_that_has_left_a_journal(path: Path) -> None:
    subprocess.run([sys.executable, "-c", DIE_IN_A_COMMIT, str(path)], check=True)
    assert beside(path) == ["-journal"]
    assert (keys(path), beside(path)) == (set(), [])


@pytest.mark.parametrize("name", ["format_1.db", "format_2.db", "format_3.db"])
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
    if is_own:
        assert (sum(key.startswith("new ") for key in keys(target)), beside(target)) == (50, [])
    else:
        shutil.copy(HERE / name, target)
        assert_refused(target)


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
