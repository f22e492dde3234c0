"""Sleeping for code that runs in a program's process, where a test may have replaced `time.sleep`."""

from __future__ import annotations

import threading


def sleep(seconds: float) -> None:
    """Wait without calling `time.sleep`. gevent's patches still apply, whenever they were made."""
    lock = threading.Lock()  # Ctrl-C can make `Event.wait` raise another error
    lock.acquire()
    lock.acquire(timeout=max(0.0, seconds))
