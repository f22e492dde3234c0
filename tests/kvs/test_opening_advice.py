"""What the store advises if its file does not open."""

from __future__ import annotations

import shutil
import sqlite3
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from ray_sched.errors import KvsError
from ray_sched.kvs import store_file


@pytest.mark.parametrize(
    ("free_bytes", "advice"), [(0, "disk is full: free some space"), (10**9, "another file")]
)
def test_the_advice_for_a_full_disk_keeps_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_bytes: int, advice: str
) -> None:
    monkeypatch.setattr(store_file, "read_only", Mock(side_effect=sqlite3.OperationalError("disk I/O error")))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=10**10, free=free_bytes))
    with pytest.raises(KvsError, match=advice):
        store_file.open_shared(str(tmp_path / "jobs.db"))
