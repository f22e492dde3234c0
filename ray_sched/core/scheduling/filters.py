"""Step 2: which executors may run a call?

A *candidate* has the call's kind, and the function's pin if the call needs one. It is not reserved for
shorter calls (`core/scheduling/reserve.py`), and its node is large enough for the call's size.

A candidate is *free* if it has capacity (`core/executors/availability.py`), and the call fits beside those
that have a size (`core/scheduling/sizes.py`). Some count as free only if no
others are: first Cloudburst executors, then executors on which a function or a generator waits.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial

from ray_sched.config import Config
from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call
from ray_sched.core.calls.queue import CallQueue, FunctionQueue, WaitingCalls
from ray_sched.core.executors.availability import LONG_US
from ray_sched.core.executors.executor import Executor
from ray_sched.core.executors.executor_pool import ExecutorPool, by_node
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.scheduling.function_queues import FunctionQueues
from ray_sched.core.scheduling.reserve import Reserves
from ray_sched.core.scheduling.sizes import Sizes

Free = ExecutorPool | Sequence[Executor]
"""Free candidates. They are usually a whole pool of the table, which is not copied."""


class Filters:
    def __init__(
        self,
        config: Config,
        data: CallData,
        executors: ExecutorTable,
        waiting: WaitingCalls,
        functions: FunctionQueues,
    ) -> None:
        sessions = data.sessions
        mean_s = data.stats.mean_s
        self.sizes = Sizes(executors, sessions, lambda call: mean_s(call.header.name) or self._short_s(call))
        self.reserves = Reserves(executors)
        self._uses_overloaded = config.policy.overload != "refuse"
        self._table = executors
        self._waiting = waiting
        self._functions = functions
        self._plans = data.plans

    def has_capacity(self, kind: str) -> object:
        """Return False if certainly no executor of a kind can take a call."""
        table = self._table
        is_special = table.limited_capacity or table.cloudburst
        return table.with_capacity[kind].available.items or is_special

    def first(self, queue: CallQueue, now: float) -> tuple[Call, Free] | None:
        """Return the first call of a queue that has free candidates, with these."""
        if free := self.free(queue, call := queue.first(), now):
            return call, free
        # A later call can pass only to an executor that takes some calls and not others.
        is_nested = queue.deepest > 0 and self._table.limited_capacity
        if is_nested or self.sizes.is_active or self.reserves[queue.kind].has_capacity:
            for call in queue.heads():
                if free := self.free(queue, call, now):
                    return call, free
        return None

    def free(self, queue: CallQueue, call: Call, now: float) -> Free:
        """Return the free candidates for a call."""
        free = self._with_capacity(queue, call, now)
        if call.header.size is not None:
            self.sizes.is_active = True
        if not (free and self.sizes.is_active):
            return free
        admitted = self.sizes.admitted(free, call, partial(self.allows, queue=queue, call=call))
        if len(admitted) == len(free):
            return free
        return admitted or [each for each in self._table.limited_capacity if self.takes(each, queue, call)]

    def _with_capacity(self, queue: CallQueue, call: Call, now: float) -> Free:
        table, kind = self._table, queue.kind
        if self._needs_cloudburst(queue):
            return [*table.free[kind].available]
        if queue.is_pinned:
            return _least_blocked([each for each in self._holders(queue) if self.takes(each, queue, call)])
        free = self._ordinary(queue, call, now)
        if self._functions.lacks_full_batch(queue):
            return [each for each in free if not each.batch_runs]
        return free

    def _ordinary(self, queue: CallQueue, call: Call, now: float) -> Free:
        table, kind, header = self._table, queue.kind, call.header
        native, reserve = table.with_capacity[kind], self.reserves[kind]
        if not header.depth and (reserved := reserve.executor_for(call.turn, self.work_us(call), now)):
            # On a busy executor, a short call could get behind a long one.
            return [reserved, *[each for each in native.available.items if not each.runs]]
        if table.cloudburst and queue.home is self._waiting.lanes[kind].any:
            cloudburst = table.free[kind]
            if not native and self._is_usable(cloudburst):
                return cloudburst
            if header.has_locations and native:
                return [*native, *[e for e in cloudburst.available if e.ip in header.fields.locations]]
        if native.available.items:
            return native
        return _least_blocked([each for each in table.limited_capacity if self.takes(each, queue, call)])

    def _is_usable(self, pool: ExecutorPool) -> bool:
        return bool(pool.available.items) or (self._uses_overloaded and not all(e.suspected for e in pool))

    def takes(self, executor: Executor, queue: CallQueue, call: Call) -> bool:
        """Return whether an executor may get a call now, also if others count as free before it."""
        if not self._has_capacity_for(executor, queue, call):
            return False
        allows = partial(self.allows, queue=queue, call=call)
        return not self.sizes.is_active or bool(self.sizes.admitted([executor], call, allows))

    def _has_capacity_for(self, executor: Executor, queue: CallQueue, call: Call) -> bool:
        table = self._table
        if executor.free:
            return self.allows(executor, queue, call)
        if not executor.can_run or not self.allows(executor, queue, call):
            return False
        if executor.batch_runs and self._functions.lacks_full_batch(queue):
            return False
        is_deep_enough = executor.takes_any or call.header.depth >= executor.least_depth
        return executor.has_capacity or (executor in table.limited_capacity and is_deep_enough)

    def allows(self, executor: Executor, queue: CallQueue, call: Call) -> bool:
        """Return whether an executor is a candidate for a call, however busy it is."""
        if not executor.takes_runs:
            is_allowed = queue.home is self._waiting.lanes[queue.kind].any or self._needs_cloudburst(queue)
            return is_allowed and executor in self._table.free_or_booked[queue.kind].available
        if not executor.reports or executor.kind != queue.kind:
            return False
        if call.header.size is not None and not self.sizes.is_large_enough(executor, call.header.size):
            return False
        if queue.is_pinned:
            return call.header.name in executor.functions
        return not executor.is_reserved or self._may_use_reserved(call, queue.kind)

    def candidates(self, queue: CallQueue, call: Call, free: Free) -> Mapping[str, Collection[Executor]]:
        """Return the free and the busy candidates for a call, by node."""
        table, kind = self._table, queue.kind
        cloudburst = table.free_or_booked[kind]
        if self._needs_cloudburst(queue):
            return cloudburst.by_ip
        if queue.is_pinned:
            return by_node(each for each in self._holders(queue) if each.reports)
        nodes = table.nodes[kind]
        if not nodes and isinstance(free, ExecutorPool):
            return cloudburst.by_ip
        special: Iterable[Executor] = filter(None, [self.reserves[kind].executor, *table.limited_capacity])
        if call.header.size is not None:
            special = iter(table.reporting[kind])
        excluded = [each for each in special if each.kind == kind and not self.allows(each, queue, call)]
        added = []
        if free is not table.with_capacity[kind]:
            others = cloudburst if free is table.free[kind] else free
            added = [each for each in others if not each.reports]
        return _changed(nodes, excluded, added) if excluded or added else nodes

    def caller_for(self, queue: CallQueue, call: Call) -> Executor | None:
        """Return the executor of the function that has made a call, if it would idle without the call.

        A call usually arrives before the report that its function waits. So one call may wait for that
        report: the last one of its line.
        """
        header = call.header
        executor = self._table.executors.get(header.made_on) if header.made_on else None
        if executor is None or executor.has_capacity or not self.allows(executor, queue, call):
            return None
        if executor.least_depth:
            return executor if self.takes(executor, queue, call) else None
        is_last = call.count == 1 and (call.queue is None or len(queue.line_of(call)) == 1)
        return executor if is_last and executor not in self._waiting.awaited else None

    def work_us(self, call: Call) -> int:
        """Return the expected run time of a call."""
        header = call.header
        if not header.is_dag:
            return self._table.usual_us(header.name)
        plan = self._plans.of(header.name, header.target.generation)
        return 0 if plan is None else self._table.work_us(plan.names)

    def _short_s(self, call: Call) -> float:
        """Return the run time that executors have reported; 0 if it is unknown, or too long for a report."""
        work_us = self.work_us(call)
        return work_us / 1e6 if work_us < LONG_US else 0.0

    def _may_use_reserved(self, call: Call, kind: str) -> bool:
        return call.header.depth > 0 or self.reserves[kind].admits(call.turn, self.work_us(call))

    def _holders(self, queue: CallQueue) -> list[Executor]:
        assert isinstance(queue.home, FunctionQueue)
        return self._functions.holders(queue.home)

    def _needs_cloudburst(self, queue: CallQueue) -> bool:
        """Return whether native executors cannot load a queue's function, and Cloudburst executors exist.

        If none exist, the calls go to a native executor, which reports the load error.
        """
        home = queue.home
        is_unloadable = type(home) is FunctionQueue and home.key.is_for_cloudburst
        return is_unloadable and bool(self._table.cloudburst_for_one_shots(queue.kind))


def _least_blocked(executors: list[Executor]) -> list[Executor]:
    return [each for each in executors if not each.takes_any] or executors


def _changed(
    before: Mapping[str, list[Executor]], excluded: list[Executor], added: list[Executor]
) -> dict[str, list[Executor]]:
    """Return a copy of the executors by node, without some and with others."""
    nodes = {**before}
    for executor in excluded:
        if others := [each for each in nodes.pop(executor.ip, ()) if each is not executor]:
            nodes[executor.ip] = others
    for executor in added:
        if not executor.overloaded:
            nodes[executor.ip] = [*nodes.get(executor.ip, ()), executor]
    return nodes
