"""Maps the locks in a graph, which would lock only one process, to locks of the group.

| lock in a task | lock of the group |
| --- | --- |
| a `SerializableLock` of Dask or xarray | one for its token |
| a lock of `threading` that is an argument of the task | one for that object |
| xarray's lock for writing a file | one for the file's path |
| xarray's locks for the libraries HDF5 and netCDF | none: each process has its own copy of a library |

A lock of `threading` within another object is not pickled. It guards that object, of which the task would get
a copy. The executor makes a new lock of `threading`, so a task cannot pass one on in its result.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

from ray_sched.client.graphs import xarray_internals

_OF_THREADS: Final = {type(threading.Lock()): False, type(threading.RLock()): True}
"""The types of the locks of `threading`, and whether each is reentrant."""
_PROGRAM: Final = os.urandom(16).hex()
"""A random id. With the process id and an address, it names an object in the whole group."""


def is_instance(obj: Any, module: str, name: str) -> bool:
    """Return `isinstance` of a class whose module may not be imported, without importing it."""
    return issubclass(type(obj), getattr(sys.modules.get(module), name, ()))


def _is_of_threads(obj: Any) -> bool:
    return type(obj) in _OF_THREADS or xarray_internals.is_own_lock(obj)


def is_lock(obj: Any) -> bool:
    return _is_of_threads(obj) or any(
        is_instance(obj, module, "SerializableLock")
        for module in ("dask.utils", xarray_internals.LOCKS_MODULE)
    )


def of_file(path: str) -> str:
    """Return the name of the lock for writing a file."""
    return f"dask:{os.path.realpath(path)}"


def reduce(lock: Any, arguments: Iterable[Any], names: set[str]) -> Any:
    """Return how to pickle a lock in a task with these arguments, and add its name to `names`.

    Raises TypeError for a lock of `threading` within another object.
    """
    xarray = sys.modules.get(xarray_internals.LOCKS_MODULE)
    if not _is_of_threads(lock):
        if xarray is None or lock.token not in (xarray.HDF5_LOCK.token, xarray.NETCDFC_LOCK.token):
            names.add(f"dask:{lock.token}")
        return NotImplemented
    if (path := xarray_internals.path_of_lock(lock)) is not None:
        names.add(of_file(path))
    elif any(each is lock for each in _leaves(arguments)):
        names.add(f"dask:{_PROGRAM}-{os.getpid()}-{id(lock):x}")
    else:
        raise TypeError(
            "an object contains a threading lock, and the task would change only a copy of that object: "
            "return the result from the task, or pass the lock as an argument"
        )
    return (_new_lock, (_OF_THREADS[type(lock)],)) if type(lock) in _OF_THREADS else (type(lock), ())


def _new_lock(is_reentrant: bool) -> Any:
    return threading.RLock() if is_reentrant else threading.Lock()


def _leaves(arguments: Iterable[Any]) -> Iterator[Any]:
    """Yield the objects in nested tasks and lists, tuples and dictionaries."""
    from dask.task_spec import DataNode, Task

    left, seen = [*arguments], set()
    while left:
        if id(each := left.pop()) in seen:
            continue
        seen.add(id(each))
        if isinstance(each, Task):
            left += each.func, each.args, each.kwargs
        elif isinstance(each, partial):
            left += each.func, each.args, each.keywords
        elif isinstance(each, DataNode):
            left.append(each.value)
        elif type(each) in (list, tuple, dict):
            left += each.values() if type(each) is dict else each
        else:
            yield each


class JoinedLocks:
    """Merges locks, because a call can hold only one.

    If a task needs several locks, they are treated as one lock for the rest of its graph.
    """

    def __init__(self) -> None:
        self._names: dict[str, str] = {}
        """For each lock so far: the one that calls take in its place."""

    def name_for(self, locks: set[str], wait_for_earlier: Callable[[], None]) -> str:
        """Return the name of the one lock that replaces a task's `locks`.

        If that merges locks which earlier calls use separately, `wait_for_earlier` is called first.
        """
        in_use = {self._names[each] for each in locks if each in self._names}
        name = min(in_use or locks)
        if len(in_use) > 1:
            wait_for_earlier()
            self._names = {each: name if old in in_use else old for each, old in self._names.items()}
        self._names.update(dict.fromkeys(locks, name))
        return name
