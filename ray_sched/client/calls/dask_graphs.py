"""Runs the graph of a Dask collection: each task is a call, and its dependencies are the call's inputs.

- Calls are made in Dask's order, which finishes one branch before it starts the next.
- A future is dropped when the last call that needs it is made. Then the scheduler can free its result.
- A task travels as a pickle. The program's code in it travels with the call's function instead, so only once.
- A result travels in a list, so that nothing takes it for a reference, an error or a stream.

Executors import this module, too. It imports Dask only when a graph is given.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import os
import pickle
import queue
import shutil
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from types import FunctionType, GeneratorType, ModuleType
from typing import Any, Final

import cloudpickle

from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.client.functions import RemoteFunction, plain
from ray_sched.client.future import Future
from ray_sched.client.options import DEFAULTS, Where, options_in
from ray_sched.client.session import Session
from ray_sched.client.uploads.registration import Registration
from ray_sched.code.captured import is_code
from ray_sched.errors import BadMessageError, OtherPythonError
from ray_sched.pickling import by_value
from ray_sched.runtime import nesting, placeholders
from ray_sched.runtime.remote_errors import add_note
from ray_sched.serialization import own_modules
from ray_sched.wire.codec import BATCH_CALLS

OPTIONS: Final = tuple(options_in(Where.DASK))
"""The keywords of `compute` that are options of the calls. Others are meant for other schedulers."""
MAX_OPEN_CALLS: Final = 4096
MAX_OPEN_BYTES: Final = 1 << 28
"""Of the arguments of open calls."""
SMALL_TASK_BYTES: Final = 1000
"""`call_many` takes no larger arguments."""
MAX_NAMES: Final = 200
"""Tasks with further names share one: each name is a function that has to be registered."""
_LAZY: Final = (GeneratorType, map, filter, zip, enumerate, itertools.chain, itertools.islice)

Key = Any
Graph = dict[Key, Any]
"""Dask's `GraphNode`s."""


# --- what executors run ---

_code: Final[ContextVar[Sequence[Any]]] = ContextVar("code")
"""The program's code for the task that is being unpickled."""


def _code_at(index: int) -> Any:
    return _code.get()[index]


def _run(code: Sequence[Any], task: bytes, inputs: Sequence[list[Any]]) -> list[Any]:
    with placeholders.using(_code, code):
        node, keys, values = pickle.loads(task)
    for key, (value,) in zip(keys, inputs, strict=True):
        values[key] = value
    result = node(values)
    return [iter([*result]) if isinstance(result, _LAZY) else result]


def _runner(name_and_code: tuple[str, Sequence[Any]]) -> Callable[..., Any]:
    """Return the function for some tasks. The scheduler learns run times by function."""
    name, code = name_and_code

    def run(task: bytes, *inputs: list[Any]) -> list[Any]:
        return _run(code, task, inputs)

    run.__name__ = name
    return by_value(run, _runner, name_and_code)


def _open_shuffle_folder(path: str, store: bytes) -> Any:
    """Dask would make a missing folder anew, and the result would lack the data of other machines."""
    if not os.access(path, os.W_OK):
        raise FileNotFoundError(
            f"Dask shuffles through the program's folder {path}, which this executor cannot use: call "
            'dask.config.set({"dataframe.shuffle.method": "tasks"}) before you build the collection'
        )
    return pickle.loads(store)


# --- in the client ---


def compute(client: Session, collection: Any, keys: Any, keywords: Mapping[str, Any]) -> Any:
    """Return the values of a key, or of nested lists of keys. Raises the error of the first task that fails.

    `collection` is a graph, or has one.
    """
    if not isinstance(collection, Mapping) and not hasattr(collection, "__dask_graph__"):
        raise TypeError(
            f"a client takes Dask's graphs, not a {type(collection).__name__}: for a function, use submit"
        )
    wanted = dict.fromkeys(_flattened(keys))
    graph = _needed(_graph_of(collection), wanted)
    with contextlib.ExitStack() as at_end:
        _make_shuffle_folders(graph, at_end)
        calls = _GraphCalls(client, keywords)
        at_end.callback(calls.cancel)
        return _nested(keys, calls.run(graph, wanted))


def _flattened(keys: Any) -> Iterator[Key]:
    if isinstance(keys, list):
        for each in keys:
            yield from _flattened(each)
    else:
        yield keys


def _nested(keys: Any, values: Mapping[Key, Any]) -> Any:
    return tuple(_nested(each, values) for each in keys) if isinstance(keys, list) else values[keys]


def _graph_of(collection: Any) -> Graph:
    from dask._task_spec import convert_legacy_graph

    if isinstance(collection, Mapping):
        return dict(convert_legacy_graph(collection))
    return dict(convert_legacy_graph({**collection.__dask_graph__(), **_task_shuffles(collection)}))


