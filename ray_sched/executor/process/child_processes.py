"""Lets functions start processes as they do elsewhere: with multiprocessing, and libraries that use it.

1. Ray handles SIGTERM in Python. A forked process would inherit that, and could miss the signal with which a
   `Pool` ends it. So it gets the default: SIGTERM ends it.
2. A forked process would keep the executor's ports and its connection to Ray. If the executor died, Ray would
   not notice, and the next one could not start. So the forked process closes them.
3. A function's program is not the `__main__` of the executor. So `pool.map(work, items)` could not pickle
   `work`. Here it is sent with its code, and a forked process uses the one that it has inherited.
4. All forked processes would draw the same numbers from `numpy.random.rand`. So each gets a seed of its own,
   as Python does for `random.random`.
"""

from __future__ import annotations

import io
import os
import pickle
import signal
import socket
import sys
import threading
from collections import ChainMap
from collections.abc import MutableMapping, MutableSet
from functools import partial
from multiprocessing.context import get_spawning_popen
from multiprocessing.reduction import ForkingPickler
from types import FrameType, FunctionType
from typing import Any, ClassVar, Final, NoReturn
from weakref import WeakSet, WeakValueDictionary

from ray_sched.serialization.pickler import Pickler
from ray_sched.wire.process_sockets import visit_sockets

MAX_BYTES: Final = 1_000_000
"""If a forked process has inherited a function that refers to more data, that is not sent along."""


def prepare() -> None:
    """Prepare this process for functions that start others. Its ports must be bound."""
    sockets: set[Any] = set()
    visit_sockets(lambda each: sockets.update(_identity(each)))
    executor, forking = os.getpid(), threading.local()
    # Otherwise each spawned process would run the program of this one, which is a part of Ray.
    sys.modules["__main__"].__file__ = None

    def before() -> None:
        # A signal that arrives before the new process has its handlers must not get lost.
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        forking.is_executor = os.getpid() == executor  # it may have died before its child runs
        if forking.is_executor:
            _remember(sys._getframe())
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


# --- functions and classes of programs ---

_inherited: MutableMapping[int, Any] = WeakValueDictionary()
"""The program's functions and classes at the latest fork, by `id`. The child has inherited them."""
_unsendable: MutableSet[Any] = WeakSet()
"""The inherited ones that are too large or cannot be pickled. A pool would try that again for each task."""


def _remember(frame: FrameType | None) -> None:
    """Remember what the running functions refer to."""
    found: dict[int, Any] = {}
    while frame is not None:
        if not _is_importable(frame.f_globals):
            found.update((id(value), value) for value in frame.f_globals.values() if _has_code(value))
        frame = frame.f_back
    if found:
        _inherited.clear()
        _unsendable.clear()
        _inherited.update(found)


def _is_importable(names: dict[str, Any]) -> bool:
    return vars(sys.modules.get(names.get("__name__", ""), object)) is names


def _has_code(value: object) -> bool:
    return isinstance(value, (FunctionType, type))


def _reduce(pickler: ForkingPickler, value: Any) -> Any:
    """Pickle functions and classes with their code if other processes cannot import them."""
    if not _has_code(value) or (value.__module__ in sys.modules and value.__module__ != "__main__"):
        return NotImplemented
    if get_spawning_popen() is None and id(value) in _inherited:
        return _load, (id(value), value.__qualname__, _small_pickle(value))
    # No fork has it. So it needs its present variables, and an error must come here: a pool would hang.
    file = io.BytesIO()
    _Pickler(file).dump(value)
    return _load, (0, value.__qualname__, file.getvalue())


def _small_pickle(value: Any) -> bytes:
    """Return the pickled function or class; nothing if that is not possible or takes too much memory.

    It is for a process that is older than the fork, or was started otherwise. Its variables may have changed
    since the last task, so it is not cached.
    """
    if value in _unsendable:
        return b""
    file = _SmallFile()
    try:
        _Pickler(file).dump(value)
    except Exception:  # for example, it refers to a lock
        _unsendable.add(value)
        return b""
    return file.getvalue()


def _load(number: int, name: str, body: bytes) -> Any:
    found = _inherited.get(number)
    if found is not None and found.__qualname__ == name:
        return found
    return pickle.loads(body) if body else partial(_refuse, name)


def _refuse(name: str, /, *args: object, **keywords: object) -> NoReturn:
    """Fail when called. A pool reports that, but waits for ever for a task that it cannot unpickle."""
    raise pickle.UnpicklingError(
        f"{name} refers to objects that only a forked process has: pass them as arguments"
    )


_reducers: Final = ForkingPickler._extra_reducers  # type: ignore[attr-defined]


class _Pickler(Pickler):
    dispatch_table: ClassVar[Any] = ChainMap(_reducers, Pickler.dispatch_table)


class _SmallFile(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + len(data) > MAX_BYTES:
            raise MemoryError
        return super().write(data)


# Also in processes that do not inherit it: they import this module to unpickle functions.
ForkingPickler.reducer_override = _reduce  # type: ignore[method-assign, assignment]
