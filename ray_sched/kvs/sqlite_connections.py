"""Connections of several processes to the store's file.

Only SQLite reads, applies and removes the file's log, `PATH-wal`. But it applies any log that it finds beside
a file, also beside a copy that was put there after a kill. So we refuse to open a file that evidently does
not belong to the log, and change neither of them.

The evidence is a `_Stamp`, which each transaction changes. SQLite reads it twice: from the file alone, and
through the log. The file has to be in the state in which the log's generation began, or in a state of that
generation. A new generation begins after each complete checkpoint of ours.

The processes agree through locks on single bytes of `PATH-lock`, which end with their process.
"""

from __future__ import annotations

import errno
import fcntl
import os
import sqlite3
import struct
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Final, NamedTuple
from urllib.parse import quote

from ray_sched.basics.sleeping import sleep
from ray_sched.errors import KvsError

SUFFIXES: Final = ("-wal", "-shm", "-journal", "-lock", "-reserve")
"""The files beside an open store."""
_MARK: Final = f"x'{b'ray-sched stamps'.hex()}'"
CREATE_STAMPS: Final = (
    "CREATE TABLE stamps (mark BLOB NOT NULL, previous BLOB NOT NULL, latest BLOB NOT NULL)",
    f"INSERT INTO stamps VALUES ({_MARK}, zeroblob(8), zeroblob(8))",
)
ADD_GENERATIONS: Final = (
    "ALTER TABLE stamps ADD COLUMN generation BLOB",
    "ALTER TABLE stamps ADD COLUMN number INTEGER NOT NULL DEFAULT 0",
)
_STAMP: Final = "UPDATE stamps SET latest = randomblob(8), number = number + 1"
_NEW_GENERATION: Final = "UPDATE stamps SET previous = latest, generation = randomblob(8)"

_GATE: Final = 0
"""The byte that is locked while a connection opens or closes."""
_OPEN: Final = 1
"""The byte on which every open connection has a shared lock."""
_WRITER: Final = 2
_STORE: Final = 3
_BEHIND: Final = 4
"""The byte that the store locks while it has writes that the file lacks."""
_POLL_S: Final = 0.0002
_TURN_S: Final = 120.0
"""Longest wait for another connection, which may be checking or converting a large file."""

# https://www.sqlite.org/fileformat.html
_MAGIC: Final = b"SQLite format 3\0"
_MODE_OFFSET: Final = 18
_ROLLBACK_MODE: Final = bytes([1, 1])


class _Stamp(NamedTuple):
    previous: bytes = b""
    """The file's `latest` when this generation began."""
    latest: bytes = b""
    """A random value for each transaction. Empty before format 3."""
    generation: bytes | None = None
    """A random value for each generation. None until the first checkpoint with format 4."""
    number: int = 0
    """Counts the transactions."""


