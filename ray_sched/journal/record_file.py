"""Files with records that the next process of an actor reads if this one is killed.

A file is mapped into memory. So it takes no system call to write a record, and the operating system keeps
what a killed process has written.
"""

from __future__ import annotations

import marshal
import mmap
import os
import struct
import threading
from builtins import open  # noqa: UP029 (a test with a local group may mock it)
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Generic, TypeVar

from ray_sched.journal.runtime_folder import make_again
from ray_sched.wire.versions import PROTOCOL

Record = TypeVar("Record", bound=tuple[Any, ...])

LENGTH_BYTES: Final = 4
_as_length: Final = struct.Struct("<I").pack
END: Final = bytes(LENGTH_BYTES)
REMOVED: Final = marshal.dumps(None)[0]
"""The first byte of a removed record. `marshal` ignores the bytes after it."""
SMALL_BYTES: Final = 2**20
GROWTH_BYTES: Final = 4 * SMALL_BYTES
OWN_PROTOCOL: Final = f"protocol {PROTOCOL}"
"""Marks the records that this process can read."""


class RecordFile:
    """A file of records, one after the other. For one thread."""

    def __init__(self, path: Path, size: int) -> None:
        """Open the file, or create it. It gets at least `size` bytes. Raises OSError."""
        self.path = path
        with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "r+b") as file:
            os.posix_fallocate(file.fileno(), 0, size)  # otherwise a full disk would end the process later
            self._map = mmap.mmap(file.fileno(), 0)
        self.size = len(self._map)
        # The map's position is always that of the next record, behind the space for its length.
        self._map.seek(max((end for _, end, _ in read(self._map)), default=0) + LENGTH_BYTES)

    def is_removed(self) -> bool:
        """Return whether the next process would miss the file. `replaced_by` makes it again."""
        return not os.path.exists(self.path)

    def content(self) -> bytes:
        """Return a copy of the records, for `read`."""
        return self._map[: self._map.tell() - LENGTH_BYTES]

    def append(self, record: bytes) -> int | None:
        """Add a record that `marshal` made. Returns its position, or None if there is no space for it."""
        start = self._map.tell()
        try:
            self._map.write(record + END)
        except ValueError:  # the file ends before
            return None
        # The length is written last, so that a killed process leaves only complete records.
        self._map[start - LENGTH_BYTES : start] = _as_length(len(record))
        return start

    def append_growing(self, record: bytes) -> None:
        """Add a record, and make the file larger if it has no space. Raises OSError."""
        if self.append(record) is None:
            more = len(record) + GROWTH_BYTES
            with self.path.open("r+b") as file:
                os.posix_fallocate(file.fileno(), self.size, more)
            self._map.resize(self.size + more)
            self.size += more
            self.append(record)

    def record(self, start: int) -> bytes:
        return self._map[start : start + int.from_bytes(self._map[start - LENGTH_BYTES : start], "little")]

    def remove(self, *starts: int) -> None:
        for start in starts:
            self._map[start] = REMOVED

    def replaced_by(self, records: Sequence[bytes], more: int = 0) -> tuple[RecordFile, list[int]]:
        """Return a file that takes the place of this one, and the positions of these records in it.

        The new file is twice as large as the records and `more` bytes need. Raises OSError, and then changes
        nothing.
        """
        needed = more + sum(map(len, records)) + LENGTH_BYTES * (len(records) + 2)
        make_again(self.path.parent)
        path = self.path.with_name(f"{self.path.name}.new")
        path.unlink(missing_ok=True)
        try:
            new = RecordFile(path, max(SMALL_BYTES, 2 * needed))
        except OSError:
            path.unlink(missing_ok=True)
            raise
        starts = [new.append(record) or 0 for record in records]
        new.path = path.replace(self.path)
        self.close()
        return new, starts

    def clear(self) -> None:
        self._map[:LENGTH_BYTES] = END
        self._map.seek(LENGTH_BYTES)

    def close(self) -> None:
        """Close the file, but keep it. May be called again."""
        self._map.close()


def read(content: bytes | mmap.mmap) -> Iterator[tuple[int, int, Any]]:
    """Yield the start, the end and the value of each record. Removed ones are None."""
    start = LENGTH_BYTES
    while size := int.from_bytes(content[start - LENGTH_BYTES : start], "little"):
        end = start + size
        try:
            value = marshal.loads(content[start:end])
        except (ValueError, EOFError, TypeError):  # written by another version of Python
            return
        yield start, end, value
        start = end + LENGTH_BYTES


class PendingRecords(Generic[Record]):
    """A file with what a process has not finished yet, for example calls, by number. Thread-safe."""

    def __init__(self, path: Path, kind: type[Record]) -> None:
        """Open the file with the records that an earlier process left. Raises OSError.

        `kind` is the named tuple of a record. Records of another protocol count as lost.
        """
        self.was_there = path.exists()
        """True if the earlier process did not end properly."""
        self._lock = threading.Lock()
        self._file = RecordFile(path, SMALL_BYTES)
        self._kind = kind
        self._is_closed = False
        self._starts: dict[int, int] = {}
        for start, _, value in read(self._file.content()):
            if isinstance(value, tuple) and value[0] == OWN_PROTOCOL:
                self._starts[value[1]] = start

    def add(self, number: int, record: Record) -> None:
        """Add a record. Raises OSError if the file is full and cannot grow."""
        body = marshal.dumps((OWN_PROTOCOL, number, *record))
        with self._lock:
            start = self._file.append(body)
            if start is None:
                self._rewrite(len(body))
                start = self._file.append(body)
                assert start is not None
            self._starts[number] = start
        self.renew()

    def renew(self) -> None:
        """Write the file again if it was removed, as far as there is space."""
        with self._lock, suppress(OSError):
            if not self._is_closed and self._file.is_removed():
                self._rewrite(0)

    def remove(self, *numbers: int) -> None:
        """Remove records if they are still there."""
        with self._lock:
            starts = [self._starts.pop(number) for number in numbers if number in self._starts]
            if self._starts:
                self._file.remove(*starts)
            elif starts:
                self._file.clear()

    def all(self) -> dict[int, Record]:
        """Return the records in the order in which they were added."""
        with self._lock:
            bodies = [self._file.record(start) for start in self._starts.values()]
        return {number: self._kind(*fields) for _, number, *fields in map(marshal.loads, bodies)}

    def close(self, forget: bool = False) -> None:
        """Close the file. Delete it if it has no records, or with `forget`. May be called again."""
        with self._lock:
            self._is_closed = True
            self._file.close()
            if forget or not self._starts:
                self._file.path.unlink(missing_ok=True)
            self._starts.clear()

    def _rewrite(self, more: int) -> None:
        """Replace the file by one without removed records, and with as much free space as it uses."""
        self._file, starts = self._file.replaced_by([*map(self._file.record, self._starts.values())], more)
        self._starts = dict(zip(self._starts, starts, strict=True))
