"""Runs the graph of a Dask collection: each task is a call, and its dependencies are the call's inputs.

- Calls are made in Dask's order, which finishes one branch before it starts the next.
- A future is dropped when the last call that needs it is made. Then the scheduler can free its result.
- A call holds its lock from start to end. So a task with a lock is split from those fused with it.

The *source* of a node provides its value: the future of a call, or a node with literal data.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import queue
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from ray_sched.basics.plain_numbers import plain_number
from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.client.functions import RemoteFunction, plain
from ray_sched.client.future import Future
from ray_sched.client.graphs import dask_internals, rewriting
from ray_sched.client.graphs.locks import JoinedLocks, is_instance
from ray_sched.client.graphs.rewriting import Graph, Key
from ray_sched.client.graphs.tasks import KeptPart, PickledTask, TaskPickler
from ray_sched.client.mapping import COUNT_S
from ray_sched.client.options import DEFAULTS, Where, options_in
from ray_sched.client.progress_bar import progress_bar
from ray_sched.client.session import Session
from ray_sched.client.uploads.registration import Registration
from ray_sched.code.captured import Captured
from ray_sched.errors import InvalidArgumentError, OtherPythonError
from ray_sched.runtime import nesting
from ray_sched.runtime.program_warnings import warn
from ray_sched.runtime.remote_errors import add_note
from ray_sched.serialization import own_modules
from ray_sched.wire import calls_pb2 as pb

OPTIONS: Final = tuple(options_in(Where.DASK))
"""The keywords of `compute` that are options of the calls. Others are meant for other schedulers."""
ANNOTATIONS: Final = "priority", "num_cpus", "memory"
AFTER_LOSSES: Final = DEFAULTS.changed({"retries": 3, "retry_on": ()})
"""The options if the user gives no `retries`: a task is repeated if its executor or result is lost."""
MAX_OPEN_CALLS: Final = 4096
REFILL_AT: Final = 0.75
"""When `MAX_OPEN_CALLS` is reached, the client waits until only this share of them is open.

If it made one call for each that ends, the scheduler would get producers long before their consumers, and
could not hold them back.
"""
MAX_OPEN_BYTES: Final = 1 << 28
"""The limit for the arguments of all pending calls."""
MAX_NAMES: Final = 200
"""Beyond this many names, tasks share one name, because each name needs a registered function."""
TITLE: Final = "Dask graph"
_BARS: Final = (("dask.diagnostics", "ProgressBar"), ("tqdm.dask", "TqdmCallback"))


def compute(client: Session, collection: Any, keys: Any, keywords: Mapping[str, Any]) -> Any:
    """Return the values of a key, or of nested lists of keys. Raises the error of the first task that fails.

    `collection` is a graph, or has one.
    """
    if not isinstance(collection, Mapping) and not hasattr(collection, "__dask_graph__"):
        raise TypeError(
            f"expected a Dask graph or collection, got {type(collection).__name__}: for a function, use "
            "submit"
        )
    from dask.core import flatten

    wanted = dict.fromkeys(flatten([keys]))  # type: ignore[no-untyped-call]
    graph = rewriting.needed_for(rewriting.graph_of(collection), wanted)
    with contextlib.ExitStack() as at_end:
        rewriting.make_shuffle_folders(graph, at_end)
        progress, on_page = GraphProgress(graph), client.calls.channel.answers.maps
        calls = _GraphCalls(client, keywords, _annotated(collection), progress)
        at_end.enter_context(progress.shown(bool(keywords.get("progress"))))
        on_page[id(progress)] = progress
        at_end.callback(on_page.pop, id(progress), None)
        at_end.callback(calls.cancel)
        take = _kept if _is_persist() else _value
        return _nested(keys, {key: take(key, source) for key, source in calls.run(graph, wanted).items()})


def _annotated(collection: Any) -> dict[Key, dict[str, Any]]:
    """Return the options that `dask.annotate` has given each task. Warn of the other annotations."""
    options: dict[Key, dict[str, Any]] = {}
    for name, by_key in dask_internals.annotations_of(collection).items():
        if name not in ANNOTATIONS:
            warn(f"ray_sched ignores the Dask annotation {name!r}: it takes {', '.join(ANNOTATIONS)}")
            continue
        for key, value in by_key.items():
            is_fraction = (
                name == "priority" and isinstance(plain_number(value), float) and math.isfinite(value)
            )
            options.setdefault(key, {})[name] = round(value) if is_fraction else value
    return options


def _is_persist() -> bool:
    """Return whether Dask's `persist` has called the client. It gives the same arguments as `compute`."""
    from dask.base import persist

    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    in_dask = (frame.f_code for frame in frames if frame.f_globals.get("__name__", "").startswith("dask."))
    return next(in_dask, None) is persist.__code__


def _value(key: Key, source: Any) -> Any:
    return source.result()[0] if isinstance(source, Future) else source.value