class _Locks:
    """The locks of one connection. The constructor takes `_GATE`."""

    def __init__(self, path: str) -> None:
        self._path = f"{path}-lock"
        while True:
            self.file = os.open(self._path, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
            try:
                self.take(_GATE)
                with suppress(FileNotFoundError):  # the last connection has removed it meanwhile
                    if os.path.samestat(os.fstat(self.file), os.stat(self._path)):
                        return
            except BaseException:
                os.close(self.file)
                raise
            os.close(self.file)

    def set(self, byte: int, kind: int = fcntl.F_WRLCK) -> bool:
        """Try to set the lock on a byte. Return False if another connection has it."""
        try:
            fcntl.fcntl(self.file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", kind, os.SEEK_SET, byte, 1, 0))
        except OSError as error:
            if error.errno not in (errno.EAGAIN, errno.EACCES):
                raise
            return False
        return True

    def take(self, byte: int, timeout_s: float = _TURN_S) -> None:
        deadline = time.monotonic() + timeout_s
        while not self.set(byte):
            if time.monotonic() > deadline:
                raise sqlite3.OperationalError("database is locked")
            sleep(_POLL_S)

    def release(self, byte: int) -> None:
        self.set(byte, fcntl.F_UNLCK)

    def close(self) -> None:
        with suppress(OSError, sqlite3.OperationalError):
            self.take(_GATE)
            if self.set(_OPEN):
                os.unlink(self._path)
        with suppress(OSError):  # closing releases no lock while a forked process has the descriptor
            for byte in (_BEHIND, _STORE, _WRITER, _OPEN, _GATE):
                self.release(byte)
        os.close(self.file)


class SharedConnection(sqlite3.Connection):
    """A connection in autocommit mode, for one thread at a time. Write only in a `transaction`."""

    def __init__(self, path: str, timeout_s: float) -> None:
        """Create the file if it is missing. Raises KvsError if the log beside it is not its own."""
        self._path = path
        self._locks = locks = _Locks(path)
        self._is_open = True
        try:
            if locks.set(_OPEN) and _has_foreign_log(path, timeout_s):
                raise _foreign_log_error(path)
            # Only the owner may read values and functions. SQLite gives the files beside it the same
            # permissions. Do not open a file that is in use: closing it would release the locks that
            # SQLite has on it in this process.
            with suppress(FileExistsError):
                os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR | os.O_CLOEXEC, 0o600))
            if os.path.exists(f"{path}-journal"):
                _roll_back(path, timeout_s)
            locks.set(_OPEN, fcntl.F_RDLCK)
            locks.release(_GATE)
            super().__init__(path, timeout=timeout_s, isolation_level=None, check_same_thread=False)
        except BaseException:
            locks.close()
            raise

    def claim(self, timeout_s: float) -> None:
        """Become the file's only store.

        A store reads from its memory, and would miss another one's writes.
        """
        self._locks.take(_STORE, timeout_s)

    def set_behind(self, *, is_behind: bool) -> None:
        """Tell the other connections whether the store has writes that the file lacks."""
        if is_behind:
            self._locks.take(_BEHIND)
        else:
            self._locks.release(_BEHIND)

    def is_behind(self) -> bool:
        """Return whether another connection has called `set_behind`. Raises OSError."""
        is_free = self._locks.set(_BEHIND, fcntl.F_RDLCK)
        self._locks.release(_BEHIND)
        return not is_free

    def free_bytes(self) -> int:
        """Return the space on the file's disk, also after its folder was removed. Raises OSError."""
        disk = os.fstatvfs(self._locks.file)
        return disk.f_bavail * disk.f_frsize

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Keep other connections from writing and from making checkpoints.

        This replaces SQLite's own wait, which sleeps for up to 0.1 s at a time.
        """
        self._locks.take(_WRITER)
        try:
            yield
        finally:
            self._locks.release(_WRITER)

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit the writes of the block, or none if it raises. Raises sqlite3.Error."""
        # Every write comes here, so this does not nest further context managers: each takes microseconds.
        self._locks.take(_WRITER)
        try:
            modified = self._modified_ns()
            self.execute("BEGIN IMMEDIATE")
            yield
            self._stamp_and_commit()
            if self._modified_ns() != modified:  # SQLite has made a checkpoint
                with suppress(sqlite3.Error):  # the block is committed
                    self._checkpoint()
        finally:
            try:
                self.rollback()
            finally:
                self._locks.release(_WRITER)

    def checkpoint(self) -> None:
        """Move the log into the file, so that the next write starts the log again."""
        with self.turn():
            self._checkpoint()

    def _checkpoint(self) -> None:
        [(is_busy, logged, moved)] = self.execute("PRAGMA wal_checkpoint").fetchall()
        if not is_busy and moved == logged:
            [(version,)] = self.execute("PRAGMA user_version").fetchall()
            try:
                self.execute("BEGIN IMMEDIATE")
                self.execute(_NEW_GENERATION)
                # This puts the first page into the log: another file may have its stamp on another page.
                self.execute(f"PRAGMA user_version={version}")
                self._stamp_and_commit()
            finally:
                self.rollback()

    def _stamp_and_commit(self) -> None:
        self.execute(_STAMP)
        self.execute("COMMIT")

    def _modified_ns(self) -> int:
        try:
            return os.stat(self._path).st_mtime_ns
        except OSError:
            return 0

    def close(self) -> None:
        """Close the connection. The last one removes the files beside the store's. May be called again."""
        if self._is_open:
            self._is_open = False
            with suppress(sqlite3.OperationalError):
                self._locks.take(_GATE)  # otherwise, of two that close at once, neither would be the last
            super().close()
            self._locks.close()


