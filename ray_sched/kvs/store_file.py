"""The file of the embedded store: a SQLite database.

Each row of `parts` merges into its key's value, so a write adds or replaces few rows. Large values have their
bytes in `large`, in parts that are written as they arrive.

The Ingress keeps jobs in tables of its own in the same file, through `open_shared`. Of these tables, the
store reads only single rows: of `uses`, and of `jobs` for their results.

A new format gets the next number and a step in `FORMATS`, which turns a file of the format before into one of
the new format. `tests/kvs` has a file of each format.
"""

from __future__ import annotations

import json
import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from ray_sched.core.jobs.rows import SUCCEEDED
from ray_sched.core.values.results import NOT_IN_STORE
from ray_sched.errors import BadMessageError, KvsError, LatticeMismatchError
from ray_sched.kvs.history_table import CREATE_HISTORY
from ray_sched.kvs.lattices import LWW, Lattice, parse_lattice
from ray_sched.kvs.needs import CREATE_NEEDS
from ray_sched.kvs.needs_migration import give_values_holders
from ray_sched.kvs.result_migration import give_jobs_own_results
from ray_sched.kvs.sqlite_connections import (
    ADD_GENERATIONS,
    CREATE_STAMPS,
    SharedConnection,
    is_open,
    read_only,
)
from ray_sched.kvs.timestamps import timestamp_of
from ray_sched.kvs.value_parts import MAX_PARTS, LargeLWW

APPLICATION_ID: Final = 0x52534B56
"""Marks a SQLite file as ours ("RSKV")."""
FORMATS: Final = (
    (
        """
        CREATE TABLE parts (
            key TEXT NOT NULL,
            part INTEGER NOT NULL,
            type INTEGER NOT NULL,
            payload BLOB NOT NULL,
            PRIMARY KEY (key, part)
        )
        """,
    ),
    (
        "ALTER TABLE parts ADD COLUMN large INTEGER",  # the number of a value in `large`; else NULL
        # An id is the value's number times `MAX_PARTS`, plus the number of the part.
        "CREATE TABLE large (id INTEGER PRIMARY KEY, payload BLOB NOT NULL)",
        "CREATE TABLE IF NOT EXISTS expiries (key TEXT PRIMARY KEY, unix_s REAL NOT NULL)",
    ),
    CREATE_STAMPS,
    ADD_GENERATIONS,
    CREATE_HISTORY,
    (give_jobs_own_results,),  # The values have changed, too: see `scheduler/migrations.py`.
    (CREATE_NEEDS, give_values_holders),
)
"""The steps of each format: SQL statements, or functions that take the connection."""
CHECKED_TABLES: Final = ("parts", "expiries", "needs", "stamps")
"""A check reads the whole table. So the store does not check `large` and the tables of jobs at its start."""
PAGE_BYTES: Final = 4096
CHECKPOINT_PAGES: Final = 500
"""When its log has this many pages, SQLite moves them to the file."""
SPLIT_BYTES: Final = 50 * PAGE_BYTES
"""An upper bound for the size of the pages that SQLite splits for one write."""
CHECKED_BYTES: Final = 1 << 20
"""After writing this many bytes, the store checks again how much space the disk has."""
RESERVE_BYTES: Final = 1 << 22
"""The space on the disk that only deleting and opening may use.

SQLite's log also gets this much space from the start. It stays shorter, unless a single write is larger.
"""


class DiskFullError(KvsError):
    """The disk has no space for the write."""


@dataclass(slots=True)
class Batch:
    """The changes that a batch of writes makes to the file."""

    removed: set[str] = field(default_factory=set)
    """Keys whose earlier rows are deleted."""
    rows: dict[str, dict[int, Lattice | None]] = field(default_factory=dict)
    """The new rows by key; None for a deleted one."""
    expiries: dict[str, float | None] = field(default_factory=dict)
    needs: dict[str, frozenset[str]] = field(default_factory=dict)
    large: dict[int, dict[int, bytes]] = field(default_factory=dict)
    """New parts of large values, by the numbers of value and part."""
    swept: list[tuple[int, int]] = field(default_factory=list)
    """The parts that are deleted, each as the numbers of value and part."""

    @property
    def is_empty(self) -> bool:
        return not (self.rows or self.removed or self.expiries or self.needs or self.large or self.swept)

    @property
    def only_removes(self) -> bool:
        return not self.large and not any(any(rows.values()) for rows in self.rows.values())


