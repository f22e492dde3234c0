"""Lets an executor keep its mappings of large files from one reader to the next.

Mapping and unmapping the pages of a file takes several times as long as reading them. So a mapping is lent to
one reader at a time, and returns when that reader's last object is freed. The pages that the reader has
changed are dropped then. All other pages are those of the file itself, so they show its present content, also
after it was a spare file.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import weakref
from collections import OrderedDict
from typing import Any, Final

from ray_sched.serialization.arrays import File, PrivateMapping

MIN_BYTES: Final = 1 << 20
"""A smaller file is mapped for each reader."""
MAX_BYTES: Final = 1 << 28
"""The limit for all unused mappings. Their files may have been removed, and then they keep that memory."""
MAX_COUNT: Final = 16
"""The most mappings that are lent, and the most that are unused. Each counts as an open file."""
_ENTRY_BYTES: Final = 8
"""The size of a page's entry in `/proc/self/pagemap`: see proc_pid_pagemap(5)."""
_OF_FILE: Final = b"\xa0\xa1"
"""The last byte of the entry, if the page is present and belongs to the file."""


class KeptMappings:
    """The private mappings that a process reuses. Thread-safe without a lock, because finalizers use it."""

    def __init__(self) -> None:
        self.is_on = False
        """Only a process that calls `clear` periodically may set this."""
        self._lent: set[PrivateMapping] = set()
        self._unused = OrderedDict[str, PrivateMapping]()
        """By the identity of the file, with the least recently used one first."""

    def takes(self, size: int) -> bool:
        """Return whether `lend` may be called for a file of this size."""
        return self.is_on and MIN_BYTES <= size <= MAX_BYTES and len(self._lent) < MAX_COUNT

    def lend(self, file: File, size: int, descriptor: int, held: object) -> memoryview:
        """Return the content of an open file, copy-on-write. `held` lives as long as the content is used."""
        mapping = self._unused.pop(file.identity, None)
        if mapping is None or len(mapping) != size:
            # A mapping of `descriptor` itself would keep the reader's lock.
            other = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_CLOEXEC)
            try:
                mapping = PrivateMapping(other, 0, access=mmap.ACCESS_COPY)
            finally:
                os.close(other)
        mapping.file = file
        loan: Any = (ctypes.c_ubyte * size).from_buffer(mapping)  # all views of the content keep this object
        loan.base, loan.held = mapping, held
        self._lent.add(mapping)
        weakref.finalize(loan, self._on_returned, mapping, ctypes.addressof(loan)).atexit = False
        return memoryview(loan).cast("B")

    def clear(self) -> None:
        """Unmap the files that nobody reads."""
        self._unused.clear()

    def _on_returned(self, mapping: PrivateMapping, address: int) -> None:
        self._lent.discard(mapping)
        with contextlib.suppress(OSError, KeyError):  # KeyError: another thread has emptied `_unused`
            if self.is_on and _drop_changes(mapping, address):
                self._unused[mapping.file.identity] = mapping
                while (
                    len(self._unused) > MAX_COUNT or sum(map(len, self._unused.copy().values())) > MAX_BYTES
                ):
                    self._unused.popitem(last=False)


def _drop_changes(mapping: mmap.mmap, address: int) -> bool:
    """Make a private mapping equal to its file. Return False if that is not worthwhile. Raises OSError."""
    first, count = address // mmap.PAGESIZE, -(-len(mapping) // mmap.PAGESIZE)
    pagemap = os.open("/proc/self/pagemap", os.O_RDONLY | os.O_CLOEXEC)
    try:
        # The second half of a former spare file may be unused.
        sample = os.pread(pagemap, _ENTRY_BYTES, (first + count // 3) * _ENTRY_BYTES)
        if not sample or sample[-1] not in _OF_FILE:  # the reader has read little, or changed much
            return False
        entries = os.pread(pagemap, count * _ENTRY_BYTES, first * _ENTRY_BYTES)
    finally:
        os.close(pagemap)
    pages = entries[_ENTRY_BYTES - 1 :: _ENTRY_BYTES].ljust(count)
    start, end = count - len(pages.lstrip(_OF_FILE)), len(pages.rstrip(_OF_FILE))
    if start < end:
        mapping.madvise(mmap.MADV_DONTNEED, start * mmap.PAGESIZE, (end - start) * mmap.PAGESIZE)
    return True


kept_mappings: Final = KeptMappings()
