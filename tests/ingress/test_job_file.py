"""The tables of jobs work with the limits of old versions of SQLite."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ray_sched.core.jobs.rows import Commit, Row
from ray_sched.errors import KvsError
from ray_sched.ingress.job_file import JobFile
from ray_sched.wire import jobs_pb2

IDS = [f"job {number}" for number in range(2500)]


@pytest.fixture
def file(tmp_path: Path) -> Iterator[JobFile]:
    """Has a row for each of `IDS`. Its statements take 999 parameters, as before SQLite 3.32."""
    with closing(JobFile(str(tmp_path / "store.db"), is_durable=True)) as file:
        file.open()
        for connection in file._connections:
            connection.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 999)
        row = Row._make([0] * len(Row._fields))._replace(is_job=True, state="waiting", answer=b"", error="E")
        file.commit(Commit(rows=[row._replace(id=id) for id in IDS], uses=[(id, "key") for id in IDS]))
        yield file


def test_many_jobs_are_written_and_read_at_once(file: JobFile) -> None:
    assert {row.id for row in file.by_ids(IDS)} == {*IDS}
    assert file._read("SELECT count(*) FROM uses") == [(len(IDS),)]


@pytest.mark.parametrize("newest_first", [False, True])
def test_many_jobs_are_listed_by_their_ids(file: JobFile, newest_first: bool) -> None:
    wanted = IDS[::2]
    request = jobs_pb2.ListJobs(ids=sorted(wanted * 2), state="waiting", newest_first=newest_first)
    first, request.page = file.page(request, 0.0)
    second, next_page = file.page(request, 0.0)
    assert [row.id for row in first + second] == sorted(wanted, key=IDS.index, reverse=newest_first)
    assert next_page == 0


def test_only_a_full_disk_is_called_full(file: JobFile) -> None:
    with pytest.raises(KvsError, match=r"no such table: missing$"):
        file._read("SELECT * FROM missing")