def _task_shuffles(expression: Any) -> Graph:
    """Return tasks that replace the shuffles of data frames on disk. Dask chooses those for every scheduler
    but its own, and they work only on one machine."""
    from dask._task_spec import Alias

    shuffles, graph = sys.modules.get("dask.dataframe.dask_expr._shuffle"), Graph()
    if shuffles is not None and hasattr(expression, "find_operations"):
        for on_disk in expression.find_operations(shuffles.DiskShuffle):
            operands = dict(zip(on_disk._parameters, on_disk.operands, strict=True), ignore_index=False)
            in_tasks = shuffles.TaskShuffle(*operands.values())
            graph.update(in_tasks._layer())
            for old, new in zip(on_disk.__dask_keys__(), in_tasks.__dask_keys__(), strict=True):
                graph[old] = Alias(old, new)
    return graph


def _needed(graph: Graph, wanted: Iterable[Key]) -> Graph:
    """Return the part of a graph on which some keys depend."""
    needed, left = Graph(), [*wanted]
    while left:
        if (key := left.pop()) not in needed:
            if key not in graph:
                raise BadMessageError(
                    f"the graph has no task {key!r}: if a collection was persisted on a cluster of Dask, "
                    "compute it there"
                )
            needed[key] = node = graph[key]
            left += node.dependencies
    return needed


class _ShuffleFolder:
    """Its pickle loads as Dask's store for a shuffle on disk, a `partd`."""

    def __init__(self, store: Any) -> None:
        self._store = file = store
        while not hasattr(file, "path"):
            file = file.partd
        self.path: str = file.path

    def __reduce__(self) -> tuple[Any, ...]:
        return _open_shuffle_folder, (self.path, cloudpickle.dumps(self._store))


def _make_shuffle_folders(graph: Graph, at_end: contextlib.ExitStack) -> None:
    """Make the folders for shuffles on disk here. An executor would remove one when its task ends."""
    from dask._task_spec import DataNode

    for key, node in graph.items():
        is_single = type(key) is tuple and len(key) == 1 and not node.dependencies
        if is_single and str(key[0]).startswith(("partd-", "zpartd-")):
            folder = _ShuffleFolder(pickle.loads(cloudpickle.dumps(node))({}))  # a copy has no buffer
            at_end.callback(shutil.rmtree, folder.path, ignore_errors=True)
            graph[key] = DataNode(key, folder)


class _TaskPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Leaves the program's functions, classes and modules out."""

    def __init__(self) -> None:
        self._file = io.BytesIO()
        super().__init__(self._file, 5)
        self._code: list[Any] = []
        self._by_name: dict[int, Any] = {}
        """By id: the functions and classes that executors import. Finding that out takes long."""

    def dumps(self, obj: Any) -> tuple[bytes, list[Any]]:
        """Return an object's pickle, and the code that `_code_at` has to find."""
        self._code = []
        try:
            pickle.Pickler.dump(self, obj)
            return self._file.getvalue(), self._code
        finally:
            self.memo: Any = {}  # `clear_memo` would keep the size of the largest one
            self._file.seek(0)
            self._file.truncate()

    def reducer_override(self, obj: Any) -> Any:
        if id(obj) in self._by_name or not is_code(obj):
            return NotImplemented
        kind = type(obj)
        module = getattr(obj, "__name__" if kind is ModuleType else "__module__", None)
        if (isinstance(module, str) and own_modules.is_own(module)) or (
            kind is FunctionType and own_modules.is_own(obj.__globals__.get("__name__") or "builtins")
        ):
            self._code.append(obj)
            return _code_at, (len(self._code) - 1,)
        if (reduced := super().reducer_override(obj)) is NotImplemented:
            self._by_name[id(obj)] = obj
        return reduced