def is_open(path: str) -> bool:
    """Return whether a process has a `SharedConnection` to the file. Raises OSError."""
    if not os.path.exists(f"{path}-lock"):
        return False
    with closing(_Locks(path)) as locks:
        return not locks.set(_OPEN)


@contextmanager
def kept_closed(path: str) -> Iterator[None]:
    """Make new connections to the file wait. Raises KvsError if the file is open, or OSError."""
    with closing(_Locks(path)) as locks:
        if not locks.set(_OPEN):
            raise KvsError(f"a group has {path} open; stop it first with: ray-sched down")
        yield


def remove_store(path: str | os.PathLike[str]) -> None:
    """Delete a store's file and the files beside it. No process may have it open."""
    for suffix in ("", *SUFFIXES):
        with suppress(FileNotFoundError):
            os.unlink(f"{path}{suffix}")


def mark_as_copy(file: int) -> None:
    """Change the header of a closed file so that no log belongs to it."""
    os.pwrite(file, _ROLLBACK_MODE, _MODE_OFFSET)


def read_only(path: str, timeout_s: float, *, without_log: bool = False) -> closing[sqlite3.Connection]:
    """Return a connection that changes neither the file nor its log, not even when it closes."""
    uri = f"file:{quote(path)}?mode=ro&immutable={without_log:d}"
    return closing(sqlite3.connect(uri, timeout=timeout_s, isolation_level=None, uri=True))


def _roll_back(path: str, timeout_s: float) -> None:
    """Let SQLite undo what a kill has interrupted. A read-only connection cannot do that."""
    with closing(sqlite3.connect(path, timeout=timeout_s)) as connection:
        connection.execute("PRAGMA user_version").fetchall()


def _has_foreign_log(path: str, timeout_s: float) -> bool:
    """Return whether the log evidently belongs to another file. Without evidence, SQLite applies the log."""
    if not _start_of(f"{path}-wal", 1):
        return False
    header = _start_of(path, _MODE_OFFSET + len(_ROLLBACK_MODE))
    if not header or (header.startswith(_MAGIC) and header.endswith(_ROLLBACK_MODE)):
        return True  # SQLite changes the header of a file before it begins a log
    logged = _stamp_of(path, timeout_s, without_log=False)
    own = _stamp_of(path, timeout_s, without_log=True)
    if logged is not None and own is not None and logged.generation and logged != own:
        is_in_generation = own.generation == logged.generation and own.number < logged.number
        return own.latest != logged.previous and not is_in_generation
    # An earlier version or another program wrote the log, or a kill has interrupted a checkpoint.
    return not _is_whole(path, timeout_s, without_log=False) and _is_whole(path, timeout_s, without_log=True)


def _stamp_of(path: str, timeout_s: float, *, without_log: bool) -> _Stamp | None:
    """Return the file's stamp; None if it cannot be read."""
    with suppress(sqlite3.DatabaseError), read_only(path, timeout_s, without_log=without_log) as reader:
        if reader.execute("PRAGMA user_version").fetchone()[0] < 3:
            return _Stamp()
        for _, *fields in reader.execute(f"SELECT * FROM stamps WHERE mark = {_MARK}").fetchall():
            return _Stamp(*fields[: len(_Stamp._fields)])
    return None


def _start_of(path: str, size: int) -> bytes:
    with suppress(FileNotFoundError), open(path, "rb") as file:
        return file.read(size)
    return b""


def _is_whole(path: str, timeout_s: float, *, without_log: bool) -> bool:
    try:
        with read_only(path, timeout_s, without_log=without_log) as reader:
            return bool(reader.execute("PRAGMA integrity_check(1)").fetchone() == ("ok",))
    except sqlite3.OperationalError:
        raise  # says nothing about the content
    except sqlite3.DatabaseError:
        return False


def _foreign_log_error(path: str) -> KvsError:
    return KvsError(
        f"{path}-wal does not belong to {path}: it has the last writes of a killed group whose file was "
        "replaced or removed. Put that file back; or restore a backup with: ray-sched restore BACKUP "
        f"--kvs-path {path}; or move the -wal away to continue without these writes"
    )