def open_shared(path: str, *, scratch: bool = False, timeout_s: float = 30.0) -> SharedConnection:
    """Open the store's file for tables of the caller's own, before or after the store does. Raises KvsError.

    Write only within `with connection.transaction():`, never with BEGIN and COMMIT: it takes turns with the
    store, and marks the log as this file's. Its commit is on the disk when it returns, and so is each write
    that the store has acknowledged before. With `scratch`, nothing waits for the disk.
    """
    path = os.path.realpath(os.path.expanduser(path))
    connection = _connect(path, timeout_s, "OFF" if scratch else "FULL")
    try:
        with _as_kvs_error(path):
            if _format(path, connection) < len(FORMATS):
                with connection.transaction():
                    _upgrade(path, connection)
                connection.checkpoint()
    except BaseException:
        connection.close()
        raise
    return connection


@contextmanager
def snapshot(path: str, timeout_s: float = 5.0) -> Iterator[sqlite3.Connection]:
    """Yield a connection that sees one state of an existing file, of any format. Writers do not wait for it.

    Raises KvsError.
    """
    # A backup in a read-only folder can have no lock beside it, and needs none.
    is_fixed = not os.access(os.path.dirname(path), os.W_OK) and not os.path.exists(f"{path}-wal")
    with (
        _as_kvs_error(path),
        nullcontext() if is_fixed else closing(SharedConnection(path, timeout_s)) as shared,
        read_only(path, timeout_s, without_log=is_fixed) as reader,
    ):
        reader.execute("BEGIN")
        if not _format(path, reader):
            raise _unusable(path, "it is empty")
        if shared is not None:
            _format(path, shared)  # only a connection that has read removes the log if it is the last one
        yield reader


def _connect(path: str, timeout_s: float, synchronous: str) -> SharedConnection:
    if os.path.isdir(path):
        raise KvsError(f"the store cannot open {path}: it is a folder; set kvs.path to a file")
    with _as_kvs_error(path), ExitStack() as on_failure:
        if _is_disk_full(path) and not is_open(path):  # SQLite needs space for its log even to read
            _free_reserve(path)
        connection = on_failure.enter_context(closing(SharedConnection(path, timeout_s)))
        with read_only(path, timeout_s) as reader:
            # Check the format read-only: once a connection that can write has read, its close changes the
            # file.
            _format(path, reader)
        with connection.turn():
            connection.execute("PRAGMA journal_mode=WAL")
        connection.execute(f"PRAGMA synchronous={synchronous}")
        # Builds of SQLite differ in this default. Overwriting takes as long as writing. But without it,
        # writes on a full disk keep failing after deletes: see `tests/kvs/test_full_disk.py`.
        connection.execute(f"PRAGMA secure_delete={'FAST' if synchronous == 'OFF' else 'ON'}")
        connection.execute(f"PRAGMA wal_autocheckpoint={CHECKPOINT_PAGES}")
        on_failure.pop_all()
    return connection


@contextmanager
def _as_kvs_error(path: str) -> Iterator[None]:
    """Raise the errors of SQLite and of the system as KvsError."""
    try:
        yield
    except OSError as error:
        raise KvsError(f"the store cannot open {path}: {error.strerror}; {_advice(path)}") from error
    except sqlite3.OperationalError as error:
        reason = "another process has locked it" if "locked" in str(error) else error
        raise KvsError(f"the store cannot use {path}: {reason}; {_advice(path)}") from error
    except (sqlite3.Error, BadMessageError, LatticeMismatchError, TypeError, json.JSONDecodeError) as error:
        raise _unusable(path, str(error)) from error


