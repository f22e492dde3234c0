"""Applies later messages to accepted calls: a call with the same key, new arguments, or a continuation."""

from __future__ import annotations

from collections.abc import Callable

from ray_sched.core.calls.call import Call, Header, header_of
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.calls.states import (
    IN_QUEUE,
    RETURN,
    NeedsArguments,
)
from ray_sched.core.calls.table import CallTable
from ray_sched.core.catalog.plans import Plans
from ray_sched.core.cloudburst import cloudburst_messages
from ray_sched.core.cloudburst.handed_over_calls import HandedOverCalls
from ray_sched.core.dag_runs import DagRuns
from ray_sched.core.lifecycle.admission import Admission
from ray_sched.core.lifecycle.queue_entry import QueueEntry
from ray_sched.core.limits.depths import Depths
from ray_sched.core.values.arguments import GivenValues, given_in
from ray_sched.core.values.results import Results
from ray_sched.errors import (
    BadMessageError,
)
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse


class Amendments:
    def __init__(
        self,
        table: CallTable,
        waiting: WaitingCalls,
        results: Results,
        given: GivenValues,
        depths: Depths,
        handed_over: HandedOverCalls,
        plans: Plans,
        dag_runs: DagRuns,
        admission: Admission,
        entry: QueueEntry,
    ) -> None:
        self._table = table
        self._waiting = waiting
        self._results = results
        self._given = given
        self._depths = depths
        self._handed_over = handed_over
        self._plans = plans
        self._dag_runs = dag_runs
        self._admission = admission
        self._entry = entry

    def join(self, header: Header, id: str, arguments: bytes, now: float) -> bool:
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
        self._entry.rewrite(call, header_of(fields.SerializeToString()), arguments, now)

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
        self._entry.place(call, now, again=False, has_begun=True)


def _drop_files(fields: pb.CallHeader, *, has_stored: bool) -> None:
    fields.has_files = has_stored
    fields.has_replaced_files = True
    fields.origin = ""
    fields.link_files = False
