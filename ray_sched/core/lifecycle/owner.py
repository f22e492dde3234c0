"""The entry point for all events of calls. The Ingress owns a call until nobody needs its result.

Events come in as methods. They change the table, and add to `effects`. The caller writes `table.records` to
the journal as one record, and only then carries out the effects and sends its replies.

A *step* is the call of one function of a DAG. A *row* is a job's record in SQLite.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Final

from ray_sched.config import Config
from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call, CallerId, Header
from ray_sched.core.calls.notices import StepEnded, ToAdmit, ToDelay, ToPlace, Unsendable
from ray_sched.core.calls.process_links import ProcessLink
from ray_sched.core.calls.sessions import ExecutorSession
from ray_sched.core.calls.states import NeedsArguments, Queued
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.lifecycle.acceptance import Acceptance
from ray_sched.core.lifecycle.admission import Admission, Refusals
from ray_sched.core.lifecycle.attempts import Attempts
from ray_sched.core.lifecycle.mode import GroupMode
from ray_sched.core.lifecycle.options import with_release
from ray_sched.core.lifecycle.recovery import Recovery
from ray_sched.core.lifecycle.reports import RunReports
from ray_sched.core.lifecycle.shutdown import Shutdown
from ray_sched.core.limits.limits import Start
from ray_sched.core.scheduling.blocks import may_be_one_record
from ray_sched.core.scheduling.dispatcher import Dispatcher
from ray_sched.core.scheduling.policies import Rng
from ray_sched.core.scheduling.policies.guard import GuardedPolicy
from ray_sched.core.slices import Work, finish
from ray_sched.errors import BadMessageError, NoSuchDagError
from ray_sched.wire import blocks
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal


class CallOwner(CallData):
    """Adds the dispatcher and the parts of this folder to `CallData`, and passes their notices on.

    `nonce` is a random number of 63 bits for each process. `unix_offset_s` is the Unix time minus the
    monotonic time. All other times are monotonic. `shelved_s` is given if a `Ledger` follows the table: it
    takes over the jobs that are delayed for longer.
    """

    def __init__(
        self,
        config: Config,
        executors: ExecutorTable,
        policy: GuardedPolicy,
        rng: Rng,
        nonce: int,
        unix_offset_s: float,
        shelved_s: float = math.inf,
    ) -> None:
        super().__init__(config, executors, nonce, unix_offset_s, shelved_s)
        self._rng = rng
        self._nonce = nonce
        self._has_more = False
        self.deployed_options: Mapping[str, bytes] = {}
        """The serialized `CallOptions` of each deployed function: see `Update.options`."""
        self.policy = policy
        self.dispatcher = dispatcher = Dispatcher(config, self, executors, policy, rng)
        self.known = dispatcher.functions.known
        self.results.keys.may_be_newer = self.known.may_be_newer
        self.sender = dispatcher.sender
        self.handover = dispatcher.handover
        self.mode = mode = GroupMode(config, self, executors, self.known)
        self.attempts = Attempts(self, dispatcher, mode, rng)
        self.shutdown = Shutdown(self, dispatcher.waiting, mode, self.attempts)
        self._admission = Admission(config, self, dispatcher, mode, self.attempts)
        self._acceptance = Acceptance(config, self, dispatcher, mode, self._admission)
        self._reports = RunReports(self, dispatcher, executors, self.attempts)
        self._with_capacity = executors.with_capacity
        self.pending: Final = *self._admission.pending, self.blobs.written, self.notices, executors.ahead
        """While all of these are empty and no call waits, there is nothing to decide."""

    def _pass_on(self, now: float, *, may_send: bool = False) -> None:
        """Deliver each notice (`core/calls/notices.py`). Every method that may cause one ends with this.

        With `may_send`, the steps of a DAG may skip the queue, as a single new call does.
        """
        if self.blobs.written:
            self.attempts.end_writes(now)
        while self.notices:
            match self.notices.popleft():
                case StepEnded(step):
                    self.attempts.on_step_ended(step, now)
                case ToPlace(call, first, has_begun) if isinstance(call.state, Queued):
                    self._admission.place(call, now, first=first, has_begun=has_begun)
                case ToAdmit(step) if isinstance(step.state, Queued):
                    self._admission.admit(step, now, may_send=may_send and self._has_no_rival(step))
                case ToDelay(call, until, cause) if isinstance(call.state, Queued):
                    self.delays.delay(call, until, now, cause)
                case Unsendable(call, error) if isinstance(call.state, Queued):
                    self.attempts.on_unsendable(call, error, now)

    def _has_no_rival(self, step: Call) -> bool:
        """Return whether a step's DAG call is the only one, and each of its new branches finds an executor.

        Other steps are queued, so that they count for the fair shares, and can share messages.
        """
        free = self._with_capacity[step.header.kind].available.items
        return len(self.dag_runs.by_name) == 1 and len(self.notices) < len(free) and not step.inputs

    def _passing_on(self, work: Work[None], now: float) -> Work[None]:
        for cost in work:
            self._pass_on(now)
            yield cost

    def alone(self, call: Call, name: str, now: float) -> Call:
        """Return `call`, or if it is a pending block of a map, split off and return its item `name`."""
        return (
            call if call.count == 1 or call.has_ended else self.dispatcher.splitter.take_item(call, name, now)
        )

    def new_id(self) -> str:
        """Return a random UUID (version 4).

        It also depends on the process, because `policy.seed` makes the random numbers repeat after a restart.
        """
        digits = (self._rng.getrandbits(128) ^ (self._nonce << 64)).to_bytes(16, "big").hex()
        return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-a{digits[17:20]}-{digits[20:]}"

    # --- from clients ---

    def submit(
        self,
        header: Header,
        ids: list[str],
        arguments: list[bytes],
        now: float,
        turn: CallerId = b"",
        inputs: Sequence[Sequence[str]] = (),
    ) -> Refusals:
        """Accept calls with different ids, and send those that need not wait.

        Calls that are in the table are not accepted again. `inputs` is empty, or has for each call the ids of
        the calls whose results it needs.
        """
        if self.deployed_options or header.target.releases:
            header = with_release(header, self.deployed_options, self.known.releases)
        if header.is_dag and self.plans.generations:
            header = self.plans.bound(header)
        if not header.is_of_map:
            return self._submit(header, ids, arguments, now, turn, inputs)
        refusals: Refusals = []
        for id, own, needed in zip(ids, arguments, inputs or [()] * len(ids), strict=True):
            if blocks.is_block(own):
                refusals += self._submit_block(header, id, own, now, turn)
            elif self.find(id) is None:
                refusals += self._submit(header, [id], [own], now, turn, [needed] if needed else ())
        return refusals

    def _submit_block(self, header: Header, root: str, block: bytes, now: float, turn: CallerId) -> Refusals:
        """Accept all items of a block or none, because a client takes one item's answer to mean all."""
        try:
            items = blocks.items_in(block)
        except BadMessageError as error:
            return [(root, error)]
        if not 1 < len(items) <= blocks.MAX_ITEMS or blocks.is_nested(block, items):
            return [(root, BadMessageError(f"a block needs 2 to {blocks.MAX_ITEMS} items, and no nesting"))]
        if root in self.table.blocks:
            return []
        validation = self._acceptance.validation
        if (fitting := validation.fitting(header, items, now, is_held=True)) < len(items):
            return [(root, validation.full_error(header, fitting))]
        first = blocks.item_id(root, 0)
        if may_be_one_record(header):
            refusals = self._submit(header, [first], [block], now, turn, ())
        else:
            refusals = self._submit(header, blocks.ids_from(first, len(items)), items, now, turn, ())
        return [(root, error) for _, error in refusals[:1]]

    def _submit(
        self, header: Header, ids: list[str], arguments: list[bytes], now: float, turn: CallerId,
        inputs: Sequence[Sequence[str]],
    ) -> Refusals:  # fmt: skip
        while True:
            refusals = self._acceptance.submit(header, ids, arguments, now, turn, inputs)
            self._pass_on(now, may_send=True)
            if inputs:  # later calls of this message may need them, and decide where they should run
                return refusals
            if self.dispatcher.waiting.count:
                self.send_waiting(now)
            if not (header.max_waiting and 0 < len(refusals) < len(ids)):
                return refusals
            # Calls that were sent at once do not wait, so further ones may fit now.
            by_id = dict(zip(ids, arguments, strict=True))
            ids = [id for id, _ in refusals]
            arguments = [by_id[id] for id in ids]

    def replace_arguments(self, header: Header, id: str, arguments: bytes, now: float) -> None:
        """Give a call arguments that need no files of its program. Raises BadMessageError.

        If the call does not need the arguments, they are parsed with this `header`, and freed.
        """
        self._acceptance.replace_arguments(header, id, arguments, now)
        self._pass_on(now)

    def stop_awaiting_arguments(self, call: Call, now: float) -> None:
        """Fail a call that waits for its large arguments, or whose step does: they will not come."""
        for each in self.dag_runs.steps_of(call) or [call]:
            if isinstance(each.state, NeedsArguments):
                self.attempts.fail_without_arguments(each, now)
                self._pass_on(now)

    def cancel_record(self, call: Call, scope: pb.Cancellation.Scope, now: float) -> bool:
        """Cancel a call, or all items of a block. Returns whether it was waiting."""
        was_waiting = self.attempts.cancel(call, scope, now)
        self._pass_on(now)
        return was_waiting

    def credit(self, id: str, read: int, now: float) -> None:
        """Note that the caller of a generator has read `read` items."""
        if (call := self.table.calls.get(id)) is None:
            return
        self.table.drop_items(call, read, now)
        self.blobs.remove_items(call, read)
        if (session := self.sessions.of(call)) is not None:
            self.sessions.send_credit(session, call.run, read)

    def apply_pauses(self, now: float) -> Work[None]:
        """Hold the accepted calls that are paused now, and recall those that executors have.

        A recall is complete when `sessions.has_open_recalls` is False. Items of maps are not recalled.
        """
        for session in self.sessions.by_address.values():
            single = {run: call for run, call in session.calls.items() if not call.header.is_of_map}
            self.sessions.recall(
                session, [run for run, call in single.items() if self._admission.gate.holding(call)]
            )
        return self._passing_on(self._admission.pause_waiting(now), now)

    # --- from executors ---

    def on_status(self, address: Address, status: internal.ThreadStatus, now: float) -> None:
        """Process a status of a native executor. `ExecutorTable` must get it first."""
        self.dispatcher.targets.learn_stateless(status.functions, status.stateless)
        self._reports.on_status(address, status, now)
        self._pass_on(now, may_send=True)
        if status.blobs or status.kept:  # only now does the table have the blobs of steps that have ended
            self.blobs.on_listed(address[0], status.blobs, status.kept, now)
            self._pass_on(now)

    def on_process_status(self, session: ExecutorSession, status: internal.ThreadStatus, now: float) -> None:
        """Process a status of a program's process on a native executor."""
        self._reports.on_process_status(session, status, now)
        self._pass_on(now, may_send=True)

    def on_runs(
        self, session: ExecutorSession, link: ProcessLink, executor: Executor, status: internal.ThreadStatus,
        now: float,
    ) -> None:  # fmt: skip
        """Process a status whose state is known, and so has news only about runs."""
        self._reports.on_runs(session, link, executor, status, now)
        self._pass_on(now, may_send=True)

    def continue_dag(self, continuation: cb.Continuation, now: float) -> None:
        """Queue the continuation of a DAG that has ended on a Cloudburst executor.

        Raises BadMessageError.
        """
        self._acceptance.continue_dag(continuation, self.new_id, now)
        self._pass_on(now)

    def on_stored(self, keys: Iterable[str], now: float) -> None:
        """End the delay of the calls that wait for these store keys: see `Effects.watches`."""
        for call in self.awaited.on_stored(keys):
            self.delays.delay(call, now, now)

    # --- from the ledger of jobs ---

    def admit(self, call: Call, now: float) -> None:
        """Let a new job wait for its inputs, lock, limit and executor. See `Admission.admit`."""
        if (header := self.plans.bound(call.header)) is not call.header:
            self.table.rewrite(call, header, call.arguments, now)
        try:
            self.plans.check_not_deleted(header)
        except NoSuchDagError as error:
            self.attempts.on_unsendable(call, error, now)
        else:
            self._admission.admit(call, now)
        self._pass_on(now)

    def interrupt(self, call: Call, kind: int, error: str, answer: bytes, now: float) -> None:
        """End a pending call's attempt with an error. See `Attempts.interrupt`."""
        self.attempts.interrupt(call, kind, error, answer, now)
        self._pass_on(now)

    def take_back(self, call: Call, until: float, now: float) -> None:
        """Delay a call whose run was never sent. See `Attempts.take_back`."""
        self.attempts.take_back(call, until, now)
        self._pass_on(now)

    # --- time ---

    def due_at(self) -> float:
        """Return when `decide` has something to do, even if no event comes."""
        if self._has_more:
            return -math.inf
        due_at = self._admission.due_at if any(self._admission.pending) else math.inf
        return min(due_at, self.dispatcher.due_at()) if self.dispatcher.waiting.count else due_at

    def decide(self, now: float) -> None:
        """Admit some of the held calls that may continue, and send the calls that executors can take."""
        self._has_more = False
        if self.dispatcher.waiting.count or any(self.pending):
            self.release_due(now)
            self._has_more = self.send_waiting(now)

    def release_due(self, now: float) -> None:
        """Admit some of the held calls that no longer have to wait. See `Admission.release_due`."""
        if any(self._admission.pending) and self._admission.due_at <= now:
            self._admission.release_due(now)
            self._pass_on(now)

    def send_waiting(self, now: float) -> bool:
        """Send waiting calls to the executors that have capacity. Return whether there may be more."""
        if self.mode.queue_sweeps:
            return False
        has_more = self.dispatcher.send_waiting(now) or bool(self.notices)
        self._pass_on(now)
        return has_more

    def tick(self, now: float) -> None:
        """Do what is due at each heartbeat."""
        self.stats.update()
        self.mode.note_slow_calls(now)
        self._reports.tick(now)
        self._pass_on(now)
        dispatcher = self.dispatcher
        dispatcher.tick(now)
        for call, error in chain(
            dispatcher.shortage.take_expired(now), dispatcher.oversized.take_expired(now)
        ):
            self.attempts.on_unsendable(call, error, now)
            self._pass_on(now)
        self.delays.drop_outdated()
        self.results.expire(now)
        self.pacing.tick(now)
        self._admission.watch_store(now)
        self._pass_on(now)

    # --- the start and the end ---

    def restore(self, now: float) -> Work[None]:
        """Go on with the calls that `table` has from an earlier process, once the DAGs are known.

        No event of calls may happen before the end of this work.
        """
        return self._passing_on(Recovery(self, self._admission, self.dispatcher).restore(now), now)

    def restore_rules(self, starts: Iterable[Start], now: float) -> None:
        """Restore the locks and limits.

        This is the last step of a restart, when the table has all pending calls.
        """
        self.rules.restore(
            self.table.calls.values(),
            starts,
            lambda call: self.delays.first_attempt_at(call.header, call.came_at),
            now,
        )
        if self.mode.is_durable:
            self.rules.limits.wait_one_window(now)

    def drain(self, left_s: float, now: float, *, has_other_members: bool = False) -> Work[None]:
        """Begin or continue the drain. `left_s` is the rest of the grace period."""
        return self._passing_on(self.shutdown.drain(left_s, now, has_other_members=has_other_members), now)

    def stop(self, now: float, *, has_other_members: bool = False) -> None:
        """Drain, and then end the remaining calls. See `Shutdown.end_calls`."""
        finish(self.drain(0.0, now, has_other_members=has_other_members))
        finish(self._passing_on(self.shutdown.end_calls(now), now))
