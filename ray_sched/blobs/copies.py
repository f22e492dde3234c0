"""Spreads a large value over a tree, so that its origin sends only `READERS` copies.

An executor that fetches a value offers its own `Copy` to later readers, while the bytes are still arriving.
The origin numbers the readers as they come (`Trees`), and sends each one to earlier readers:

    origin -+- 0 -+- 2 -+- 6
            |     |     +- 7
            |     +- 3
            +- 1 -+- 4
                  +- 5

Reader 6 tries 2, then 0, and then the origin. It waits only for earlier readers, so no readers wait in a
cycle.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import secrets
import threading
import time
from typing import Final, NamedTuple

with contextlib.suppress(ImportError):  # as in `shared_files`
    import fcntl

from ray_sched.blobs.shared_files import Content

READERS: Final = 2
"""How many readers get a value from its origin, and from each copy."""
SPREAD_BYTES: Final = 1 << 22
"""The origin sends a smaller value to all readers. A further request would cost more than it saves."""
TREE_S: Final = 10.0
"""A tree ends if no reader has come for this time, because its copies may be gone."""


class Source(NamedTuple):
    """A server, and the name that a value has there."""

    origin: str
    name: str


class Trees:
    """The readers of each value of one server. Only the server's thread uses it."""

    def __init__(self) -> None:
        self._trees: dict[str, tuple[float, list[Source]]] = {}
        """By name: when the latest reader came, and all readers. The least recently used tree is first."""

    def join(self, name: str, reader: Source) -> list[Source]:
        """Add a reader. Return the copies that it should try before the origin."""
        now = time.monotonic()
        while self._trees and now - self._trees[oldest := next(iter(self._trees))][0] > TREE_S:
            del self._trees[oldest]
        _, readers = self._trees.pop(name, (now, []))
        self._trees[name] = now, readers
        sources, place = [], len(readers)
        while (place := place // READERS - 1) >= 0:
            sources.append(readers[place])
        readers.append(reader)
        return sources


class Copy:
    """The file of one fetch, as later readers see it. The fetching thread changes it; the server reads it.

    All its readers get the bytes of one source. If the fetch starts again, the copy is withdrawn.
    """

    def __init__(self) -> None:
        self.name = f"copy-{secrets.token_hex(8)}"
        self._lock = threading.Lock()
        self._is_withdrawn = False
        self._draft: int | None = None
        self._arrived = self._size = self._note = 0
        self._path = ""

    def on_written(self, file: int, end: int, size: int) -> None:
        """Note that the open file has the first `end` of `size` bytes."""
        with self._lock, contextlib.suppress(OSError):
            if self._draft is None and not self._is_withdrawn:
                self._draft = os.open(f"/proc/self/fd/{file}", os.O_RDONLY | os.O_CLOEXEC)
                fcntl.flock(self._draft, fcntl.LOCK_SH)  # as all readers do, so that it is not overwritten
            self._arrived, self._size = end, size

    def on_restart(self) -> None:
        """Note that the file is going to be written from its start."""
        if self._arrived:
            self.end(None)

    def end(self, content: Content | None) -> None:
        """Serve the finished file from now on. Without one, withdraw the copy."""
        with self._lock:
            if self._draft is not None:
                os.close(self._draft)
                self._draft = None
            if content is None:
                self._is_withdrawn = True
            else:
                self._path, self._size, self._note = content.path, len(content.whole), content.note

    def available(self) -> tuple[memoryview, int]:
        """Return the bytes that have arrived, and the size of all; 0 if that is unknown. Raises OSError."""
        with self._lock:
            if self._is_withdrawn:
                raise FileNotFoundError(self.name)
            if self._draft is not None:
                return memoryview(mmap.mmap(self._draft, self._arrived, access=mmap.ACCESS_READ)), self._size
            if not self._path:
                return memoryview(b""), 0
        content = Content(self._path)
        if (len(content.whole), content.note) != (self._size, self._note):  # another version has that path
            raise FileNotFoundError(self.name)
        return content.whole, self._size
