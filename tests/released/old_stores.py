"""Unpacks the stores of the releases, which have bytecode of Python 3.11."""

from __future__ import annotations

import re
import sqlite3
import sys
import tarfile
import time
from contextlib import closing
from pathlib import Path

import pytest

from ray_sched.wire.versions import PYTHON
from tests.apps.shop import RunningGroup
from tests.waiting import eventually

STORES = Path(__file__).with_name("stores")
VERSIONS = sorted(file.name.removesuffix(".tar.xz") for file in STORES.iterdir())
TIMES = {
    "expiries": ["unix_s"],
    "uses": ["unix_s"],
    "limit_starts": ["unix_s"],
    "schedules": ["next_at"],
    "jobs": ["accepted_at", "due_at", "started_at", "ended_at", "expires_at"],
}

IS_THEIR_PYTHON = sys.version_info[:2] == (3, 11)
changes_python = pytest.mark.skipif(IS_THEIR_PYTHON, reason="the stores are from this Python")
BOTH_PYTHONS = rf"Python 3\.11.* Python {re.escape(PYTHON)}.*register .* again.* go back to Python 3\.11"


def unpack(version: str, folder: Path) -> None:
    """Unpack a store as if it had just been written, so that nothing in it has expired."""
    with tarfile.open(STORES / f"{version}.tar.xz") as archive:
        archive.extractall(folder, filter="data")
        age_s = time.time() - archive.getmember("store.db").mtime
    with closing(sqlite3.connect(folder / "store.db")) as store, store:
        tables = {name for (name,) in store.execute("SELECT name FROM sqlite_master")}
        for table in tables & TIMES.keys():
            for column in TIMES[table]:
                store.execute(f"UPDATE {table} SET {column} = {column} + ? WHERE {column} > 0", (age_s,))


def wait_until_held(group: RunningGroup, id: str) -> None:
    """Wait until a job waits for its Python."""

    def why() -> str:
        return " ".join(group.http(f"/api/calls/{id}")["why"])

    eventually(lambda: re.search(f"waits for.*{BOTH_PYTHONS}", why()), f"{id} waits", details=why)
