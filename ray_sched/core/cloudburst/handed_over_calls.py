"""The calls that were handed over to Cloudburst executors.

A Cloudburst executor stores the result or sends it to the caller, and never reports that. So the call stays
`HandedOver` until a time-out.

A stored error is final, because a reader cannot know that a result will replace it. So a call gets one only:

- when it is *lost*: the executors of its last functions have exited, and their writes have had time to arrive
- at its time-out, if it is *at risk*: another of its executors has exited, or an exit may have been missed.
  The call may have passed that executor already.

Most of these calls have their result by then, which the error does not replace. The call then stays in the
table for a while, so that the next Ingress stores the error if this one is killed.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, Holder
from ray_sched.core.calls.effects import Effects
from ray_sched.core.calls.states import GIVE_UP, HandedOver
from ray_sched.core.calls.table import CallTable
from ray_sched.core.cloudburst.awaited_results import AwaitedResults
from ray_sched.core.executors.executor import Address
from ray_sched.core.values.holds import Holds
from ray_sched.core.values.results import Results
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb

IDLE_UTILIZATION: Final = 0.05
"""A Cloudburst executor that reports less has had no queue in its last period."""
MAX_CALLS: Final = 100_000
"""If more calls are handed over, the oldest ones count as ended."""
BUSY_S: Final = 7.5
"""A Cloudburst executor that is silent for this time runs a function. An idle one reports every 5 s."""
LAST_WRITES_S: Final = 1.0
"""The last write of an executor is in the store this long after its exit."""
ANNA_GOSSIP_S: Final = 11.0
"""After this further time, all of Anna's replicas have it."""
EXECUTOR_ENDED: Final = "the executor exited before this call finished"
TIMED_OUT: Final = (
    "an executor or the scheduler exited or became unresponsive, and this call did not finish within "
    "scheduler.silent_call_timeout_s; it may have run"
)


