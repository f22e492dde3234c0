"""The SQL that selects and counts the jobs of a `ListJobs`.

The rows of `jobs` are large, and have the preview of the arguments inside a serialized error. So the narrow
table `job_errors` repeats what a search needs. SQLite scans it without the GIL, while the loop serves calls.

That table is only an index, and no part of the store's format. Triggers add and remove its rows. Two columns
need Python: `index_rows` fills them in the same commit. `complete_index` builds the index of a file that
lacks it. On a full disk, a slower view serves until the next start.

A search also finds any job by its whole id or idempotency key. A part of these would match by chance.
"""

from __future__ import annotations

import contextlib
import re
import sqlite3
from collections.abc import Sequence
from typing import Any, Final

from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.jobs.rows import FAILED, RUNNING, WAITING, Row
from ray_sched.kvs.sqlite_connections import SharedConnection
from ray_sched.serialization.values import remote_error
from ray_sched.wire import jobs_pb2

MAX_FAILURES: Final = 1000
MAX_ERROR_TYPE: Final = 100

_SHARED: Final = "number, function, state, accepted_at, ended_at, expires_at"
_HAS_ERROR: Final = "{0}.is_job AND ({0}.error != '' OR {0}.state = 'failed')"
_NEW, _OLD = _HAS_ERROR.format("new"), _HAS_ERROR.format("old")
_WITH_ERRORS: Final = f"FROM jobs WHERE {_HAS_ERROR.format('jobs')}"
_ADD_ALL: Final = f"INSERT INTO job_errors ({_SHARED}) SELECT {_SHARED} {_WITH_ERRORS}"
_ADD: Final = f"{_ADD_ALL} AND number = new.number;"
_REMOVE: Final = "DELETE FROM job_errors WHERE number = old.number;"
_CREATE: Final = (
    "CREATE TABLE job_errors (number INTEGER PRIMARY KEY, function TEXT, state TEXT, accepted_at REAL, "
    "ended_at REAL, expires_at REAL, error_type TEXT, text TEXT)",
    f"CREATE TRIGGER error_added AFTER INSERT ON jobs WHEN {_NEW} BEGIN {_ADD} END",
    f"CREATE TRIGGER error_removed AFTER DELETE ON jobs WHEN {_OLD} BEGIN {_REMOVE} END",
    f"CREATE TRIGGER error_changed AFTER UPDATE ON jobs WHEN {_OLD} OR {_NEW} BEGIN {_REMOVE} {_ADD} END",
    _ADD_ALL,
)
_VIEW: Final = (
    f"CREATE TEMP VIEW job_errors AS SELECT {_SHARED}, type_of_error(error) AS error_type, "
    f"searched_text(error, answer) AS text {_WITH_ERRORS}"
)
_KEY_INDEX: Final = "CREATE INDEX IF NOT EXISTS jobs_by_any_key ON jobs (key) WHERE key != ''"
"""`jobs_by_key` lacks the jobs that have released their keys."""
_NAMED: Final = "number IN (SELECT number FROM jobs WHERE id = ? OR (key = ? AND key != ''))"
_SEARCHED: Final = (
    f"(SELECT {_SHARED}, error_type FROM job_errors WHERE instr(text, ?) OR {_NAMED} UNION ALL "
    f"SELECT {_SHARED}, NULL FROM jobs WHERE {_NAMED} AND is_job AND NOT ({_HAS_ERROR.format('jobs')}))"
)
_ESTIMATED_BYTES: Final = f"SELECT total(200 + length(error) + min(length(answer), 1000)) {_WITH_ERRORS}"
_TITLE: Final = f"substr(function, 1, instr(function || '{GENERATED_MARK}', '{GENERATED_MARK}') - 1)"


def error_type(error: str) -> str:
    """Return what similar errors share: an exception's class, or a sentence without its numbers and ids."""
    start = error.partition(": ")[0][:MAX_ERROR_TYPE]
    return re.sub(r"\S*\d\S*", "*", start) if " " in start else start or "unknown"


def _searched_text(error: str, answer: bytes) -> str:
    return f"{error}\n{remote_error(answer).arguments}".casefold()


def complete_index(writer: SharedConnection, reader: sqlite3.Connection, spare_bytes: int) -> bool:
    """Create the index, and add the rows of earlier versions. A complete index needs no disk space.

    Return False if that would not leave `spare_bytes` on the disk. Then `reader` gets a view in its place.
    """
    exists = bool(writer.execute("SELECT 1 FROM sqlite_master WHERE name = 'job_errors'").fetchall())
    if exists and not writer.execute("SELECT 1 FROM job_errors WHERE text IS NULL LIMIT 1").fetchall():
        return True
    for connection in writer, reader:
        connection.create_function("type_of_error", 1, error_type)
        connection.create_function("searched_text", 2, _searched_text)
    [(size,)] = writer.execute(_ESTIMATED_BYTES)
    if writer.free_bytes() >= spare_bytes + 2 * size:  # in the log, and in the file
        with contextlib.suppress(sqlite3.OperationalError):  # such as a quota
            _write_index(writer, exists=exists)
            return True
    reader.execute(_VIEW)
    return False


