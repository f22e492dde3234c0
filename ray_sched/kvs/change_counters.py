"""Shows processes on the store's machine which store keys have changed, without a request.

The embedded store counts the changes of its keys in shared memory. Many keys share a counter, so a key whose
counter is the same as before has not changed.

The file of the counters may be removed at any time, and the next store cannot reach a removed file. So the
counters are valid only while their file is at its path. The store makes a removed file again, with a new
number.

The store locks the file. A file without that lock is from a killed store, and an Anna may have its address.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import random
import time
import zlib
from builtins import open  # noqa: UP029 (a test with a local group may mock it)
from typing import Final

with contextlib.suppress(ImportError):  # as in `blobs/shared_files.py`
    import fcntl

from ray_sched.blobs.shared_memory import address_path

COUNTERS: Final = 1 << 14
BYTES: Final = 8 * (COUNTERS + 1)
RENEW_S: Final = 1.0
_NO_COUNTERS: Final = memoryview(bytes(BYTES)).cast("Q")

Count = tuple[int, int]
"""The store's id, and its count of changes."""


class ChangeCounters:
    """The counters of the store at an IP address. Counter 0 has the store's id; 0 if there is no store."""

    def __init__(self, ip: str, *, is_store: bool = False) -> None:
        self._ip = ip
        self._path = address_path("changes", ip)
        self._counters = _NO_COUNTERS
        self._inode = 0
        self._renew_at = 0.0
        if is_store:
            self.renew()

    def renew(self) -> None:
        """Create the store's file if it is missing. Call this often: it looks only once in `RENEW_S`."""
        now = time.monotonic()
        if now < self._renew_at:
            return
        self._renew_at = now + RENEW_S
        if not self._has_file():
            self._counters, self._inode = _NO_COUNTERS, 0
            self._path = address_path("changes", self._ip)
            # without memory for the counters, other processes ask the store
            with contextlib.suppress(OSError):
                self._create()

    def add(self, key: str) -> None:
        """Count a change."""
        if not self._counters.readonly:
            self._counters[_counter(key)] += 1

    def count(self, key: str) -> Count | None:
        """Return a key's count, which stays the same while the key does not change; None without a local
        store.
        """
        if not self._counters[0] or not self._has_file():
            self._open()
        counters = self._counters
        store = counters[0]
        return (store, counters[_counter(key)]) if store else None

    def _has_file(self) -> bool:
        try:
            return os.stat(self._path).st_ino == self._inode
        except OSError:
            return False

    def close(self) -> None:
        """End the counting."""
        if not self._counters.readonly:  # only the store can write
            self._counters[0] = 0
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._path)
        self._counters = _NO_COUNTERS  # the mapping holds a descriptor

    def _create(self) -> None:
        # A restarted store uses the file of the one before it, because other processes have it open.
        file = os.open(self._path, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # the mapping keeps the lock
            # Without memory behind it, the first access to a mapping would end the process (SIGBUS).
            os.posix_fallocate(file, 0, BYTES)
            self._counters = memoryview(mmap.mmap(file, BYTES)).cast("Q")
            self._inode = os.fstat(file).st_ino
        except OSError:
            os.unlink(self._path)
            raise
        finally:
            os.close(file)
        self._counters[0] = random.SystemRandom().getrandbits(63) | 1

    def _open(self) -> None:
        self._counters = _NO_COUNTERS
        with contextlib.suppress(OSError, ValueError), open(self._path, "rb", buffering=0) as file:
            status = os.fstat(file.fileno())
            if status.st_blocks * 512 >= BYTES and _is_locked(file.fileno()):
                mapping = mmap.mmap(file.fileno(), BYTES, access=mmap.ACCESS_READ)
                self._counters = memoryview(mapping).cast("Q")
                self._inode = status.st_ino


def _is_locked(file: int) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def _counter(key: str) -> int:
    return 1 + zlib.crc32(key.encode()) % COUNTERS
