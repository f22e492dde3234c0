"""The life of a call: the Ingress owns it from its acceptance until nobody needs its result.

Events come in as methods. They change the table, and add to `effects`. The caller writes `table.records` to
the journal as one record, and only then carries out the effects and sends its replies.

| an attempt ends because | the call |
| --- | --- |
| the function returns | is DONE |
| the function raises an error of `retry_on`, or reaches its time limit | is repeated, `retries` times |
| its executor is gone | is repeated, `retries` times |
| memory has run out: it would end the next executor, too | fails |
| it has not started: the executor is busy or stops, or the run was lost | waits again; no attempt counts |

A call is not repeated after it was cancelled, or after its caller has got an item. An attempt at a DAG runs
all of its functions. The pauses between attempts grow from 0.1 s to 10 s, those of a job to an hour, and each
varies by up to a half.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

from ray_sched.config import Config
from ray_sched.core.calls import original_messages
from ray_sched.core.calls.call import (
    ARGUMENTS,
    DONE,
    HELD,
    INPUTS,
    PAUSE,
    QUEUED,
    SENT,
    STEPS,
    Call,
    CallerId,
    Header,
    header_of,
)
from ray_sched.core.calls.destination import LONG_CALL_S
from ray_sched.core.calls.dispatch import Dispatcher
from ray_sched.core.calls.effects import Effects
from ray_sched.core.calls.handed_over import HandedOver
from ray_sched.core.calls.inputs import NOT_STORED, UNKNOWN, InputError, Inputs
from ray_sched.core.calls.programs import is_program, program_of
from ray_sched.core.calls.results import Results
from ray_sched.core.calls.sessions import ENDED, ExecutorSession, Sessions
from ray_sched.core.calls.steps import DagRun, position_of
from ray_sched.core.calls.table import (
    CANCEL,
    END,
    EXPAND,
    FORGET,
    FORGOTTEN,
    HOLD,
    RELEASE,
    RETRY,
    RETURN,
    STREAM,
    CallTable,
)
from ray_sched.core.catalog.dag_plans import Plan, plan_of
from ray_sched.core.executing.run_log import CANCELLED
from ray_sched.core.placement.executor import Address
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.placement.original_executors import SharedArgumentError
from ray_sched.core.policies import Policy, Rng
from ray_sched.core.stats.call_counts import CallCounts
from ray_sched.errors import (
    BadMessageError,
    NoResourcesError,
    QueueFullError,
    RaySchedError,
    UnknownInputError,
)
from ray_sched.serialization.values import failure
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire.codec import code_of, parse

FIRST_PAUSE_S: Final = 0.1
LONGEST_PAUSE_S: Final = 10.0
LONGEST_JOB_PAUSE_S: Final = 3600.0
NO_EXECUTOR_PAUSE_S: Final = 5.0
"""A durable job that finds no executor tries again after this time."""
STOPS: Final = "did not start before the group was stopped"
STOPPED: Final = "the group was stopped before this call was done"
ARGUMENTS_S: Final = 600.0
"""Time that a client has to send arguments again. It may be busy, or have ended."""
SUCCEEDED: Final = pb.Outcome.DONE, ""
IS_FINAL: Final = cb.Value(error=cb.RemoteError(is_final=True)).SerializeToString()
NOT_SHARED: Final = "has arguments in shared memory that its executor cannot read"

Refusals = list[tuple[str, RaySchedError]]
"""The ids of calls that were not accepted, and why."""
_header_of: Final = attrgetter("header")


def pause_s(failures: int, rng: Rng, longest_s: float = LONGEST_PAUSE_S) -> float:
    """Return the pause after so many failed attempts."""
    usual_s = min(FIRST_PAUSE_S * 2.0 ** min(failures - 1, 20), longest_s)
    return min(usual_s * (0.5 + rng.random()), LONGEST_JOB_PAUSE_S)


class CallOwner:
    """`nonce` is a random number of 63 bits for each process. `unix_offset_s` is the Unix time minus the
    monotonic time, in which all other times are."""

    def __init__(
        self,
        config: Config,
        executors: ExecutorTable,
        policy: Policy,
        rng: Rng,
        nonce: int,
        unix_offset_s: float,
    ) -> None:
        self.table = table = CallTable(config.constants.remembered)
        self.effects = effects = Effects()
        self.sessions = Sessions(config, effects, unix_offset_s)
        self.results = Results(config, table, effects, nonce + 1)
        self.handed_over = HandedOver(table, self.results, effects, config.scheduler.silent_call_timeout_s)
        self.blobs = self.results.blobs
        self.sessions.on_ended = self.blobs.on_executor_gone
        self.inputs = Inputs(table, self.blobs, self.find, self.results.release)
        self.dispatcher = Dispatcher(
            config, self, table, executors, self.sessions, self.inputs, effects, policy, rng
        )
        self.counts = CallCounts()
        self.timers: list[tuple[float, int, Call]] = []
        """A heap of the HELD calls that wait for a time."""
        self.is_durable = bool(config.kvs.path)
        """Whether jobs outlive the group."""
        self.is_draining = False
        self.recall: Callable[[str], Call | None] = lambda name: None
        """Brings a call back into the table by its id or key."""
        self.longest_timer_s = math.inf
        """A job with a longer pause gets no timer: the `Ledger` lets it go on."""
        self._limits = config.scheduler
        self._executors = executors
        self._rng = rng
        self._nonce = nonce
        self._serials = itertools.count(nonce >> 32)
        self._dag_runs: dict[str, DagRun] = {}

    def new_id(self) -> str:
        """Return a random UUID (version 4). It depends on the process, too, because `policy.seed` makes the
        random numbers repeat after a restart."""
        digits = (self._rng.getrandbits(128) ^ (self._nonce << 64)).to_bytes(16, "big").hex()
        return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-a{digits[17:20]}-{digits[20:]}"

    # --- from clients ---

    def submit(
        self, header: Header, ids: list[str], arguments: list[bytes], now: float, turn: CallerId = b"",
        inputs: Sequence[Sequence[str]] = (),
    ) -> Refusals:  # fmt: skip
        """Accept calls with different ids. Those that are in the table are not accepted again.

        `inputs` is empty, or has for each call the ids of the calls whose results it needs.
        """
        if inputs:
            return [
                refusal
                for id, own, needed in zip(ids, arguments, inputs, strict=True)
                for refusal in self._submit_with_inputs(header, id, own, tuple(needed), now, turn)
            ]
        known = self.table.calls
        if not known.keys().isdisjoint(ids):
            new = [position for position, id in enumerate(ids) if id not in known]
            ids, arguments = [ids[each] for each in new], [arguments[each] for each in new]
        if header.key and len(ids) > 1:
            return [
                each
                for id, one in zip(ids, arguments, strict=True)
                for each in self.submit(header, [id], [one], now)
            ]
        try:
            if not ids or (header.key and self._join(header, ids[0], now)):
                return []
        except RaySchedError as error:
            return [(ids[0], error)]
        if self.is_draining and not (header.is_job or header.depth):
            return [(id, NoResourcesError(f"{header.name!r} {STOPS}")) for id in ids]
        refusals: Refusals = []
        if (fitting := self._fitting(header, arguments, now)) < len(ids):
            full = self._full()
            refusals, ids, arguments = (
                [(id, full) for id in ids[fitting:]],
                ids[:fitting],
                arguments[:fitting],
            )
        calls = self.table.add(header, ids, arguments, now, turn) if ids else []
        if header.key and calls:
            self.results.release(self.results.keys.add(calls[0]), now)
        if header.is_delayed or (self.is_draining and not self._may_start(header)):
            for call in calls:
                self.pause(call, self._due(header, now), now)
            return refusals
        for some in [[call] for call in calls] if header.is_dag or not calls else [calls]:
            try:
                self.dispatcher.place(some, now, is_new=True)
            except SharedArgumentError:
                self._ask_for_arguments(some[0], now)
            except RaySchedError as error:
                self.table.transition(some, END, now, (pb.Outcome.NOT_RUN, str(error)))
                self.table.transition(some, FORGET, now)
                self.results.keys.remove(some[0])
                refusals += [(call.id, error) for call in some]
        self.dispatcher.send_waiting(now)
        return refusals

    def _submit_with_inputs(
        self, header: Header, id: str, arguments: bytes, inputs: tuple[str, ...], now: float, turn: CallerId
    ) -> Refusals:
        if not inputs or id in self.table.calls:
            return self.submit(header, [id], [arguments], now, turn)
        if header.key or header.is_continued or len({*inputs}) < len(inputs):
            return [
                (id, BadMessageError("inputs have to differ, and allow neither a key nor a continuation"))
            ]
        for name in inputs:
            if (found := self.find(name)) is None or found.id != name or found.header.is_step:
                return [(id, UnknownInputError(f"the scheduler does not have the call {name[:100]!r}"))]
        if not self._fitting(header, [arguments], now):
            return [(id, self._full())]
        [call] = self.table.add(header, [id], [arguments], now, turn)
        self.table.set_inputs([call], [inputs], now)
        if header.is_delayed:
            self.inputs.take(call)
            self.pause(call, self._due(header, now), now)
        else:
            self.admit(call, now)
        return []

    def _due(self, header: Header, now: float) -> float:
        options = header.options
        return max(now + options.delay_s, options.at_unix_s - self.sessions.unix_offset_s)

    def _full(self) -> QueueFullError:
        calls, size = self._waiting()
        return QueueFullError(
            f"the queue is full: {calls} calls of {size} bytes wait for executors; try again later, or raise "
            "scheduler.max_waiting_calls or scheduler.max_waiting_bytes"
        )

    def _waiting(self) -> tuple[int, int]:
        """Return how many calls count against the limits of the queue, and their bytes."""
        queued, inputs = self.dispatcher.waiting, self.inputs
        return queued.count + len(inputs.waiting), queued.bytes + inputs.bytes

    def _join(self, header: Header, id: str, now: float) -> bool:
        """Return whether another call has the key. Its result is that of this call, too."""
        holder = self.results.keys.holder(header)
        if holder is None or header.fields.repetition > holder.header.fields.repetition:
            return False
        if header.reply_to:
            self.results.watch(holder, (header.caller, header.reply_to), id, now)
        return True

    def _fitting(self, header: Header, arguments: list[bytes], now: float) -> int:
        """Return for how many new calls the queue has room. Nested calls always fit: they block an
        executor. So do jobs that need no memory yet."""
        if header.is_delayed and self._due(header, now) - now > self.longest_timer_s:
            return len(arguments)
        (calls, size), limits = self._waiting(), self._limits
        calls, size = limits.max_waiting_calls - calls, limits.max_waiting_bytes - size
        if header.depth or (len(arguments) <= calls and sum(map(len, arguments)) <= size):
            return len(arguments)
        fitting = sum(total <= size for total in itertools.accumulate(map(len, arguments[: max(0, calls)])))
        return fitting or int(self.dispatcher.has_room(header))

    def replace_arguments(self, id: str, arguments: bytes, now: float) -> None:
        """Give an open call arguments that need no files. Raises BadMessageError."""
        call = self.table.calls.get(id)
        if call is None or not call.header.fields.has_files or not call.arguments:
            return
        if any(value.shared for each in call.header.parse_arguments(arguments) for value in each.values):
            raise BadMessageError("arguments in files cannot replace others")
        changes = pb.CallHeader.FromString(call.header.raw)
        changes.has_files, changes.has_replaced_files, changes.origin = False, True, ""
        self.dispatcher.waiting.bytes += len(arguments) - len(call.arguments) if call.queue else 0
        self.table.rewrite(call, header_of(changes.SerializeToString()), arguments, now)
        if (run := self._dag_run_for(call)) is not None:
            run.read_arguments()
        for each in [call] if run is None else [*run.steps.values()]:
            if each.state == HELD and each.detail[0] == ARGUMENTS:
                self._release(each, now)

    def continue_dag(self, continuation: cb.Continuation, now: float) -> None:
        """An executor of the original protocol has ended a DAG that has a continuation. Raises
        BadMessageError."""
        call, id = self.table.calls.get(continuation.id), continuation.id
        result, plan = parse(cb.Value, continuation.result), self.dispatcher.plans.get(continuation.name)
        if call is not None and self.handed_over.take_back(call):
            self.table.rewrite(
                call, *original_messages.continued(call.header, continuation, result, plan), now
            )
            self.table.transition([call], RETURN, now)
        else:
            if call is not None:  # each sink of a DAG continues it
                continuation.call.output_key, id = continuation.call.output_key or id, self.new_id()
            header, arguments = original_messages.continued(None, continuation, result, plan)
            [call] = self.table.add(header, [id], [arguments], now)
        self._place([call], now, again=False, has_begun=True)

    def find(self, name: str) -> Call | None:
        """Return the call with this id, or the latest one with this key."""
        return self.table.calls.get(name) or self.results.keys.latest.get(name) or self.recall(name)

    def state_of(self, call: Call) -> str:
        """Return the state as callers see it: a DAG with branches counts as SENT once a step was."""
        run = self._dag_run_for(call)
        if run is None:
            return call.state
        return SENT if any([step.state in (SENT, DONE) for step in run.steps.values()]) else QUEUED

    def cancel(self, name: str, scope: pb.Cancellation.Scope, now: float) -> bool:
        """Cancel a call, or all calls of a program. Returns whether one of them was waiting."""
        calls = [] if (found := self.find(name)) is None else [found]
        if not calls and is_program(name):
            calls = [
                c for c in self.table.calls.values() if program_of(c.id) == name and not c.header.is_step
            ]
        return any([self._cancel(call, scope, now) for call in calls if not call.header.is_step])

    def _cancel(self, call: Call, scope: pb.Cancellation.Scope, now: float) -> bool:
        state, run = self.state_of(call), self._dag_run_for(call)
        if state == DONE or (state == SENT and scope == pb.Cancellation.WAITING):
            return False
        if call.state == SENT:
            if (session := self._session_of(call)) is not None:  # original executors cannot stop a call
                self.results.release(self.results.keys.remove(call), now)
                self.table.transition([call], CANCEL, now, scope)
                self.sessions.cancel(session, call.value, scope)
            return False
        reason = f"{CANCELLED} while it ran" if state == SENT else f"{CANCELLED} before it started"
        self.dispatcher.waiting.remove(call)
        self._end(call, pb.Outcome.CANCELLED, reason, failure(reason, cause=cb.RemoteError.CANCELLED), now)
        if run is not None:
            self._stop(run, scope, now)
        return state != SENT

    def credit(self, id: str, read: int) -> None:
        """The caller of a generator has read so many items."""
        call = self.table.calls.get(id)
        if call is not None and (session := self._session_of(call)) is not None:
            self.sessions.send_credit(session, call.value, read)

    def locate(self, id: str, unreachable: str, now: float) -> bytes:
        """Return the reply to a `Locate`."""
        call = self.table.calls.get(id)
        if call is None:
            return failure(UNKNOWN, cause=cb.RemoteError.RESULT_LOST)
        if call.state != DONE or not answer_forms.is_blob(call.answer):
            return call.answer if call.state == DONE else b""
        if reason := self.inputs.why_gone(call):
            return failure(reason, cause=cb.RemoteError.RESULT_LOST)
        if (blob := self.blobs.of.get(call)) is None or blob.is_lost:
            self.inputs.make_again(call, now)
            return b""
        if unreachable not in (blob.name, blob.key or blob.name) or (blob.key and unreachable == blob.name):
            return self.blobs.answer(blob)
        if blob.error and not self.blobs.is_keeping(blob):
            raise NoResourcesError(f"{NOT_STORED}: {blob.take_error()}")
        self.blobs.on_unreachable(blob, unreachable == blob.key, now)
        return b""

    def _session_of(self, call: Call) -> ExecutorSession | None:
        return (
            self.sessions.by_address.get(call.detail[0][0]) if call.state == SENT and call.detail[1] else None
        )

    # --- from executors ---

    def on_status(self, address: Address, status: internal.ThreadStatus, now: float) -> None:
        """Take in a status of one of our executors, after `ExecutorTable` has."""
        session, lost = self.sessions.on_status(address, status, now)
        self._executors.on_load(address, status, max(0, session.sent - status.last_run), now)
        if lost:
            self._on_lost(lost, ENDED, now)
        if (state := (status.origin, status.is_departing)) != (session.origin, session.is_departing):
            session.origin, session.is_departing = state
            self.blobs.on_executor(session, not session.is_departing, now)
        for report in status.reports:
            if session.reports.take(report.number, status.oldest_report):
                self._on_report(session, report, now)
        if status.blobs or status.kept:
            self.blobs.on_listed(session, status.blobs, status.kept, now)
        if status.wants_receipt or session.reports.received < session.reports.seen:
            self.sessions.send_heartbeat(session)

    def _on_report(self, session: ExecutorSession, report: pb.Report, now: float) -> None:
        sent = session.calls
        for progress in report.progress:
            if (call := sent.get(progress.run)) is not None:
                self._on_progress(call, progress.progress, now)
        results = {
            call: value
            for run, value in zip(report.runs, report.values, strict=False)
            if (call := sent.pop(run, None))
        }
        for header, group in groupby(results, _header_of):
            calls = [*group]
            self._count(header, len(calls))
            if header.is_step or header.is_continued:
                for call in calls:
                    self._end(call, *SUCCEEDED, results[call], now)
            else:
                self.table.transition(calls, END, now, SUCCEEDED, [results[call] for call in calls])
                self._deliver(calls, now)
        returned = []
        for outcome in report.outcomes:
            if (call := sent.pop(outcome.run, None)) is None:
                continue
            if outcome.kind == pb.Outcome.RETURNED:
                returned.append(call)
            else:
                self._on_outcome(call, outcome, now)
        for first, last in (
            zip(report.missed[::2], report.missed[1::2], strict=False) if report.missed else ()
        ):
            returned += [sent.pop(number) for number in [*sent] if first <= number <= last]
        for call in reversed(returned):
            self._return(call, now)

    def _on_progress(self, call: Call, progress: cb.Progress, now: float) -> None:
        header, id = call.header, self.dag_run_of(call).call.id if call.header.is_step else call.id
        if progress.HasField("item") and STREAM not in call.marks:
            self.table.transition([call], STREAM, now)
        if header.reply_to:
            self.results.callers.progress((header.caller, header.reply_to), id, progress, now)

    def _on_outcome(self, call: Call, outcome: pb.Outcome, now: float) -> None:
        kind, value = outcome.kind, outcome.value
        if kind == pb.Outcome.NOT_SHARED and CANCEL not in call.marks:
            self._ask_for_arguments(call, now)
        elif kind in (pb.Outcome.NOT_SHARED, pb.Outcome.NO_INPUT) and CANCEL in call.marks:
            self._return(call, now)
        elif kind == pb.Outcome.NO_INPUT:
            had_key = answer_forms.is_blob(value) and bool(answer_forms.blob_in(value).key)
            if (error := self.inputs.on_missed(call, outcome.error, had_key, now)) is not None:
                self._fail(call, pb.Outcome.FAILED, *error, now)
        elif kind in (pb.Outcome.DONE, pb.Outcome.INVALID):
            self._count(call.header, 1)
            stored = (value, outcome.lattice_type, outcome.stored) if outcome.HasField("stored") else value
            self._end(call, kind, "", stored, now)
        else:
            if kind != pb.Outcome.CANCELLED:
                self.counts.add(outcome.function or call.header.name, 0, 1)
            self._fail(call, kind, outcome.error, value, now)

    def _count(self, header: Header, done: int) -> None:
        plan = self.dispatcher.plans.get(header.name) if header.is_dag else None
        for name in plan.names if plan else (header.name,):
            self.counts.add(name, done, 0)

    def _on_lost(self, calls: list[Call], reason: str, now: float) -> None:
        error = failure(reason, cause=cb.RemoteError.EXECUTOR_DIED)
        for call in calls:
            self.counts.add(call.header.name, 0, 1)
            self._fail(call, pb.Outcome.MAY_RETRY, reason, error, now)

    def _return(self, call: Call, now: float) -> None:
        """Let a call wait again that has not started."""
        self.table.transition([call], RETURN, now)
        if CANCEL in call.marks or (call.header.is_step and self.dag_run_of(call).has_failed):
            self._cancel(call, pb.Cancellation.WAITING, now)
        else:
            self._place([call], now, first=True)

    # --- time ---

    def release_due(self, now: float) -> None:
        """Go on with the HELD calls whose time has come, or whose inputs have."""
        inputs, blobs = self.inputs, self.blobs
        while inputs.due or blobs.settled:
            inputs.wake(blobs.settled)
            blobs.settled.clear()
            if inputs.due and (call := inputs.due.popleft()).state == HELD and call.detail[0] == INPUTS:
                self.admit(call, now)
        while self.timers and self.timers[0][0] <= now:
            due, _, call = heapq.heappop(self.timers)
            if call.state == HELD and call.detail[:2] == (PAUSE, due):
                self._release(call, now)
            elif call.state == HELD and call.detail[:2] == (ARGUMENTS, due):
                reason = f"{NOT_SHARED}, and its program has not sent them again"
                self._fail(call, pb.Outcome.NOT_RUN, reason, failure(reason), now)

    def tick(self, now: float) -> None:
        """Do what is due at each heartbeat."""
        for address, calls, reason in self.sessions.tick(now):
            self._executors.died(address)
            self._on_lost(calls, reason, now)
        for call, error in self.dispatcher.take_expired(now):
            self.on_unsendable(call, error, now)
        self.results.expire(now)

    def drain(self, now: float) -> int:
        """Start no further calls, except for those that running ones need. Returns how many still run."""
        if not self.is_draining:
            self.is_draining = True
            for call in [*self.table.calls.values()]:
                if self.state_of(call) in (QUEUED, HELD) and not self._may_start(call.header):
                    self._turn_away(call, now)
        sent = (call for session in self.sessions.by_address.values() for call in session.calls.values())
        calls = itertools.chain(sent, self.dispatcher.waiting)
        return len({self.dag_run_of(call).call if call.header.is_step else call for call in calls})

    def _may_start(self, header: Header) -> bool:
        """While the group drains. A durable job can wait, even if a function has made it."""
        return header.is_step or (header.depth > 0 and not (header.is_job and self.is_durable))

    def _turn_away(self, call: Call, now: float) -> None:
        """Keep a waiting job from starting. End any other waiting call."""
        if not call.header.is_job:
            self.interrupt(call, pb.Outcome.NOT_RUN, STOPS, failure(STOPS, cb.NO_RESOURCES), now)
        elif (run := self._dag_run_for(call)) is not None or call.state == QUEUED:
            self.dispatcher.waiting.remove(call)
            self.table.transition([call], HOLD, now, (PAUSE, now))
            if run is not None:
                self._stop(run, pb.Cancellation.WAITING, now)

    def stop(self, now: float) -> None:
        """End all open calls with an error. Durable jobs go on waiting, and those that run lose an
        attempt."""
        self.drain(now)
        died = failure(STOPPED, cause=cb.RemoteError.EXECUTOR_DIED)
        for call in [*self.table.calls.values()]:
            stays = call.header.is_job and self.is_durable
            if call.is_over or call.state == FORGOTTEN:
                continue
            if self.state_of(call) == SENT:
                self.interrupt(call, pb.Outcome.MAY_RETRY if stays else pb.Outcome.FAILED, STOPPED, died, now)
            elif not stays:
                self.interrupt(call, pb.Outcome.NOT_RUN, STOPS, failure(STOPS, cb.NO_RESOURCES), now)

    def restore(self, now: float) -> None:
        """Go on with the calls that `table` has from an earlier process, once the DAGs are known."""
        calls = [*self.table.calls.values()]
        for call in calls:
            call.came_at = min(call.came_at, now)  # the machine may have restarted, and its clock with it
            if call.state == HELD and call.detail[0] == STEPS:
                run = DagRun(call, plan_of(parse(cb.Dag, call.detail[2])), call.detail[1])
                self._dag_runs[run.name] = run
            if call.header.key and not call.header.is_step and CANCEL not in call.marks:
                for earlier in self.results.keys.add(call):
                    earlier.holds -= 1
        steps = [call for call in calls if call.header.is_step]
        for step in sorted(steps, key=lambda step: step.events[1] if step.state == DONE else now):
            if (known := self._dag_runs.get(position_of(step)[0])) is not None:
                known.add(step)
                if step.state == DONE:
                    known.on_ended(step)
                continue
            if step.state != DONE:  # its DAG has ended, and does not need it
                self.table.transition([step], END, now, (pb.Outcome.CANCELLED, ""))
            self.table.transition([step], FORGET, now)
        self.sessions.restore([call for call in calls if call.state == SENT and call.detail[1]], now)
        self.handed_over.restore([call for call in calls if call.state == SENT and not call.detail[1]], now)
        for call in calls:
            if call.state != DONE and call.inputs:
                self.inputs.take(call)
            elif call.state == DONE and not call.header.is_step and answer_forms.is_blob(call.answer):
                self.blobs.add(call, [*filter(None, map(self.table.calls.get, call.inputs))], now)
        self.results.restore([call for call in calls if call.state == DONE and not call.header.is_step], now)
        for call in calls:
            if call.state == QUEUED and call.queue is None:
                self.admit(call, now)
            elif call.state == HELD and call.detail[0] == INPUTS:
                self.inputs.due.append(call)
            elif call.state == HELD and call.detail[0] != STEPS:  # for arguments, the client is asked again
                latest = math.inf if call.header.is_job else now + 2 * LONGEST_PAUSE_S
                due = min(call.detail[1], latest) if call.detail[0] == PAUSE else now
                self._hold(call, HOLD, (PAUSE, due, *call.detail[2:]), now)

    # --- transitions ---

    def on_handed_over(self, call: Call, now: float) -> None:
        self.handed_over.add(call, now)
        self.inputs.on_over([call], now)

    def on_unsendable(self, call: Call, error: RaySchedError, now: float) -> None:
        """End a call that is in no queue, and cannot be sent."""
        if isinstance(error, SharedArgumentError):
            self._ask_for_arguments(call, now)
        elif (
            type(error) is NoResourcesError
            and self.is_durable
            and call.header.options.detached
            and not self.is_draining
        ):
            self.pause(call, now + NO_EXECUTOR_PAUSE_S, now)
        else:
            self._fail(call, pb.Outcome.NOT_RUN, str(error), failure(str(error), code_of(error)), now)

    def _place(
        self,
        calls: Sequence[Call],
        now: float,
        *,
        first: bool = False,
        again: bool = True,
        has_begun: bool = False,
    ) -> None:
        if self.is_draining and not has_begun and not self._may_start(calls[0].header):
            for call in calls:
                self._turn_away(call, now)
            return
        try:
            self.dispatcher.place(calls, now, first=first, again=again)
        except RaySchedError as error:
            for call in calls:
                self.on_unsendable(call, error, now)

    def admit(self, call: Call, now: float, *, first: bool = False) -> None:
        """Let a call that is in no queue wait for its inputs, or else for an executor."""
        whole = self.dag_run_of(call).call if call.header.is_step else call
        if whole.inputs and whole.state != DONE:
            verdict = self.inputs.check(call, whole, now)
            if isinstance(verdict, InputError):
                self._fail(call, pb.Outcome.FAILED, *verdict, now)
            if verdict is not True:
                return
            if (size := len(whole.arguments) + call.input_bytes) > self._limits.max_message_bytes:
                hint = "raise scheduler.max_message_bytes, or combine the inputs in several steps"
                self.on_unsendable(
                    call, BadMessageError(f"its arguments and inputs have {size} bytes: {hint}"), now
                )
                return
        if call.state == HELD:
            self.inputs.forget(call)
            self.table.transition([call], RELEASE, now)
        self._place([call], now, first=first)

    def _release(self, call: Call, now: float) -> None:
        self.admit(call, now, first=bool(call.failures) or not call.header.is_job)

    def _deliver(self, calls: list[Call], now: float) -> None:
        if self.inputs.is_used:
            self.inputs.on_over(calls, now)
        self.results.deliver(calls, now)

    def _hold(self, call: Call, event: str, detail: tuple[Any, ...], now: float) -> None:
        self.table.transition([call], event, now, detail)
        if not self.is_far(call):
            heapq.heappush(self.timers, (detail[1], next(self._serials), call))

    def pause(self, call: Call, until: float, now: float) -> None:
        """Let a call that is in no queue wait for a time. No attempt counts."""
        error = call.detail[2:] if call.state == HELD and call.detail[0] == PAUSE else ()
        self._hold(call, HOLD, (PAUSE, until, *error), now)

    def is_far(self, call: Call) -> bool:
        """Return whether a job has a pause that is too long for a timer. One with inputs has to hold them."""
        is_paused = call.state == HELD and call.detail[0] == PAUSE and call.header.is_job and not call.inputs
        return is_paused and call.detail[1] - call.events[1] > self.longest_timer_s

    def take_back(self, call: Call, until: float, now: float) -> None:
        """Let a call pause whose run was never sent, unless it has left that run."""
        if (session := self._session_of(call)) is not None:
            del session.calls[call.value]
            self.pause(call, until, now)
            if CANCEL in call.marks or (call.header.is_step and self.dag_run_of(call).has_failed):
                self._cancel(call, pb.Cancellation.WAITING, now)

    def interrupt(self, call: Call, kind: int, error: str, value: bytes, now: float) -> None:
        """End an attempt at an open call, or its wait. Only a call that is not QUEUED may be repeated."""
        run = self._dag_run_for(call)
        self.dispatcher.waiting.remove(call)
        if (session := self._session_of(call)) is not None:
            del session.calls[call.value]
        self._fail(call, kind, error, value, now)
        if run is not None:
            self._stop(run, pb.Cancellation.WAITING, now)

    def _ask_for_arguments(self, call: Call, now: float) -> None:
        whole = self.dag_run_of(call).call if call.header.is_step else call
        header = whole.header
        if call.state == SENT and header.fields.has_replaced_files:  # it was sent before they came
            self._return(call, now)
        elif header.caller and whole.state != DONE:
            self._hold(call, HOLD, (ARGUMENTS, now + ARGUMENTS_S), now)
            self.results.callers.answer(
                (header.caller, header.reply_to), [whole.id], [answer_forms.RESEND], now
            )
        else:  # a client of 0.2 makes a new call
            self._fail(
                call,
                pb.Outcome.NOT_RUN,
                NOT_SHARED,
                failure(NOT_SHARED, cause=cb.RemoteError.NOT_SHARED),
                now,
            )

    def _fail(self, call: Call, kind: int, error: str, value: bytes, now: float) -> None:
        """An attempt has ended with an error. Repeat the call, or end it."""
        header = call.header
        if kind == pb.Outcome.MAY_RETRY and not header.is_step:
            if call.failures + header.fields.repetition < header.options.retries and not call.marks:
                longest_s = LONGEST_JOB_PAUSE_S if header.is_job else LONGEST_PAUSE_S
                due = now + pause_s(call.failures + 1, self._rng, longest_s)
                self._hold(call, RETRY, (PAUSE, due, error), now)
                return
            kind = pb.Outcome.FAILED
        if call.failures and header.is_kept:  # after a hand-over, its client may read this from the store
            value += IS_FINAL
        is_long = not header.is_step and now - (call.sent_at() or now) >= LONG_CALL_S
        self._end(call, kind, error, (value, 0, b"") if is_long else value, now)

    def _end(self, call: Call, kind: int, error: str, value: Any, now: float) -> None:
        header = call.header
        if kind == pb.Outcome.DONE and header.is_continued and not header.is_step:
            self._continue(call, value if type(value) is bytes else value[0], now)
            return
        self.table.transition([call], END, now, (kind, error), [value])
        if header.is_step:
            self.inputs.on_over([call], now)
            self._on_step_ended(call, now)
            return
        if answer_forms.is_blob(call.answer):
            self.results.add_blob(call, self.inputs.of.get(call, ()), now)
        self._deliver([call], now)

    def _continue(self, call: Call, result: bytes, now: float) -> None:
        """Let a call go on as the DAG of its continuation."""
        continuation = call.header.fields.continuation
        plan = self.dispatcher.plans.get(continuation.name)
        self.table.transition([call], RETURN if call.state == SENT else RELEASE, now)
        try:
            following = original_messages.continued(call.header, continuation, parse(cb.Value, result), plan)
        except RaySchedError as error:
            self.on_unsendable(call, error, now)
            return
        self.table.rewrite(call, *following, now)
        if CANCEL in call.marks:
            self._cancel(call, pb.Cancellation.WAITING, now)
        else:
            self._place([call], now, first=True, has_begun=True)

    # --- DAGs with branches ---

    def dag_run_of(self, step: Call) -> DagRun:
        return self._dag_runs[step.id.rsplit("/", 2)[0]]

    def steps_of(self, call: Call) -> list[Call]:
        """Return the steps of the present attempt at a DAG with branches."""
        run = self._dag_run_for(call)
        return [] if run is None else [*run.steps.values()]

    def _dag_run_for(self, call: Call) -> DagRun | None:
        is_running = call.state == HELD and call.detail[0] == STEPS
        return self._dag_runs[f"{call.id}/{call.detail[1]}"] if is_running else None

    def expand(self, call: Call, plan: Plan, now: float) -> None:
        """Begin an attempt at a DAG with branches. Raises BadMessageError."""
        serial = next(self._serials)
        run = DagRun(call, plan, serial)
        self._dag_runs[run.name] = run
        self.table.transition([call], EXPAND, now, (STEPS, serial, plan.raw))
        self.dispatcher.arrivals.on_dag(plan.name, plan.names, now)
        self._begin_steps(run, None, now)

    def _begin_steps(self, run: DagRun, after: Call | None, now: float) -> None:
        steps: list[Call] = []
        for id, position in [*run.ready(after)]:
            steps += self.table.add(run.header_of(position, now), [id], [b""], now, run.call.turn)
            run.add(steps[-1])
        for step in steps:
            if step.state == QUEUED:  # else the one before it could not be placed
                self._place([step], now)

    def _on_step_ended(self, step: Call, now: float) -> None:
        run, (kind, error) = self.dag_run_of(step), step.detail
        run.on_ended(step)
        is_current = self._dag_run_for(run.call) is run
        if kind not in (pb.Outcome.DONE, pb.Outcome.INVALID):
            if is_current:
                self._fail(run.call, kind, error, step.answer, now)
            self._stop(run, pb.Cancellation.WAITING, now)
        elif not run.has_failed:
            is_sink = kind == pb.Outcome.DONE and not step.header.fields.step.has_next
            if is_current and is_sink and run.is_complete:
                self._end(run.call, kind, "", step.value, now)
            elif is_current and is_sink and step.header.to.address and not step.header.is_continued:
                self.effects.to_callers.append((step.header.to.address, (step.answer,)))
            self._begin_steps(run, step, now)
            if not run.open and self._dag_run_for(run.call) is run:
                reason = f"function {run.without_result()!r} gave no result that counts"
                self._fail(run.call, pb.Outcome.MAY_RETRY, reason, failure(reason), now)
        if not run.open and self._dag_runs.pop(run.name, None) is not None:
            self.table.transition([*run.steps.values()], FORGET, now)

    def _stop(self, run: DagRun, scope: pb.Cancellation.Scope, now: float) -> None:
        """Begin no further steps, and cancel the open ones."""
        if not run.has_failed:
            run.has_failed = True
            for step in [*run.steps.values()]:
                if step.state in (QUEUED, HELD, SENT):
                    self._cancel(step, scope, now)