def _kept(key: Key, source: Any) -> Any:
    """Return the graph entry for a partition after `persist`: a `KeptTask` if large, else the value."""
    from ray_sched.client.graphs.kept_task import KeptTask

    if isinstance(source, Future) and source.large is not None:
        return KeptTask(key, KeptPart(source))
    return _value(key, source)


def _nested(keys: Any, values: Mapping[Key, Any]) -> Any:
    return tuple(_nested(each, values) for each in keys) if isinstance(keys, list) else values[keys]


def _needs_call(value: Any, is_shared: bool) -> bool:
    """Return False for data that is sent with the tasks that use it."""
    from dask.sizeof import sizeof

    return isinstance(value, Future) or (is_shared and bool(sizeof(value) >= LARGE_BYTES))


class _GraphCalls:
    """The calls for one graph."""

    def __init__(
        self,
        client: Session,
        keywords: Mapping[str, Any],
        annotated: Mapping[Key, Mapping[str, Any]],
        progress: GraphProgress,
    ) -> None:
        self._annotated = annotated
        self._dask = dask_internals.task_spec()
        self._client = client
        self._progress = progress
        changes: Any = {name: keywords[name] for name in OPTIONS if name in keywords}
        self._options_to_append = DEFAULTS.changed(changes)
        """The options for tasks that append to a file. A retry would append the same data again."""
        self._options = (DEFAULTS if "retries" in changes else AFTER_LOSSES).changed(changes)
        self._pickler = TaskPickler()
        self._locks = JoinedLocks()
        self._names: set[str] = set()
        self._functions: dict[tuple[Any, ...], RemoteFunction[..., Any]] = {}
        """By the tasks' name, `appends`, annotations, and the ids of their code, which a function keeps."""
        self._sources: dict[Key, Any] = {}
        """For each key that is still needed: its future, or its `DataNode`."""
        self._open: dict[Future[Any], Key] = {}
        self._aliases: dict[Future[Any], list[Key]] = {}
        """The further keys of pending calls."""
        self._open_bytes = 0
        self._ended = queue.SimpleQueue[Future[Any]]()

    def run(self, graph: Graph, wanted: Iterable[Key]) -> dict[Key, Any]:
        """Run a graph until all its calls have finished. Return the source of each `wanted` key."""
        own_modules.find()
        sources = self._sources
        uses = Counter(itertools.chain(wanted, *[node.dependencies for node in graph.values()]))
        for key in rewriting.in_order(graph):
            node = graph[key]
            self._add(key, node, is_shared=uses[key] > 1)
            for each in node.dependencies:
                uses[each] -= 1
                if not uses[each]:
                    del sources[each]
        self._wait_for_all()
        return sources

    def cancel(self) -> None:
        """Cancel the calls that no executor has yet."""
        futures, self._open = [*reversed(self._open)], {}  # or later ones take the places of earlier ones
        self._client.calls.futures.cancel_all(futures)

    def _add(self, key: Key, node: Any, is_shared: bool) -> None:
        """Record the source of a node. For a task, this adds a call."""
        sources = self._sources
        if type(node) is self._dask.Alias:
            sources[key] = sources[node.target]
        elif type(part := getattr(node, "func", None)) is KeptPart and isinstance(part.source, Future):
            sources[key] = part.source
        elif type(node) is self._dask.DataNode and not _needs_call(node.value, is_shared):
            sources[key] = node
        else:
            self._add_task(key, node)
            return
        self._count_with(key, sources[key])

    def _count_with(self, key: Key, source: Any) -> None:
        """Count a node that needs no call as finished, for the progress bar, once its source is done."""
        if isinstance(source, Future) and source in self._open:
            self._aliases.setdefault(source, []).append(key)
        else:
            self._progress.on_ended(key)

    def _add_task(self, key: Key, node: Any) -> None:
        futures, values = {}, {}
        for each in node.dependencies:
            if type(source := self._sources[each]) is Future:
                futures[each] = source
            else:
                values[each] = source.value
        try:
            task = self._pickler.dumps(node, [*futures], values)
        except OtherPythonError:
            raise
        except Exception as error:
            raise InvalidArgumentError(
                f"task {key!r} cannot be pickled: {type(error).__name__}: {error}"
            ) from error
        if task.locks and type(node) is self._dask.DataNode:  # the tasks that use it need the locks
            self._sources[key] = node
            self._progress.on_ended(key)
        elif task.locks and (pieces := rewriting.unfused(key, node)):
            for piece in pieces:
                self._add(piece, pieces[piece], is_shared=False)
            for piece in pieces.keys() - {key}:
                del self._sources[piece]
        else:
            self._add_call(key, task, [*task.futures, *futures.values()])

    def _add_call(self, key: Key, task: PickledTask, futures: list[Future[Any]]) -> None:
        """Make the call for a task, and wait if too many calls are pending."""
        function = self._function(key, task)
        if task.locks:
            function = function.options(lock=self._locks.name_for(task.locks, self._wait_for_all))
        future = function(task.body, *futures)
        self._sources[key], self._open[future] = future, key
        self._open_bytes += future.argument_bytes
        future.add_done_callback(self._ended.put)
        if future.locks:
            future.check_wait()
        is_full = len(self._open) > MAX_OPEN_CALLS
        self._take_ended(int(REFILL_AT * MAX_OPEN_CALLS) if is_full else MAX_OPEN_CALLS)

    def _function(self, key: Key, task: PickledTask) -> RemoteFunction[..., Any]:
        from dask.utils import key_split

        if (name := key_split(key)) not in self._names:
            if len(self._names) < MAX_NAMES and name.isprintable() and 0 < len(name) < 100:
                self._names.add(name)
            else:
                name = "task"
        changes: Any = self._annotated.get(key, {})
        identity = name, task.appends, repr(changes), *map(id, task.code)
        if (function := self._functions.get(identity)) is None:
            runner = task.runner(name)
            registration = Registration(self._client, runner, None, plain, Captured(runner))
            options = self._options_to_append if task.appends else self._options
            function = RemoteFunction(self._client, registration, options=options.changed(changes))
            self._functions[identity] = function
        return function

    def _wait_for_all(self) -> None:
        self._take_ended(0)

    def _take_ended(self, most_open: int) -> None:
        """Forget the calls that have ended, and wait until few enough are open. Raises a task's error."""
        while True:
            if not self._ended.empty():
                future = self._ended.get()
            elif len(self._open) > most_open or (self._open_bytes > MAX_OPEN_BYTES and len(self._open) > 1):
                self._client.calls.channel.batches.send()
                with nesting.waiting():
                    future = self._ended.get()
            else:
                return
            key = self._open.pop(future)
            self._open_bytes -= future.argument_bytes
            is_result = (raw := future.at_hand) is not None and b"ERROR" not in raw[:64]
            if not is_result and future.large is None and (error := future.exception()) is not None:
                add_note(error, f"Dask task {key!r} failed")
                raise error
            for each in (key, *self._aliases.pop(future, ())):
                self._progress.on_ended(each)


