"""Finds the pending calls of deleted DAGs, incrementally (`core/slices.py`).

A deleted DAG has *drained* when it has none. `scheduler/draining_dags.py` then releases its pins.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from typing import Final

from ray_sched.cluster.messages import HandedOverResults, PeerLoad
from ray_sched.core.calls.call import Call
from ray_sched.core.calls.dag_ids import DagId
from ray_sched.core.calls.states import GIVE_UP, Delayed, Ended, Forgotten, HandedOver
from ray_sched.core.cloudburst.handed_over_calls import BUSY_S, IDLE_UTILIZATION
from ray_sched.core.executors.executor import Address
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.jobs.ledger import Ledger
from ray_sched.core.slices import SLICE, LongWork, Work, in_slices
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.calls_pb2 import Outcome

SKIPPING_COST: Final = 25
"""The work that is charged for scanning a slice of unrelated calls, in units of one handled call."""
LONGEST_DELAY_S: Final = 60.0
"""A call that would wait longer for its time fails, because it would block its DAG's pins."""
LATEST_CALLS: Final = 1000


class DrainSearch:
    """One search for the calls of these DAGs. A DAG that still accepts calls here has not drained."""

    def __init__(
        self,
        ledger: Ledger,
        executors: ExecutorTable,
        work: LongWork,
        dags: Iterable[DagId],
        *,
        has_peer: bool,
    ) -> None:
        self._ledger = ledger
        self._owner = ledger.owner
        self._executors = executors.executors
        self._holders = executors.functions
        self._has_peer = has_peer
        self._work = work
        self._dags = self._owner.plans.draining.keys() & dags
        self._drained = {*self._dags}
        self._keys: dict[DagId, deque[str]] = defaultdict(lambda: deque(maxlen=LATEST_CALLS))
        self._cloudburst_executors: dict[DagId, set[Address]] = defaultdict(set)

    def run(self) -> Work[dict[DagId, HandedOverResults]]:
        """Return the DAGs whose only pending calls are with Cloudburst executors. Raises KvsError."""
        for calls in in_slices([*self._owner.table.calls.values()]):
            own = [call for call in calls if not self._dags.isdisjoint(call.header.dags)]
            for call in own:
                self._look_at(call)
            yield SKIPPING_COST + len(own)
        last, names = 0, {dag.name for dag in self._dags}
        while self._drained and (rows := self._ledger.rows.waiting(last, SLICE)):  # shelved jobs
            for _, id, name, _ in rows:
                if name in names and (job := self._ledger.recall_id(id, self._work.now)):
                    self._look_at(job)
                    yield 1
            last = rows[-1][0]
            yield SKIPPING_COST
        return {
            dag: HandedOverResults(
                {*self._keys[dag]},
                any(map(self._is_busy, self._cloudburst_executors[dag])),
                self._peer_load(dag),
            )
            for dag in self._drained
        }

    def _look_at(self, call: Call) -> None:
        header, now = call.header, self._work.now
        for dag in filter(self._dags.__contains__, header.dags):
            match call.state:
                case Ended() | Forgotten():
                    pass
                case HandedOver(executors):
                    # If all its executors have left, new pins would not help it, and only hold others.
                    has_pins = any(each in self._executors for each in executors)
                    if has_pins and not header.to.address and GIVE_UP not in call.marks:
                        self._keys[dag].append(header.key_of(call.id))
                        self._cloudburst_executors[dag].update(executors)
                case Delayed(until) if until > now + LONGEST_DELAY_S:
                    reason = f"DAG {dag.name!r} was deleted before this call was due"
                    self._owner.interrupt(call, Outcome.NOT_RUN, reason, failure(reason, cb.NO_SUCH_DAG), now)
                case _:
                    self._drained.discard(dag)

    def _peer_load(self, dag: DagId) -> PeerLoad:
        plan = self._owner.plans.draining.get(dag)
        holders = [each for name in (plan.names if plan else ()) for each in self._holders.get(name, ())]
        holders = [each for each in holders if each.reported and not each.takes_runs]
        if not (self._has_peer and holders):
            return PeerLoad.NONE
        is_busy = any(each.utilization >= IDLE_UTILIZATION or self._is_busy(each.address) for each in holders)
        return PeerLoad.BUSY if is_busy else PeerLoad.IDLE

    def _is_busy(self, address: Address) -> bool:
        executor = self._executors.get(address)
        return executor is None or self._work.now - executor.last_seen >= BUSY_S
