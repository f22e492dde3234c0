"""The SQLite tables of jobs, idempotency keys, schedules and limits.

They are in the file of the embedded store. So a commit that is synced makes the store's earlier writes
durable, too, and the store can see in `uses` which store keys it has to keep. With an Anna they have a file
of their own.

Three connections serve three threads: the loop reads single rows, one thread commits, and one makes lists.

A *shelved* job is not due soon, and exists only as a row, not in the Ingress's memory.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import chain
from typing import Any, Final, NamedTuple

from ray_sched.core.calls.call import header_of
from ray_sched.core.jobs.failure_jobs import failure_job
from ray_sched.core.jobs.rows import Commit, Row, ScheduleRow
from ray_sched.core.limits.limits import LimitSettings, Start
from ray_sched.core.slices import in_slices
from ray_sched.core.values.idempotency_keys import REMEMBERED_S
from ray_sched.core.values.needs import needs_of
from ray_sched.errors import KvsError
from ray_sched.ingress.job_search import JobQuery, complete_index, index_keys, index_rows
from ray_sched.kvs import history_table
from ray_sched.kvs.needs import CREATE_USES, SCHEDULE
from ray_sched.kvs.sqlite_connections import SharedConnection
from ray_sched.kvs.store_file import PAGE_BYTES, RESERVE_BYTES, open_shared, sync_folder
from ray_sched.wire import jobs_pb2

_DUE: Final = "max(due_at, accepted_at)"
_COUNT: Final = "UPDATE job_counts SET jobs = jobs {} 1 WHERE state = {}.state;"
TABLES: Final = f"""
CREATE TABLE IF NOT EXISTS jobs (
    number INTEGER PRIMARY KEY,  -- the order of acceptance
    id TEXT NOT NULL UNIQUE, is_job INTEGER, function TEXT, program TEXT, schedule TEXT, key TEXT,
    key_scope TEXT, state TEXT, attempts INTEGER, accepted_at REAL, due_at REAL, started_at REAL,
    ended_at REAL, expires_at REAL, is_shelved INTEGER, error TEXT, answer BLOB, inputs BLOB, header BLOB,
    arguments BLOB
);
CREATE INDEX IF NOT EXISTS jobs_by_state ON jobs (state);
CREATE INDEX IF NOT EXISTS jobs_by_key ON jobs (key) WHERE key_scope != '';
CREATE INDEX IF NOT EXISTS jobs_by_time ON jobs (is_shelved, {_DUE}) WHERE state = 'waiting';
CREATE INDEX IF NOT EXISTS jobs_by_expiry ON jobs (expires_at) WHERE expires_at > 0;
CREATE INDEX IF NOT EXISTS open_jobs_by_schedule ON jobs (schedule) WHERE schedule != '' AND ended_at = 0;
CREATE TABLE IF NOT EXISTS job_counts (state TEXT PRIMARY KEY, jobs INTEGER) WITHOUT ROWID;
INSERT OR IGNORE INTO job_counts VALUES ('waiting', 0), ('failed', 0);
CREATE TRIGGER IF NOT EXISTS job_added AFTER INSERT ON jobs WHEN new.is_job
    BEGIN {_COUNT.format("+", "new")} END;
CREATE TRIGGER IF NOT EXISTS job_removed AFTER DELETE ON jobs WHEN old.is_job
    BEGIN {_COUNT.format("-", "old")} END;
CREATE TRIGGER IF NOT EXISTS job_changed AFTER UPDATE ON jobs WHEN new.is_job AND new.state != old.state
    BEGIN {_COUNT.format("-", "old")} {_COUNT.format("+", "new")} END;
CREATE TABLE IF NOT EXISTS schedules (
    name TEXT PRIMARY KEY, cron TEXT, timezone TEXT, program TEXT, header BLOB, arguments BLOB, next_at REAL,
    last_job TEXT, last_at REAL, skipped INTEGER, skipped_at REAL
);
CREATE TABLE IF NOT EXISTS limits (name TEXT PRIMARY KEY, concurrency INTEGER, rate INTEGER, window_s REAL);
CREATE TABLE IF NOT EXISTS limit_starts (name TEXT, attempt TEXT, unix_s REAL);
CREATE INDEX IF NOT EXISTS limit_starts_by_time ON limit_starts (name, unix_s);
CREATE TABLE IF NOT EXISTS job_stamp (id INTEGER PRIMARY KEY, start TEXT, commits INTEGER);
""".split(";\n")
_COLUMNS: Final = ", ".join(Row._fields)
_UPDATES: Final = ", ".join(
    f"{name} = coalesce(nullif(excluded.{name}, 0), {name})"
    if name in ("due_at", "started_at")
    else f"{name} = excluded.{name}"
    for name in Row._fields[Row._fields.index("key_scope") :]
    if name != "accepted_at"
)
_EARLIER: Final = "accepted_at = min(accepted_at, excluded.accepted_at)"
"""SQL that keeps the earlier `accepted_at` when a row is replaced.

