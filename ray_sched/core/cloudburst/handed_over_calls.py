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
from itertools import islice, takewhile
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, Holder
from ray_sched.core.calls.effects import Effects
from ray_sched.core.calls.states import GIVE_UP, HandedOver
from ray_sched.core.calls.table import CallTable
from ray_sched.core.placement.executor import Address
from ray_sched.core.values.holds import Holds
from ray_sched.core.values.results import Results
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb

MAX_CALLS: Final = 100_000
"""If more calls are handed over, the oldest ones count as ended."""
LATEST_CALLS: Final = 1000
LAST_SENDS_S: Final = 5.0
"""A killed Ingress may not have sent what it handed over in its last seconds."""
EXECUTOR_ENDED: Final = "the executor exited before this call finished"
INGRESS_ENDED: Final = "the scheduler exited before this call finished; the call may have run"


class HandedOverCalls:
    def __init__(
        self, config: Config, table: CallTable, holds: Holds, results: Results, effects: Effects
    ) -> None:
        self._table = table
        self._holds = holds
        self._results = results
        self._effects = effects
        self._timeout_s = config.scheduler.silent_call_timeout_s
        self._calls: OrderedDict[Call, float] = OrderedDict()
        """The calls, each with the time at which it was sent."""
        self.last_restored_at = -math.inf
        """When an earlier Ingress has handed over its last call."""

    def add(self, call: Call, now: float) -> None:
        self._calls[call] = now
        call.add_holder(Holder.EXECUTOR)
        if call.header.key:
            self._results.keys.on_ended(call)
        self._results.hand_over(call, now)

    def take_back(self, call: Call) -> bool:
        """Stop tracking a call that has come back as its continuation. Return False if it was not tracked."""
        if self._calls.pop(call, None) is None:
            return False
        call.remove_holder(Holder.EXECUTOR)
        return True

    def executors(self) -> set[Address]:
        return {address for call in self._calls for address in _executors_of(call)}

    def latest_keys(self, dags: Iterable[str]) -> dict[str, set[str]]:
        """Return, for each DAG, the store keys of its latest calls' results. Executors run calls in order."""
        keys = {dag: set[str]() for dag in dags}
        for call in islice(reversed(self._calls), LATEST_CALLS):
            header = call.header
            if header.is_dag and header.name in keys and not header.to.address:
                keys[header.name].add(header.key_of(call.id))
        return keys

    def on_executor_ended(self, address: Address, now: float) -> None:
        self._fail(lambda call: address in _executors_of(call), EXECUTOR_ENDED, now)

    def has_sent_dag(self, address: Address, since: float) -> bool:
        """Return whether an executor was handed a DAG call after that time."""
        latest = takewhile(lambda call: self._calls[call] > since, reversed(self._calls))
        return any(call.header.is_dag and address in _executors_of(call) for call in latest)

    def on_between_calls(self, address: Address, now: float, sent_until: float) -> None:
        """Fail the one-shot calls that were handed over to an executor up to a time.

        The executor has just reported, so it runs none of them now. If such a call has no result, the
        executor has restarted.
        """

        def is_over(call: Call) -> bool:
            is_earlier = self._calls[call] <= sent_until
            return is_earlier and not call.header.is_dag and address in _executors_of(call)

        self._fail(is_over, EXECUTOR_ENDED, now)

    def expire(self, now: float, is_silent: Callable[[Address], bool]) -> None:
        """Forget old calls. The calls of silent executors wait for `on_executor_ended`."""
        calls, ended = self._calls, []
        for _ in range(len(calls)):
            call, at = next(iter(calls.items()))
            if len(calls) <= MAX_CALLS and (
                now - at < self._timeout_s or any(map(is_silent, _executors_of(call)))
            ):
                break
            ended.append(calls.popitem(last=False)[0])
        self._holds.release(ended, Holder.EXECUTOR, now)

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


def _executors_of(call: Call) -> tuple[Address, ...]:
    return call.state.executors if isinstance(call.state, HandedOver) else ()
