"""Connections of several processes to the store's file, and the check that SQLite's log belongs to the file.

SQLite applies any `-wal` that it finds beside a file. So each transaction replaces a random stamp, and keeps
the one before beside it. A log belongs to a file if it has the file's stamp: the file is then in the state
in which the log began, or in one that the log has brought about.

The processes agree through locks on single bytes of `PATH-lock`, which end with their process.
"""

from __future__ import annotations

import errno
import fcntl
import itertools
import logging
import os
import sqlite3
import struct
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Final
from urllib.parse import quote

logger = logging.getLogger(__name__)

SUFFIXES: Final = ("-wal", "-shm", "-lock", "-reserve")
"""The files beside an open store."""
STAMP_BYTES: Final = 8
_MARK: Final = b"ray-sched stamps"
CREATE_STAMPS: Final = (
    # The only row ends the table's only page, so it can be read without SQLite.
    "CREATE TABLE stamps (mark BLOB NOT NULL, previous BLOB NOT NULL, latest BLOB NOT NULL)",
    f"INSERT INTO stamps VALUES (x'{_MARK.hex()}', zeroblob({STAMP_BYTES}), zeroblob({STAMP_BYTES}))",
)
_NO_STAMP: Final = bytes(STAMP_BYTES)
_STAMP: Final = f"UPDATE stamps SET previous = latest, latest = randomblob({STAMP_BYTES})"

_GATE: Final = 0
"""Held while a connection opens or closes."""
_OPEN: Final = 1
"""Shared by all connections."""
_WRITER: Final = 2
_STORE: Final = 3
_POLL_S: Final = 0.0002
_TURN_S: Final = 120.0
"""Longest wait for another connection, which may be checking or converting a large file."""

# https://www.sqlite.org/fileformat.html
_FILE_HEADER: Final = struct.Struct(">16s2xB41xI")
"""The magic string, the journal mode and `user_version`."""
_LOG_HEADER: Final = struct.Struct(">8xI4x8s8x")
"""The size of a page, and the salt."""
_FRAME_HEADER: Final = struct.Struct(">I4x8s8x")
"""The number of the page, and the salt."""
_MAGIC: Final = b"SQLite format 3\0"
_MODE_OFFSET: Final = 18
_ROLLBACK_MODE: Final = 1
_WAL_MODE: Final = 2
_MAX_PAGE_BYTES: Final = 1 << 16
_TABLE_LEAF: Final = b"\x0d"


class _Locks:
    """The locks of one connection. It starts with `_GATE`."""

    def __init__(self, path: str) -> None:
        self._path = f"{path}-lock"
        while True:
            self._file = os.open(self._path, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
            try:
                self.take(_GATE)
                with suppress(FileNotFoundError):  # the last connection has removed it meanwhile
                    if os.path.samestat(os.fstat(self._file), os.stat(self._path)):
                        return
            except BaseException:
                os.close(self._file)
                raise
            os.close(self._file)

    def set(self, byte: int, kind: int = fcntl.F_WRLCK) -> bool:
        """Return False if another connection has the lock."""
        try:
            fcntl.fcntl(self._file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", kind, os.SEEK_SET, byte, 1, 0))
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
            time.sleep(_POLL_S)

    def release(self, byte: int) -> None:
        self.set(byte, fcntl.F_UNLCK)

    def close(self) -> None:
        with suppress(OSError, sqlite3.OperationalError):
            self.take(_GATE)
            if self.set(_OPEN):
                os.unlink(self._path)
        os.close(self._file)


class SharedConnection(sqlite3.Connection):
    """A connection in autocommit mode, for one thread at a time. Write only in a `transaction`."""

    def __init__(self, path: str, timeout_s: float) -> None:
        """Create the file if it is missing. If nobody has it open, set a foreign log aside first."""
        self._locks = locks = _Locks(path)
        self._is_open = True
        try:
            # Only the owner may read values and functions. SQLite gives the files beside it the same
            # permissions. Do not open a file that is in use: closing it would release the locks that
            # SQLite has on it in this process.
            with suppress(FileExistsError):
                os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR | os.O_CLOEXEC, 0o600))
            if locks.set(_OPEN) and _has_foreign_log(path, timeout_s):
                _set_log_aside(path)
            locks.set(_OPEN, fcntl.F_RDLCK)
            locks.release(_GATE)
            super().__init__(path, timeout=timeout_s, isolation_level=None, check_same_thread=False)
        except BaseException:
            locks.close()
            raise

    def claim(self, timeout_s: float) -> None:
        """Become the file's only store: it reads from its memory, and would miss the writes of another."""
        self._locks.take(_STORE, timeout_s)

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Keep other connections from writing and from checkpoints. SQLite's own wait sleeps for up to
        0.1 s at a time."""
        self._locks.take(_WRITER)
        try:
            yield
        finally:
            self._locks.release(_WRITER)

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit the writes of the block, or none if it raises. Raises sqlite3.Error."""
        with self.turn():
            self.execute("BEGIN IMMEDIATE")
            try:
                yield
                self.execute(_STAMP)
                self.execute("COMMIT")
            finally:
                if self.in_transaction:
                    self.execute("ROLLBACK")

    def checkpoint(self) -> None:
        """Move the log into the file, so that the next write starts the log again."""
        with self.turn():
            self.execute("PRAGMA wal_checkpoint").fetchall()

    def close(self) -> None:
        """The last connection leaves one file. May be called again."""
        if self._is_open:
            self._is_open = False
            with suppress(sqlite3.OperationalError):
                self._locks.take(_GATE)  # of two that close at once, neither would be the last
            super().close()
            self._locks.close()


