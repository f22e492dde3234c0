"""Jobs are searched and counted through an index, which follows their rows."""

from __future__ import annotations

import gzip
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ray_sched.core.jobs.rows import Commit, Row
from ray_sched.ingress.job_file import JobFile
from ray_sched.ingress.job_search import error_type
from ray_sched.kvs.sqlite_connections import SharedConnection
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.jobs_pb2 import ListJobs


def job(id: str, error: str, arguments: str = "", **changes: Any) -> Row:
    answer = cb.Value(error=cb.RemoteError(arguments=arguments, traceback="line 4711")).SerializeToString()
    row = Row(
        id, True, "mail", "", "", "", "", "failed", 1, 1, 0, 1, 2, 99, False, error, answer, b"", b"", b""
    )
    return row._replace(**changes)


@pytest.fixture
def file(tmp_path: Path) -> Iterator[JobFile]:
    rows = [
        job("a", "KeyError: 'x'", "4711, 'MÜLLER'", ended_at=5),
        job("b", "KeyError: 'y'", "'100%'", function="mail~123"),
        job("c", "OSError: KeyError for 4711", expires_at=50),
        job("d", "KeyError: 'z'", state="waiting", ended_at=0, expires_at=0),
        job("e", "", state="done"),
        job("no job", "KeyError: 4711", is_job=False),
    ]
    with closing(JobFile(str(tmp_path / "store.db"), is_durable=False)) as file:
        file.open()
        file.commit(Commit(rows=rows))
        yield file


def found(file: JobFile, unix_s: float = 10.0, **filters: Any) -> str:
    return "".join(row.id for row in file.page(ListJobs(**filters), unix_s)[0])


def test_a_search_is_literal_and_covers_no_tracebacks(file: JobFile) -> None:
    expected = {"4711": "ac", "müller": "a", "%": "b", "_": "", "line": "", "KEYERROR": "abcd", "\0": ""}
    assert {text: found(file, search=text) for text in expected} == expected


def test_a_search_finds_any_job_by_its_whole_id_or_key(file: JobFile) -> None:
    rows = [job("G-1", "", state="done", key="order-8"), job("H-1", "OSError: G-1", key="order-8")]
    file.commit(Commit(rows=[*rows, job("I-1", "", state="done", key="order-8", is_job=False)]))
    expected = {"G-1": "G-1H-1", " H-1\n": "H-1", "order-8": "G-1H-1", "order-": "", "H-": "", "no job": ""}
    assert {text: found(file, search=text) for text in expected} == expected
    assert found(file, search="order-8", error_type="OSError") == "H-1"
    assert file.summary(ListJobs(search="order-8"), 10.0).counts["failed"] == 1


def test_spaces_around_a_search_are_ignored_but_do_not_select_everything(file: JobFile) -> None:
    assert (found(file, search="4711 "), found(file, search="\t")) == ("ac", "")


def test_filters_combine(file: JobFile) -> None:
    assert found(file, error_type="KeyError", function="mail") == "abd"
    assert found(file, error_type="KeyError", state="failed", until=4) == "b"
    assert found(file, search="key", newest_first=True, page=4, limit=2) == "cb"
    assert found(file, search="4711", unix_s=60) == "a"


def test_failures_are_grouped_by_function_and_type(file: JobFile) -> None:
    summary = file.summary(ListJobs(), 10.0)
    assert summary.counts == {"waiting": 1, "running": 0, "failed": 3}
    assert [(each.function, each.count, each.last_error) for each in summary.failures] == [
        ("mail", 2, "KeyError: 'x'"),
        ("mail", 1, "OSError: KeyError for 4711"),
    ]
    assert error_type("Http404: no 17") == "Http404"
    assert error_type("executor 10.0.0.1:3 died: signal 9") == "executor * died"


def test_the_index_follows_retries_successes_and_expiry(file: JobFile) -> None:
    file.commit(Commit(removed={"a"}, rows=[job("a", "", state="waiting"), job("d", "", state="done")]))
    file.remove_expired(60.0)
    assert found(file, search="error") == "b"
    assert file._read("SELECT count(*) FROM job_errors") == [(1,)]


def test_what_an_earlier_version_wrote_after_a_rollback_is_found(
    file: JobFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ray_sched.ingress.job_file.index_rows", lambda *_: None)
    file.commit(Commit(removed={"a"}, rows=[job("d", "OSError", "4711"), job("f", "OSError", "4711")]))
    file.close()
    file.open()
    assert found(file, search="4711") == "cdf"


def test_a_file_of_version_0_5_opens_whole_and_is_searchable(tmp_path: Path) -> None:
    path = tmp_path / "old.db"
    path.write_bytes(gzip.decompress(Path(__file__).with_name("jobs_of_0_5.db.gz").read_bytes()))
    with closing(JobFile(str(path), is_durable=True)) as file:
        file.open()
        assert (found(file), found(file, state="failed")) == ("abcd", "ab")
        assert (found(file, search="4711"), found(file, error_type="OSError")) == ("a", "bc")


@pytest.mark.parametrize("is_foreseen", [True, False])
def test_a_file_without_space_for_its_index_is_searchable_and_gets_it_later(
    file: JobFile, monkeypatch: pytest.MonkeyPatch, is_foreseen: bool
) -> None:
    def connect_with_quota() -> SharedConnection:
        connection = JobFile._connect(file)
        connection.execute("PRAGMA max_page_count=1")  # it cannot grow
        return connection

    summary = file.summary(ListJobs(), 10.0)
    for event in "added", "removed", "changed":
        file._writer.execute(f"DROP TRIGGER error_{event}")
    file._writer.executescript("DROP TABLE job_errors; VACUUM")
    file.close()
    with monkeypatch.context() as patch:
        if is_foreseen:
            patch.setattr(SharedConnection, "free_bytes", lambda _: 0)
        else:
            patch.setattr(file, "_connect", connect_with_quota)
        file.open()
    assert not file._read("SELECT 1 FROM sqlite_master WHERE name = 'job_errors'")
    assert file.summary(ListJobs(), 10.0) == summary
    file.commit(Commit(rows=[job("f", "OSError", "4711")]))
    assert found(file, search="4711") == "acf"
    file.close()
    file.open()
    assert file._read("SELECT count(text) FROM job_errors") == [(5,)]
