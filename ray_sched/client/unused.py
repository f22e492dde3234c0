"""Calls functions when objects are no longer used."""

from __future__ import annotations

import contextlib
import functools
import os
import queue
import threading
import weakref
from collections.abc import Callable

from ray_sched.errors import RaySchedError


def when_unused(obj: object, function: Callable[[], None]) -> None:
    """Call the function in another thread: Python may free an object while this one holds any lock."""
    weakref.finalize(obj, _due(os.getpid()).put, function).atexit = False


@functools.cache
def _due(pid: int) -> queue.SimpleQueue[Callable[[], None]]:
    due: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()

    def run() -> None:
        while True:
            with contextlib.suppress(RaySchedError):  # the client is closed, or its group has stopped
                due.get()()

    threading.Thread(target=run, name="unused", daemon=True).start()
    return due