def _advice(path: str) -> str:
    """Return what to do about a file that does not open. SQLite may call a full disk an "I/O error"."""
    if _is_disk_full(path):
        return "its disk is full: free some space, and try again"
    return "set kvs.path to another file"


def _is_disk_full(path: str) -> bool:
    with suppress(OSError):
        disk = shutil.disk_usage(os.path.dirname(path))
        return bool(disk.total) and disk.free < SPLIT_BYTES
    return False


def _unusable(path: str, reason: str) -> KvsError:
    return KvsError(
        f"{path} is not a store of ray-sched, or is corrupt ({reason}); move it away to start empty, "
        "restore a backup, or set kvs.path to another file"
    )


def _format(path: str, connection: sqlite3.Connection) -> int:
    """Return the format; 0 if the file is empty. Raises KvsError if the file is not ours to use."""
    application_id, version, tables = connection.execute(
        "SELECT *, (SELECT count(*) FROM sqlite_master) FROM pragma_application_id, pragma_user_version"
    ).fetchone()
    if application_id != APPLICATION_ID and (application_id or tables):
        raise _unusable(path, "it is another program's SQLite database")
    if version > len(FORMATS):
        raise KvsError(
            f"{path} was written by a newer version of ray-sched (format {version}); upgrade to open it"
        )
    return version if tables else 0


def _upgrade(path: str, connection: sqlite3.Connection) -> None:
    """Bring the file to the newest format, in a transaction."""
    steps = FORMATS[_format(path, connection) :]
    if steps:
        _quick_check(connection, "1")
    for step in steps:
        for statement in step:
            if callable(statement):
                statement(connection)
            else:
                connection.execute(statement)
    connection.execute(f"PRAGMA application_id={APPLICATION_ID}")
    connection.execute(f"PRAGMA user_version={len(FORMATS)}")


def _quick_check(connection: sqlite3.Connection, what: str) -> None:
    """Check a table, or the whole file up to a number of errors."""
    (found,), *_ = connection.execute(f"PRAGMA quick_check({what})").fetchall()
    if found != "ok":
        raise sqlite3.DatabaseError(" ".join(found.split())[:200])


