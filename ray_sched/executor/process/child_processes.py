"""Lets functions start processes as they do elsewhere: with multiprocessing, and libraries that use it.

1. The executor's processes may handle SIGTERM in Python. A forked process would inherit that, and could miss
   the signal with which a `Pool` ends it. So it gets the default: SIGTERM ends it.
2. A forked process would keep the sockets to the actor and the Ingress, which then would not notice if its
   parent died. So the forked process closes them.
3. A function's program is not the `__main__` of the executor. So `pool.map(work, items)` could not pickle
   `work`. `child_scripts.py` solves that.
4. All forked processes would draw the same numbers from `numpy.random.rand`. So each gets a seed of its own,
   as Python does for `random.random`.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
from typing import Any

from ray_sched.executor.process import child_scripts
from ray_sched.wire.process_sockets import visit_sockets


def prepare() -> None:
    """Prepare this process for functions that start others. Its sockets must be open."""
    sockets: set[Any] = set()
    visit_sockets(lambda each: sockets.update(_identity(each)))
    executor, forking = os.getpid(), threading.local()

    def before() -> None:
        # A signal that arrives before the new process has its handlers must not get lost.
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        forking.is_executor = os.getpid() == executor  # it may have died before its child runs
        if forking.is_executor:
            child_scripts.remember()
        if numpy := sys.modules.get("numpy.random"):
            forking.seed = numpy.randint(2**32, dtype="u8")

    def in_parent() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def close_if_of_executor(inherited: socket.socket) -> None:
        if _identity(inherited) & sockets:
            inherited.close()

    def in_child() -> None:
        if forking.is_executor:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            visit_sockets(close_if_of_executor)
        if numpy := sys.modules.get("numpy.random"):
            numpy.seed(forking.seed)
        in_parent()

    os.register_at_fork(before=before, after_in_parent=in_parent, after_in_child=in_child)


def _identity(found: socket.socket) -> set[Any]:
    """Return a socket's inode and local address. Accepted connections have the address of their listener."""
    return {os.fstat(found.fileno()).st_ino, found.getsockname() or None} - {None}
