"""Puts a call that is ready into its queue, unless the state of the group keeps it out.

A drain (`drain.py`), a pause (`pause_gate.py`) and a store that does not respond (`store_failures.py`) can
do that. `admission.py` decides when a call is ready.
"""

from __future__ import annotations

from ray_sched.core.calls.call import Call, Header
from ray_sched.core.calls.delays import Delays
from ray_sched.core.calls.states import (
    END,
    FORGET,
    GONE,
    HOLD,
    Ended,
    NeedsRules,
)
from ray_sched.core.calls.table import CallTable
from ray_sched.core.cloudburst.cloudburst_executors import SharedArgumentError
from ray_sched.core.dag_runs import DagRuns
from ray_sched.core.lifecycle.attempts import Attempts
from ray_sched.core.lifecycle.cancellation import Cancellations
from ray_sched.core.lifecycle.mode import STORE_DELAY_S, GroupMode
from ray_sched.core.lifecycle.pause_gate import PauseGate, paused_error
from ray_sched.core.limits.rules import Rules
from ray_sched.core.scheduling.dispatcher import Dispatcher
from ray_sched.core.slices import Work
from ray_sched.errors import RaySchedError
from ray_sched.wire import calls_pb2 as pb

Refusals = list[tuple[str, RaySchedError]]
"""The ids of calls that were not accepted, and why."""


class QueueEntry:
    def __init__(
        self,
        mode: GroupMode,
        table: CallTable,
        delays: Delays,
        rules: Rules,
        dag_runs: DagRuns,
        dispatcher: Dispatcher,
        attempts: Attempts,
        cancellations: Cancellations,
        gate: PauseGate,
    ) -> None:
        self._mode = mode
        self._table = table
        self._delays = delays
        self._rules = rules
        self._dag_runs = dag_runs
        self._dispatcher = dispatcher
        self._attempts = attempts
        self._cancellations = cancellations
        self.gate = gate

    def place_new(self, calls: list[Call], now: float, *, may_send: bool) -> Refusals:
        """Queue new calls that have nothing else to wait for. Those that cannot run leave the table again."""
        try:
            self._dispatcher.place(calls, now, is_new=True, may_send=may_send)
        except SharedArgumentError:
            self._attempts.ask_for_arguments(calls[0], now, into_message=True)
        except RaySchedError as error:
            self._table.transition(calls, END, now, Ended(pb.Outcome.NOT_RUN, str(error)))
            self._table.transition(calls, FORGET, now, GONE)
            return [(call.id, error) for call in calls]
        return []

    def place(
        self, call: Call, now: float, *, first: bool = False, again: bool = True, has_begun: bool = False,
        may_send: bool = False,
    ) -> None:  # fmt: skip
        """Put a `Queued` call into its queue, as `Dispatcher.place` does.

        A call that `has_begun` goes on although the group stops.
        """
        if self._mode.is_draining and not has_begun:
            if self._mode.drain.returns(call) and self._cancellations.return_to_client(call, now):
                return
            if not self._mode.may_start(call.header):
                self._cancellations.turn_away(call, now)
                return
        if self._rules.paused and not has_begun and self.hold_if_paused(call, now):
            return
        if self._mode.waits_for_store(call.header):
            self._delays.delay(call, now + STORE_DELAY_S, now)
            return
        if call.header.is_step and call.header.depth < (depth := self._dag_runs.of_step(call).depth):
            self._table.rewrite(call, call.header.with_depth(depth), call.arguments, now)
        try:
            self._dispatcher.place([call], now, first=first, again=again, may_send=may_send)
        except RaySchedError as error:
            self._attempts.on_unsendable(call, error, now)

    def rewrite(self, call: Call, header: Header, arguments: bytes, now: float) -> None:
        """Give a pending call a new header and arguments, and move it to the queue where it then belongs."""
        was_in_queue = call.queue is not None
        self._dispatcher.waiting.remove(call, may_return=True)
        self._table.rewrite(call, header, arguments, now)
        if was_in_queue:
            self.place(call, now)

    # --- pauses ---

    def pause_waiting(self, now: float) -> Work[None]:
        """Hold the paused calls among those that wait for an executor, a lock or a limit."""
        self._mode.queue_sweeps += 1
        try:
            for call in [*self._dispatcher.waiting, *self._rules.waiting]:
                if call.queue is not None or call in self._rules.waiting:
                    self.hold_if_paused(call, now)
                yield call.count
        finally:
            self._mode.queue_sweeps -= 1

    def hold_if_paused(self, call: Call, now: float) -> bool:
        """Hold a call if a pause says so, and return whether one does. A waiting HTTP request fails."""
        if not (pause := self.gate.holding(call)):
            return False
        self._dispatcher.waiting.remove(call, may_return=True)
        if call.header.fields.is_awaited_over_http and not call.header.is_kept:
            self._attempts.on_unsendable(call, paused_error(pause), now)
            return True
        items = self._dispatcher.splitter.into_items(call, now)
        if not isinstance(call.state, NeedsRules):
            self._table.transition(items, HOLD, now, NeedsRules())
        for item in items:
            self._rules.pause_call(item, pause)
        return True