class StoreFile:
    """An open file, which no other store can open. Methods raise KvsError.

    After opening it, read its `rows`, and then `accept` it. Until then, nothing in it has changed.
    """

    def __init__(self, path: str, lock_timeout_s: float, *, scratch: bool) -> None:
        self.path = os.path.realpath(path)
        self._budget_bytes = 0
        """How much may be written before the space on the disk is checked again."""
        self._upgrading = ExitStack()
        self._connection = _connect(self.path, lock_timeout_s, "OFF" if scratch else "NORMAL")
        try:
            with _as_kvs_error(self.path):
                self._connection.claim(lock_timeout_s)
                if _format(self.path, self._connection) < len(FORMATS):
                    self._upgrading.enter_context(self._connection.transaction())
                    _upgrade(self.path, self._connection)
                else:
                    for table in CHECKED_TABLES:
                        _quick_check(self._connection, table)
        except BaseException:
            self._disconnect()
            raise

    def rows(self) -> Iterator[tuple[str, int, Lattice, int | None]]:
        """Yield the key, the number and the lattice of each row, and the number of its large value."""
        with _as_kvs_error(self.path):
            for key, part, kind, payload, large in self._connection.execute(
                "SELECT key, part, type, payload, large FROM parts ORDER BY key, part"
            ):
                yield key, part, parse_lattice(kind, payload), large

    def large_sizes(self) -> dict[int, tuple[int, int]]:
        """Return how many parts and bytes each large value has, by its number."""
        sizes: dict[int, tuple[int, int]] = {}
        with _as_kvs_error(self.path):
            # SQLite knows a length without reading the bytes. With GROUP BY, it would read them.
            for id, length in self._connection.execute("SELECT id, length(payload) FROM large ORDER BY id"):
                number, part = divmod(id, MAX_PARTS)
                sizes[number] = part + 1, sizes.get(number, (0, 0))[1] + length
        return sizes

    def expiries(self) -> dict[str, float]:
        with _as_kvs_error(self.path):
            return dict(self._connection.execute("SELECT key, unix_s FROM expiries"))

    def needs(self) -> list[tuple[str, frozenset[str]]]:
        """Return each key that needs others, with these."""
        with _as_kvs_error(self.path):
            found = self._connection.execute("SELECT holder, keys FROM needs")
            return [(holder, frozenset(json.loads(keys))) for holder, keys in found]

    def accept(self) -> None:
        """Commit the newest format, and begin a log that belongs to no earlier copy of the file."""
        with _as_kvs_error(self.path):
            self._upgrading.close()
        with suppress(sqlite3.OperationalError):  # the disk may be full
            with self._connection.transaction():
                pass  # it changes the stamp
            self._connection.checkpoint()
        self._keep_reserve()

    def read_part(self, number: int, part: int) -> bytes | None:
        """Return a part of a large value; None if the file does not have it."""
        found = self._read("SELECT payload FROM large WHERE id = ?", _id_of(number, part))
        return found[0][0] if found else None

    def parts_of(self, number: int, most: int) -> list[int]:
        """Return the numbers of up to `most` parts of a large value."""
        sql = "SELECT id FROM large WHERE id >= ? AND id < ? LIMIT ?"
        return [id % MAX_PARTS for (id,) in self._read(sql, _id_of(number, 0), _id_of(number + 1, 0), most)]

    def is_used(self, key: str) -> bool:
        """Return whether a job needs the key."""
        return bool(self._read("SELECT 1 FROM uses WHERE key = ? LIMIT 1", key))

    def result_of_job(self, id: str, unix_s: float) -> LWW | None:
        """Return the result in the row of a job, unless it has expired."""
        sql = "SELECT ended_at, answer FROM jobs WHERE id = ? AND +state = ? AND +expires_at > ?"
        for ended_at, answer in self._read(sql, id, SUCCEEDED, unix_s):
            if answer not in (b"", NOT_IN_STORE):
                return LWW(timestamp_of(ended_at), answer)
        return None

    def _read(self, sql: str, *parameters: object) -> list[Any]:
        """Return the rows of a query. A table that the Ingress has not created yet has none."""
        try:
            return self._connection.execute(sql, parameters).fetchall()
        except sqlite3.Error as error:
            if "no such table" in str(error):
                return []
            raise KvsError(f"the store could not read {self.path}: {error}") from error

    def commit(self, batch: Batch) -> None:
        """Write a batch as a whole or not at all. Raises DiskFullError if there is no space."""
        try:
            try:
                self._write(batch)
            except DiskFullError:
                if not batch.only_removes:
                    raise
                _free_reserve(self.path)
                self._connection.checkpoint()  # makes space in the log
                self._write(batch)
                self._connection.checkpoint()
                self._keep_reserve()
        except (sqlite3.Error, OverflowError, ValueError) as error:
            raise KvsError(f"the store could not write {self.path}: {error}") from error

    def _write(self, batch: Batch) -> None:
        rows = []
        gone = []
        parts = []
        size = 0
        for number, contents in batch.large.items():
            parts += [(_id_of(number, part), content) for part, content in contents.items()]
            size += sum(map(len, contents.values()))
        for key, changed in batch.rows.items():
            for number, lattice in changed.items():
                if lattice is None:
                    gone.append((key, number))
                else:
                    payload, large = _payload(lattice)
                    rows.append((key, number, lattice.type, payload, large))
                    size += len(payload)
        needs = [(holder, json.dumps([*keys])) for holder, keys in batch.needs.items() if keys]
        size += sum(len(keys) for _, keys in needs)
        if rows or parts:
            self._check_space(size)
        write = self._connection.executemany
        try:
            with self._connection.transaction():
                if batch.removed:
                    write("DELETE FROM parts WHERE key = ?", [(key,) for key in batch.removed])
                if gone:
                    write("DELETE FROM parts WHERE key = ? AND part = ?", gone)
                if rows:
                    write("INSERT OR REPLACE INTO parts VALUES (?, ?, ?, ?, ?)", rows)
                if parts:
                    write("INSERT OR REPLACE INTO large VALUES (?, ?)", parts)
                if batch.swept:
                    write("DELETE FROM large WHERE id = ?", [(_id_of(*each),) for each in batch.swept])
                if batch.needs:
                    write("DELETE FROM needs WHERE holder = ?", [(holder,) for holder in batch.needs])
                    write("INSERT INTO needs VALUES (?, ?)", needs)
                for key, unix_s in batch.expiries.items():
                    if unix_s is None:
                        self._connection.execute("DELETE FROM expiries WHERE key = ?", (key,))
                    else:
                        self._connection.execute(
                            "INSERT OR REPLACE INTO expiries VALUES (?, ?)", (key, unix_s)
                        )
        except sqlite3.Error as error:
            if "disk is full" in str(error):
                raise DiskFullError(f"the disk of {self.path} is full") from error
            raise

    def set_behind(self, *, is_behind: bool) -> None:
        """See `SharedConnection.set_behind`."""
        with _as_kvs_error(self.path):
            self._connection.set_behind(is_behind=is_behind)

    def _check_space(self, size: int) -> None:
        """Raise DiskFullError if a write needs the disk's reserve for deleting, and the file has no free
        pages.
        """
        self._budget_bytes -= size
        if self._budget_bytes >= 0:
            return
        free_bytes = self._connection.free_bytes() - RESERVE_BYTES - size
        self._budget_bytes = min(free_bytes, CHECKED_BYTES)
        if free_bytes < 0:
            (free_pages,) = self._connection.execute("PRAGMA freelist_count").fetchone()
            if free_pages * PAGE_BYTES < 2 * size + SPLIT_BYTES:
                raise DiskFullError(f"the disk of {self.path} is full")

    def _keep_reserve(self) -> None:
        """Reserve disk space, if possible, so that keys can still be deleted when the disk is full."""
        with suppress(OSError):
            _allocate(f"{self.path}-wal", 0)
        try:
            _allocate(f"{self.path}-reserve", os.O_CREAT)
        except OSError:
            _free_reserve(self.path)

    def close(self) -> None:
        _free_reserve(self.path)
        self._disconnect()

    def _disconnect(self) -> None:
        self._upgrading.__exit__(KvsError, KvsError("the file was not accepted"), None)  # rolls back
        self._connection.close()


