"""Removes what functions have left in an executor's process, while it has no call."""

from __future__ import annotations

import contextlib
import ctypes
import multiprocessing
import subprocess
import threading
from typing import Final

IDLE_S: Final = 2.0
"""An executor returns free memory after this time without work."""
MAX_HEAPS: Final = 32
"""How many heaps of ended threads are shortened."""
_MERGED_BYTES: Final = 100_000
"""glibc shortens a heap when it frees a block of this size."""


def release_memory() -> None:
    """Return the gaps in glibc's heaps to the kernel, which glibc never does by itself.

    The thresholds of mallopt(3) stay as they are. Raising them would save page faults, but each thread's heap
    would keep that much.
    """
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)
        _shorten_heaps()


def _shorten_heaps() -> None:
    """Free a block in the heaps of ended threads, whose ends `malloc_trim` leaves. New threads get those."""
    has_freed, may_end = threading.Semaphore(0), threading.Event()

    def free_a_block() -> None:
        bytes(_MERGED_BYTES)
        has_freed.release()
        may_end.wait()  # or the next thread would get the same heap

    threads = []
    with contextlib.suppress(RuntimeError):  # the process may have no more threads
        for _ in range(MAX_HEAPS):
            (thread := threading.Thread(target=free_a_block, name="heaps", daemon=True)).start()
            threads.append(thread)
            has_freed.acquire()
    may_end.set()
    for thread in threads:
        thread.join()


def reap_children() -> None:
    """Remove the zombies that Python would remove only at the start of the next process.

    `os.wait` would also take the exit status of a process for which a later call waits.
    """
    multiprocessing.active_children()
    getattr(subprocess, "_cleanup", lambda: None)()  # it polls each `Popen` that was dropped