class _GraphCalls:
    """The calls for one graph."""

    def __init__(self, client: Session, keywords: Mapping[str, Any]) -> None:
        self._client = client
        changes: Any = {name: keywords[name] for name in OPTIONS if name in keywords}
        self._options = DEFAULTS.changed(changes) if changes else DEFAULTS
        self._pickler = _TaskPickler()
        self._names: set[str] = set()
        self._functions: dict[tuple[Any, ...], RemoteFunction[..., Any]] = {}
        """By the name of the tasks, and the ids of their code. Each function keeps its code alive."""
        self._sources: dict[Key, Any] = {}
        """For each key that is still needed: its future, or its `DataNode`."""
        self._batch: dict[Key, tuple[Any, ...]] = {}
        """The arguments of the next calls of `_batch_function`. They share a message."""
        self._batch_function: RemoteFunction[..., Any] | None = None
        self._open: dict[Future[Any], Key] = {}
        self._open_bytes = 0
        self._ended = queue.SimpleQueue[Future[Any]]()

    def run(self, graph: Graph, wanted: Iterable[Key]) -> dict[Key, Any]:
        """Return the values of some keys."""
        from dask._task_spec import Alias, DataNode
        from dask.order import order
        from dask.sizeof import sizeof

        own_modules.find()
        sources = self._sources
        uses = Counter(itertools.chain(wanted, *[node.dependencies for node in graph.values()]))
        for key in _inputs_first(graph, order(graph)):
            node = graph[key]
            if not sources.keys() >= node.dependencies:
                self._send_batch()
            if type(node) is Alias:
                sources[key] = sources[node.target]
            elif type(node) is DataNode and (uses[key] == 1 or sizeof(node.value) < LARGE_BYTES):
                sources[key] = node
            else:
                self._add(key, node)
            for each in node.dependencies:
                uses[each] -= 1
                if not uses[each]:
                    del sources[each]
        self._send_batch()
        self._take_ended(0)
        return {
            key: each.result()[0] if type(each) is Future else each.value for key, each in sources.items()
        }

    def cancel(self) -> None:
        """Cancel the calls that no executor has yet."""
        futures, self._open = [*reversed(self._open)], {}  # or later ones take the places of earlier ones
        self._client.calls.cancel_all(futures)

    def _add(self, key: Key, node: Any) -> None:
        """Add the call for a task to the batch. The calls before it go first, unless they are alike."""
        futures, values = {}, {}
        for each in node.dependencies:
            if type(source := self._sources[each]) is Future:
                futures[each] = source
            else:
                values[each] = source.value
        try:
            task, code = self._pickler.dumps((node, [*futures], values))
        except OtherPythonError:
            raise
        except Exception as error:
            raise BadMessageError(
                f"task {key!r} cannot be pickled: {type(error).__name__}: {error}"
            ) from error
        if (function := self._function(key, code)) is not self._batch_function:
            self._send_batch()
        self._batch_function, self._batch[key] = function, (task, *futures.values())
        if futures or len(task) > SMALL_TASK_BYTES or len(self._batch) >= BATCH_CALLS:
            self._send_batch()

    def _send_batch(self) -> None:
        function, batch, self._batch = self._batch_function, self._batch, {}
        if function is None or not batch:
            return
        futures = function.fixed(False).call_many([*batch.values()]) if len(batch) > 2 else None
        for key, future in zip(batch, futures or itertools.starmap(function, batch.values()), strict=True):
            self._sources[key], self._open[future] = future, key
            self._open_bytes += future.argument_bytes
            future.add_done_callback(self._ended.put)
        self._take_ended(MAX_OPEN_CALLS)

    def _function(self, key: Key, code: Sequence[Any]) -> RemoteFunction[..., Any]:
        from dask.utils import key_split

        if (name := key_split(key)) not in self._names:
            if len(self._names) < MAX_NAMES and name.isprintable() and 0 < len(name) < 100:
                self._names.add(name)
            else:
                name = "task"
        identity = name, *map(id, code)
        if (function := self._functions.get(identity)) is None:
            registration = Registration(self._client, _runner((name, tuple(code))), None, plain)
            function = RemoteFunction(self._client, registration, options=self._options)
            self._functions[identity] = function
        return function

    def _take_ended(self, most_open: int) -> None:
        """Forget the calls that have ended, and wait until few enough are open. Raises a task's error."""
        while True:
            if not self._ended.empty():
                future = self._ended.get()
            elif len(self._open) > most_open or (self._open_bytes > MAX_OPEN_BYTES and len(self._open) > 1):
                self._client.calls.batches.send()
                with nesting.waiting():
                    future = self._ended.get()
            else:
                return
            key = self._open.pop(future)
            self._open_bytes -= future.argument_bytes
            is_result = (raw := future.at_hand) is not None and b"ERROR" not in raw[:64]
            if not is_result and future.large is None and (error := future.exception()) is not None:
                with contextlib.suppress(Exception):  # the error's class may be frozen
                    add_note(error, f"Dask's task {key!r} has failed")
                raise error


def _inputs_first(graph: Graph, priorities: Mapping[Key, Any]) -> Iterator[Key]:
    """Yield the keys by Dask's priorities. These put some nodes that only have data after their users."""
    seen: set[Key] = set()
    left = sorted(graph, key=priorities.__getitem__, reverse=True)
    while left:
        if missing := graph[left[-1]].dependencies - seen:
            left += missing
        elif (key := left.pop()) not in seen:
            seen.add(key)
            yield key