class _Functions(NamedTuple):
    """The functions of a `dask.callbacks.Callback`. Each may be None."""

    start: Any
    start_state: Any
    pretask: Any
    posttask: Any
    finish: Any


class GraphProgress:
    """Counts the nodes of a graph that have ended. Any thread may call `state`.

    The web page, `progress=True` and Dask's own bars show the count. Dask's other callbacks are not called.
    A cache needs each result, and a profiler the start of each task.
    """

    def __init__(self, graph: Graph) -> None:
        self._graph = graph
        self._began = time.monotonic()
        self._waiting, self._finished = {*graph}, set[Key]()
        self._state = {"waiting": self._waiting, "ready": (), "running": (), "finished": self._finished}
        """The state in the form that Dask's schedulers give to callbacks."""
        self._callbacks: list[_Functions] = []
        self._bar: Any = None

    @contextlib.contextmanager
    def shown(self, has_own_bar: bool) -> Iterator[None]:
        """Show the bars within the block."""
        with contextlib.ExitStack() as at_end:
            if has_own_bar:
                self._bar = at_end.enter_context(progress_bar("tasks", len(self._graph)))
            for callback in _active_bars():
                at_end.enter_context(self._calling(callback))
            yield

    @contextlib.contextmanager
    def _calling(self, callback: _Functions) -> Iterator[None]:
        if callback.start:
            callback.start(self._graph)
        has_failed = True
        try:
            if callback.start_state:
                callback.start_state(self._graph, self._state)
            self._callbacks.append(callback)
            yield
            has_failed = False
        finally:
            if callback.finish:
                callback.finish(self._graph, self._state, has_failed)

    def on_ended(self, key: Key) -> None:
        if key not in self._waiting:  # a piece of a fused task
            return
        self._waiting.remove(key)
        self._finished.add(key)
        if self._bar is not None:
            self._bar.update(1)
        for callback in self._callbacks:
            if callback.pretask:
                callback.pretask(key, self._graph, self._state)
            if callback.posttask:
                callback.posttask(key, None, self._graph, self._state, None)

    def state(self) -> pb.MapState | None:
        """Return the graph's progress; None during its first `COUNT_S`."""
        age_s = time.monotonic() - self._began
        if age_s < COUNT_S:
            return None
        done, total = len(self._finished), len(self._graph)
        return pb.MapState(function=TITLE, done=done, total=total, age_ms=int(1000 * age_s))


def _active_bars() -> Iterator[_Functions]:
    """Yield the functions of each bar that the program has entered or registered."""
    from dask.callbacks import Callback

    for functions in [*Callback.active]:
        owners = [getattr(each, "__self__", None) for each in functions]
        if any(is_instance(owner, *kind) for owner in owners for kind in _BARS):
            yield _Functions(*functions)
