"""The life of a call: the Ingress owns it from its acceptance until nobody needs its result.

Events come in as methods. They change the table, and add to `effects`. The caller writes `table.records` to
the journal as one record, and only then carries out the effects and sends its replies. `attempts.py` has the
rules by which a call goes from one state to the next.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Iterable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final

from ray_sched.core.calls import original_messages
from ray_sched.core.calls.attempts import LONGEST_PAUSE_S, NOT_SHARED, STOPS, Attempts
from ray_sched.core.calls.call import (
    ARGUMENTS,
    DONE,
    HELD,
    INPUTS,
    PAUSE,
    QUEUED,
    RULES,
    SENT,
    STEPS,
    Call,
    CallerId,
    Header,
    header_of,
)
from ray_sched.core.calls.inputs import NOT_STORED, UNKNOWN
from ray_sched.core.calls.sessions import ENDED, ExecutorSession
from ray_sched.core.calls.steps import DagRun, position_of
from ray_sched.core.calls.table import (
    CANCEL,
    END,
    FORGET,
    FORGOTTEN,
    HOLD,
    RELEASE,
    RETURN,
    STREAM,
)
from ray_sched.core.catalog.dag_plans import plan_of
from ray_sched.core.placement.executor import Address
from ray_sched.core.placement.original_executors import SharedArgumentError
from ray_sched.core.placement.rules import Start
from ray_sched.core.slices import SLICE, Work, finish, in_slices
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
from ray_sched.wire.codec import parse

STOPPED: Final = "the group was stopped before this call was done"
SUCCEEDED: Final = pb.Outcome.DONE, ""

Refusals = list[tuple[str, RaySchedError]]
"""The ids of calls that were not accepted, and why."""
_header_of: Final = attrgetter("header")


class CallOwner(Attempts):
    is_turning_away = False
    """True between the slices of `begin_drain`. No call may be sent then."""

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
        try:
            self.dispatcher.check(header, now)
            if header.is_ruled:
                self._check_rules(header)
        except RaySchedError as error:
            return [(id, error) for id in ids if id not in self.table.calls]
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
            if not ids or (header.key and self._join(header, ids[0], arguments[0], now)):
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
        if header.is_ruled:
            for call in calls:
                self.admit(call, now)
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
        if not self.is_turning_away:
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
        is_held = not all(self.table.calls[name].is_over for name in inputs)
        if not self._fitting(header, [arguments], now, is_held):
            return [(id, self._full())]
        [call] = self.table.add(header, [id], [arguments], now, turn)
        self.table.set_inputs([call], [inputs], now)
        if header.is_delayed:
            self.inputs.take(call)
            self.pause(call, self._due(header, now), now)
        else:
            self.admit(call, now)
        return []

    def _check_rules(self, header: Header) -> None:
        if header.limit:
            self.rules.limit_named(header.limit)
        if header.is_continued:
            raise BadMessageError("a call with a continuation can have neither a limit nor a lock")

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
        queued, inputs, rules = self.dispatcher.waiting, self.inputs, self.rules
        calls = queued.count + len(inputs.waiting) + len(rules.waiting)
        return calls, queued.bytes + inputs.bytes + rules.bytes

    def _join(self, header: Header, id: str, arguments: bytes, now: float) -> bool:
        """Return whether another call has the key. Its result is that of this call, too."""
        holder = self.results.keys.holder(header)
        if holder is None or header.fields.repetition > holder.header.fields.repetition:
            return False
        if header.is_job and not holder.header.is_job and not holder.is_over:
            self._make_job(holder, header, arguments, now)
        if header.reply_to:
            self.results.watch(holder, (header.caller, header.reply_to), id, now)
        return True

    def _make_job(self, call: Call, job: Header, arguments: bytes, now: float) -> None:
        """A job has the key of an open call, which has to last as long as the job would. If the call's
        arguments are in files of its program, it gets the job's, which are equal."""
        fields = pb.CallHeader.FromString(call.header.raw)
        fields.options.detached = True
        if fields.has_files:
            fields.name, fields.function = job.name, job.fields.function
            fields.has_files, fields.has_replaced_files, fields.origin = False, True, ""
        else:
            arguments = call.arguments
        self._rewrite(call, header_of(fields.SerializeToString()), arguments, now)

    def _fitting(self, header: Header, arguments: list[bytes], now: float, is_held: bool = False) -> int:
        """Return for how many new calls the queue has room. Nested calls always fit: they block an
        executor. So do jobs that need no memory yet."""
        if header.is_delayed and self._due(header, now) - now > self.longest_timer_s:
            return len(arguments)
        (calls, size), limits = self._waiting(), self._limits
        calls, size = limits.max_waiting_calls - calls, limits.max_waiting_bytes - size
        if header.depth or (len(arguments) <= calls and sum(map(len, arguments)) <= size):
            return len(arguments)
        fitting = sum(total <= size for total in itertools.accumulate(map(len, arguments[: max(0, calls)])))
        return fitting or int(not is_held and self.dispatcher.has_room(header, now))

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

    def cancel(self, name: str, scope: pb.Cancellation.Scope, now: float) -> bool:
        """Cancel a call by its id or key. Returns whether it was waiting."""
        call = self.find(name)
        return call is not None and not call.header.is_step and self._cancel(call, scope, now)

    def credit(self, id: str, read: int, now: float) -> None:
        """The caller of a generator has read so many items."""
        if (call := self.table.calls.get(id)) is None:
            return
        self.table.drop_items(call, read, now)
        if (session := self._session_of(call)) is not None:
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
        self.blobs.on_unreachable(blob, unreachable, now)
        return b""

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
        if session.lingering and not status.is_ending:
            self._on_process_ended(session, now)
        elif status.is_ending and not session.lingering:
            session.lingering = [self.whole(call) for call in session.calls.values()]
            for call in session.lingering:
                self.rules.linger(call)
        for report in status.reports:
            if session.reports.take(report.number, status.oldest_report):
                self._on_report(session, report, now)
        if status.blobs or status.kept:
            self.blobs.on_listed(
                address[0], status.blobs, status.kept, self.sessions.by_address.values(), now
            )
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
        header, id = call.header, self.whole(call).id
        if progress.is_start:
            self.rules.on_started(self.whole(call), now)
            return
        if progress.HasField("item"):
            if STREAM not in call.marks:
                self.table.transition([call], STREAM, now)
            self.table.add_item(call, progress.number, progress.SerializeToString(), now)
        if header.reply_to:
            self.results.callers.progress((header.caller, header.reply_to), id, progress, now)

    def _on_outcome(self, call: Call, outcome: pb.Outcome, now: float) -> None:
        kind, value = outcome.kind, outcome.value
        if kind == pb.Outcome.NOT_SHARED and CANCEL not in call.marks:
            self._ask_for_arguments(call, now)
        elif kind in (pb.Outcome.NOT_SHARED, pb.Outcome.NO_INPUT) and (
            CANCEL in call.marks or (call.header.is_step and self.dag_run_of(call).has_failed)
        ):
            self._return(call, now)
        elif kind == pb.Outcome.NO_INPUT:
            if (error := self.inputs.on_missed(call, outcome.error, value, now)) is not None:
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

    # --- time ---

    def release_due(self, now: float) -> None:
        """Go on with a slice of the HELD calls whose time has come, or that have their inputs, locks and
        limits."""
        inputs, blobs = self.inputs, self.blobs
        for _ in range(SLICE):
            if not inputs.due and not blobs.settled:
                break
            inputs.wake(blobs.settled)
            blobs.settled.clear()
            if inputs.due and (call := inputs.due.popleft()).state == HELD and call.detail[0] == INPUTS:
                self.admit(call, now)
        for _ in range(SLICE):
            if not self.timers or self.timers[0][0] > now:
                break
            due, _, call = heapq.heappop(self.timers)
            if call.state == HELD and call.detail[:2] == (PAUSE, due):
                self._release(call, now)
            elif call.state == HELD and call.detail[:2] == (ARGUMENTS, due):
                reason = f"{NOT_SHARED}, and its program has not sent them again"
                self._fail(call, pb.Outcome.NOT_RUN, reason, failure(reason), now)
        for call in self.rules.grant(now) if self.rules.due_at <= now else ():
            self.table.transition([call], RELEASE, now)
            self._place([call], now)

    def due_at(self) -> float:
        """Return when `release_due` has something to do."""
        if self.inputs.due or self.blobs.settled:
            return -math.inf
        return min(self.timers[0][0] if self.timers else math.inf, self.rules.due_at)

    def tick(self, now: float) -> None:
        """Do what is due at each heartbeat."""
        for address, calls, reason in self.sessions.tick(now):
            self._executors.died(address)
            self._on_lost(calls, reason, now)
        for call, error in self.dispatcher.take_expired(now):
            self.on_unsendable(call, error, now)
        self.results.expire(now)

    def begin_drain(self, now: float) -> Work[None]:
        """Start no further calls, except for those that running ones need."""
        if self.is_draining:
            return
        self.is_draining = self.is_turning_away = True
        for call in [*self.table.calls.values()]:
            if self.state_of(call) in (QUEUED, HELD) and not self._may_start(call.header):
                self._turn_away(call, now)
            yield 1
        self.is_turning_away = False

    def drain(self, now: float) -> int:
        """As `begin_drain`, unless that was called. Returns how many calls still run."""
        finish(self.begin_drain(now))
        if self.is_turning_away:  # the calls that are going to leave the queue count, too
            return max(1, self.dispatcher.waiting.count)
        sent = (call for session in self.sessions.by_address.values() for call in session.calls.values())
        calls = itertools.chain(sent, self.dispatcher.waiting)
        return len({self.whole(call) for call in calls})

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

    def restore(self, now: float) -> Work[None]:
        """Go on with the calls that `table` has from an earlier process, once the DAGs are known. No event of
        calls may happen before the end of this work."""
        calls, steps, sent = [*self.table.calls.values()], list[Call](), list[Call]()
        for call in calls:
            self._restore_indexes(call, now)
            steps += [call] * call.header.is_step
            sent += [call] * (call.state == SENT)
            yield 1
        for step in sorted(steps, key=lambda step: step.events[1] if step.state == DONE else now):
            self._restore_step(step, now)
            yield 1
        self.sessions.restore([call for call in sent if call.state == SENT and call.detail[1]], now)
        self.handed_over.restore([call for call in sent if call.state == SENT and not call.detail[1]], now)
        for call in calls:
            if call.state != DONE and call.inputs:
                self.inputs.take(call)
            elif call.state == DONE and not call.header.is_step and answer_forms.is_blob(call.answer):
                self.blobs.add(call, [*filter(None, map(self.table.calls.get, call.inputs))], now)
            yield 1
        self.results.repeat_items(now)
        for some in in_slices(calls):
            self.results.restore(
                [call for call in some if call.state == DONE and not call.header.is_step], now
            )
            yield len(some)
        for call in calls:
            self._restore_wait(call, now)
            yield 1

    def _restore_indexes(self, call: Call, now: float) -> None:
        call.came_at = min(call.came_at, now)  # the machine may have restarted, and its clock with it
        if call.state == HELD and call.detail[0] == STEPS:
            run = DagRun(call, plan_of(parse(cb.Dag, call.detail[2])), call.detail[1])
            self._dag_runs[run.name] = run
            self.rules.linger(call)
        if call.header.key and not call.header.is_step and CANCEL not in call.marks:
            for earlier in self.results.keys.add(call):
                earlier.holds -= 1

    def _restore_step(self, step: Call, now: float) -> None:
        if (known := self._dag_runs.get(position_of(step)[0])) is not None:
            known.add(step)
            if step.state == DONE:
                known.on_ended(step)
            return
        if step.state != DONE:  # its DAG has ended, and does not need it
            self.table.transition([step], END, now, (pb.Outcome.CANCELLED, ""))
        self.table.transition([step], FORGET, now)

    def _restore_wait(self, call: Call, now: float) -> None:
        if (call.state == QUEUED and call.queue is None) or (call.state == HELD and call.detail[0] == RULES):
            self.admit(call, now)
        elif call.state == HELD and call.detail[0] == INPUTS:
            self.inputs.due.append(call)
        elif call.state == HELD and call.detail[0] != STEPS:  # for arguments, the client is asked again
            latest = math.inf if call.header.is_job else now + 2 * LONGEST_PAUSE_S
            due = min(call.detail[1], latest) if call.detail[0] == PAUSE else now
            self._hold(call, HOLD, (PAUSE, due, *call.detail[2:]), now)

    def restore_rules(self, starts: Iterable[Start], now: float) -> None:
        """The last step of a restart, when the table has all open calls."""
        self.rules.restore(starts, lambda call: self._due(call.header, call.came_at), now)
