"""Removes what functions have left in an executor's process."""

from __future__ import annotations

import copy
import ctypes
import multiprocessing
import subprocess
import sys
import threading
from typing import Final

IDLE_S: Final = 2.0
"""An executor returns free memory after this time without work."""
_M_MXFAST: Final = 1
"""The parameter of mallopt(3) that limits the size of the blocks in fastbins."""


def merge_freed_blocks() -> None:
    """Turn glibc's fastbins off, so that a thread's heap shrinks when the thread ends.

    An ended thread leaves its last small blocks in them. One such block keeps the whole heap below it,
    and `malloc_trim` does not shorten the heaps of threads.
    """
    if set_option := getattr(ctypes.CDLL(None), "mallopt", None):
        set_option(_M_MXFAST, 0)


def release_memory() -> None:
    """Return the gaps in glibc's heaps to the kernel, which glibc never does by itself.

    The thresholds of mallopt(3) stay as they are. Raising them would save page faults, but each thread's heap
    would keep that much.
    """
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)


def retire_reused_processes() -> None:
    """Make loky and multiprocessing's fork server start new processes when they are next used.

    The present ones have the folder, modules and environment of the program that has started them. A waiting
    call may still hold a pool, so nothing is killed: they exit when their last pool is gone.
    """
    for name in ("joblib.externals.loky.reusable_executor", "loky.reusable_executor"):
        if loky := sys.modules.get(name):
            vars(loky)["_executor"] = None
    server = getattr(sys.modules.get("multiprocessing.forkserver"), "_forkserver", None)
    if server is not None and server._forkserver_pid is not None:
        with server._lock:
            retired, server._forkserver_pid = copy.copy(server), None
        threading.Thread(target=retired._stop_unlocked, name="executor-fork-server", daemon=True).start()


def reap_children() -> None:
    """Remove the zombies that Python would remove only at the start of the next process.

    `os.wait` would also take the exit status of a process for which a later call waits.
    """
    multiprocessing.active_children()
    getattr(subprocess, "_cleanup", lambda: None)()  # it polls each `Popen` that was dropped
