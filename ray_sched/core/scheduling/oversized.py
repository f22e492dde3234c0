"""Decides what becomes of calls whose size fits no node: they fail, or they raise the demand for executors.

1. A new call is refused if no node is large enough, and none can become so. A node counts with the most
   executors that it has lately had, or is configured to have, because some may be starting.
2. Ray chooses the node of a new executor. So the demand rises step by step, until one node has enough of
   them, or until it has risen by `MAX_GROWTH` times the call's own need.
3. A queued call fails when it has fitted no node for `NO_EXECUTOR_S`, while the group could not grow for it.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

from ray_sched.config.sizes import size_text
from ray_sched.core.calls.call import Call, Size
from ray_sched.core.calls.queue import CallQueue, WaitingCalls
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.executors.availability import LONG_US
from ray_sched.core.executors.executor_table import NO_EXECUTOR_S, ExecutorTable
from ray_sched.core.scheduling.scaling import Needed
from ray_sched.core.scheduling.sizes import Sizes
from ray_sched.errors import NoResourcesError
from ray_sched.wire import kinds

MAX_GROWTH: Final = 4


class _Limits(NamedTuple):
    """What a node can hold. A value that is not known is infinite."""

    executors: float
    memory: float


class _Lack(NamedTuple):
    """A size that fits no present node."""

    since: float
    """When the group last could grow for it."""
    most: int
    """The highest demand of rule 2."""


class OversizedCalls:
    def __init__(self, table: ExecutorTable, waiting: WaitingCalls, sizes: Sizes) -> None:
        self._table = table
        self._waiting = waiting
        self._sizes = sizes
        self._largest: dict[tuple[str, str], tuple[_Limits, float]] = {}
        """By kind and node: the most that it has lately had, and when."""
        self._lacks: dict[tuple[str, Size], _Lack] = {}

    def check(self, name: str, size: Size, kind: str, now: float) -> None:
        """Raise NoResourcesError if a new call can never fit."""
        if kinds.is_nameless(kind):
            kind = kinds.without_nameless(kind)
            if self._table.width_of(size.cpus, kind) > 1:
                raise NoResourcesError(
                    f"{_title(name)!r} has a setup, so its executors cannot combine their CPUs: use a kind "
                    f"with num_cpus: {size.cpus:g}"
                )
        if not self._fits_now(size, kind):
            self._note_nodes(now)
            if not self._may_fit(size, kind):
                raise self._error(name, size, kind)

    def _fits_now(self, size: Size, kind: str) -> bool:
        return any(self._sizes.is_large_enough(each[0], size) for each in self._table.nodes[kind].values())

    def _note_nodes(self, now: float) -> None:
        table = self._table
        executors = [each for each in table.executors.values() if each.takes_runs]
        counts = Counter((each.kind, each.ip) for each in executors)
        memory = {each.ip: each.memory_bytes for each in executors if each.memory_bytes}
        self._largest = {key: each for key, each in self._largest.items() if now - each[1] < NO_EXECUTOR_S}
        for key, present in counts.items():
            count = max(present, table.configured[key])
            if key not in self._largest or count >= self._largest[key][0].executors:
                self._largest[key] = _Limits(count, memory.get(key[1], math.inf)), now

    def _possible_nodes(self, kind: str) -> list[_Limits]:
        """Return what the nodes of a kind can hold, once the group has grown."""
        table = self._table
        known = {ip: each for (of_kind, ip), (each, _) in self._largest.items() if of_kind == kind}
        if table.growth is None:  # the Policy has not reported yet
            return [_Limits(math.inf, math.inf)]
        if table.to_add[kind]:
            return [*known.values()]
        if kind not in table.growth or (most := table.growth[kind].executors) is None:
            return [_Limits(math.inf, math.inf)]
        memory = {ip: each.memory for (_, ip), (each, _) in self._largest.items()}
        return [*known.values(), *(_Limits(count, memory.get(ip, math.inf)) for ip, count in most.items())]

    def _may_fit(self, size: Size, kind: str) -> bool:
        """Without any node, the rules of `shortage.py` apply."""
        nodes, width = self._possible_nodes(kind), self._table.width_of(size.cpus, kind)
        return not nodes or any(width <= each.executors and size.memory <= each.memory for each in nodes)

    def _error(self, name: str, size: Size, kind: str) -> NoResourcesError:
        table = self._table
        nodes = [each for each in self._possible_nodes(kind) if each.executors < math.inf]
        nodes = nodes or [each for (of_kind, _), (each, _) in self._largest.items() if of_kind == kind]
        largest = dict.fromkeys([max(nodes), max(nodes, key=lambda each: each[::-1])] if nodes else [])
        texts = [
            f"num_cpus={each.executors * table.cpus_of(kind):g}"
            + (f' with memory="{int(each.memory) // 10**6}MB"' if each.memory < math.inf else "")
            for each in largest
        ]
        return NoResourcesError(
            f"{_title(name)!r} needs {described(size)}, which no node has: the largest size that fits is "
            f"{', or '.join(texts) or 'unknown'}; state less, or add a node with more executors or memory"
        )

    # --- queued calls ---

    def _first_calls(self) -> Iterator[tuple[CallQueue, Call, Size]]:
        for queue in self._waiting.queues:
            for call in dict.fromkeys(queue.heads()):
                if call.header.size is not None:
                    yield queue, call, call.header.size

    def take_expired(self, now: float) -> Iterator[tuple[Call, NoResourcesError]]:
        """Take the calls of rule 3. Call this at each heartbeat."""
        self._note_nodes(now)
        if not self._sizes.is_active:
            self._lacks.clear()
            return
        first_calls = [*self._first_calls()]
        self._sizes.tick(now, has_waiting=bool(first_calls))
        before, self._lacks = self._lacks, {}
        for queue, call, size in first_calls:
            kind = queue.kind
            if not (there := len(self._table.reporting[kind])) or self._fits_now(size, kind):
                continue
            most = there + MAX_GROWTH * self._table.width_of(size.cpus, kind)
            lack = before.get((kind, size), _Lack(now, most))
            if not self._table.to_add[kind] and there < lack.most and self._may_fit(size, kind):
                lack = lack._replace(since=now)
            self._lacks[kind, size] = lack
            if now - lack.since >= NO_EXECUTOR_S:
                for each in [e for e in queue.line_of(call) if e.queue is queue and e.header.size == size]:
                    self._waiting.remove(each)
                    yield each, self._error(each.header.name, size, kind)

    def with_sizes(self, needed: Needed) -> Needed:
        """Add the executors that calls hold, or would hold, to those that run them (`scaling.py`)."""
        if not self._sizes.is_active:
            return needed
        table, least = self._table, Counter[str]()
        added = {kind: sum(self._sizes.weight_at(e) - 1 for e in table.reporting[kind]) for kind in needed}
        for queue, call, size in self._first_calls():
            kind, width = queue.kind, table.width_of(size.cpus, queue.kind)
            weights = (self._sizes.weight_of(size, each[0]) for each in table.nodes[kind].values())
            part = min(1.0, table.usual_us(call.header.name) / LONG_US)
            count = call.count + len(queue.line_of(call)) - 1
            added[kind] = added.get(kind, 0.0) + count * part * (min(weights, default=width) - 1)
            lack = self._lacks.get((kind, size))
            step = width if lack is None else min(len(table.reporting[kind]) + width, lack.most)
            least[kind] = max(least[kind], step)
        raised = {
            kind: max(needed.get(kind, 0) + math.ceil(more), least[kind]) for kind, more in added.items()
        }
        return {**needed, **raised}


def described(size: Size) -> str:
    """Return a size as a text such as "4 CPUs and 8.0 GB"."""
    cpus = f"{size.cpus:g} CPU{'s' * (size.cpus != 1)}" if size.cpus else ""
    return " and ".join(filter(None, [cpus, size_text(size.memory) if size.memory else ""]))


def _title(name: str) -> str:
    return name.partition(GENERATED_MARK)[0]