class HandedOverCalls:
    def __init__(
        self,
        config: Config,
        table: CallTable,
        holds: Holds,
        results: Results,
        awaited: AwaitedResults,
        effects: Effects,
    ) -> None:
        self.awaited = awaited
        self._table = table
        self._holds = holds
        self._results = results
        self._effects = effects
        self._timeout_s = config.scheduler.silent_call_timeout_s
        self._calls: OrderedDict[Call, float] = OrderedDict()
        """The calls, each with the time at which it was sent."""
        self._latest: dict[tuple[tuple[Address, ...], str, bool], Call] = {}
        """The latest call by its executors, its name, and whether it has a direct response.

        Executors run such calls in order.
        """
        self._last_executors: dict[Call, frozenset[Address]] = {}
        """For each call, the executors of its last functions that have not exited."""
        self._at_risk: set[Call] = set()
        self._lost: deque[tuple[float, list[Call]]] = deque()
        """The lost calls, and when they get their errors."""
        self._last_writes_s = LAST_WRITES_S + ANNA_GOSSIP_S * (config.kvs.host != "embedded")

    def add(self, call: Call, now: float, last_executors: frozenset[Address] | None = None) -> None:
        """Track a call. `last_executors` are those that can deliver its result; by default all."""
        self._calls[call] = now
        self._last_executors[call] = last_executors or frozenset(executors_of(call))
        call.add_holder(Holder.EXECUTOR)
        header = call.header
        self._latest[executors_of(call), header.name, bool(header.to.address)] = call
        if header.to.key:
            self.awaited.expect(call)
        if header.key:
            self._results.keys.on_ended(call)
        self._results.hand_over(call, now)

    def take_back(self, call: Call) -> bool:
        """Stop tracking a call that has come back as its continuation. Return False if it was not tracked."""
        if call not in self._calls:
            return False
        self._forget(call)
        call.remove_holder(Holder.EXECUTOR)
        return True

    def executors(self) -> set[Address]:
        return {address for call in self._calls for address in executors_of(call)}

    def latest_keys(self, dags: Iterable[str]) -> dict[str, set[str]]:
        """Return, for each DAG, the store keys of its latest calls' results."""
        keys = {dag: set[str]() for dag in dags}
        for call in filter(_is_stored_dag, self._latest.values()):
            if call.header.name in keys and call in self._calls:
                keys[call.header.name].add(call.header.key_of(call.id))
        return keys

    def last_sent_at(self, address: Address, *, dags_only: bool = False) -> float:
        """Return when an executor was last handed a call that may not have ended; -inf if there is none."""
        calls = [call for call in self._latest_on(address) if call.header.is_dag or not dags_only]
        return max(map(self._calls.__getitem__, calls), default=-math.inf)

    def latest_stored_dags(self, address: Address) -> list[Call]:
        """Return the DAG calls whose stored results show that an executor has no earlier ones left."""
        return [*filter(_is_stored_dag, self._latest_on(address))]

    def _latest_on(self, address: Address) -> list[Call]:
        calls = self._latest.values()
        return [call for call in calls if call in self._calls and address in executors_of(call)]

    def on_executor_ended(self, address: Address, now: float) -> None:
        """Note that an executor's process has exited, and that its successor gets no earlier message."""
        lost = []
        for call in self._calls_on(address):
            self._at_risk.add(call)
            if address in (last := self._last_executors[call]):
                self._last_executors[call] = last - {address}
                # A continuation may have gone to another scheduler.
                if len(last) == 1 and not call.header.is_continued:
                    lost.append(call)
        if lost:
            self._lost.append((now + self._last_writes_s, lost))

    def on_executor_may_have_ended(self, address: Address) -> None:
        """Note that an executor may have lost calls, although it or its successor may still run them."""
        self._at_risk.update(self._calls_on(address))

    def on_executor_timed_out(self, address: Address, now: float) -> None:
        self._fail(self._calls_on(address), TIMED_OUT, now)

    def expire(self, now: float, is_silent: Callable[[Address], bool]) -> None:
        """Fail the lost calls, and end the old ones. Those of silent executors wait for their time-out."""
        while self._lost and self._lost[0][0] <= now:
            self._fail([call for call in self._lost.popleft()[1] if call in self._calls], EXECUTOR_ENDED, now)
        calls, ended, timed_out = self._calls, [], []
        for number, (call, at) in enumerate(calls.items()):
            is_over = now - at >= self._timeout_s and not any(map(is_silent, executors_of(call)))
            if is_over and call in self._at_risk:
                timed_out.append(call)
            elif is_over or len(calls) - number > MAX_CALLS:
                ended.append(call)
            else:
                break
        self._fail(timed_out, TIMED_OUT, now)
        for call in ended:
            self._forget(call)
        self._holds.release(ended, Holder.EXECUTOR, now)
        self._latest = {way: call for way, call in self._latest.items() if call in calls}

    def restore(self, calls: Sequence[Call], now: float) -> None:
        """Go on with the calls that an earlier process has handed over. It may not have sent them all."""
        self._results.keep(calls, now)
        for call in sorted(calls, key=lambda call: call.changed_at):
            self.add(call, min(now, call.changed_at))
        self._at_risk.update(calls)
        self._fail([call for call in calls if GIVE_UP in call.marks], EXECUTOR_ENDED, now)

    def _calls_on(self, address: Address) -> list[Call]:
        return [call for call in self._calls if address in executors_of(call)]

    def _fail(self, calls: list[Call], reason: str, now: float) -> None:
        if not calls:
            return
        error = failure(reason, cause=cb.RemoteError.EXECUTOR_DIED)
        for call in calls:
            self._forget(call)
            self._effects.fallbacks.append((call.header.destination(call.id), error))
            if GIVE_UP not in call.marks:
                self._table.mark(call, GIVE_UP, now)
        self._results.keep(calls, now)
        self._holds.release(calls, Holder.EXECUTOR, now)

    def _forget(self, call: Call) -> None:
        del self._calls[call], self._last_executors[call]
        self._at_risk.discard(call)


def _is_stored_dag(call: Call) -> bool:
    return call.header.is_dag and not call.header.to.address


def executors_of(call: Call) -> tuple[Address, ...]:
    return call.state.executors if isinstance(call.state, HandedOver) else ()
