"""Reads the requests about calls, checks them, and gives them to the `CallOwner`.

Native clients send the messages of `calls.proto`. Cloudburst clients send a `FunctionCall` or a `DagCall`,
which becomes the same `Call`.

A new call *joins* an earlier one with the same idempotency key: it shares that call's result.
"""

from __future__ import annotations

import contextlib
import logging
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NoReturn

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, Header, header_of
from ray_sched.core.calls.option_rules import needs_primary
from ray_sched.core.calls.programs import Programs, is_program
from ray_sched.core.calls.states import SENT, Delayed, Ended
from ray_sched.core.cloudburst.cloudburst_messages import CloudburstCall, split
from ray_sched.core.jobs.input_aliases import NamedInputs
from ray_sched.core.lifecycle.admission import Refusals
from ray_sched.core.lifecycle.options import check_options
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.core.stats.open_maps import OpenMaps
from ray_sched.core.values.arguments import given_in
from ray_sched.core.values.inputs import is_stand_in
from ray_sched.errors import BadMessageError, KvsError, NoSuchDagError, NotPrimaryError, RaySchedError
from ray_sched.ingress.cancellation import CancelRequests, Reached
from ray_sched.ingress.job_handler import JobHandler, JobOutside
from ray_sched.ingress.request_ports import AnyReply, Counts, Peer, count_refusal
from ray_sched.serialization.values import failure
from ray_sched.wire import blocks
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import (
    ACCEPTED,
    OK,
    Reply,
    accepted,
    check_names,
    check_texts,
    code_of,
    parse,
    refusal,
)
from ray_sched.wire.message_types import NONE_OPEN
from ray_sched.wire.sockets import check_response_address

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Kept:
    """The jobs of one request, and its calls with idempotency keys."""

    ids: list[str] = field(default_factory=list)
    with_inputs: list[Call] = field(default_factory=list)
    """The jobs that need the results of other calls."""
    holder_id: str = ""
    """The id of the call that has the request's last idempotency key."""
    joined: dict[str, str] = field(default_factory=dict)
    """For each call that has joined another by its idempotency key, the id of that other call."""