A time from when the clock was ahead would keep a delayed job from becoming due.
"""
MAX_PARAMETERS: Final = 999
"""The most parameters of one statement, before SQLite 3.32."""
ROWS_AT_ONCE: Final = MAX_PARAMETERS // len(Row._fields)
"""The rows in one statement. Fewer statements are faster, since each must win the GIL back from the loop."""
IDS_AT_ONCE: Final = MAX_PARAMETERS // 2
EXPIRED_AT_ONCE: Final = 2000
MAX_PAGE: Final = 1000
MAX_PAGE_BYTES: Final = 1 << 23
MIN_FREE_BYTES: Final = RESERVE_BYTES + (1 << 20)
"""The disk space that new jobs must leave free for accepted jobs and their results."""


class Stamp(NamedTuple):
    """Identifies a durable file and the state of its jobs.

    The defaults stand for any file that is not durable.
    """

    inode: int = 0
    start: str = ""
    """A random name for each `JobFile.open`. Empty until the first commit."""
    commits: int = 0
    """The number of commits since that `start`."""

    def follows(self, earlier: Stamp) -> bool:
        """Return whether this stamp has the file and `start` of `earlier`, and at least as many commits."""
        return (self.inode, self.start) == (earlier.inode, earlier.start) and self.commits >= earlier.commits


class JobFile:
    """Implements `rows.Rows`. Methods raise KvsError. `is_durable` says whether commits are synced."""

    def __init__(self, path: str, *, is_durable: bool) -> None:
        self.path = os.path.realpath(os.path.expanduser(path))
        self.is_durable = is_durable
        self._connections: list[SharedConnection] = []
        self._log = -1
        self._has_index = False
        self.stamps: tuple[Stamp, ...] = (Stamp(),)
        """The stamp that is stored in the file. Before the first commit, also the new stamp from `open`."""

    @property
    def is_open(self) -> bool:
        return bool(self._connections)

    def open(self) -> None:
        """Open the file, and create the tables that it lacks."""
        try:
            with self._as_kvs_error():
                for _ in range(3):
                    self._connections.append(self._connect())
                self._reader, self._writer, self._lister = self._connections
                # write only if needed: the disk may be full
                if not self._read("SELECT 1 FROM sqlite_master WHERE name = 'job_stamp'"):
                    with self._writer.transaction():
                        for statement in (*TABLES, *CREATE_USES):
                            self._writer.execute(statement)
                self._has_index = complete_index(self._writer, self._lister, MIN_FREE_BYTES)
                index_keys(self._writer, MIN_FREE_BYTES)
                if self.is_durable:
                    self._log = os.open(f"{self.path}-wal", os.O_RDONLY | os.O_CLOEXEC)
                    os.fdatasync(self._log)  # the process before may have died between a commit and its sync
                    sync_folder(os.path.dirname(self.path))
                    inode = os.stat(self.path).st_ino
                    found = self._read("SELECT start, commits FROM job_stamp") or [("", 0)]
                    self.stamps = Stamp(inode, *found[0]), Stamp(inode, os.urandom(8).hex())
        except KvsError:
            self.close()
            raise

    def _connect(self) -> SharedConnection:
        connection = open_shared(self.path, scratch=not self.is_durable)
        if self.is_durable:
            connection.execute("PRAGMA synchronous=NORMAL")  # see `commit`
        connection.execute("PRAGMA temp_store=MEMORY")
        return connection

    def close(self) -> None:
        while self._connections:
            self._connections.pop().close()
        if self._log >= 0:
            os.close(self._log)
            self._log = -1

    @contextlib.contextmanager
    def _as_kvs_error(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, OSError, OverflowError) as error:
            if "disk is full" in str(error):
                raise self._full() from error
            raise KvsError(f"jobs cannot be persisted in {self.path}: {error}") from error

    def _full(self) -> KvsError:
        return KvsError(f"the disk of {self.path} is full: free some space, and try again")

    # --- for the loop ---

    def _read(self, sql: str, *parameters: Any) -> list[Any]:
        with self._as_kvs_error():
            return self._reader.execute(sql, parameters).fetchall()

    def _rows(self, condition: str, *parameters: Any) -> list[Row]:
        return [*map(Row._make, self._read(f"SELECT {_COLUMNS} FROM jobs {condition}", *parameters))]

    def by_ids(self, ids: Sequence[str]) -> list[Row]:
        chunks = in_slices(ids, IDS_AT_ONCE)
        return [row for some in chunks for row in self._rows(f"WHERE id IN {_marks(len(some))}", *some)]

    def by_key(self, key: str, scope: str | None) -> Row | None:
        condition = "key = ? AND key_scope != '' AND key_scope = coalesce(?, key_scope)"
        return next(iter(self._rows(f"WHERE {condition} ORDER BY number DESC LIMIT 1", key, scope)), None)

    def unshelved(self) -> Iterator[Row]:
        """Yield the open rows that are not shelved.

        This uses the connection for lists, idle during a start.
        """
        sql = (
            f"SELECT {_COLUMNS} FROM jobs "
            "WHERE number IN (SELECT number FROM jobs WHERE state = 'running' UNION ALL "
            "SELECT number FROM jobs INDEXED BY jobs_by_time WHERE state = 'waiting' AND is_shelved = 0) "
            "ORDER BY number"
        )
        with self._as_kvs_error():
            yield from map(Row._make, self._lister.execute(sql))

    def shelved(self, until: float, most: int) -> list[Row]:
        return self._rows(
            f"INDEXED BY jobs_by_time WHERE state = 'waiting' AND is_shelved = 1 AND {_DUE} <= ? "
            f"ORDER BY {_DUE}, number LIMIT ?",
            until,
            most,
        )

    def shelved_of(self, program: str, after: str, most: int) -> list[str]:
        # The ids of a program's calls begin with the program's id and "-", and "." is the next character.
        sql = "SELECT id FROM jobs WHERE id > ? AND id < ? AND +state = 'waiting' AND is_shelved ORDER BY id"
        return [id for (id,) in self._read(f"{sql} LIMIT ?", after or f"{program}-", f"{program}.", most)]

    def waiting(self, after: int, most: int) -> list[tuple[int, str, str, bytes]]:
        sql = "SELECT number, id, function, header FROM jobs INDEXED BY jobs_by_state WHERE state = 'waiting'"
        return self._read(f"{sql} AND number > ? ORDER BY number LIMIT ?", after, most)

    def open_job_of(self, schedule: str) -> str:
        sql = "SELECT id FROM jobs WHERE schedule = ? AND schedule != '' AND ended_at = 0"
        return next((id for (id,) in self._read(f"{sql} ORDER BY number DESC LIMIT 1", schedule)), "")

    def schedules(self) -> list[ScheduleRow]:
        return [*map(ScheduleRow._make, self._read("SELECT * FROM schedules"))]

    def limits(self) -> dict[str, LimitSettings]:
        return {name: LimitSettings(*settings) for name, *settings in self._read("SELECT * FROM limits")}

    def starts(self) -> list[Start]:
        return [*map(Start._make, self._read("SELECT * FROM limit_starts"))]

    def counts(self) -> dict[str, int]:
        """Return how many jobs are waiting, and how many have failed."""
        return dict(self._read("SELECT state, jobs FROM job_counts"))

    def first_due_at(self) -> float | None:
        """Return the earliest time at which one of the waiting jobs was due, or will be."""
        sql = (
            f"SELECT {_DUE} FROM jobs INDEXED BY jobs_by_time "
            f"WHERE state = 'waiting' AND is_shelved = ? AND is_job ORDER BY {_DUE} LIMIT 1"
        )
        return min((at for is_shelved in (0, 1) for (at,) in self._read(sql, is_shelved)), default=None)

    def has_expired(self, unix_s: float) -> bool:
        return bool(self._read(f"{_EXPIRED} LIMIT 1", unix_s))

    def has_value(self, key: str) -> bool:
        """Return whether the store that shares this file has a store key."""
        return bool(self._read("SELECT 1 FROM parts WHERE key = ? LIMIT 1", key))

    def check_space(self, size: int) -> None:
        """Raise KvsError unless the disk, or the file itself, has space for new jobs of this size."""
        with self._as_kvs_error():
            disk = os.statvfs(self.path)
            if self._reader.is_behind():  # the code of these jobs may be only in the store's memory
                raise self._full()
        if disk.f_bavail * disk.f_frsize < MIN_FREE_BYTES + 2 * size:
            [(free_pages,)] = self._read("PRAGMA freelist_count")
            if free_pages * PAGE_BYTES < MIN_FREE_BYTES - RESERVE_BYTES + 2 * size:
                raise self._full()

    # --- for the thread that commits ---

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        with self._as_kvs_error(), self._writer.transaction():
            yield self._writer

    def commit(self, changes: Commit) -> None:
        """Write all changes or none."""
        inode, start, commits = self.stamps[-1]
        with self._transaction() as writer:
            if self.is_durable:
                writer.execute("INSERT OR REPLACE INTO job_stamp VALUES (0, ?, ?)", (start, commits + 1))
            if changes.removed:
                writer.executemany("DELETE FROM jobs WHERE id = ?", [(id,) for id in changes.removed])
            _write_rows(writer, changes, has_index=self._has_index)
            for name, row in changes.schedules.items():
                _write_schedule(writer, name, row)
            for name, settings in changes.limits.items():
                if settings is None:
                    writer.execute("DELETE FROM limits WHERE name = ?", (name,))
                else:
                    writer.execute("INSERT OR REPLACE INTO limits VALUES (?, ?, ?, ?)", (name, *settings))
            if changes.starts:
                writer.executemany("INSERT INTO limit_starts VALUES (?, ?, ?)", changes.starts)
                latest = {start.limit: start.at for start in changes.starts}
                for sql in _OLD_STARTS, _MISDATED_STARTS:
                    writer.executemany(sql, latest.items())
            if changes.history:
                history_table.add(writer, changes.history)
        if self.is_durable:
            self.stamps = (Stamp(inode, start, commits + 1),)
            with self._as_kvs_error():  # as `synchronous=FULL` would, but the store can write meanwhile
                os.fdatasync(self._log)

    def remove_expired(self, unix_s: float) -> bool:
        """Delete some of the rows whose time is over, and return whether there may be more."""
        with self._transaction() as writer:
            sql = f"DELETE FROM jobs WHERE number IN ({_EXPIRED} LIMIT {EXPIRED_AT_ONCE})"
            return writer.execute(sql, (unix_s,)).rowcount == EXPIRED_AT_ONCE

    # --- for the thread that makes lists ---

    def interrupt_lists(self) -> None:
        """Interrupt the statement that is making a list. Any thread may call this."""
        if self.is_open:
            self._lister.interrupt()

    def history(self, wanted: jobs_pb2.ReadHistory, unix_s: float) -> jobs_pb2.History:
        with self._as_kvs_error():
            return history_table.read(self._lister, wanted, unix_s)

    def names_in_use(self) -> list[str]:
        """Return the functions and DAGs of the pending and failed jobs."""
        sql = "SELECT DISTINCT function FROM jobs WHERE state IN ('waiting', 'running', 'failed')"
        with self._as_kvs_error():
            return [name for (name,) in self._lister.execute(sql)]

    def ahead_of(self, unix_s: float) -> Iterator[Row]:
        """Yield the rows that have ended after a time, or are shelved until after it.

        They have no inputs and arguments, and only waiting rows have their answer.
        """
        answer = "CASE WHEN ended_at THEN x'' ELSE answer END"
        sql = (
            f"SELECT {', '.join(Row._fields[:-4])}, {answer}, x'', header, x'' FROM jobs "
            "WHERE ended_at > ?1 OR (state = 'waiting' AND is_shelved AND due_at > ?1)"
        )
        with self._as_kvs_error(), contextlib.closing(self._lister.execute(sql, (unix_s,))) as found:
            yield from map(Row._make, found)

    def page(self, request: jobs_pb2.ListJobs, unix_s: float) -> tuple[list[Row], int]:
        """Return rows without inputs and arguments, and `JobPage.next_page`.

        Headers are read only if the request asks for the jobs' notes (`CallHeader.note`).
        """
        most = min(request.limit or MAX_PAGE, MAX_PAGE)
        query = JobQuery(request, self._numbers_of(request.ids[:]), unix_s)
        answer = "x''" if request.is_brief else "answer"
        header = "header" if request.with_notes else "x''"
        columns = f"number, {', '.join(Row._fields[:-4])}, {answer}, x'', {header}, x''"
        rows: list[Row] = []
        last = size = 0
        with self._as_kvs_error(), contextlib.closing(query.rows(self._lister, columns, most + 1)) as found:
            for number, *fields in found:
                if len(rows) == most or size > MAX_PAGE_BYTES:
                    return rows, last
                rows.append(Row._make(fields))
                last, size = number, size + len(rows[-1].answer) + len(rows[-1].header)
        return rows, 0

    def summary(self, request: jobs_pb2.ListJobs, unix_s: float) -> jobs_pb2.JobPage:
        with self._as_kvs_error():
            return JobQuery(request, self._numbers_of(request.ids[:]), unix_s).summary(self._lister)

    def _numbers_of(self, ids: Sequence[str]) -> list[int]:
        """Return the numbers of these rows. Unlike ids, they need no parameters in a statement."""
        numbers: list[int] = []
        with self._as_kvs_error():
            for some in in_slices(ids, IDS_AT_ONCE):
                found = self._lister.execute(f"SELECT number FROM jobs WHERE id IN {_marks(len(some))}", some)
                numbers += [number for (number,) in found]
        return numbers


_WINDOW_S: Final = "(SELECT window_s FROM limits WHERE name = ?1)"
_OLD_STARTS: Final = f"DELETE FROM limit_starts WHERE name = ?1 AND unix_s < ?2 - {_WINDOW_S}"
_MISDATED_STARTS: Final = f"DELETE FROM limit_starts WHERE name = ?1 AND unix_s > ?2 + {_WINDOW_S}"
_EXPIRED: Final = (
    "SELECT number FROM jobs WHERE expires_at > 0 AND expires_at <= ?1 "
    f"AND (key_scope = '' OR ended_at + {REMEMBERED_S} <= ?1)"
)


def _write_rows(writer: sqlite3.Connection, changes: Commit, *, has_index: bool) -> None:
    """Write the rows of a commit, and the jobs that follow new failures."""
    for id in changes.promoted:  # no trigger counts this change
        state = "SELECT state FROM jobs WHERE id = ? AND NOT is_job"
        writer.execute(f"UPDATE job_counts SET jobs = jobs + 1 WHERE state = ({state})", (id,))
        writer.execute("UPDATE jobs SET is_job = 1 WHERE id = ?", (id,))
    failed = f"SELECT {_COLUMNS} FROM jobs WHERE id = ? AND +state = 'failed'"
    failing = [id for id in changes.after_failures if not writer.execute(failed, (id,)).fetchall()]
    for rows in in_slices(changes.rows, ROWS_AT_ONCE):
        writer.execute(_upsert(len(rows)), [*chain.from_iterable(rows)])
        if has_index:
            index_rows(writer, rows)
    for id in failing:
        [fields] = writer.execute(failed, (id,))  # with the times that only the earlier row had
        writer.execute(_upsert(1), handler := failure_job(Row._make(fields), changes.after_failures[id]))
        _add_uses(writer, [(handler.id, key) for key in needs_of(header_of(handler.header))])
    _add_uses(writer, changes.uses)


def _write_schedule(writer: sqlite3.Connection, name: str, row: ScheduleRow | None) -> None:
    writer.execute("DELETE FROM uses WHERE holder = ?", (SCHEDULE + name,))
    if row is None:
        writer.execute("DELETE FROM schedules WHERE name = ?", (name,))
    else:
        writer.execute(f"INSERT OR REPLACE INTO schedules VALUES {_marks(len(row))}", row)
        _add_uses(writer, [(SCHEDULE + name, key) for key in needs_of(header_of(row.header))])


def _add_uses(writer: sqlite3.Connection, uses: Sequence[tuple[str, str]]) -> None:
    for some in in_slices(uses, IDS_AT_ONCE):
        values = ",".join(["(?,?)"] * len(some))
        writer.execute(f"INSERT OR IGNORE INTO uses VALUES {values}", [*chain.from_iterable(some)])


def _marks(count: int) -> str:
    return f"({','.join('?' * count)})"


@lru_cache(maxsize=ROWS_AT_ONCE)
def _upsert(count: int) -> str:
    values = ",".join([_marks(len(Row._fields))] * count)
    updates = f"{_EARLIER}, {_UPDATES}"
    return f"INSERT INTO jobs ({_COLUMNS}) VALUES {values} ON CONFLICT (id) DO UPDATE SET {updates}"
