"""What the Ingress does with calls: it checks them, and refuses, queues or sends them.

It has no socket and no thread: `IngressLoop` adds those, and the simulation of faults has its own.

A call is saved before its caller gets the reply: in the call log if it was sent, and in a file if it waits.
So a restarted Ingress knows all accepted calls.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections import Counter, deque
from collections.abc import Collection, Sequence
from itertools import groupby, repeat
from typing import Any, Final, NamedTuple, Protocol

from ray_sched.cluster.call_trace import ActorTrace
from ray_sched.cluster.messages import CallsWaiting, ExecutorBusy, Known, Supply, to_add_of
from ray_sched.config import Config
from ray_sched.core.calls.call_messages import CALL
from ray_sched.core.calls.destination import Destination, Plain, of_one_shot, without_continuation
from ray_sched.core.calls.dispatch import ALIKE, Dispatched, Dispatcher, Followers
from ray_sched.core.calls.lost_calls import Check, LostCallDetector
from ray_sched.core.calls.programs import Program, Programs, detached, is_program, program_of
from ray_sched.core.calls.waiting_calls import WaitingCall
from ray_sched.core.catalog.dag_plans import Plan, plan_of
from ray_sched.core.catalog.updates import Subscriber, Update, UpdateOutcome
from ray_sched.core.executing.run_log import CANCELLED
from ray_sched.core.placement.executor import Address, Executor
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.placement.original_executors import SharedArgumentError
from ray_sched.core.placement.scaling import Needed, needed_by_calls
from ray_sched.core.policies import load_policy
from ray_sched.core.stats.arrivals import Arrivals
from ray_sched.core.stats.history import Ring
from ray_sched.errors import (
    BadMessageError,
    CallCancelledError,
    NoResourcesError,
    QueueFullError,
    RaySchedError,
)
from ray_sched.ingress import call_reports
from ray_sched.ingress.call_checks import accepted_alike, check_call, check_dag_call
from ray_sched.ingress.call_log import CallLog
from ray_sched.ingress.calls_once import CallsOnce
from ray_sched.ingress.client_replies import ClientReplies
from ray_sched.ingress.executor_sender import HOLD_S, ExecutorSender
from ray_sched.ingress.executor_updates import ExecutorUpdates
from ray_sched.ingress.forwarding import EventForwarding
from ray_sched.ingress.request_ports import AnyReply, Counts, Peer, count_refusal
from ray_sched.journal.record_file import PendingRecords, restored
from ray_sched.observe.logs import entry_logger, fields
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.answer_forms import will_be_at
from ray_sched.wire.cloudburst_pb2 import RemoteError
from ray_sched.wire.codec import BATCH_CALLS, Reply, accepted, check_names, parse, refusal
from ray_sched.wire.sockets import check_response_address

log = logging.getLogger(__name__)

MAX_SENT_AT_ONCE: Final = 200
"""Waiting calls that are sent before the loop looks at its ports again."""


class Outside(Protocol):
    """What needs sockets, threads or other actors."""

    def reply(self, peer: Peer, reply: Reply) -> bool:
        """Return False if the reply has to be sent again later."""

    def request_state(self, now: float) -> None:
        """Request the executors and DAGs that are not known, for `learn` and `learn_executors`."""

    def check_calls(self, check: Check) -> None:
        """Find out which calls are lost, and then call `lost.checked`."""

    def check_programs(self, missing: Sequence[Program]) -> None:
        """Find out whose addresses refuse connections, and then call `programs.refused`."""

    def remove_shared(self, program: str) -> None:
        """Remove the values that a program has shared."""


class Files(NamedTuple):
    sent: CallLog
    waiting: PendingRecords[WaitingCall]
    programs: PendingRecords[Program]


class CallHandler:
    def __init__(
        self,
        config: Config,
        outside: Outside,
        files: Files,
        out: ExecutorSender,
        events: EventForwarding,
        counts: Counts,
        rng: random.Random,
        now: float,
    ) -> None:
        self._config = config
        self._max_name_bytes = config.constants.max_name_bytes
        self._outside = outside
        self.out = out
        self._events = events
        self.counts = counts
        self.table = ExecutorTable(config)
        self.synced = threading.Event()
        """Set when all executors and DAGs are known."""
        self.knows_executors = self.knows_dags = False
        self._deferred: deque[tuple[float, int, bytes, Peer | None]] = deque()
        """Calls that came before executors and DAGs were known: deadline, port, body, and peer if it waits
        for a reply."""
        self.replies = ClientReplies(outside.reply, counts)
        self.arrivals = Arrivals()
        self.cancelled: deque[WaitingCall] = deque()
        """Calls that were cancelled in the queue, and whose callers do not know it yet."""
        self._fail_until = 0.0
        """How long to wait for a caller that takes no more messages."""
        self._plans: dict[str, Plan] = {}
        self._updates = Subscriber()
        self._registered_us = 0
        """When the last function was registered, in microseconds of Unix time."""
        self._reported: Needed = {}
        """How many executors the calls can use, as far as the Policy knows."""
        self._sent_before = 0
        self._supply: Supply = {}
        self.requests = Ring(config.constants.remembered)
        """History of the requests that the Scheduler got."""
        self.requests.on_entry = entry_logger(log, logging.DEBUG)
        self._debug = log.isEnabledFor(logging.DEBUG)
        self.sent = 0
        """Number of calls that were sent."""
        self._unlogged: list[tuple[Any, ...]] = []
        """Calls of this turn that are not in the call log yet."""

        self._call_log, self._waiting_file = files.sent, files.waiting
        self.programs = Programs(files.programs, now)
        self._unsent = {
            number: call._replace(to=restored(Destination, call.to).plain())
            for number, call in files.waiting.all().items()
        }
        """The calls that an earlier process accepted and did not send."""
        self.lost = LostCallDetector(files.sent, now, config.scheduler.executor_timeout_s)
        self._dispatcher = Dispatcher(
            self.table,
            self._plans,
            load_policy(config.policy),
            random.Random(config.policy.seed or rng.getrandbits(64)),
            self.arrivals,
            config.constants.remembered,
            max_waiting_calls=config.scheduler.max_waiting_calls,
            max_waiting_bytes=config.scheduler.max_waiting_bytes,
            refuses_when_overloaded=config.policy.overload == "refuse",
            first_number=max(self._unsent, default=0) + 1,
            ingress=rng.getrandbits(32),
            known_kinds=tuple(config.kinds),
        )
        for kind in config.kinds if config.ray_address else config.executor.kinds:
            self._dispatcher.to_add[kind] = ""  # until the Policy says more
        self._once = CallsOnce(self._dispatcher, self.out)
        self.executors = ExecutorUpdates(
            config, self.table, self._dispatcher, self.lost, out, events, counts, self.synced
        )

    @property
    def is_due(self) -> bool:
        """Whether there is something to do soon, even if no messages come."""
        return bool(self.replies.is_due or self._deferred or self.cancelled or self.waiting_calls)

    @property
    def waiting_calls(self) -> int:
        """The number of calls that wait for an executor with room."""
        return self._dispatcher.waiting.count

    def tick(self, now: float) -> None:
        """Do what is due at each heartbeat."""
        self.table.age(now)
        self.executors.remove_silent(now)
        for call, error in self._dispatcher.take_expired(now):
            self._fail(call.to, error)
            self._waiting_file.remove(call.number)
        self._report_needed(now)
        self._events.drop_oldest()
        if missing := self.programs.missing(now):
            self._outside.check_programs(missing)
        for program in self.programs.dead(now):
            log.info("the calls of a program that has died are cancelled", extra=fields(program=program))
            self._cancel(cb.FunctionCall(id=program, cancel=cb.RUNNING), now)
            if not any(program_of(call.to[0]) == detached(program) for call in self._dispatcher.waiting):
                self._outside.remove_shared(program)
        check = self.lost.next_check(now)
        if check is not None:
            self._outside.check_calls(check)
        if self.lost.unchecked:
            log.warning("calls=%d may be lost, and are too many to be checked", self.lost.unchecked)
            self.lost.unchecked = 0
        if not self.synced.is_set():
            self._outside.request_state(now)

    def sweep(self, now: float) -> None:
        """Do what is due several times between two heartbeats."""
        self.refuse_deferred(now)
        self.replies.flush()
        if self._reported and self._config.ray_address and self.sent == self._sent_before:
            self._report_needed(now, repeats=False)  # calls wait for nodes, or the last ones end
        self._sent_before = self.sent

    def _report_needed(self, now: float, *, repeats: bool = True) -> None:
        """Tell the Policy how many executors the calls can use, for as long as there are calls."""
        needed = needed_by_calls(self._dispatcher.waiting, self.table, self._plans, now)
        if needed != self._reported or (needed and repeats):
            self._events.add(CallsWaiting(needed), urgent=not self._reported)
            self._reported = needed

    def on_supply(self, supply: Supply) -> None:
        """The Policy says how many executors there are, and whether further ones may start."""
        self._supply = supply
        self._dispatcher.to_add = to_add_of(supply)

    # --- new calls ---

    def on_call(self, body: bytes, peer: Peer, now: float) -> AnyReply | None:
        call = parse(cb.FunctionCall, body)
        if call.cancel:
            check_names(self._max_name_bytes, call.id)
            return self._cancel(call, now)
        if not self.knows_dags or not self.knows_executors:
            self._defer(ports.FUNCTION_CALL, body, peer, now)
            return None
        if not call.name and call.calls:
            return self._on_batch(call.calls, peer, now)
        reply = self._take_call(call, body, peer[1][0], now)
        if call.reply_to and self.replies.accept_later(peer):
            return None
        return accepted(reply) if isinstance(reply, str) else reply

    def _on_batch(self, calls: Sequence[bytes], peer: Peer, now: float) -> AnyReply | None:
        """Take calls that came together. Each one is accepted or refused by itself."""
        if len(calls) > BATCH_CALLS:
            raise BadMessageError(f"{len(calls)} calls in one message: the limit is {BATCH_CALLS}")
        response, client = cb.GenericResponse(success=True), peer[1][0]
        parsed = [(parse(cb.FunctionCall, body), body) for body in calls]
        for _, group in groupby(parsed, lambda each: ALIKE(each[0])):
            alike = [*group]
            for position, (call, body) in enumerate(alike):
                try:
                    self._take_call(call, body, client, now)
                    if not position and self._take_alike(call, alike[1:], now):
                        break
                except RaySchedError as error:
                    reply = refusal(error)
                    count_refusal(self.counts, reply)
                    response.refused.add(response_id=call.id).MergeFromString(reply.body)
                    response.reasons.append(reply.reason)
        self.send_waiting(now)
        if not response.refused:
            return None if self.replies.accept_later(peer) else response.SerializeToString()
        self.replies.refuse_partly(peer, Reply(response.SerializeToString()))
        return None

    def _take_alike(
        self, accepted: cb.FunctionCall, others: Sequence[tuple[cb.FunctionCall, bytes]], now: float
    ) -> bool:
        """Accept calls at once that are like an accepted one. Return False if each needs its own checks."""
        messages = accepted_alike(accepted, others, self._max_name_bytes)
        if not messages or self.table.limits_calls:
            return False
        try:
            self._dispatcher.queue_alike(accepted, messages, now)
        except QueueFullError:
            return False
        self.counts["calls"] += len(messages)
        if not self._reported:
            self._report_needed(now)
        return True

    def _take_call(self, call: cb.FunctionCall, body: bytes, client: bytes, now: float) -> str | bytes:
        """Return the id for the reply, or the reply if a call with the same key was there before."""
        check_call(call, len(body), self._max_name_bytes)
        if call.once:
            if (reply := self._once.begin(call, now)) is not None:
                return reply
            body = b""  # the call has changed
        self.counts["calls"] += 1
        try:
            dispatched = self._dispatcher.place(call, now, client, body)
        except RaySchedError as error:
            self._once.forget(call)
            if not self._returned(of_one_shot(call, call.id), error):
                raise
            return call.id
        if dispatched[1] or not self._reported:
            self._send(dispatched, now, of_one_shot(call, dispatched[0]))
        return dispatched[0]

    def on_dag_call(self, body: bytes, peer: Peer, now: float) -> AnyReply | None:
        call = parse(cb.DagCall, body)
        if address := call.reply_to or call.response_address:
            check_response_address(address)
        continued = call.HasField("continuation")
        if continued or len(body) > self._max_name_bytes:
            check_dag_call(call, self._max_name_bytes)
        if not self.knows_dags or not self.knows_executors:
            self._defer(ports.DAG_CALL, body, peer, now)
            return None
        if call.once and (reply := self._once.begin(call, now)) is not None:
            return reply
        self.counts["dag_calls"] += 1
        try:
            dispatched = self._dispatcher.place_dag(call, now, time.time(), client=peer[1][0])
        except RaySchedError as error:
            self._once.forget(call)
            if not self._returned(Destination.of_dag_call(call, call.id), error):
                raise
            dispatched = call.id, []
        to: Plain = without_continuation(call, dispatched[0])
        if continued:
            to = Destination.of_dag_call(call, dispatched[0])
        self._send(dispatched, now, to, continued)
        return None if call.reply_to and self.replies.accept_later(peer) else accepted(dispatched[0])

    def on_queued_call(self, body: bytes, now: float) -> None:
        """A one-shot call on a port without replies."""
        call = parse(cb.FunctionCall, body)
        if not self.knows_dags or not self.knows_executors:
            self._defer(ports.CALL_QUEUE, body, None, now)
            return
        self.counts["queued_calls"] += 1
        try:
            if len(body) > self._max_name_bytes:
                check_names(self._max_name_bytes, call.name, call.response_key)
            dispatched = self._dispatcher.place(call, now, message=body)
        except RaySchedError as error:
            self._fail_pushed(ports.CALL_QUEUE, body, error)
            raise
        self._send(dispatched, now, of_one_shot(call, dispatched[0]))

    def on_continuation(self, body: bytes, now: float) -> None:
        continuation = parse(cb.Continuation, body)
        if not self.knows_dags or not self.knows_executors:
            self._defer(ports.CONTINUATION, body, None, now)
            return
        self.counts["continuations"] += 1
        to = Destination.of_continuation(continuation)
        try:
            if len(body) > self._max_name_bytes:
                check_names(self._max_name_bytes, continuation.name, continuation.id)
                check_dag_call(continuation.call, self._max_name_bytes)
            dispatched = self._dispatcher.continue_dag(continuation, now, time.time())
        except RaySchedError as error:
            self._fail(to, error)
            raise
        self._send(dispatched, now, to, bool(continuation.call.continuation.name))

    def _cancel(self, cancel: cb.FunctionCall, now: float) -> bytes:
        """Cancel the call with that id, or all calls of the program with that id. The reply says whether one
        was still queued."""
        if cancel.locations:  # the reader of a stream knows its executor
            ip, _, tid = cancel.locations[0].rpartition(":")
            known = self.table.executors.get((ip, int(tid[:9]))) if tid.isdecimal() else None
            if known is not None and known.is_ours:
                self.out.put(known.address, CALL, cancel.SerializeToString())
            return cb.GenericResponse().SerializeToString()
        self.save_calls()  # else a new call would get its record after its end
        waiting = self._dispatcher.waiting.cancel(cancel.id)
        for call in waiting:
            self._once.cancelled(call.to[0])
        self.cancelled.extend(waiting)
        self._fail_until = now + HOLD_S
        self.fail_cancelled(now)
        if cancel.cancel in (cb.RUNNING, cb.STREAM) and (not waiting or is_program(cancel.id)):
            self._once.cancelled(cancel.id)
            message = cancel.SerializeToString()  # to all executors, because any of them may have the call
            for executor in self.table.executors.values():
                if executor.is_ours:
                    self.out.put(executor.address, CALL, message)
        return cb.GenericResponse(success=bool(waiting)).SerializeToString()

    def fail_cancelled(self, now: float) -> None:
        """Send an error for some of the calls that were cancelled in the queue, while their callers take
        them."""
        error = CallCancelledError(f"{CANCELLED} before it started")
        for _ in range(min(len(self.cancelled), MAX_SENT_AT_ONCE)):
            call = self.cancelled[0]
            if self._fail(call.to, error):
                self._fail_until = now + HOLD_S
            elif now < self._fail_until:
                return
            self.cancelled.popleft()
            self._waiting_file.remove(call.number)
            self._dispatcher.note_failed(call, error, now)

    def refuse_waiting(self) -> None:
        """Send an error for each call in the queue, because the group stops."""
        error = NoResourcesError("did not start before the group was stopped")
        for call in [*self._dispatcher.waiting]:
            self._fail(call.to, error)

    # --- accepted calls ---

    def _send(self, dispatched: Dispatched, now: float, to: Plain, continued: bool = False) -> None:
        """Send a call's messages, which are none if it waits."""
        response_id, sends = dispatched
        if sends:
            self.sent += 1
            executor, kind, _ = sends[0]
            executors: tuple[Address, ...] = (executor.address,)
            if len(sends) > 1:
                executors = tuple({each.address for each, _, _ in sends})
            elif executor.reports and to[0] == response_id and not continued:
                self.executors.latest_calls.append((executor, executor.sent, to))
            self._unlogged.append((now, executors, tuple(to), continued))
            if self._debug:
                log.debug("a call is placed", extra=fields(**self._dispatcher.decisions.last().log_fields()))
            self.out.put_calls(sends)
            if not executor.reports:
                if kind == CALL:
                    self._events.add(ExecutorBusy(executor.address, now))
                if reply_to := to[-1]:
                    self.out.push(reply_to, to[0].encode(), will_be_at(to[2]))
        elif not self._reported:  # the next heartbeat would be later
            self._report_needed(now)

    def send_waiting(self, now: float) -> None:
        """Send waiting calls to the executors that have room."""
        done: list[int] = []
        while len(done) < MAX_SENT_AT_ONCE and (found := self._dispatcher.next_waiting(now)) is not None:
            call, outcome = found
            done.append(call.number)
            if isinstance(outcome, RaySchedError):
                self._fail(call.to, outcome)
            else:
                self._send(outcome, now, call.to, call.continued)
                executor = outcome[1][0][0]
                if not self._debug and (followers := self._dispatcher.follow(call, executor, now)):
                    self._send_followers(followers, executor, now)
                    done += [each.number for each in followers.calls]
        if done:
            if unsaved := self._dispatcher.waiting.unsaved:  # those that leave at once need no record
                gone = set(done)
                unsaved[:] = [call for call in unsaved if call.number not in gone]
            self.save_calls()
            self._waiting_file.remove(*done)
            self.executors.flush(now)

    def _send_followers(self, followers: Followers, executor: Executor, now: float) -> None:
        calls, numbers, messages = followers
        self.sent += len(calls)
        places = (executor.address,)
        self.executors.latest_calls += zip(repeat(executor), numbers, [call.to for call in calls])
        self._unlogged += [(now, places, call.to, False) for call in calls]
        self.out.put(executor.address, CALL, *messages)

    def save_calls(self) -> None:
        """Write the new calls to the files. This comes before their replies."""
        if self._unlogged:
            self._call_log.add_all(self._unlogged)
            self._unlogged = []
        unsaved = self._dispatcher.waiting.unsaved
        if unsaved:
            try:
                self._waiting_file.add_all([(call.number, *call) for call in unsaved])
            except OSError as error:
                self.counts.warn("calls that wait are lost if the scheduler ends now", error)
            unsaved.clear()

    # --- refused and failed calls ---

    def _fail_pushed(self, port: int, body: bytes, error: RaySchedError) -> None:
        """Push ports have no reply, so a refusal becomes the call's result."""
        if port == ports.CONTINUATION:
            self._fail(Destination.of_continuation(parse(cb.Continuation, body)), error)
        elif (to := Destination.of_call(parse(cb.FunctionCall, body))).key:
            self._fail(to, error)

    def _returned(self, to: Plain, error: RaySchedError) -> bool:
        """Ask the client to send a call again without shared memory, if that is what the error says."""
        destination = Destination(*to)
        if not isinstance(error, SharedArgumentError) or not destination.reply_to:
            return False
        value = failure(str(error), cause=RemoteError.NOT_SHARED)
        self.out.push(destination.reply_to, destination.call_id.encode(), value)
        return True

    def _fail(self, to: Plain, error: RaySchedError) -> bool:
        """Send an error value to where the caller waits for the result. The call was not sent.

        Returns False if the caller takes no more messages.
        """
        if self._returned(to, error):
            return True
        destination = Destination(*to)
        code = cb.GenericResponse.FromString(refusal(error).body).error
        if destination.is_stored:
            self.lost.not_sent(destination, str(error), code)
            return True
        cancelled = isinstance(error, CallCancelledError)
        value = failure(str(error), code, cause=RemoteError.CANCELLED if cancelled else RemoteError.RAISED)
        if destination.reply_to:
            return self.out.push(destination.reply_to, destination.call_id.encode(), value)
        return self.out.push(destination.address, value)

    # --- after a start: until executors and DAGs are known ---

    def _defer(self, port: int, body: bytes, peer: Peer | None, now: float) -> None:
        self._deferred.append((now + self._config.constants.table_timeout_s, port, body, peer))

    def refuse_deferred(self, now: float) -> None:
        """Refuse the deferred calls that have waited too long."""
        while self._deferred and now >= self._deferred[0][0]:
            _, port, body, peer = self._deferred.popleft()
            error = NoResourcesError("the scheduler has just started: try again")
            if peer is None:
                self._fail_pushed(port, body, error)
            else:
                self.replies.answer(peer, refusal(error))

    def learn(self, update: Update, now: float) -> None:
        """Apply the Scheduler's changes of DAGs and functions."""
        outcome = self._updates.take(update)
        if outcome is UpdateOutcome.GAP:
            self.knows_dags = False
            self.synced.clear()
            self._outside.request_state(now)
        if outcome is not UpdateOutcome.APPLIED:
            return
        if update.is_snapshot:
            self._plans.clear()
        for name, dag in update.dags.items():
            if dag is None:
                self._plans.pop(name, None)
                self.arrivals.forget_dag(name)
            else:
                self._plans[name] = plan_of(parse(cb.Dag, dag))
        self._dispatcher.function_kinds = update.kinds
        for pin in update.pins:
            self.table.pinned(pin.address, pin.function, now)
        for name, registered_us in update.functions.items():
            self._dispatcher.messages.set_code(name, registered_us)
        if update.is_snapshot:
            self.knows_dags = True
            self._start_if_synced(now)

    def on_registered(self, function: str) -> None:
        """Let calls run the new code of a function. Each registration has a later time than the last one."""
        self._registered_us = max(time.time_ns() // 1000, self._registered_us + 1)
        self._dispatcher.messages.set_code(function, self._registered_us)

    def learn_executors(self, known: Known, now: float) -> None:
        """Start with the executors that the Policy knows."""
        executors, cached_keys = known
        # The Policy does not know when they reported last.
        self.table.restore([(status, now) for status, _ in executors])
        self.executors.set_cached_keys(cached_keys)
        self.knows_executors = True
        self._start_if_synced(now)

    def _start_if_synced(self, now: float) -> None:
        if not (self.knows_dags and self.knows_executors) or self.synced.is_set():
            return
        self.synced.set()
        self._dispatcher.restore(self._unsent.values(), now)
        self._unsent = {}
        deferred, self._deferred = self._deferred, deque()
        requests = {ports.FUNCTION_CALL: self.on_call, ports.DAG_CALL: self.on_dag_call}
        pushed = {ports.CALL_QUEUE: self.on_queued_call, ports.CONTINUATION: self.on_continuation}
        for _, port, body, peer in deferred:
            try:
                if peer is None:
                    pushed[port](body, now)
                elif (reply := requests[port](body, peer, now)) is not None:
                    self._outside.reply(peer, reply if isinstance(reply, Reply) else Reply(reply))
            except RaySchedError as error:
                if peer is None:
                    self.counts.drop(f"port_{port}", error)
                else:
                    self.replies.answer(peer, refusal(error))

    # --- reports ---

    def status(self, now: float) -> dict[str, Any]:
        waiting = self._dispatcher.waiting
        oldest_at = waiting.oldest_at()
        return {
            "dags": len(self._plans),
            "waiting_calls": waiting.count,
            "oldest_waiting_s": 0.0 if oldest_at is None else round(now - oldest_at, 3),
            "calls_by_function": self.executors.call_counts.by_function(waiting),
            "waiting_by_program": dict(Counter(program_of(call.to[0]) for call in waiting)),
            "program_names": dict(self.programs.names),
        }

    def is_waiting(self, call_id: str) -> bool:
        return self._dispatcher.waiting.has(call_id)

    def waiting_among(self, names: Collection[str]) -> list[str]:
        """Return those ids and keys whose calls wait for an executor."""
        ids = self._once.ids(names)
        return [name for name in names if self.is_waiting(ids.get(name, name))]

    def recent_calls(self, after_unix_s: float, most: int, now: float) -> list[call_reports.RecentCall]:
        return call_reports.recent_calls(self._dispatcher, after_unix_s, most, now)

    def why(self, name: str, now: float) -> ActorTrace:
        policy = self._config.policy.name
        return call_reports.trace(
            name, self._dispatcher, self.requests, policy, self.table, self._supply, now
        )