class CallRequests:
    """Handles the requests about calls.

    Each `on_` method raises RaySchedError to refuse a request, and returns None if it replies later.
    """

    def __init__(
        self,
        config: Config,
        owner: CallOwner,
        jobs: JobHandler,
        programs: Programs,
        outside: JobOutside,
        counts: Counts,
    ) -> None:
        self._primary = config.join
        self.maps = OpenMaps(programs.has_left)
        self._owner = owner
        self._jobs = jobs
        self._programs = programs
        self._ledger = jobs.ledger
        self._work = jobs.work
        self.cancelling = CancelRequests(jobs.ledger, jobs.work)
        self._max_name_bytes = config.constants.max_name_bytes
        self._counts = counts
        self._reply = outside.reply
        self.accepted: dict[tuple[Any, bytes], list[bytes]] = {}
        """The numbers of accepted requests that have no reply yet, by socket and client."""
        self.delayed: list[tuple[Call, Peer, Reply]] = []
        """Delayed calls with a direct response, and their replies.

        A Cloudburst client waits for such a response for one second after the reply. It would mistake a later
        response for that of its next call. So the reply is delayed as long as the call.
        """

    def send_acceptances(self) -> None:
        """Send each client one reply for all its accepted requests. Most have their results by then."""
        requests, self.accepted = self.accepted, {}
        for (socket, client), numbers in requests.items():
            self._reply((socket, [client, ACCEPTED, b""], False), Reply(b"".join(numbers)))
        delayed, self.delayed = self.delayed, []
        for call, peer, reply in delayed:
            if isinstance(call.state, Delayed):
                self.delayed.append((call, peer, reply))
            else:
                self._reply(peer, reply)

    # --- from native clients ---

    def on_submit(self, body: bytes, peer: Peer, now: float) -> AnyReply | None:
        refusals: Refusals = []
        kept = None
        for batch in parse(pb.Submit, body).batches[:]:
            ids, arguments = batch.ids[:], batch.arguments[:]
            try:
                header = self._header_of(batch, ids, len(body), now)
                if batch.replaces:
                    self._replace_arguments(header, ids, arguments, now)
                    continue
                new = self._new_jobs(header, ids, arguments, len(body), now) if header.is_kept else None
            except RaySchedError as error:
                refusals += [(id, error) for id in ids]
                continue
            count = sum(map(blocks.count_in, arguments)) if header.is_of_map else len(ids)
            self._counts["dag_calls" if header.is_dag else "calls"] += count
            if batch.inputs:
                refusals += self._submit_with_inputs(header, batch, peer[1][0], now)
            else:
                refusals += self._owner.submit(header, ids, arguments, now, peer[1][0])
            if new is not None:
                self._note_kept(header, ids, new, kept := kept or _Kept())
        if refusals:
            self._free_refused(body, refusals, now)
        if kept and self._owner.mode.is_durable:
            reply = partial(self._reply_after_commit, peer, refusals, kept)
            if kept.with_inputs:
                self._jobs.when_whole(kept.with_inputs, reply)
            else:
                self._jobs.after_commit(reply)
            return None
        if kept or refusals:  # the caller of a kept call may wait for nothing else
            return self._reply_to(refusals, kept or _Kept())
        return self._accept_later(peer)

    def _header_of(self, batch: pb.Batch, ids: list[str], size: int, now: float) -> Header:
        """Check a batch, and return its header. `size` is that of the request. Raises BadMessageError."""
        if not 0 < len(ids) == len({"", *ids}) - 1 == len(batch.arguments):
            raise BadMessageError("a batch needs a unique id and arguments for each call")
        if batch.inputs and len(batch.inputs) != len(ids):
            raise BadMessageError("a batch needs inputs for each call, or for none")
        if size > self._max_name_bytes:
            check_names(self._max_name_bytes, max(ids, key=len))
        header = header_of(batch.header)
        if self._primary and not batch.replaces:
            self._check_for_member(header)
        if not (header.is_checked or batch.replaces):
            self._check_header(header)
            self._note_program(header, now)
        return header

    def _note_program(self, header: Header, now: float) -> None:
        """Register the program of a new header. One that only enqueues jobs never announces itself."""
        will_report = header.fields.caller_reports and is_program(header.caller) and not header.is_job
        if will_report and not self._owner.results.callers.has_departed(header.caller):
            self._programs.add(header.caller, header.reply_to, now)

    def _replace_arguments(self, header: Header, ids: list[str], arguments: list[bytes], now: float) -> None:
        self._check_stored(header, arguments)
        for id, each in zip(ids, arguments, strict=True):
            self._owner.replace_arguments(header, id, each, now)

    def _free_refused(self, body: bytes, refusals: Refusals, now: float) -> None:
        """Remove the stored arguments of refused calls. Their client may no longer wait for the reply."""
        refused, owner = {id for id, _ in refusals}, self._owner
        for batch in parse(pb.Submit, body).batches:
            with contextlib.suppress(BadMessageError):
                header = header_of(batch.header)
                for id, arguments in zip(batch.ids, batch.arguments, strict=False):
                    if header.has_files and id in refused:
                        owner.given.free_unless_held(header, arguments, owner.table.calls.get(id), now)

    def _new_jobs(
        self, header: Header, ids: list[str], arguments: list[bytes], size: int, now: float
    ) -> list[str]:
        """Return the ids that are new, as `_new_among` does. Raises KvsError if large arguments are lost."""
        new = self._new_among(header, ids, size, now)
        if header.has_files and new and not (header.key and self._owner.results.keys.is_taken(header)):
            by_id = dict(zip(ids, arguments, strict=True))
            self._check_stored(header, [by_id[id] for id in new])
        return new

    def _submit_with_inputs(self, header: Header, batch: pb.Batch, turn: bytes, now: float) -> Refusals:
        inputs = [each.ids for each in batch.inputs]
        self._ledger.recall_ids([id for ids in inputs for id in ids], now)
        if not any(each.aliases for each in batch.inputs):
            return self._owner.submit(header, batch.ids[:], batch.arguments[:], now, turn, inputs)
        refusals: Refusals = []
        for id, arguments, given in zip(batch.ids, batch.arguments, batch.inputs, strict=True):
            try:
                named = NamedInputs(self._ledger, given, now)
            except RaySchedError as error:
                refusals.append((id, error))
                continue
            refused = self._owner.submit(named.noted_in(header), [id], [arguments], now, turn, [named.ids])
            refusals += [(id, named.explained(reason)) for _, reason in refused]
        return refusals

    def _note_kept(self, header: Header, ids: list[str], new: list[str], kept: _Kept) -> None:
        owner = self._owner
        kept.ids += ids
        if header.has_futures and header.is_job:
            kept.with_inputs += filter(None, map(owner.table.calls.get, ids))
        if owner.mode.is_durable:
            self._ledger.unconfirmed.update(filter(None, map(owner.table.calls.get, new)))
        if header.key:
            # the id was known, so its idempotency key was not checked
            with contextlib.suppress(RaySchedError):
                holder = owner.results.keys.holder(header)
                kept.holder_id = holder.id if holder else ""
                if holder is not None:
                    kept.joined.update({id: holder.id for id in ids if id not in owner.table.calls})

    def _new_among(self, header: Header, ids: list[str], size: int, now: float) -> list[str]:
        """Return the ids that neither the table nor the disk has.

        Raises RaySchedError if their DAG does not exist, or the disk has no space for them.
        """
        owner = self._owner
        self._ledger.prepare(header, ids, now)
        new = [id for id in ids if id not in owner.table.calls]
        if new and header.is_delayed and header.is_dag and header.name not in owner.plans:
            raise NoSuchDagError(f"no DAG {header.name!r} exists: create it first")
        if new and owner.mode.is_durable and not (header.key and owner.results.keys.is_taken(header)):
            self._jobs.file.check_space(size)
        return new

    def _check_stored(self, header: Header, arguments: list[bytes]) -> None:
        """Raise KvsError if the store has lost a large argument of jobs meanwhile."""
        if not (header.is_job and self._owner.mode.is_durable):
            return
        for given in filter(None, [given_in(header, each) for each in arguments]):
            if not all(map(self._jobs.file.has_value, given.keys)):
                raise KvsError("the store has lost the large arguments of this job: enqueue it again")

    def _reply_after_commit(
        self, peer: Peer, refusals: Refusals, kept: _Kept, error: RaySchedError | None, now: float
    ) -> None:
        if error is not None:
            earlier, known = {id for id, _ in refusals}, self._owner.table.calls
            refusals += [(id, error) for id in kept.ids if id not in earlier and id not in known]
        self._reply(peer, Reply(self._reply_to(refusals, kept)))

    def _reply_to(self, refusals: Refusals, kept: _Kept) -> bytes:
        joined = cb.GenericResponse(joined=kept.joined).SerializeToString()
        if refusals:
            return self._refuse(refusals) + joined
        return accepted(kept.holder_id) + joined if kept.holder_id or joined else OK.body

    def on_cancellation(self, body: bytes, peer: Peer, now: float) -> None:
        """Cancel calls, and reply whether one was still waiting.

        For a job, the reply waits for the commit.
        """
        message = parse(pb.Cancellation, body)

        def on_done(reached: Reached) -> None:
            found = "" if reached else NONE_OPEN
            response = cb.GenericResponse(success=Reached.WAITING in reached, response_id=found)
            reply = Reply(response.SerializeToString())
            has_slices = self._work.now > now
            if self._owner.mode.is_durable and (self._owner.table.changed or has_slices):
                self._jobs.when_settled(
                    lambda error, now: self._reply(peer, refusal(error) if error else reply), self._work.now
                )
            else:
                self._reply(peer, reply)

        def on_error(error: Exception) -> None:
            if not isinstance(error, RaySchedError):  # a bug: it fails only this request
                log.error("a request failed", exc_info=error)
                self._counts["failed"] += 1
            self._reply(peer, refusal(error))

        self._work.start(self.cancelling.of_names(message.ids, message.scope), now, on_done, on_error)

    def on_credit(self, body: bytes, peer: Peer, now: float) -> AnyReply | None:
        credit = parse(pb.Credit, body)
        self._owner.credit(credit.id, credit.read, now)
        return self._accept_later(peer)

    def on_confirmation(self, body: bytes, peer: Peer, now: float) -> AnyReply:
        confirmation = parse(pb.Confirmation, body)
        self._check_caller(confirmation.caller, confirmation.reply_to)
        self._owner.results.futures.on_heard(confirmation.caller, now)
        self.maps.on_report(confirmation.caller, confirmation.maps, now)
        if (numbers := self.accepted.pop((peer[0], peer[1][0]), None)) is not None:
            self._reply((peer[0], [peer[1][0], ACCEPTED, b""], False), Reply(b"".join(numbers)))
        return pb.Confirmation(
            stream=self._owner.results.callers.confirm(confirmation, now)
        ).SerializeToString()

    def on_lookup(self, body: bytes, peer: Peer, now: float) -> AnyReply:
        lookup, owner, states = parse(pb.Lookup, body), self._owner, {}
        work: dict[str, cb.WorkDone] = {}
        if lookup.caller:
            self._check_caller(lookup.caller, lookup.reply_to)
        items: dict[str, int] = {}
        for name in lookup.names:
            if lookup.resumes and lookup.caller and (parts := owner.table.blocks.parts_of(name)):
                items.update({part.id: part.count for part in parts})
                for part in parts:
                    owner.results.watch(part, (lookup.caller, lookup.reply_to), part.id, now, resumes=True)
            elif (call := self._ledger.find(name, now)) is not None and not call.header.is_step:
                if not lookup.caller and is_stand_in(call):  # its program would keep the call's files
                    continue
                states[name] = SENT if owner.results.waits_for_store(call) else owner.dag_runs.phase_of(call)
                if lookup.depth:
                    owner.depths.require(owner.alone(call, name, now), lookup.depth)
                if lookup.lacks_arguments:
                    owner.stop_awaiting_arguments(call, now)
                if call.work is not None:
                    work[name] = call.work
                if lookup.caller:
                    call = owner.alone(call, name, now)
                    owner.results.watch(call, (lookup.caller, lookup.reply_to), name, now, lookup.resumes)
                    if call.has_ended and owner.results.is_watched(call):  # its copy waits for the store
                        states[name] = SENT
        if lookup.depth:  # the journal must have the new depths before the reply
            owner.release_due(now)
        return pb.CallStates(states=states, work=work, items=items).SerializeToString()

    def on_locate(self, body: bytes, peer: Peer, now: float) -> AnyReply:
        locate = parse(pb.Locate, body)
        return self._owner.inputs.locate(locate.id, locate.unreachable, now)

    def on_release(self, body: bytes, peer: Peer, now: float) -> AnyReply:
        self._owner.results.release_futures(parse(pb.Release, body), now)
        return OK.body

    # --- from Cloudburst programs ---

    def on_call(self, body: bytes, peer: Peer, now: float) -> AnyReply | None:
        return self._on_cloudburst(parse(cb.FunctionCall, body), body, "calls", peer, now)

    def on_dag_call(self, body: bytes, peer: Peer, now: float) -> AnyReply | None:
        return self._on_cloudburst(parse(cb.DagCall, body), body, "dag_calls", peer, now)

    def on_queued_call(self, body: bytes, now: float) -> None:
        """Accept a call from a push port. Such a port has no reply, so a refusal is stored as the result."""
        call = parse(cb.FunctionCall, body)
        try:
            self._submit_cloudburst(call, body, "queued_calls", b"", now)
        except RaySchedError as error:
            if 0 < len(call.response_key) <= self._max_name_bytes:
                self._owner.results.refuse(split(call)[0], failure(str(error), code_of(error)))
            raise

    def on_continuation(self, body: bytes, now: float) -> None:
        continuation = parse(cb.Continuation, body)
        check_texts(continuation, self._max_name_bytes)
        self._check_continuations(continuation)
        self._counts["continuations"] += 1
        self._owner.continue_dag(continuation, now)

    def _on_cloudburst(
        self, call: CloudburstCall, body: bytes, counter: str, peer: Peer, now: float
    ) -> AnyReply | None:
        response_id, made = self._submit_cloudburst(call, body, counter, peer[1][0], now)
        if made is not None and isinstance(made.state, Delayed) and made.header.to.address:
            self.delayed.append((made, peer, Reply(accepted(response_id))))
            return None
        return accepted(response_id)

    def _submit_cloudburst(
        self, call: CloudburstCall, body: bytes, counter: str, turn: bytes, now: float
    ) -> tuple[str, Call | None]:
        """Accept a call. Return the id for the reply, and the call. Raises RaySchedError."""
        owner, id = self._owner, self._owner.new_id()
        header, arguments = split(call, body)
        if self._primary:
            self._check_for_member(header)
        if not header.is_checked:
            self._check_header(header)
        self._counts[counter] += 1
        for _, error in owner.submit(header, [id], [arguments], now, turn):
            raise error
        made = owner.table.calls.get(id)
        if made is not None and isinstance(made.state, Ended) and made.state.kind == pb.Outcome.NOT_RUN:
            raise BadMessageError(made.state.error)  # its executor would misread the arguments
        return header.result_key or id, made

    # --- checks and replies ---

    def refer_to_primary(self, *request: object) -> NoReturn:
        """Refuse a request in a joined group, and name the primary. No Ingress forwards to another one."""
        raise NotPrimaryError(
            f"only the primary, {self._primary}, handles jobs, idempotency keys, locks, limits, schedules "
            "and apps: connect to it"
        )

    def _check_for_member(self, header: Header) -> None:
        """Raise NotPrimaryError if a call's options need the primary, or it runs a deployed function."""
        plan = self._owner.plans.get(header.name) if header.is_dag else None
        functions = plan.names if plan is not None else () if header.is_dag else (header.name,)
        if needs_primary(header) or any(name in self._owner.deployed_options for name in functions):
            self.refer_to_primary()

    def _check_header(self, header: Header) -> None:
        """Mark a header as checked. Raises BadMessageError for a wrong name, option or address."""
        fields = header.fields
        if not header.name and not header.is_dag:
            raise BadMessageError("the function name of a call must not be empty")
        if header.is_step or (header.is_continued and not header.is_dag):
            raise BadMessageError("a function call cannot have a step or a continuation")
        if header.is_of_map and header.is_kept:
            raise BadMessageError("a job, or a call with an idempotency key, cannot have a chunk_size")
        if len(header.raw) > self._max_name_bytes:  # no text is longer than its message
            check_texts(fields, self._max_name_bytes)
        check_options(fields.options)
        if header.caller or header.reply_to:
            self._check_caller(header.caller, header.reply_to)
        elif fields.response_address:
            check_response_address(fields.response_address)
        self._check_continuations(fields.continuation)
        header.is_checked = True

    def _check_caller(self, caller: str, reply_to: str) -> None:
        if not caller:
            raise BadMessageError("a request with `reply_to` needs a `caller`")
        check_names(self._max_name_bytes, caller)
        check_response_address(reply_to)

    def _check_continuations(self, continuation: cb.Continuation) -> None:
        """Check the reply addresses of continuations with the first call, because their port has no
        replies.
        """
        while continuation.ByteSize():
            call = continuation.call
            if call.response_address:
                check_response_address(call.response_address)
            continuation = call.continuation

    def _accept_later(self, peer: Peer) -> bytes | None:
        """Return the reply that accepts a request, or None if it is sent later.

        A client that numbers its requests gets one reply for many of them: see `send_acceptances`.
        """
        socket, envelope, _ = peer
        if len(envelope[1]) != len(ACCEPTED):
            return accepted("")
        self.accepted.setdefault((socket, envelope[0]), []).append(envelope[1])
        return None

    def _refuse(self, refusals: Refusals) -> bytes:
        """Return the reply to a request of which some calls are refused."""
        response = cb.GenericResponse(success=True)
        for id, error in refusals:
            reply = refusal(error)
            count_refusal(self._counts, reply)
            response.refused.add(response_id=id).MergeFromString(reply.body)
            response.reasons.append(reply.reason)
        return response.SerializeToString()