def is_open(path: str) -> bool:
    """Return whether a process has a `SharedConnection` to the file. Raises OSError."""
    if not os.path.exists(f"{path}-lock"):
        return False
    with closing(_Locks(path)) as locks:
        return not locks.set(_OPEN)


def mark_as_copy(file: int) -> None:
    """Change the header of a closed file so that no log belongs to it."""
    os.pwrite(file, bytes([_ROLLBACK_MODE] * 2), _MODE_OFFSET)


def read_only(path: str, timeout_s: float, *, without_log: bool = False) -> closing[sqlite3.Connection]:
    """Return a connection that changes neither the file nor its log, not even when it closes."""
    uri = f"file:{quote(path)}?mode=ro&immutable={without_log:d}"
    return closing(sqlite3.connect(uri, timeout=timeout_s, isolation_level=None, uri=True))


def _has_foreign_log(path: str, timeout_s: float) -> bool:
    pages = _logged_pages(path)
    if (first := next(pages, None)) is None:
        return False
    header = _read(path, 0, _FILE_HEADER.size)
    if len(header) < _FILE_HEADER.size:
        return True
    magic, mode, version = _FILE_HEADER.unpack(header)
    if magic != _MAGIC:
        return False  # the file is refused
    if mode != _WAL_MODE:
        return True  # a backup
    stamps: set[bytes] = set()
    stamp_page, logged_version = 0, version
    for number, page in itertools.chain([first], pages):
        if number == 1 and page.startswith(_MAGIC):
            logged_version = _FILE_HEADER.unpack_from(page)[2]
        if (found := _stamps(page)) and stamp_page in (0, number):
            stamp_page = number
            stamps.update(found)
    if logged_version < version and not stamps:
        return True
    if stamps:
        size = len(first[1])
        if own := _stamps(_read(path, (stamp_page - 1) * size, size)):
            return own[1] not in stamps
        if _NO_STAMP not in stamps:
            return True
    # The log is from before format 3, or from another program. Only the content can tell.
    return not _is_whole(path, timeout_s, without_log=False) and _is_whole(path, timeout_s, without_log=True)


def _logged_pages(path: str) -> Iterator[tuple[int, bytes]]:
    """Yield the number and the content of each page in the log. After a crash, the last ones may have the
    content of earlier frames: SQLite writes a frame's header first."""
    with suppress(FileNotFoundError, struct.error), open(f"{path}-wal", "rb") as log:
        size, salt = _LOG_HEADER.unpack(log.read(_LOG_HEADER.size))
        while _FILE_HEADER.size < size <= _MAX_PAGE_BYTES:
            number, frame_salt = _FRAME_HEADER.unpack(log.read(_FRAME_HEADER.size))
            page = log.read(size)
            if not number or frame_salt != salt or len(page) < size:
                return
            yield number, page


def _stamps(page: bytes) -> tuple[bytes, bytes] | None:
    """Return the previous and the latest stamp, if this is their page."""
    if page.startswith(_TABLE_LEAF) and page.endswith(_MARK, 0, -2 * STAMP_BYTES):
        return page[-2 * STAMP_BYTES : -STAMP_BYTES], page[-STAMP_BYTES:]
    return None


def _read(path: str, offset: int, size: int) -> bytes:
    with open(path, "rb") as file:
        file.seek(offset)
        return file.read(size)


def _is_whole(path: str, timeout_s: float, *, without_log: bool) -> bool:
    try:
        with read_only(path, timeout_s, without_log=without_log) as reader:
            return bool(reader.execute("PRAGMA integrity_check(1)").fetchone() == ("ok",))
    except sqlite3.OperationalError:
        raise  # says nothing about the content
    except sqlite3.DatabaseError:
        return False


def _set_log_aside(path: str) -> None:
    names = (f"{path}-wal.foreign-{number}" for number in itertools.count(1))
    aside = next(name for name in names if not os.path.lexists(name))
    with suppress(FileNotFoundError):
        os.unlink(f"{path}-shm")  # only an index of the log
    os.rename(f"{path}-wal", aside)
    logger.warning(
        "%s-wal belongs to another file, or to another state of this one. It was not applied, and is now %s.",
        path,
        aside,
    )
