"""The calls that were handed over to Cloudburst executors.

A Cloudburst executor stores the result or sends it to the caller, and never reports that. So the call stays
`HandedOver` until a time-out. If one of its executors ends before that, an error is stored for the call, but
a result takes precedence over that error. The call then stays in the table for a while, so that the next
Ingress stores the error if this one is killed.
"""

from __future__ import annotations

import math
from collections import OrderedDict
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

MAX_CALLS: Final = 100_000
"""If more calls are handed over, the oldest ones count as ended."""
BUSY_S: Final = 7.5
"""A Cloudburst executor that is silent for this time runs a function. An idle one reports every 5 s."""
LAST_SENDS_S: Final = 5.0
"""A killed Ingress may not have sent what it handed over in its last seconds."""
EXECUTOR_ENDED: Final = "the executor exited before this call finished"
INGRESS_ENDED: Final = "the scheduler exited before this call finished; the call may have run"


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
        self.last_restored_at = -math.inf
        """When an earlier Ingress has handed over its last call."""

    def add(self, call: Call, now: float) -> None:
        self._calls[call] = now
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
        if self._calls.pop(call, None) is None:
            return False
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
        self._fail(lambda call: address in executors_of(call), EXECUTOR_ENDED, now)

    def on_between_calls(self, address: Address, now: float, sent_until: float) -> None:
        """Fail the one-shot calls that were handed over to an executor up to a time.

        The executor has just reported, so it runs none of them now. If such a call has no result, the
        executor has restarted.
        """

        def is_over(call: Call) -> bool:
            is_earlier = self._calls[call] <= sent_until
            return is_earlier and not call.header.is_dag and address in executors_of(call)

        self._fail(is_over, EXECUTOR_ENDED, now)

    def expire(self, now: float, is_silent: Callable[[Address], bool]) -> None:
        """Forget old calls. The calls of silent executors wait for `on_executor_ended`."""
        calls, ended = self._calls, []
        for _ in range(len(calls)):
            call, at = next(iter(calls.items()))
            if len(calls) <= MAX_CALLS and (
                now - at < self._timeout_s or any(map(is_silent, executors_of(call)))
            ):
                break
            ended.append(calls.popitem(last=False)[0])
        self._holds.release(ended, Holder.EXECUTOR, now)
        self._latest = {way: call for way, call in self._latest.items() if call in calls}

    def restore(self, calls: Sequence[Call], now: float) -> None:
        """Go on with the calls that an earlier process has handed over."""
        self._results.keep(calls, now)
        for call in sorted(calls, key=lambda call: call.changed_at):
            self.add(call, min(now, call.changed_at))
        self._fail(lambda call: GIVE_UP in call.marks, INGRESS_ENDED, now)
        last = self.last_restored_at = max(self._calls.values(), default=-math.inf)
        # A continuation may have come back to that process.
        self._fail(
            lambda call: call.header.is_continued or self._calls[call] >= last - LAST_SENDS_S,
            INGRESS_ENDED,
            now,
        )

    def _fail(self, is_lost: Callable[[Call], bool], reason: str, now: float) -> None:
        error = failure(reason, cause=cb.RemoteError.EXECUTOR_DIED)
        lost = [*filter(is_lost, self._calls)]
        for call in lost:
            del self._calls[call]
            self._effects.fallbacks.append((call.header.destination(call.id), error))
            if GIVE_UP not in call.marks:
                self._table.mark(call, GIVE_UP, now)
        self._results.keep(lost, now)
        self._holds.release(lost, Holder.EXECUTOR, now)


def _is_stored_dag(call: Call) -> bool:
    return call.header.is_dag and not call.header.to.address


def executors_of(call: Call) -> tuple[Address, ...]:
    return call.state.executors if isinstance(call.state, HandedOver) else ()