def sync_folder(path: str) -> None:
    """Put the names of a folder's files on the disk. Raises OSError."""
    folder = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def reserve_space_to_open(path: str) -> None:
    """Allocate the reserve of a closed store, as far as there is space, so that it opens on a full disk."""
    with suppress(OSError):
        for size in range(SPLIT_BYTES, RESERVE_BYTES + 2 * SPLIT_BYTES, SPLIT_BYTES):  # the log and its index
            _allocate(f"{os.path.realpath(path)}-reserve", os.O_CREAT, size)


def _free_reserve(path: str) -> None:
    with suppress(FileNotFoundError):
        os.unlink(f"{path}-reserve")


def _allocate(path: str, flags: int, size: int = RESERVE_BYTES) -> None:
    with open(os.open(path, os.O_RDWR | os.O_CLOEXEC | flags, 0o600), "r+b", buffering=0) as file:
        os.posix_fallocate(file.fileno(), 0, size)


def _id_of(number: int, part: int) -> int:
    return number * MAX_PARTS + part


def _payload(lattice: Lattice) -> tuple[bytes, int | None]:
    """Return a row's payload, and where the value is if it is large."""
    if isinstance(lattice, LargeLWW):
        return LWW(lattice.timestamp, b"").serialize(), lattice.stored.number
    return lattice.serialize(), None
