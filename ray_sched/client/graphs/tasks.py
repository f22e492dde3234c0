"""Serialization of Dask tasks: the program pickles a task, and an executor runs it.

The program's own code is left out of a task's pickle. It is sent only once, with the call's function.

A result is wrapped in a list, so that it is not mistaken for a reference, an error or a stream.
"""

from __future__ import annotations

import io
import itertools
import os
import pickle
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from types import FunctionType, GeneratorType, ModuleType
from typing import Any, Final

from ray_sched.client.future import Future
from ray_sched.client.graphs import dask_internals, files, locks, targets
from ray_sched.code.captured import is_code
from ray_sched.runtime import placeholders
from ray_sched.serialization import own_modules
from ray_sched.serialization.pickler import Pickler, dumps
from ray_sched.serialization.pickling import by_value

_LAZY: Final = (GeneratorType, map, filter, zip, enumerate, itertools.chain, itertools.islice)


# --- what executors run ---

_code: Final[ContextVar[Sequence[Any]]] = ContextVar("code")
"""The program's code for the task that is being unpickled."""


def _code_at(index: int) -> Any:
    return _code.get()[index]


def _run(code: Sequence[Any], task: bytes, inputs: Sequence[Any]) -> list[Any]:
    """Run a task. `inputs` has the results of the futures within it, and then those of other tasks."""

    def result_at(place: str) -> Any:
        return inputs[int(place)]

    with files.closed_afterwards():
        with placeholders.using(_code, code), placeholders.using(placeholders.reading, result_at):
            node, keys, values = pickle.loads(task)
        for key, (value,) in zip(keys, inputs[len(inputs) - len(keys) :], strict=True):
            values[key] = value
        result = node(values)
        return [iter([*result]) if isinstance(result, _LAZY) else result]


def _runner(name_and_code: tuple[str, Sequence[Any]]) -> Callable[..., Any]:
    """Return a function that runs pickled tasks.

    Each task name gets its own function, because the scheduler learns run times by function.
    """
    name, code = name_and_code

    def run(task: bytes, *inputs: Any) -> list[Any]:
        return _run(code, task, inputs)

    run.__name__ = name
    return by_value(run, _runner, name_and_code)


def _open_shuffle_folder(path: str, store: bytes) -> Any:
    """Unpickle the store of a shuffle. Raises FileNotFoundError if its folder cannot be used.

    Dask would make a missing folder anew, and the result would lack the data of other machines.
    """
    if not os.access(path, os.W_OK):
        raise FileNotFoundError(
            f"Dask shuffles through the client's directory {path}, which this executor cannot access: call "
            'dask.config.set({"dataframe.shuffle.method": "tasks"}) before you build the collection'
        )
    return pickle.loads(store)


# --- in the client ---


class ShuffleFolder:
    """A wrapper that unpickles as a `partd`, Dask's store for a shuffle on disk."""

    def __init__(self, store: Any) -> None:
        self._store = file = store
        while not hasattr(file, "path"):
            file = file.partd
        self.path: str = file.path

    def __reduce__(self) -> tuple[Any, ...]:
        return _open_shuffle_folder, (self.path, dumps(self._store))


class KeptPart:
    """A part of a persisted collection. It is a function, so that every scheduler can compute it."""

    def __init__(self, source: Future[list[Any]] | list[Any]) -> None:
        self.source = source
        """The future of the part's task. In a copy, it is the result."""

    def __call__(self) -> Any:
        return (self.source.result() if isinstance(self.source, Future) else self.source)[0]

    def __dask_tokenize__(self) -> Any:
        from dask.base import tokenize

        return tokenize(self.source)

    def __reduce__(self) -> tuple[Any, ...]:
        is_argument = placeholders.naming.get() is not None
        return KeptPart, (self.source if is_argument else [self()],)


@dataclass(slots=True)
class PickledTask:
    body: bytes = b""
    code: list[Any] = field(default_factory=list)
    """The program's functions, classes and modules, which `_code_at` has to find."""
    futures: list[Future[Any]] = field(default_factory=list)
    """The futures within the task. They are the next arguments of its call."""
    locks: set[str] = field(default_factory=set)
    """The names of the locks that the task needs."""
    appends: bool = False
    """True if the task is known to append to a file."""

    def runner(self, name: str) -> Callable[..., Any]:
        """Return the function for all tasks with this name and code."""
        return _runner((name, tuple(self.code)))


class TaskPickler(Pickler):
    """Pickles tasks without the program's code, and notes what else a task needs."""

    def __init__(self) -> None:
        self._file = io.BytesIO()
        super().__init__(self._file, 5)
        self._task = PickledTask()
        self._arguments: Sequence[Any] = ()
        self._by_name: dict[int, Any] = {}
        """By id: the functions and classes that executors import. Finding that out takes long."""
        self._ordinary: set[type] = set()
        """Classes whose objects are neither locks nor files."""

    def dumps(self, node: Any, keys: Sequence[Any], values: Mapping[Any, Any]) -> PickledTask:
        """Pickle a task with the values of some of its inputs. Those of `keys` are arguments of its call."""
        task = self._task = PickledTask()
        self._arguments = node, values
        try:
            self.dump((node, keys, values))
            task.body = self._file.getvalue()
            return task
        finally:
            self.memo: Any = {}  # `clear_memo` would keep the size of the largest one
            self._arguments = ()
            self._file.seek(0)
            self._file.truncate()

    def reducer_override(self, obj: Any) -> Any:
        if id(obj) in self._by_name or type(obj) in self._ordinary:
            return NotImplemented
        return self._reduce_code(obj) if is_code(obj) else self._reduce_object(obj)

    def _reduce_object(self, obj: Any) -> Any:
        if isinstance(obj, Future):
            self._task.futures.append(obj)
            return placeholders.result_of, (str(len(self._task.futures) - 1),)
        if type(obj) is KeptPart:
            return KeptPart, (obj.source,)
        if locks.is_lock(obj):
            return locks.reduce(obj, self._arguments, self._task.locks)
        if (reduce := files.reducer_for(obj)) is not None:
            return reduce(obj, self._task.locks)
        if type(obj) is ShuffleFolder:
            self._task.appends = True
        elif locks.is_instance(obj, "fsspec.core", "OpenFile"):
            self._task.appends |= "a" in obj.mode
        else:
            self._ordinary.add(type(obj))
        return NotImplemented

    def _reduce_code(self, obj: Any) -> Any:
        if targets.is_store(obj):
            return targets.checked_store, ()
        if dask_internals.is_appending(obj):
            self._task.appends = True
            return NotImplemented
        kind = type(obj)
        module = getattr(obj, "__name__" if kind is ModuleType else "__module__", None)
        if (isinstance(module, str) and own_modules.is_own(module)) or (
            kind is FunctionType and own_modules.is_own(obj.__globals__.get("__name__") or "builtins")
        ):
            self._task.code.append(obj)
            return _code_at, (len(self._task.code) - 1,)
        if (reduced := super().reducer_override(obj)) is NotImplemented:
            self._by_name[id(obj)] = obj
        return reduced
