"""Shows how far a graph is: on the web page, with `progress=True`, and in Dask's own bars.

Dask's other callbacks are not called. A cache needs each result, and a profiler the start of each task.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from ray_sched.client.graphs.locks import is_instance
from ray_sched.client.graphs.rewriting import Graph, Key
from ray_sched.client.mapping import COUNT_S
from ray_sched.client.progress_bar import progress_bar
from ray_sched.wire import calls_pb2 as pb

TITLE: Final = "Dask graph"
_BARS: Final = (("dask.diagnostics", "ProgressBar"), ("tqdm.dask", "TqdmCallback"))


class _Functions(NamedTuple):
    """The functions of a `dask.callbacks.Callback`. Each may be None."""

    start: Any
    start_state: Any
    pretask: Any
    posttask: Any
    finish: Any


class GraphProgress:
    """Counts the nodes of a graph that have ended. Any thread may call `state`."""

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
