"""What the Ingress says about calls: the latest ones, and the trace of one (`ray-sched why`)."""

from __future__ import annotations

import itertools
import time
from typing import Final, NamedTuple

from ray_sched.cluster.call_trace import ActorTrace, actor_trace
from ray_sched.cluster.messages import Supply
from ray_sched.core.calls.call_states import CallState
from ray_sched.core.calls.dispatch import Dispatcher
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.stats.history import Ring
from ray_sched.wire import kinds

MAX_QUEUED_SHOWN: Final = 100


class RecentCall(NamedTuple):
    """Times are Unix seconds."""

    id: str
    name: str
    came_at: float
    sent_at: float
    """0 if the call is queued."""
    executors: tuple[str, ...]
    refused: str

    @property
    def state(self) -> CallState:
        """The last state that the Ingress knows. The executors know what became of calls that were sent."""
        if self.refused:
            return CallState.DONE
        return CallState.SENT if self.executors else CallState.QUEUED


def recent_calls(dispatcher: Dispatcher, after_unix_s: float, most: int, now: float) -> list[RecentCall]:
    """Return the latest calls that were sent or refused since then, and the first ones in the queue."""
    offset = time.time() - now
    calls = [
        RecentCall(
            decision.id,
            decision.name,
            decision.came_at + offset,
            decision.at + offset,
            tuple(dict.fromkeys(executor.name for executor in decision.picked)),
            decision.refused,
        )
        for decision in dispatcher.decisions.after(after_unix_s - offset, most)
    ]
    queued = itertools.islice(dispatcher.waiting, MAX_QUEUED_SHOWN)
    return calls + [RecentCall(call.to[0], call.name, call.at + offset, 0.0, (), "") for call in queued]


def trace(
    name: str,
    dispatcher: Dispatcher,
    requests: Ring,
    policy: str,
    table: ExecutorTable,
    supply: Supply,
    now: float,
) -> ActorTrace:
    """Return what is known about a call, a result's key, a function, a DAG, an executor or a request."""
    decisions = dispatcher.decisions
    queued = [
        f"call {call.to[0]} of {call.name} is {CallState.QUEUED}: it has waited for an executor with room "
        f"for {now - call.at:.3f} s; {dispatcher.waiting.count} calls wait in all"
        for call in dispatcher.waiting
        if name in (call.to[0], call.to[2])
    ]
    if queued:
        queued += [
            f"{kinds.label(kind)} executors: {of_kind.wanted} wanted, {of_kind.there} there, "
            f"{of_kind.starting} starting ({of_kind.why or of_kind.to_add})"
            for kind, of_kind in supply.items()
            if of_kind.wanted > of_kind.there
        ]
    events = [*decisions.about(name, policy, table), *requests.about(name)]
    return actor_trace(events, queued, (decisions.since(), requests.since()))
