"""Sleeping for code that runs in a program's process, where a test may have replaced `time.sleep`."""

from __future__ import annotations

import threading


def sleep(seconds: float) -> None:
    """Wait without calling `time.sleep`. gevent's patches still apply, whenever they were made."""
    threading.Event().wait(seconds)
