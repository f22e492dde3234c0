"""The way of a call to its queue: it waits for its time, then for its inputs, then for its lock and limit.

The state of the group can still keep a ready call out: a drain or a store that does not respond (`mode.py`),
or a pause (`pause_gate.py`).

A call for which a more deeply nested one waits gets the same depth: see `core/limits/depths.py`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from ray_sched.config import Config
from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call, Header
from ray_sched.core.calls.delays import FOR_STORE
from ray_sched.core.calls.states import (
    END,
    FORGET,
    GONE,
    HOLD,
    IN_QUEUE,
    RELEASE,
    REMAKE,
    Delayed,
    Ended,
    Held,
    NeedsInputs,
    NeedsRules,
    Queued,
    Sent,
)
from ray_sched.core.cloudburst.cloudburst_executors import SharedArgumentError
from ray_sched.core.lifecycle.attempts import Attempts
from ray_sched.core.lifecycle.mode import STORE_DELAY_S, GroupMode
from ray_sched.core.lifecycle.pause_gate import PauseGate, paused_error
from ray_sched.core.scheduling.dispatcher import Dispatcher
from ray_sched.core.slices import SLICE, Work
from ray_sched.core.values.inputs import InputError
from ray_sched.errors import BadMessageError, RaySchedError
from ray_sched.wire import calls_pb2 as pb

Refusals = list[tuple[str, RaySchedError]]
"""The ids of calls that were not accepted, and why."""


class Admission:
    def __init__(
        self, config: Config, data: CallData, dispatcher: Dispatcher, mode: GroupMode, attempts: Attempts
    ) -> None:
        self._max_message_bytes = config.scheduler.max_message_bytes
        self._table = data.table
        self._delays = data.delays
        self._inputs = data.inputs
        self._pacing = data.pacing
        self._rules = data.rules
        self._depths = data.depths
        self._dag_runs = data.dag_runs
        self._backlog = data.results.backlog
        self._is_watched = data.results.is_watched
        self._dispatcher = dispatcher
        self._mode = mode
        self._attempts = attempts
        self.gate = PauseGate(data, dispatcher.functions.known)
        self.pending: Final = (
            data.table.held.calls,
            *data.inputs.pending,
            data.depths.needed,
            data.pacing.lines,
            data.pacing.early,
        )
        """Collections of waiting calls. While all of them are empty, `release_due` has nothing to do."""

    def admit_new(self, calls: list[Call], now: float, *, may_send: bool) -> Refusals:
        """Admit new calls with one header. Those that cannot run leave the table again.

        For `may_send` see `Dispatcher.place`.
        """
        header = calls[0].header
        # While the group stops, a job with inputs has to take them, so only `place` turns it away.
        is_stopped = self._mode.is_draining and not self._mode.may_start(header) and not calls[0].inputs
        if header.is_delayed or is_stopped:
            for call in calls:
                self._inputs_of(call)  # the call holds them while it waits
                self._delays.delay(call, self._delays.first_attempt_at(header, now), now)
        elif header.is_ruled or calls[0].inputs or (self._rules.paused and self.gate.covering(header)):
            for call in calls:
                self.admit(call, now)
        elif header.is_dag and len(calls) > 1:
            return [refusal for call in calls for refusal in self._place_new([call], now, may_send=False)]
        else:
            return self._place_new(calls, now, may_send=may_send and not self._mode.is_draining)
        return []

    def admit(self, call: Call, now: float, *, first: bool = False, may_send: bool = False) -> None:
        """Let a call that is in no queue wait for its inputs, its lock and its limit, and for an executor."""
        try:
            # Skip a call that is made again: it goes to the front of its lock, and must not wait for its
            # inputs there.
            if call.latest_event != REMAKE:
                self._rules.join(call, self._inputs_of)
            if call.inputs and not self._await_inputs(call, now):
                return
            self._inputs.forget(call)
            self._pacing.on_ready(call)
            if call.header.is_ruled:
                self._rules.join(call, self._inputs_of)
            if self._rules.paused and self._hold_if_paused(call, now):
                return
            if call.header.is_ruled:
                self._wait_for_rules(call, now)
                return
        except RaySchedError as error:
            self._attempts.on_unsendable(call, error, now)
            return
        if isinstance(call.state, Held):
            self._table.transition([call], RELEASE, now, IN_QUEUE)
        self.place(call, now, first=first, may_send=may_send)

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
        if any(self._inputs.pending) or self._depths.needed:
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
            self.place(call, now)
        for call, depth in self._depths.take(SLICE):
            self._set_depth(call, depth, now)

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

    # --- calls that wait for other calls ---

    def _await_inputs(self, call: Call, now: float) -> bool:
        """Hold a call that lacks inputs, or fail it with one. Return True if all are there instead.

        Raises BadMessageError.
        """
        whole = self._dag_runs.whole(call)
        verdict = self._inputs.check(call, whole, now)
        if isinstance(verdict, InputError):
            self._attempts.fail(call, verdict.kind, verdict.text, verdict.value, now)
            return False
        if not verdict:
            self._deepen_inputs(call, call.header.depth)
        size = len(whole.arguments) + call.input_bytes
        if verdict and size > self._max_message_bytes:
            hint = "raise scheduler.max_message_bytes, or combine the inputs in several steps"
            raise BadMessageError(f"its arguments and inputs have {size} bytes: {hint}")
        return verdict

    def _deepen_inputs(self, call: Call, depth: int) -> None:
        inputs = self._inputs.of.get(call, ()) if depth else ()
        for each in sorted(reversed(inputs), key=lambda each: bool(each.inputs)):  # depth first
            self._depths.require(each, depth)

    def _set_depth(self, call: Call, depth: int, now: float) -> None:
        """Raise the depth of a call, and require it of the calls for which this one waits."""
        if (run := self._dag_runs.latest.get(call)) is not None:  # it may outlast its call
            run.depth = max(run.depth, depth)
            for step in reversed(run.steps.values()):
                self._depths.require(step, depth)
        # An executor may return a call that it has, and a large result may be lost before it is stored.
        may_run = isinstance(call.state, (Queued, Held, Sent)) or (call.has_ended and self._is_watched(call))
        if may_run and call.header.depth < depth:
            self.rewrite(call, call.header.with_depth(depth), call.arguments, now)
            self._deepen_inputs(call, depth)
            self._rules.on_deepened(call)

    # --- into the queue ---

    def _place_new(self, calls: list[Call], now: float, *, may_send: bool) -> Refusals:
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
            if self._mode.returns(call) and self._attempts.return_to_client(call, now):
                return
            if not self._mode.may_start(call.header):
                self._attempts.turn_away(call, now)
                return
        if self._rules.paused and not has_begun and self._hold_if_paused(call, now):
            return
        if self._mode.waits_for_store(call.header):
            self._delays.delay(call, now + STORE_DELAY_S, now, FOR_STORE)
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
                    self._hold_if_paused(call, now)
                yield call.count
        finally:
            self._mode.queue_sweeps -= 1

    def _hold_if_paused(self, call: Call, now: float) -> bool:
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

    # --- a store that does not respond ---

    def watch_store(self, now: float) -> None:
        """Delay the queued calls that have to wait for the store. `place` keeps further ones out."""
        mode, was_stuck = self._mode, self._mode.is_store_stuck
        mode.is_store_stuck = self._backlog.is_stuck(now)
        if was_stuck or not mode.is_store_stuck:
            return
        for call in [each for each in self._dispatcher.waiting if mode.waits_for_store(each.header)]:
            self._dispatcher.waiting.remove(call, may_return=True)
            self._delays.delay(call, now + STORE_DELAY_S, now, FOR_STORE)
