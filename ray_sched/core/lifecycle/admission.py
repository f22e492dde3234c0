"""The way of a call to its queue: it waits for its time, then for its inputs, then for its lock and limit.

`queue_entry.py` comes next.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.delays import Delays
from ray_sched.core.calls.states import (
    HOLD,
    IN_QUEUE,
    RELEASE,
    REMAKE,
    Delayed,
    Held,
    NeedsInputs,
    NeedsRules,
)
from ray_sched.core.calls.table import CallTable
from ray_sched.core.lifecycle.attempts import Attempts
from ray_sched.core.lifecycle.dependencies import CallDependencies
from ray_sched.core.lifecycle.mode import GroupMode
from ray_sched.core.lifecycle.queue_entry import QueueEntry, Refusals
from ray_sched.core.limits.rules import Rules
from ray_sched.core.slices import SLICE
from ray_sched.core.values.inputs import Inputs
from ray_sched.core.values.pacing import Pacing
from ray_sched.errors import RaySchedError


class Admission:
    def __init__(
        self,
        mode: GroupMode,
        table: CallTable,
        delays: Delays,
        inputs: Inputs,
        pacing: Pacing,
        rules: Rules,
        attempts: Attempts,
        dependencies: CallDependencies,
        entry: QueueEntry,
    ) -> None:
        self._mode = mode
        self._table = table
        self._delays = delays
        self._inputs = inputs
        self._pacing = pacing
        self._rules = rules
        self._attempts = attempts
        self._dependencies = dependencies
        self._entry = entry
        self.pending: Final = (
            table.held.calls,
            *inputs.pending,
            dependencies.depths.needed,
            pacing.lines,
            pacing.early,
        )
        """Collections of waiting calls. While all of them are empty, `release_due` has nothing to do."""

    def admit_new(self, calls: list[Call], now: float, *, may_send: bool) -> Refusals:
        """Admit new calls with one header. Those that cannot run leave the table again.

        For `may_send` see `Dispatcher.place`.
        """
        header = calls[0].header
        # While the group stops, a job with inputs has to take them, so only `QueueEntry` turns it away.
        is_stopped = self._mode.is_draining and not self._mode.may_start(header) and not calls[0].inputs
        if header.is_delayed or is_stopped:
            for call in calls:
                self._inputs_of(call)  # the call holds them while it waits
                self._delays.delay(call, self._delays.first_attempt_at(header, now), now)
        elif header.is_ruled or calls[0].inputs or (self._rules.paused and self._entry.gate.covering(header)):
            for call in calls:
                self.admit(call, now)
        elif header.is_dag and len(calls) > 1:
            return [
                refusal for call in calls for refusal in self._entry.place_new([call], now, may_send=False)
            ]
        else:
            return self._entry.place_new(calls, now, may_send=may_send)
        return []

    def admit(self, call: Call, now: float, *, first: bool = False, may_send: bool = False) -> None:
        """Let a call that is in no queue wait for its inputs, its lock and its limit, and for an executor."""
        try:
            # Skip a call that is made again: it goes to the front of its lock, and must not wait for its
            # inputs there.
            if call.latest_event != REMAKE:
                self._rules.join(call, self._inputs_of)
            if call.inputs and not self._dependencies.await_inputs(call, now):
                return
            self._inputs.forget(call)
            self._pacing.on_ready(call)
            if call.header.is_ruled:
                self._rules.join(call, self._inputs_of)
            if self._rules.paused and self._entry.hold_if_paused(call, now):
                return
            if call.header.is_ruled:
                self._wait_for_rules(call, now)
                return
        except RaySchedError as error:
            self._attempts.on_unsendable(call, error, now)
            return
        if isinstance(call.state, Held):
            self._table.transition([call], RELEASE, now, IN_QUEUE)
        self._entry.place(call, now, first=first, may_send=may_send)

    def resume(self, call: Call, now: float) -> None:
        """Admit a call after a delay. Only a job that is due for the first time goes behind the others."""
        self.admit(call, now, first=bool(call.failures) or not call.header.is_job)

    def _inputs_of(self, call: Call) -> Sequence[Call]:
        return self._inputs.take(call) if call.inputs else ()

    def _wait_for_rules(self, call: Call, now: float) -> None:
        """Hold a call until it gets its lock and its limit. Raises NoSuchLimitError."""
        if call.header.limit:
            self._rules.limits.named(call.header.limit)
        if not isinstance(call.state, NeedsRules):
            self._table.transition([call], HOLD, now, NeedsRules())
        self._rules.hold(call)

    # --- held calls that can go on ---

    @property
    def due_at(self) -> float:
        """When `release_due` has something to do."""
        if any(self._inputs.pending) or self._dependencies.depths.needed:
            return -math.inf
        if not self._table.held.calls:  # no call waits for a time, a lock or a limit
            return self._pacing.due_at
        return min(self._delays.due_at, self._rules.due_at, self._pacing.due_at)

    def release_due(self, now: float) -> None:
        """Admit a bounded number of the held calls whose time, inputs, lock or limit are now available."""
        if self._pacing.lines:
            self._pacing.release_due(now)
        if early := self._pacing.take_early(now):
            self._admit_in_front(early, now)
        for call in self._inputs.take_due(SLICE):
            if isinstance(call.state, NeedsInputs):
                self.admit(call, now)
        for call in self._delays.take_due(now, SLICE):
            self._on_time(call, now)
        for call in self._rules.take_woken():
            self.admit(call, now)
        for call in self._rules.grant(now):
            self._table.transition([call], RELEASE, now, IN_QUEUE)
            self._entry.place(call, now)
        for call, depth in self._dependencies.depths.take(SLICE):
            self._dependencies.set_depth(call, depth, now)

    def _admit_in_front(self, calls: list[Call], now: float) -> None:
        """Admit calls at the front of their queues, in order. Calls with a limit go to the limit's end."""
        with_limit = [call for call in calls if call.header.is_ruled]
        others = [call for call in calls if not call.header.is_ruled]
        for call in [*with_limit, *reversed(others)]:
            self.admit(call, now, first=True)

    def _on_time(self, call: Call, now: float) -> None:
        if isinstance(call.state, Delayed):
            self.resume(call, now)
        else:
            self._attempts.fail_without_arguments(call, now)
