"""Orders the calls of a program's graph: the longest remaining path goes first.

A graph consists of the calls that are inputs of each other, or of the steps of a DAG. A call's *path* is the
mean run time of its function, plus the longest path of the calls that wait for it. A function that has never
run counts as the average of the others, so the first run of a graph is ordered by the steps that remain.

The next call is that with the earliest *start*: the time of its submit, minus its path. So a stream of new
graphs cannot starve the last calls of an old one.

A call keeps its turn if it is too short to delay others. The rule leaves out calls with large inputs or
results, whose order saves memory (`core/values/pacing.py`).
"""

from __future__ import annotations

import heapq
import itertools
import statistics
from typing import Final

from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call, CallerId
from ray_sched.core.calls.queue import CallQueue
from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.dag_runs import position_of
from ray_sched.core.executors.availability import CAPACITY_US
from ray_sched.core.executors.executor_table import ExecutorTable

MAX_EDGES: Final = 10_000
"""Only this many of the oldest dependencies count, so that the Ingress does not stall."""
PLAN_S_PER_EDGE: Final = 50e-6
"""The paths are computed again after this time for each dependency. That takes a few percent of it."""
UNKNOWN_S: Final = 1.0
"""The time of each step while no function of the graphs has run."""

_Rivals = tuple[object, CallerId, int, int]
"""The queue, the program, the priority and the depth of calls that may take each other's turn."""


class LongestPaths:
    def __init__(self, data: CallData, executors: ExecutorTable) -> None:
        self.heaps: dict[_Rivals, list[tuple[float, int, Call]]] = {}
        """The queued calls of graphs, by their start. Some may have left their queue."""
        self._data = data
        self._executors = executors
        self._after_s: dict[Call, float] = {}
        """The longest path of the calls that wait for each call."""
        self._of_steps: dict[bytes, list[float]] = {}
        """The paths of each DAG's functions."""
        self._unknown_s = UNKNOWN_S
        self._plan_at = 0.0
        self._serials = itertools.count()

    def on_queued(self, call: Call) -> None:
        if self._is_in_graph(call) and self._is_ordered(call):
            entry = self._start_of(call), next(self._serials), call
            heapq.heappush(self.heaps.setdefault(_rivals_of(call), []), entry)

    def instead_of(self, call: Call, now: float) -> Call:
        """Return the call that takes the turn of a queued call. That may be the call itself."""
        if self._executors.usual_us(call.header.name) < CAPACITY_US or not self._is_ordered(call):
            return call
        if now >= self._plan_at:
            self._plan(now)
        heap = self.heaps.get(_rivals_of(call), [])
        while heap and heap[0][2].queue is not call.queue:
            heapq.heappop(heap)
        if not heap:
            return call
        start, _, first = heap[0]
        is_rival = self._is_in_graph(call) or call.header.name == first.header.name
        return first if is_rival and start < self._start_of(call) else call

    def _plan(self, now: float) -> None:
        """Compute the paths with the calls and the run times of this moment."""
        self._data.stats.update()
        edges = ((call, each) for call, inputs in self._data.inputs.of.items() for each in inputs)
        oldest = [*itertools.islice(edges, MAX_EDGES)]
        known = [call for heap in self.heaps.values() for _, _, call in heap]
        names = {call.header.name for call in itertools.chain(known, *oldest)}
        means_s = [*filter(None, map(self._data.stats.mean_s, names))]
        self._unknown_s = statistics.fmean(means_s) if means_s else UNKNOWN_S
        after_s = self._after_s
        after_s.clear()
        self._of_steps.clear()
        for call, source in reversed(oldest):  # a call comes after its inputs
            path_s = self._mean_s(call.header.name) + after_s.get(call, 0.0)
            after_s[source] = max(after_s.get(source, 0.0), path_s)
        self.heaps = {}
        for call in dict.fromkeys([*known, *after_s]):
            if call.queue is not None:
                self.on_queued(call)
        self._plan_at = now + PLAN_S_PER_EDGE * (len(oldest) + 4 * len(known))

    def tick(self) -> None:
        """Forget the calls that have left their queues. Call this at each heartbeat."""
        if not self._data.inputs.of:
            self._after_s.clear()
        heaps = (
            (key, [each for each in heap if each[2].queue is key[0]]) for key, heap in self.heaps.items()
        )
        self.heaps = {key: sorted(heap) for key, heap in heaps if heap}

    def _is_in_graph(self, call: Call) -> object:
        return call.inputs or call.header.is_step or call in self._after_s

    def _is_ordered(self, call: Call) -> bool:
        is_large = self._data.blobs.has_made_one(call.header) or self._data.inputs.large(call)
        return type(call.queue) is CallQueue and not is_large

    def _mean_s(self, name: str) -> float:
        return self._data.stats.mean_s(name) or self._unknown_s

    def _start_of(self, call: Call) -> float:
        if not call.header.is_step:
            return call.came_at - self._mean_s(call.header.name) - self._after_s.get(call, 0.0)
        run = self._data.dag_runs.of_step(call)
        path_s = self._paths_in(run.plan)[position_of(call).function]
        return run.call.came_at - path_s - self._after_s.get(run.call, 0.0)

    def _paths_in(self, plan: Plan) -> list[float]:
        if (paths := self._of_steps.get(plan.raw)) is None:
            paths = self._of_steps[plan.raw] = [0.0] * len(plan.names)
            positions = {name: position for position, name in enumerate(plan.names)}
            for name in reversed(plan.chain):
                following = [paths[each] for each in plan.following[positions[name]]]
                paths[positions[name]] = self._mean_s(name) + max(following, default=0.0)
        return paths


def _rivals_of(call: Call) -> _Rivals:
    return call.queue, call.turn, call.header.priority, call.header.depth
