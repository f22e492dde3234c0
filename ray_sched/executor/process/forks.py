"""Ends a process that a function has forked, when that function ends in it.

A child of `os.fork` may return from the function, or raise an error. Without this module, the child would go
on as a second executor, and repeat the calls that wait.
"""

from __future__ import annotations

import os
import sys
import traceback

_is_child = False


def mark_as_child() -> None:
    """Note that this process is a fork of an executor."""
    global _is_child
    _is_child = True


def end_if_child(error: BaseException | None = None) -> None:
    """In a fork of an executor, exit as a program does that ends with this error. Otherwise do nothing."""
    if not _is_child:
        return
    status = 0 if error is None else 1
    try:
        if isinstance(error, SystemExit) and isinstance(error.code, int | None):
            status = error.code or 0
        elif error is not None:
            traceback.print_exception(error)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(status & 0xFF)
