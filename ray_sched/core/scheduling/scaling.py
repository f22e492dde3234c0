"""How many executors a group should have, and which of them leave.

1. A call needs a share of an executor: its run time divided by `WORTH_US`, and at most 1. So three long calls
   need three executors, and a thousand calls of a millisecond need one.
2. Executors are started at once, since a node takes long to start. An executor for which Ray has no capacity
   is withdrawn when it has not been needed for `SETTLE_S`.
3. The group keeps the highest number of executors that was needed within the idle time. The others leave.
   Those on the node that has been idle for longest leave first, because Ray can only remove a node without
   executors.
4. While another kind has no executor for lack of capacity, idle executors leave before the idle time is over.
5. A release's calls are often short, and few of them wait. So it also gets executors by how busy they are.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.executors.availability import LONG_US, Availability
from ray_sched.core.executors.executor import Executor
from ray_sched.wire.kinds import CPU, is_nameless, is_release

WORTH_US: Final = LONG_US
"""The amount of work for which it is worth starting an executor."""
SHORTEST_US: Final = 10
USED_S: Final = 1.0
"""An executor that got a call within this time is used, however short the call was."""
SETTLE_S: Final = 1.0
TARGET_UTILIZATION: Final = 0.7
"""Above this share of busy time, calls often have to wait."""
MAX_STARTING: Final = 200
"""The most executors for which Ray looks for capacity at the same time."""

Needed = Mapping[str, int]
"""Numbers of executors by kind, without the kinds of which none is needed."""


def needed_by_calls(
    waiting: WaitingCalls, table: Availability, plans: Mapping[str, Plan], now: float
) -> Needed:
    """Return how many executors the waiting and running calls can use."""
    parts = defaultdict[str, float](float)
    for (is_dag, name, kind), number in waiting.number.items():
        if not is_dag:
            # The first calls of a function with `setup` wait for its load, and not for more executors.
            is_loading = is_nameless(kind) and not any(each.is_late for each in table.reporting[kind])
            parts[kind] += number * _part(table.run_us.get(name, 0 if is_loading else LONG_US))
        elif name in plans:
            parts[kind] += number * _part(table.work_us(plans[name].names))
        else:  # the DAG was deleted
            parts[kind] += number * _part(LONG_US)
    needed = {}
    for kind in {*parts, *table.reporting}:
        executors = table.reporting[kind].items
        running = math.fsum(_running(executor, now) for executor in executors)
        busy = sum(bool(e.runs or e.others or e.foreign_runs or e.least_depth) for e in executors)
        is_used = any(now - executor.sent_at < USED_S for executor in executors)
        by_load = needed_by_load(executors) if is_used and is_release(kind) else 0
        # Rounded, because sums of parts are a little wrong.
        if number := max(math.ceil(round(parts[kind] + running, 6)), busy, int(is_used), by_load):
            needed[kind] = number
    return needed


def needed_by_load(executors: Iterable[Executor]) -> int:
    """Return how many executors are needed for the work that these have done in their last period."""
    return math.ceil(round(math.fsum(each.utilization for each in executors) / TARGET_UTILIZATION, 6))


def _part(run_us: float) -> float:
    return min(1.0, max(run_us, SHORTEST_US) / WORTH_US)


def _running(executor: Executor, now: float) -> float:
    """Return the fraction of an executor that its present calls need (rule 1)."""
    if executor.others or executor.foreign_runs or executor.least_depth or executor.is_reserved:
        return 1.0
    return _part(max(executor.left_us, (now - executor.sent_at) * 1e6)) if executor.runs else 0.0


class Placed(NamedTuple):
    """An executor for which Ray chooses the node."""

    kind: str = CPU
    node: str = ""
    """The executor's node. Empty while Ray has no capacity for the executor, or while it starts."""
    idle_s: float = 0.0
    """How long the executor has been idle; 0 if it has work, or pins that would be lost."""
    is_leaving: bool = False
    is_restarting: bool = False
    """If true, it is not withdrawn: only its next process can report why the last one has ended."""


class Change(NamedTuple):
    wanted: int
    """How many executors Ray should place."""
    start: int = 0
    withdraw: tuple[str, ...] = ()
    """Executors without a node that are not needed any more."""
    leave: tuple[str, ...] = ()


class Scaling:
    """Scales the executors of one kind. With an `idle_timeout_s` of 0, they stay for ever."""

    def __init__(self, kind: str, idle_timeout_s: float) -> None:
        self._kind = kind
        self._idle_timeout_s = idle_timeout_s
        self._needed_at: list[float] | None = None
        """Entry N is the last time at which more than N executors were needed. The entries never increase."""

    def change(
        self,
        needed: int,
        executors: Mapping[str, Placed],
        now: float,
        *,
        least: int = 0,
        most: float = math.inf,
        frees_capacity: bool = False,
    ) -> Change:
        """Return which executors to start or remove, if the present work could use `needed` of them.

        `least` and `most` bound their number. `executors` has all that Ray places, by name. `frees_capacity`
        is true if idle executors must leave early for another kind (rule 4).
        """
        own = {name: e for name, e in executors.items() if e.kind == self._kind and not e.is_leaving}
        if self._needed_at is None:  # after a restart nobody knows since when they are idle
            self._needed_at = [now] * len(own)
        wanted = int(min(max(needed, least), most))
        self._needed_at[:wanted] = [now] * wanted
        starting = [name for name, executor in own.items() if not executor.node]
        missing = min(wanted - len(own), MAX_STARTING - len(starting))
        surplus = len(own) - self._needed_within(SETTLE_S, now)
        new = [name for name in starting if not own[name].is_restarting]
        withdraw = tuple(new[-surplus:]) if surplus > 0 else ()
        there = len(own) - len(starting)
        staying = self._needed_within(SETTLE_S if frees_capacity else self._idle_timeout_s, now)
        leave: tuple[str, ...] = ()
        if (self._idle_timeout_s or frees_capacity) and there > staying:
            leave = self._longest_idle(own, executors)[: there - staying]
        return Change(wanted, max(0, missing), withdraw, leave)

    def _needed_within(self, seconds: float, now: float) -> int:
        return sum(now - at < seconds for at in self._needed_at or ())

    @staticmethod
    def _longest_idle(own: Mapping[str, Placed], executors: Mapping[str, Placed]) -> tuple[str, ...]:
        """Return the idle executors. Those on the node that has been idle for longest come first."""
        node_idle_s: dict[str, float] = {}
        for executor in executors.values():
            node_idle_s[executor.node] = min(executor.idle_s, node_idle_s.get(executor.node, math.inf))
        idle = [name for name, executor in own.items() if executor.node and executor.idle_s]
        return tuple(sorted(idle, key=lambda name: (-node_idle_s[own[name].node], own[name].node)))
