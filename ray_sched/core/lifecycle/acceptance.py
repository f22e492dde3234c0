"""Accepts new calls: refuses each, joins it to the call with its idempotency key, or adds it to the table.

The checks come in this order:

1. A call whose id is in the table was sent twice, and is ignored.
2. `validation.py` refuses a call that can never run.
3. A call joins the call with its idempotency key. That adds no work, so it is possible even
   while the queue is full or the group stops.
4. `validation.py` refuses a call that may not wait.

Later messages can change an accepted call: they bring new arguments, or a continuation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ray_sched.config import Config
from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call, CallerId, Header, header_of
from ray_sched.core.calls.states import (
    IN_QUEUE,
    RETURN,
    NeedsArguments,
)
from ray_sched.core.cloudburst import cloudburst_messages
from ray_sched.core.lifecycle.admission import Admission, Refusals
from ray_sched.core.lifecycle.mode import STOPS, GroupMode
from ray_sched.core.lifecycle.validation import Validation
from ray_sched.core.scheduling.dispatcher import Dispatcher
from ray_sched.core.values.arguments import given_in
from ray_sched.errors import (
    BadMessageError,
    NoResourcesError,
    RaySchedError,
    StoppingError,
)
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse


class Acceptance:
    def __init__(
        self, config: Config, data: CallData, dispatcher: Dispatcher, mode: GroupMode, admission: Admission
    ) -> None:
        self._table = data.table
        self._results = data.results
        self._given = data.given
        self._depths = data.depths
        self._handed_over = data.handed_over
        self._plans = data.plans
        self._dag_runs = data.dag_runs
        self._waiting = dispatcher.waiting
        self._mode = mode
        self._admission = admission
        self.validation = Validation(config, data, dispatcher, mode, admission.gate)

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
            self.validation.check(header, now)
        except RaySchedError as error:
            return [(id, error) for id in ids if id not in known]
        if not header.key and not inputs and known.keys().isdisjoint(ids):
            return self._add(header, ids, arguments, now, turn, may_send=True)
        # One at a time, because a call may join an earlier one of this message, or need its result.
        refusals: Refusals = []
        for id, own, needed in zip(ids, arguments, inputs or [()] * len(ids), strict=True):
            if id not in known:
                refusals += self._submit_one(header, id, own, tuple(needed), now, turn)
        return refusals

    def _submit_one(
        self, header: Header, id: str, arguments: bytes, inputs: tuple[str, ...], now: float, turn: CallerId
    ) -> Refusals:
        try:
            if header.key and self._join(header, id, arguments, now):
                return []
            return self._add(header, [id], [arguments], now, turn, may_send=False, inputs=inputs)
        except RaySchedError as error:
            return [(id, error)]

    def _add(
        self,
        header: Header,
        ids: list[str],
        arguments: list[bytes],
        now: float,
        turn: CallerId,
        *,
        may_send: bool,
        inputs: tuple[str, ...] = (),
    ) -> Refusals:
        """Add the new calls that may wait to the table, and admit them. Return the refused ones.

        A call with inputs or a key comes alone. Raises RaySchedError for wrong `inputs`. For `may_send` see
        `Dispatcher.place`.
        """
        if self._mode.is_draining and (refusal := self._refusal_of_drain(header, inputs)) is not None:
            return [(id, refusal) for id in ids]
        is_held = False
        if inputs:
            self.validation.check_inputs(header, inputs, now)
            is_held = not all(self._table.calls[name].is_over for name in inputs)
        too_many: Refusals = []
        if (fitting := self.validation.fitting(header, arguments, now, is_held=is_held)) < len(ids):
            error = self.validation.full_error(header, fitting)
            too_many = [(id, error) for id in ids[fitting:]]
            ids, arguments = ids[:fitting], arguments[:fitting]
        if not ids:
            return too_many
        calls = self._table.add(header, ids, arguments, now, turn)
        if header.has_files or inputs:
            self._given.follow_table(now)
        if inputs:
            self._table.set_inputs(calls, [inputs], now)
        if header.key:
            self._results.keys.add(calls[0], now)
        if refusals := self._admission.admit_new(calls, now, may_send=may_send):
            self._results.keys.remove(calls[0], now)
        return too_many + refusals

    def _refusal_of_drain(self, header: Header, inputs: tuple[str, ...]) -> NoResourcesError | None:
        if self._mode.sends_away(header):
            return StoppingError(f"{header.name!r} {STOPS}")
        # A job can wait for the next start, and a running call waits for a nested one. `Admission.place`
        # decides about a call with inputs.
        if header.is_job or header.depth or inputs or self._mode.serves(header):
            return None
        return NoResourcesError(f"{header.name!r} {STOPS}")

    # --- later messages about accepted calls ---

    def _join(self, header: Header, id: str, arguments: bytes, now: float) -> bool:
        """Let a new call share the result of the call with its idempotency key. Return False if none has.

        Raises RaySchedError if that call has other arguments.
        """
        holder = self._results.keys.holder(header)
        has_joined = ((header.caller, header.reply_to), id) in self._results.watching
        if holder is None and has_joined and not header.is_job:  # `enqueue` needs the id of a job
            self._given.free_unless_held(header, arguments, None, now)
            return True  # it is sent again, and waits for a call that has lost the key since
        # A client's own retry must run again, instead of getting the error of the attempt before it.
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
        """Turn a pending call into a job, because a new job has the same idempotency key.

        If the call's arguments are in files of its program, it gets the job's arguments, which are equal.
        That is not possible if futures are among them: they name other calls.
        """
        fields = pb.CallHeader.FromString(call.header.raw)
        fields.options.detached = True
        if fields.has_files and not (fields.hashes or job.fields.hashes):
            fields.name = job.name
            fields.function = job.fields.function
            _drop_files(fields, has_stored=job.has_files)
        else:
            arguments = call.arguments
        self._admission.rewrite(call, header_of(fields.SerializeToString()), arguments, now)

    def replace_arguments(self, header: Header, id: str, arguments: bytes, now: float) -> None:
        """Give a call arguments that need no files of its program. See `CallOwner.replace_arguments`."""
        call = self._table.calls.get(id)
        if call is None or not call.header.has_files or not call.arguments:
            self._given.free_unless_held(header, arguments, call, now)
            return
        call.header.parse_arguments(arguments)
        given = given_in(call.header, arguments)
        if given is not None and given.in_program:
            raise BadMessageError("replacement arguments must not be in files of the client")
        fields = pb.CallHeader.FromString(call.header.raw)
        _drop_files(fields, has_stored=given is not None)
        if call.queue is not None:
            self._waiting.resize(len(arguments) - len(call.arguments))
        self._table.rewrite(call, header_of(fields.SerializeToString()), arguments, now)
        self._given.follow_table(now)
        if (run := self._dag_runs.of_call(call)) is not None:
            run.read_arguments()
        for each in self._dag_runs.steps_of(call) or [call]:
            if isinstance(each.state, NeedsArguments):
                self._admission.resume(each, now)

    def continue_dag(self, continuation: cb.Continuation, new_id: Callable[[], str], now: float) -> None:
        """Queue the continuation of a DAG that has ended on a Cloudburst executor."""
        id = continuation.id
        call = self._table.calls.get(id)
        result = parse(cb.Value, continuation.result)
        if call is not None and self._handed_over.take_back(call):
            plan = self._plans.of_continuation(call.header, continuation.name)
            header, arguments = cloudburst_messages.continued(call.header, continuation, result, plan)
            self._table.rewrite(call, header, arguments, now)
            self._table.transition([call], RETURN, now, IN_QUEUE)
        else:
            if call is not None:  # each sink of a DAG continues it
                continuation.call.output_key = continuation.call.output_key or id
                id = new_id()
            plan = self._plans.of_continuation(None, continuation.name)
            header, arguments = cloudburst_messages.continued(None, continuation, result, plan)
            [call] = self._table.add(self._plans.bound(header), [id], [arguments], now)
        self._admission.place(call, now, again=False, has_begun=True)


def _drop_files(fields: pb.CallHeader, *, has_stored: bool) -> None:
    fields.has_files = has_stored
    fields.has_replaced_files = True
    fields.origin = ""
