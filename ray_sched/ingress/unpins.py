"""Sends unpins when they cost no call.

A Cloudburst executor reads an unpin before the calls that it has queued, and then exits. So it first
*drains*: it gets no further DAG calls, and the unpin waits for those that it has. A call has ended if its
result is in the store. Without a result there, it has ended if its executors are idle.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call
from ray_sched.core.cloudburst.handed_over_calls import BUSY_S, executors_of
from ray_sched.core.executors.executor import Address
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.ingress.executor_sender import ExecutorSender

DRAIN_S: Final = 0.3
"""The least time that an executor has for its latest DAG call. Nothing shows the end of a direct response."""
IDLE_UTILIZATION: Final = 0.05
OTHERS_S: Final = 30.0
"""After this time, a call's other executors count only while they are silent: they may never become idle."""


@dataclass
class _Drain:
    began: float
    functions: dict[str, None] = field(default_factory=dict)


class Unpins:
    def __init__(self, table: ExecutorTable, data: CallData, out: ExecutorSender) -> None:
        self._table = table
        self._plans = data.plans
        self._handed_over = data.handed_over
        self._results = data.awaited
        self._out = out
        self._drains: dict[Address, _Drain] = {}

    def add(self, address: Address, function: str, now: float) -> None:
        self._drains.setdefault(address, _Drain(now)).functions[function] = None
        self.send_if_idle(address, now)

    def tick(self, now: float) -> None:
        for address in [*self._drains]:
            self.send_if_idle(address, now)

    def send_if_idle(self, address: Address, now: float) -> None:
        """Send the unpins of an executor, unless it may still have calls that they would end."""
        if address not in self._drains:
            return
        executor = self._table.executors.get(address)
        if executor is not None and not executor.takes_runs:
            self._table.will_be_unpinned(address)
            is_recent = now - self._handed_over.last_sent_at(address, dags_only=True) < DRAIN_S
            if is_recent or self._table.is_booked(address) or self._lacks_results(address, now):
                return
        self.send(address, now)

    def before_pin(self, address: Address, function: str, now: float) -> None:
        """Send the unpins that would otherwise undo a pin. For another function, that is worth no call."""
        drain = self._drains.get(address)
        if drain is not None and (function in drain.functions or not self._lacks_results(address, now)):
            self.send(address, now)

    def send(self, address: Address, now: float) -> None:
        drain = self._drains.pop(address, None)
        if drain is None or self._table.has_left(address):
            return
        for function in drain.functions:
            self._table.unpinned(address, function)
            self._table.await_restart(address, function, now)
            self._out.unpin(address, function.encode(), now)

    def forget(self, address: Address) -> None:
        self._drains.pop(address, None)

    def _lacks_results(self, address: Address, now: float) -> bool:
        """Return whether an executor may still have work for a DAG call whose result goes to the store."""
        calls = filter(self._has_dag, self._handed_over.latest_stored_dags(address))
        missing = [call for call in calls if self._results.is_missing(call.header.key_of(call.id))]
        return any(self._may_run(call, address, now) for call in missing)

    def _has_dag(self, call: Call) -> bool:
        """Return False if a call's DAG was deleted. The deletion has waited for its results already."""
        plans, dag = self._plans, call.header.dags[0]
        is_present = dag.name in plans and plans.generations.get(dag.name, 0) == dag.generation
        return is_present or dag in plans.draining

    def _may_run(self, call: Call, address: Address, now: float) -> bool:
        began = self._drains[address].began
        for executor in filter(None, map(self._table.executors.get, executors_of(call))):
            is_idle = executor.last_seen > began and executor.utilization < IDLE_UTILIZATION
            counts = executor.address == address or now - began < OTHERS_S
            if (counts and not is_idle) or now - executor.last_seen >= BUSY_S:
                return True
        return False