def index_keys(writer: SharedConnection, spare_bytes: int) -> None:
    """Create the index of idempotency keys, if that leaves `spare_bytes` free. Without it, a search scans."""
    if writer.execute("SELECT 1 FROM sqlite_master WHERE name = 'jobs_by_any_key'").fetchall():
        return
    [(size,)] = writer.execute("SELECT total(20 + length(key)) FROM jobs WHERE key != ''")
    if writer.free_bytes() >= spare_bytes + 2 * size:
        with contextlib.suppress(sqlite3.OperationalError), writer.transaction():
            writer.execute(_KEY_INDEX)


def _write_index(writer: SharedConnection, *, exists: bool) -> None:
    with writer.transaction():
        for statement in () if exists else _CREATE:
            writer.execute(statement)
        writer.execute(
            "UPDATE job_errors SET (error_type, text) = (SELECT type_of_error(error), "
            "searched_text(error, answer) FROM jobs WHERE jobs.number = job_errors.number) WHERE text IS NULL"
        )


def index_rows(writer: sqlite3.Connection, rows: Sequence[Row]) -> None:
    """Make the rows of one statement searchable, after they were written."""
    if with_errors := [row for row in rows if row.error or row.state == FAILED]:
        values = [
            (row.id, error_type(row.error), _searched_text(row.error, row.answer)) for row in with_errors
        ]
        marks = ",".join(["(?, ?, ?)"] * len(values))
        writer.execute(
            f"REPLACE INTO job_errors SELECT {_SHARED}, column2, column3 "
            f"FROM (VALUES {marks}) CROSS JOIN jobs ON id = column1 AND is_job",
            [each for of_row in values for each in of_row],
        )


class JobQuery:
    """The filters of a request. `numbers` are those of the rows with its ids."""

    def __init__(self, request: jobs_pb2.ListJobs, numbers: Sequence[int], unix_s: float) -> None:
        self._request = request
        self._unix_s = unix_s
        function = request.function
        optional: list[tuple[Any, str, list[Any]]] = [
            (True, "(expires_at = 0 OR expires_at > ?)", [unix_s]),
            (function, "(function = ? OR instr(function, ?) = 1)", [function, function + GENERATED_MARK]),
            (request.since, "max(accepted_at, ended_at) >= ?", [request.since]),
            (request.until, "max(accepted_at, ended_at) <= ?", [request.until]),
            (request.accepted_before, "accepted_at < ?", [request.accepted_before]),
            (request.ids, f"number IN ({','.join(map(str, numbers))})", []),
            (request.page, f"number {'<' if request.newest_first else '>'} ?", [request.page]),
            (request.error_type, "error_type = ?", [request.error_type]),
        ]
        self._conditions = " AND ".join(text for is_set, text, _ in optional if is_set)
        self._parameters = [each for is_set, _, values in optional if is_set for each in values]

    def _source(self, state: str) -> tuple[str, list[Any]]:
        """Return the clauses FROM and WHERE for the jobs in one state or in all, and their parameters."""
        parameters = self._parameters
        if search := self._request.search.strip() or self._request.search:  # "" would be in every text
            sql = f"FROM {_SEARCHED} WHERE {self._conditions}"
            parameters = [search.casefold(), *[search] * 4, *parameters]
        elif state == FAILED or self._request.error_type:
            sql = f"FROM job_errors WHERE {self._conditions}"
        else:
            sql = f"FROM jobs WHERE is_job AND {self._conditions}"
        return (f"{sql} AND state = ?", [*parameters, state]) if state else (sql, parameters)

    def rows(self, reader: sqlite3.Connection, columns: str, most: int) -> sqlite3.Cursor:
        source, parameters = self._source(self._request.state)
        order = f"ORDER BY number {'DESC' if self._request.newest_first else ''}"
        numbers = f"SELECT number {source} {order} LIMIT {most}"
        return reader.execute(f"SELECT {columns} FROM jobs WHERE number IN ({numbers}) {order}", parameters)

    def summary(self, reader: sqlite3.Connection) -> jobs_pb2.JobPage:
        page = jobs_pb2.JobPage(listed_at=self._unix_s)
        for state in WAITING, RUNNING, FAILED:
            if self._request.state in ("", state):
                source, parameters = self._source(state)
                [(page.counts[state],)] = reader.execute(f"SELECT count(*) {source}", parameters)
        if page.counts.get(FAILED):
            page.failures.extend(self._failures(reader))
        return page

    def _failures(self, reader: sqlite3.Connection) -> list[jobs_pb2.Failures]:
        source, parameters = self._source(FAILED)
        groups = (  # SQLite takes `number` from the row that has the maximum
            f"SELECT {_TITLE} AS title, error_type, count(*) AS size, max(ended_at) AS last_at, number "
            f"{source} GROUP BY 1, 2 ORDER BY size DESC LIMIT {MAX_FAILURES}"
        )
        found = reader.execute(
            f"SELECT title, error_type, size, last_at, error FROM ({groups}) CROSS JOIN jobs USING (number) "
            "ORDER BY size DESC, title, error_type",
            parameters,
        )
        return [
            jobs_pb2.Failures(function=title, error_type=kind, count=size, last_at=last_at, last_error=error)
            for title, kind, size, last_at, error in found
        ]
