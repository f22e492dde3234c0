"""Lets glibc's `malloc` keep freed memory for the next call, with the settings of mallopt(3).

By default, glibc keeps only twice the size of the largest block that was freed. A function with several
temporary arrays then gets new pages from the kernel in each call, which can take longer than its work.
"""

from __future__ import annotations

import ctypes
import os
import platform
import threading
from collections.abc import Mapping
from typing import Final

M_TRIM_THRESHOLD: Final = -1
M_MMAP_THRESHOLD: Final = -3
KEPT_BYTES: Final = 64 << 20
"""The most free memory at the end of a heap. glibc's own adjustment can reach the same limit."""
MAPPED_BYTES: Final = 32 << 20
"""Larger blocks are returned at once. This is the highest threshold that glibc accepts."""
TRIMMING_BYTES: Final = 1 << 17
"""glibc looks at the end of a heap only when a block of 64 KiB or more is freed there."""
IDLE_S: Final = 2.0
SETTINGS: Final = ("trim_threshold", "mmap_threshold", "top_pad", "mmap_max")


def is_tuned_by_user(environment: Mapping[str, str]) -> bool:
    tunables = environment.get("GLIBC_TUNABLES", "")
    return any(f"MALLOC_{name.upper()}_" in environment or f"malloc.{name}" in tunables for name in SETTINGS)


class Allocator:
    """The `malloc` of an executor's process."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._libc = libc = ctypes.CDLL(None)
        libc.malloc.restype = ctypes.c_void_p
        libc.free.argtypes = (ctypes.c_void_p,)
        libc.mallopt(M_MMAP_THRESHOLD, MAPPED_BYTES)
        libc.mallopt(M_TRIM_THRESHOLD, KEPT_BYTES)

    @classmethod
    def tuned(cls) -> Allocator | None:
        """Apply the settings. Return None if the user has chosen others, or if the C library is not glibc."""
        return cls() if platform.libc_ver()[0] == "glibc" and not is_tuned_by_user(os.environ) else None

    def release(self) -> None:
        """Return free memory to the kernel: the gaps in all heaps, and the end of this thread's heap."""
        self.shorten_heap()
        self._libc.malloc_trim(0)

    def shorten_heap(self) -> None:
        """Return the free end of this thread's heap. `malloc_trim` does that only for the main thread."""
        libc = self._libc
        with self._lock:
            libc.mallopt(M_TRIM_THRESHOLD, 0)
            libc.free(libc.malloc(TRIMMING_BYTES))
            libc.mallopt(M_TRIM_THRESHOLD, KEPT_BYTES)
