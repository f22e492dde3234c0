"""The example files of the store's formats, and helpers that copy and inspect a store's files."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from ray_sched.errors import KvsError
from ray_sched.ingress.job_file import TABLES
from ray_sched.kvs.sqlite_connections import SharedConnection
from ray_sched.kvs.store import Store

FILES = sorted(Path(__file__).parent.glob("format_*.db"))


def use(jobs: SharedConnection, *keys: str) -> None:
    with jobs.transaction():
        jobs.execute("CREATE TABLE IF NOT EXISTS uses (key TEXT PRIMARY KEY)")
        jobs.executemany("INSERT INTO uses VALUES (?)", [(key,) for key in keys])


def as_older_format(file: sqlite3.Connection, number: int) -> None:
    """Give a new store the tables of format 5 or 6, with those of jobs."""
    for statement in TABLES:
        file.execute(statement)
    file.execute("CREATE TABLE uses (key TEXT, program TEXT, unix_s REAL, PRIMARY KEY (key, program))")
    file.execute("DROP TABLE needs")
    file.execute(f"PRAGMA user_version={number}")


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


def assert_refused(path: Path, open: Callable[[str], object] = Store) -> None:
    files = path, Path(f"{path}-wal")
    before = [file.read_bytes() if file.exists() else b"" for file in files]
    for _ in range(2):
        with pytest.raises(KvsError, match=r"-wal does not belong to .*ray-sched restore"):
            open(str(path))
    assert [file.read_bytes() if file.exists() else b"" for file in files] == before
