"""The file of the embedded store: a SQLite database.

Each row of `parts` merges into its key's value, so a write adds or replaces few rows. Large values have their
bytes in `large`, in parts that are written as they arrive.

A new format gets the next number and a step in `FORMATS`, which turns a file of the format before into one of
the new format. `tests/kvs` has a file of each format.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote

from ray_sched.errors import BadMessageError, KvsError, LatticeMismatchError
from ray_sched.kvs.lattices import LWW, Lattice, parse_lattice
from ray_sched.kvs.value_parts import LargeLWW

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
)
MAX_PARTS: Final = 1 << 20
PAGE_BYTES: Final = 4096
CHECKPOINT_PAGES: Final = 500
"""After so many pages, SQLite moves them from its log to the file."""
SPLIT_BYTES: Final = 50 * PAGE_BYTES
"""More than the pages take that SQLite splits for a write."""
CHECKED_BYTES: Final = 1 << 20
"""After so many bytes, the store checks again how much room the disk has."""
RESERVE_BYTES: Final = 1 << 22
"""Room on the disk that only deleting may use, and the room that SQLite's log has from the start. The log
stays shorter, unless a single write is larger."""


class DiskFullError(KvsError):
    """The disk has no room for the write."""


@dataclass
class Batch:
    """The changes that a batch of writes makes to the file."""

    removed: set[str] = field(default_factory=set)
    """Keys whose earlier rows are deleted."""
    rows: dict[str, dict[int, Lattice | None]] = field(default_factory=dict)
    """The new rows by key; None for a deleted one."""
    expiries: dict[str, float | None] = field(default_factory=dict)
    large: dict[int, bytes] = field(default_factory=dict)
    """New rows of `large`."""
    swept: list[tuple[int, int]] = field(default_factory=list)
    """Ranges of rows of `large` that are deleted."""

    @property
    def only_removes(self) -> bool:
        return not self.large and not any(any(rows.values()) for rows in self.rows.values())


class StoreFile:
    """An open file, which no other process can open. Methods raise KvsError.

    After opening it, read its `rows`, and then `accept` it. Until then, nothing in it has changed.
    """

    def __init__(self, path: str, lock_timeout_s: float, *, scratch: bool) -> None:
        if os.path.isdir(path):
            raise KvsError(f"the store cannot open {path}: it is a folder; name a file (kvs.path)")
        self.path = path
        self._room_bytes = 0
        """How much may be written before the room on the disk is checked again."""
        self.unused: list[tuple[int, int]] = []
        """After reading the rows: large values that no key has, each with the number of its parts."""
        try:
            # Only the owner may read values and functions. SQLite gives the files beside it the same
            # permissions. Do not open an existing file here: closing it would release the locks that this
            # process has on it.
            with suppress(FileExistsError):
                os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR | os.O_CLOEXEC, 0o600))
            with self._as_kvs_error(), closing(self._connect("?mode=ro", lock_timeout_s)) as reader:
                self._check(reader)  # to close a connection that can write may change the file
            self._connection = self._connect("", lock_timeout_s)
        except (OSError, sqlite3.Error) as error:
            raise KvsError(f"the store cannot open {path}: {error}; name another file (kvs.path)") from error
        try:
            with self._as_kvs_error():
                self._prepare(scratch)
        except BaseException:
            self._connection.close()
            raise

    def _connect(self, options: str, lock_timeout_s: float) -> sqlite3.Connection:
        return sqlite3.connect(
            f"file:{quote(self.path)}{options}",
            timeout=lock_timeout_s,
            isolation_level=None,
            check_same_thread=False,
            uri=True,
        )

    @contextmanager
    def _as_kvs_error(self) -> Iterator[None]:
        """Raise SQLite's errors as KvsError."""
        try:
            yield
        except sqlite3.OperationalError as error:
            reason = "another process holds it" if "locked" in str(error) else error
            raise KvsError(
                f"the store cannot use {self.path}: {reason}; name another file (kvs.path)"
            ) from error
        except (sqlite3.Error, BadMessageError, LatticeMismatchError, TypeError) as error:
            raise KvsError(self._unusable(str(error))) from error

    def _unusable(self, reason: str) -> str:
        return (
            f"{self.path} is not a store of ray-sched, or is broken ({reason}); "
            "move it away to start empty, bring back a copy of it, or name another file (kvs.path)"
        )

    def _check(self, connection: sqlite3.Connection) -> int:
        """Return the format; 0 if the file is empty. Raises KvsError if the file is not ours to use."""
        (application_id,) = connection.execute("PRAGMA application_id").fetchone()
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        (tables,) = connection.execute("SELECT count(*) FROM sqlite_master").fetchone()
        if application_id != APPLICATION_ID and (application_id or tables):
            raise KvsError(self._unusable("it is another program's SQLite database"))
        if version > len(FORMATS):
            raise KvsError(
                f"{self.path} was written by a newer version of ray-sched (format {version}); use that one"
            )
        return version if tables else 0

    def _prepare(self, scratch: bool) -> None:
        """Lock the file, and begin a transaction that brings it to the newest format."""
        execute = self._connection.execute
        # The connection holds the lock as long as it lives: each process has a copy of the contents in
        # memory, and two processes would not see each other's writes.
        execute("PRAGMA locking_mode=EXCLUSIVE")
        version = self._check(self._connection)
        execute("PRAGMA journal_mode=WAL")
        execute(f"PRAGMA synchronous={'OFF' if scratch else 'NORMAL'}")
        if scratch:  # some systems overwrite what is deleted, which takes as long as to write it
            execute("PRAGMA secure_delete=FAST")
        execute(f"PRAGMA wal_autocheckpoint={CHECKPOINT_PAGES}")
        execute("BEGIN IMMEDIATE")
        (found,) = execute("PRAGMA quick_check(1)").fetchone()
        if found != "ok":
            raise sqlite3.DatabaseError(" ".join(found.split()))
        for step in FORMATS[version:]:
            for statement in step:
                execute(statement)
        if version < len(FORMATS):
            execute(f"PRAGMA application_id={APPLICATION_ID}")
            execute(f"PRAGMA user_version={len(FORMATS)}")

    def rows(self) -> Iterator[tuple[str, int, Lattice]]:
        """Yield the key, the number and the lattice of each row."""
        with self._as_kvs_error():
            large: dict[int, list[bytes]] = {}
            for id, payload in self._connection.execute("SELECT id, payload FROM large ORDER BY id"):
                large.setdefault(id // MAX_PARTS, []).append(payload)
            for key, part, kind, payload, number in self._connection.execute(
                "SELECT key, part, type, payload, large FROM parts ORDER BY key, part"
            ):
                lattice = parse_lattice(kind, payload)
                if number is not None and isinstance(lattice, LWW):
                    lattice = LargeLWW(lattice.timestamp, large.pop(number, ()), number)
                yield key, part, lattice
            self.unused = [(number, len(parts)) for number, parts in large.items()]

    def expiries(self) -> dict[str, float]:
        with self._as_kvs_error():
            return dict(self._connection.execute("SELECT key, unix_s FROM expiries"))

    def accept(self) -> None:
        """Commit the newest format."""
        with self._as_kvs_error():
            self._connection.execute("COMMIT")
        self._keep_reserve()

    def commit(self, batch: Batch) -> None:
        """Write a batch as a whole or not at all. Raises DiskFullError if there is no room."""
        try:
            try:
                self._write(batch)
            except DiskFullError:
                if not batch.only_removes:
                    raise
                self._free_reserve()
                self._connection.execute("PRAGMA wal_checkpoint")  # makes room in the log
                self._write(batch)
                self._connection.execute("PRAGMA wal_checkpoint")
                self._keep_reserve()
        except (sqlite3.Error, OverflowError, ValueError) as error:
            raise KvsError(f"the store could not write {self.path}: {error}") from error

    def _write(self, batch: Batch) -> None:
        rows = []
        gone = []
        size = sum(map(len, batch.large.values()))
        for key, changed in batch.rows.items():
            for number, lattice in changed.items():
                if lattice is None:
                    gone.append((key, number))
                else:
                    payload, large = _payload(lattice)
                    rows.append((key, number, lattice.type, payload, large))
                    size += len(payload)
        if rows or batch.large:
            self._check_room(size)
        statements: tuple[tuple[str, Collection[Sequence[object]]], ...] = (
            ("DELETE FROM parts WHERE key = ?", [(key,) for key in batch.removed]),
            ("DELETE FROM parts WHERE key = ? AND part = ?", gone),
            ("INSERT OR REPLACE INTO parts VALUES (?, ?, ?, ?, ?)", rows),
            ("INSERT OR REPLACE INTO large VALUES (?, ?)", batch.large.items()),
            ("DELETE FROM large WHERE id >= ? AND id < ?", batch.swept),
            ("DELETE FROM expiries WHERE key = ?", [(key,) for key in batch.expiries]),
            (
                "INSERT INTO expiries VALUES (?, ?)",
                [(key, unix_s) for key, unix_s in batch.expiries.items() if unix_s is not None],
            ),
        )
        execute = self._connection.execute
        try:
            execute("BEGIN")
            for statement, values in statements:
                if values:
                    self._connection.executemany(statement, values)
            execute("COMMIT")
        except BaseException as error:
            if self._connection.in_transaction:
                execute("ROLLBACK")
            if isinstance(error, sqlite3.Error) and "disk is full" in str(error):
                raise DiskFullError(f"the disk of {self.path} is full") from error
            raise

    def _check_room(self, size: int) -> None:
        """Leave the last room on the disk to deleting, unless the file itself has room."""
        self._room_bytes -= size
        if self._room_bytes >= 0:
            return
        disk = os.statvfs(os.path.dirname(self.path))
        free_bytes = disk.f_bavail * disk.f_frsize - RESERVE_BYTES - size
        self._room_bytes = min(free_bytes, CHECKED_BYTES)
        if free_bytes < 0:
            (free_pages,) = self._connection.execute("PRAGMA freelist_count").fetchone()
            if free_pages * PAGE_BYTES < 2 * size + SPLIT_BYTES:
                raise DiskFullError(f"the disk of {self.path} is full")

    def _keep_reserve(self) -> None:
        """Allocate the room for deleting, as far as there is any."""
        with suppress(OSError):
            _allocate(f"{self.path}-wal", 0)
        try:
            _allocate(f"{self.path}-reserve", os.O_CREAT)
        except OSError:
            self._free_reserve()

    def _free_reserve(self) -> None:
        with suppress(FileNotFoundError):
            os.unlink(f"{self.path}-reserve")

    def close(self) -> None:
        self._free_reserve()
        self._connection.close()


def _allocate(path: str, flags: int) -> None:
    file = os.open(path, os.O_RDWR | os.O_CLOEXEC | flags, 0o600)
    try:
        os.posix_fallocate(file, 0, RESERVE_BYTES)
    finally:
        os.close(file)


def _payload(lattice: Lattice) -> tuple[bytes, int | None]:
    """Return a row's payload, and where the value is if it is large."""
    if isinstance(lattice, LargeLWW):
        return LWW(lattice.timestamp, b"").serialize(), lattice.number
    return lattice.serialize(), None
