"""Locks for code that runs in a program's main thread, where Ctrl-C may come at any time.

Python 3.14 runs signal handlers between a built-in `__enter__` and the block of the `with` statement. The
lock then stays taken for ever. It runs none after an `__enter__` that is written in Python.
"""

from __future__ import annotations

import sys
import threading
from operator import attrgetter
from typing import Any, Final

NEEDS_ENTER: Final = sys.version_info[:2] == (3, 14)


def enter(lock: Any) -> None:
    """An `__enter__` for locks. The loop makes the call, because signals are handled after ordinary calls."""
    for _ in iter(lock.acquire, False):
        return


class _Method(property):
    """A property for a bound method, which also works through its class, as `ExitStack` needs."""

    def __call__(self, instance: object, *args: object) -> object:
        return self.__get__(instance)(*args)


class _Lock:
    """Only `__enter__` is replaced. Ctrl-C could end another method in Python before its first line."""

    __slots__ = ("acquire", "lock", "locked", "release")
    __enter__ = enter
    __exit__ = _Method(attrgetter("lock.__exit__"))

    def __init__(self, lock: Any) -> None:
        self.lock, self.acquire, self.locked, self.release = lock, lock.acquire, lock.locked, lock.release


class _Condition(threading.Condition):
    """The methods of the base class are in Python, so Ctrl-C can end them while they have the lock."""

    __enter__: Any = enter
    __exit__: Any = _Method(attrgetter("lock.__exit__"))

    def __init__(self) -> None:
        self.lock = threading.RLock()
        super().__init__(self.lock)


def _for_with(lock: Any) -> Any:
    return _Lock(lock) if NEEDS_ENTER else lock


def new_lock() -> threading.Lock:
    lock: threading.Lock = _for_with(threading.Lock())
    return lock


def new_reentrant_lock() -> threading.RLock:
    lock: threading.RLock = _for_with(threading.RLock())
    return lock


def new_condition() -> threading.Condition:
    return _Condition()
