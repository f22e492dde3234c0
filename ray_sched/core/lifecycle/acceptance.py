"""Accepts new calls: checks each, and joins it to the call with its idempotency key or adds it to the
table.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, CallerId, Header, header_of
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.calls.states import DONE, END, FORGET, GONE, IN_QUEUE, RETURN, SENT, Ended, NeedsArguments
from ray_sched.core.calls.table import CallTable
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.cloudburst import original_messages
from ray_sched.core.cloudburst.handed_over_calls import HandedOverCalls
from ray_sched.core.cloudburst.original_executors import SharedArgumentError
from ray_sched.core.dispatch.dag_runs import DagRuns
from ray_sched.core.dispatch.dispatcher import Dispatcher
from ray_sched.core.lifecycle.admission import Admission
from ray_sched.core.lifecycle.attempts import Attempts
from ray_sched.core.lifecycle.mode import STOPS, GroupMode
from ray_sched.core.lifecycle.options import limits_in
from ray_sched.core.lifecycle.pause_gate import PauseGate, paused_error
from ray_sched.core.lifecycle.pauses import Pauses
from ray_sched.core.placement.depths import Depths
from ray_sched.core.placement.limits import Rules
from ray_sched.core.values.arguments import GivenValues, given_in
from ray_sched.core.values.inputs import Inputs
from ray_sched.core.values.results import Results
from ray_sched.errors import (
    BadMessageError,
    InvalidArgumentError,
    NoResourcesError,
    QueueFullError,
    RaySchedError,
    UnknownInputError,
)
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse

Refusals = list[tuple[str, RaySchedError]]
"""The ids of calls that were not accepted, and why."""


class QueueLimits:
    """How many further calls may wait. Calls count while they wait for executors, inputs, locks or limits."""

    def __init__(
        self, config: Config, dispatcher: Dispatcher, inputs: Inputs, rules: Rules, gate: PauseGate
    ) -> None:
        self._gate = gate
        self._limits = config.scheduler
        self._dispatcher = dispatcher
        self._inputs = inputs
        self._rules = rules
        self._held: Final = inputs.waiting, rules.waiting

    def fitting(self, header: Header, arguments: list[bytes], now: float, *, is_held: bool) -> int:
        """Return for how many new calls there is room. A call that need not wait always fits."""
        if header.depth:  # its caller blocks an executor
            return len(arguments)
        if header.max_waiting and not (arguments := arguments[: self._room_of_function(header)]):
            return 0
        free_calls, free_bytes = self._limits.max_waiting_calls, self._limits.max_waiting_bytes
        if self._dispatcher.waiting.count or any(self._held):
            calls, size = self._waiting()
            free_calls, free_bytes = free_calls - calls, free_bytes - size
        if len(arguments) <= free_calls and sum(map(len, arguments)) <= free_bytes:
            return len(arguments)
        sizes = itertools.accumulate(map(len, arguments[: max(0, free_calls)]))
        fitting = sum(total <= free_bytes for total in sizes)
        if fitting or is_held or self._gate.covering(header):
            return fitting
        return int(self._dispatcher.has_room(header, now))

    def _room_of_function(self, header: Header) -> int:
        """Return how many further calls `max_waiting` allows. Those that wait for inputs do not count."""
        own = header.is_dag, header.name
        queued = sum(number for key, number in self._dispatcher.waiting.number.items() if key[:2] == own)
        return max(0, header.max_waiting - queued - self._rules.number.get(own, 0))

    def error(self, header: Header, accepted: int) -> QueueFullError:
        """Return why a call does not fit. `accepted` is how many calls of its batch did fit."""
        if header.max_waiting and self._room_of_function(header) <= accepted:
            name = header.name.partition(GENERATED_MARK)[0]
            return QueueFullError(
                f"{header.max_waiting} calls of {name!r} wait (max_waiting): try again later"
            )
        calls, size = self._waiting()
        return QueueFullError(
            f"the queue is full: {calls} calls of {size} bytes wait for executors; try again later, or raise "
            "scheduler.max_waiting_calls or scheduler.max_waiting_bytes"
        )

    def _waiting(self) -> tuple[int, int]:
        queued, inputs, rules = self._dispatcher.waiting, self._inputs, self._rules
        calls = queued.count + len(inputs.waiting) + len(rules.waiting)
        return calls, queued.bytes + inputs.bytes + rules.bytes


class Acceptance:
    def __init__(
        self,
        config: Config,
        mode: GroupMode,
        table: CallTable,
        sessions: Sessions,
        results: Results,
        handed_over: HandedOverCalls,
        pauses: Pauses,
        inputs: Inputs,
        rules: Rules,
        dag_runs: DagRuns,
        dispatcher: Dispatcher,
        attempts: Attempts,
        admission: Admission,
        given: GivenValues,
        depths: Depths,
        gate: PauseGate,
    ) -> None:
        self._limits = QueueLimits(config, dispatcher, inputs, rules, gate)
        self._mode = mode
        self._table = table
        self._sessions = sessions
        self._results = results
        self._keys = results.keys
        self._handed_over = handed_over
        self._pauses = pauses
        self._inputs = inputs
        self._rules = rules
        self._dag_runs = dag_runs
        self._dispatcher = dispatcher
        self._attempts = attempts
        self._admission = admission
        self._given = given
        self._depths = depths
        self._gate = gate
        self._paused = rules.paused

    def submit(
        self,
        header: Header,
        ids: list[str],
        arguments: list[bytes],
        now: float,
        turn: CallerId,
        inputs: Sequence[Sequence[str]],
    ) -> Refusals:
        """Accept calls, and return the refused ones. See `CallOwner.submit`."""
        known = self._table.calls
        try:
            self._dispatcher.check(header, now)
            if header.is_followed:
                self._check_rules(header)
        except RaySchedError as error:
            return [(id, error) for id in ids if id not in known]
        if not header.key and not inputs and known.keys().isdisjoint(ids):
            return self._submit_batch(header, ids, arguments, now, turn, may_send=True)
        refusals: Refusals = []
        for id, own, needed in zip(ids, arguments, inputs or [()] * len(ids), strict=True):
            if id not in known:
                refusals += self._submit_one(header, id, own, tuple(needed), now, turn)
        return refusals

    def why_no_room(self, header: Header, arguments: list[bytes], now: float) -> QueueFullError | None:
        """Return the error if not all of these new calls may wait."""
        fitting = self._fitting(header, arguments, now, is_held=True)
        return None if fitting == len(arguments) else self._why_full(header, fitting)

    def _submit_one(
        self, header: Header, id: str, arguments: bytes, inputs: tuple[str, ...], now: float, turn: CallerId
    ) -> Refusals:
        try:
            if header.key and self._join(header, id, arguments, now):
                return []
            if not inputs:
                return self._submit_batch(header, [id], [arguments], now, turn, may_send=False)
            self._submit_with_inputs(header, id, arguments, inputs, now, turn)
        except RaySchedError as error:
            return [(id, error)]
        return []

    def _submit_batch(
        self,
        header: Header,
        ids: list[str],
        arguments: list[bytes],
        now: float,
        turn: CallerId,
        may_send: bool,
    ) -> Refusals:
        """Accept new calls without inputs. For `may_send` see `Dispatcher.place`."""
        if self._mode.is_draining:
            if not (header.is_job or header.depth):
                return [(id, NoResourcesError(f"{header.name!r} {STOPS}")) for id in ids]
            may_send = False
        if (fitting := self._fitting(header, arguments, now, is_held=False)) < len(ids):
            refusals: Refusals = [*zip(ids[fitting:], itertools.repeat(self._why_full(header, fitting)))]
            if fitting:
                refusals += self._add(header, ids[:fitting], arguments[:fitting], now, turn, may_send)
            return refusals
        return self._add(header, ids, arguments, now, turn, may_send) if ids else []

    def _add(
        self,
        header: Header,
        ids: list[str],
        arguments: list[bytes],
        now: float,
        turn: CallerId,
        may_send: bool,
    ) -> Refusals:
        """Add new calls to the table, and let them wait for their time, their rules or an executor."""
        calls = self._table.add(header, ids, arguments, now, turn)
        if header.has_files:
            self._given.follow_table(now)
        if header.key:
            self._keys.add(calls[0], now)
        if header.is_delayed or (self._mode.is_draining and not self._mode.may_start(header)):
            for call in calls:
                self._pauses.pause(call, self.due_at(header, now), now)
        elif header.is_ruled or (self._paused and self._gate.covering(header)):
            for call in calls:
                self._admission.admit(call, now)
        elif header.is_dag and len(calls) > 1:
            return [refusal for call in calls for refusal in self._place([call], now, False)]
        else:
            return self._place(calls, now, may_send)
        return []

    def _submit_with_inputs(
        self, header: Header, id: str, arguments: bytes, inputs: tuple[str, ...], now: float, turn: CallerId
    ) -> None:
        """Accept one call that has inputs. Raises RaySchedError to refuse it."""
        self._check_inputs(header, inputs, now)
        is_held = not all(self._table.calls[name].is_over for name in inputs)
        if not self._fitting(header, [arguments], now, is_held=is_held):
            raise self._why_full(header)
        [call] = self._table.add(header, [id], [arguments], now, turn)
        self._given.follow_table(now)
        self._table.set_inputs([call], [inputs], now)
        if header.key:
            self._keys.add(call, now)
        if header.is_delayed:
            self._inputs.take(call)
            self._pauses.pause(call, self.due_at(header, now), now)
        else:
            self._admission.admit(call, now)

    # --- check ---

    def _check_rules(self, header: Header) -> None:
        """Raise RaySchedError if calls with this header must be refused for their limits, lock or pause."""
        for limit in limits_in(header.options):
            self._rules.limit_named(limit)
        if header.is_ruled and header.is_continued:
            raise InvalidArgumentError("a call with a continuation can have neither a limit nor a lock")
        if self._paused and header.is_kept and header.fields.is_awaited_over_http:
            holder = self._keys.holder(header) if header.key else None
            has_started = holder is not None and self._dag_runs.phase_of(holder) in (SENT, DONE)
            if not has_started and (pauses := self._gate.covering(header)):
                raise paused_error(pauses[0])

    def _check_inputs(self, header: Header, inputs: tuple[str, ...], now: float) -> None:
        if len({*inputs}) < len(inputs):
            raise BadMessageError("the inputs of a call have to differ")
        # later calls with this idempotency key could not be compared
        if header.key and not header.fields.hashes:
            raise BadMessageError("a call with inputs and an idempotency key needs CallHeader.hashes")
        if header.is_continued and not header.fields.has_futures:
            raise BadMessageError("a call with inputs and a continuation needs CallHeader.has_futures")
        for name in inputs:
            found = self._inputs.find(name)
            if found is None or found.header.is_step:
                raise UnknownInputError(f"the scheduler does not have the call {name[:100]!r}")
            if header.can_send_values and self._dispatcher.is_for_originals(found, now):
                raise UnknownInputError(f"original executors do not report the end of the call {name!r}")

    def _fitting(self, header: Header, arguments: list[bytes], now: float, *, is_held: bool) -> int:
        if header.is_delayed and self.due_at(header, now) - now > self._pauses.longest_timer_s:
            return len(arguments)  # such jobs need no memory yet
        if self._mode.waits_for_store(header):
            return 0
        return self._limits.fitting(header, arguments, now, is_held=is_held)

    def _why_full(self, header: Header, accepted: int = 0) -> QueueFullError:
        if self._mode.waits_for_store(header):
            return QueueFullError(
                "the store does not answer, and too many results wait for it: try again later"
            )
        return self._limits.error(header, accepted)

    def due_at(self, header: Header, accepted_at: float) -> float:
        """Return when a call may have its first attempt."""
        options = header.options
        return max(accepted_at + options.delay_s, options.at_unix_s - self._sessions.unix_offset_s)

    # --- join ---

    def _join(self, header: Header, id: str, arguments: bytes, now: float) -> bool:
        """Return whether another call has the idempotency key.

        If so, the new call gets that call's result.
        """
        holder = self._keys.holder(header)
        has_joined = ((header.caller, header.reply_to), id) in self._results.watching
        if holder is None and has_joined and not header.is_job:  # `enqueue` needs the id of a job
            self._given.free_unless_held(header, arguments, None, now)
            return True  # it is sent again, and waits for a call that has lost the key since
        if holder is None or header.fields.repetition > holder.header.fields.repetition:
            return False
        if header.is_job and not holder.header.is_job and not holder.is_over:
            self._make_job(holder, header, arguments, now)
        if header.has_files:
            self._given.free_unless_held(header, arguments, holder, now)
        self._depths.require(holder, header.depth)
        if header.reply_to:
            self._results.watch(holder, (header.caller, header.reply_to), id, now)
        return True

    def _make_job(self, call: Call, job: Header, arguments: bytes, now: float) -> None:
        """Turn an open call into a job, because a new job has joined it by its idempotency key.

        If the call's arguments are in files of its program, it gets the job's arguments, which are equal.
        That is not possible if futures are among them: they name other calls.
        """
        fields = pb.CallHeader.FromString(call.header.raw)
        fields.options.detached = True
        if fields.has_files and not (fields.hashes or job.fields.hashes):
            fields.name, fields.function = job.name, job.fields.function
            _drop_files(fields, has_stored=job.has_files)
        else:
            arguments = call.arguments
        self._admission.rewrite(call, header_of(fields.SerializeToString()), arguments, now)

    # --- place ---

    def _place(self, calls: list[Call], now: float, may_send: bool) -> Refusals:
        """Put new calls into their queue. If they cannot run, they leave the table again."""
        try:
            self._dispatcher.place(calls, now, is_new=True, may_send=may_send)
        except SharedArgumentError:
            self._attempts.ask_for_arguments(calls[0], now, into_message=True)
        except RaySchedError as error:
            self._table.transition(calls, END, now, Ended(pb.Outcome.NOT_RUN, str(error)))
            self._table.transition(calls, FORGET, now, GONE)
            self._keys.remove(calls[0], now)
            return [(call.id, error) for call in calls]
        return []

    # --- further parts of accepted calls ---

    def replace_arguments(self, header: Header, id: str, arguments: bytes, now: float) -> None:
        """Give a call arguments that need no files of its program. See `CallOwner.replace_arguments`."""
        call = self._table.calls.get(id)
        if call is None or not call.header.has_files or not call.arguments:
            self._given.free_unless_held(header, arguments, call, now)
            return
        call.header.parse_arguments(arguments)
        given = given_in(call.header, arguments)
        if given is not None and given.in_program:
            raise BadMessageError("arguments in files cannot replace others")
        fields = pb.CallHeader.FromString(call.header.raw)
        _drop_files(fields, has_stored=given is not None)
        if call.queue is not None:
            self._dispatcher.waiting.resize(len(arguments) - len(call.arguments))
        self._table.rewrite(call, header_of(fields.SerializeToString()), arguments, now)
        self._given.follow_table(now)
        if (run := self._dag_runs.of_call(call)) is not None:
            run.read_arguments()
        for each in self._dag_runs.steps_of(call) or [call]:
            if isinstance(each.state, NeedsArguments):
                self._admission.resume(each, now)

    def continue_dag(self, continuation: cb.Continuation, new_id: Callable[[], str], now: float) -> None:
        """Queue the continuation of a DAG that has ended on an original executor."""
        call, id = self._table.calls.get(continuation.id), continuation.id
        result, plans = parse(cb.Value, continuation.result), self._dispatcher.plans
        if call is not None and self._handed_over.take_back(call):
            plan = plans.of_continuation(call.header, continuation.name)
            header, arguments = original_messages.continued(call.header, continuation, result, plan)
            self._table.rewrite(call, header, arguments, now)
            self._table.transition([call], RETURN, now, IN_QUEUE)
        else:
            if call is not None:  # each sink of a DAG continues it
                continuation.call.output_key, id = continuation.call.output_key or id, new_id()
            plan = plans.of_continuation(None, continuation.name)
            header, arguments = original_messages.continued(None, continuation, result, plan)
            [call] = self._table.add(plans.bound(header), [id], [arguments], now)
        self._admission.place(call, now, again=False, has_begun=True)


def _drop_files(fields: pb.CallHeader, *, has_stored: bool) -> None:
    fields.has_files, fields.has_replaced_files, fields.origin = has_stored, True, ""
    fields.link_files = False
