"""Sends calls that have their headers and arguments.

The scheduler owns a call once it has accepted it. A client sends a call again only if it was not accepted, or
could not run because the group was restarted without its function.

If the connection has moved, a call without a reply may run at the earlier scheduler. It is sent again only if
it has never left this program, or if it is a job or has an idempotency key: one scheduler has all of these.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from ray_sched.basics.locks import new_lock
from ray_sched.client.calls.answer_stream import CONFIRM_S
from ray_sched.client.calls.channel import Channel
from ray_sched.client.calls.pending_block import PendingBlock
from ray_sched.client.calls.pending_call import ACCEPTED, SENT, PendingCall, Resend
from ray_sched.client.calls.renewal import Renewals
from ray_sched.client.future import Future
from ray_sched.client.transport.connection import MovedError
from ray_sched.client.transport.replies import response_in
from ray_sched.client.values import inputs
from ray_sched.client.values.arguments import NO_DEPENDENCIES
from ray_sched.client.values.large_arguments import LargeArguments
from ray_sched.core.backoff import with_jitter
from ray_sched.core.calls.call import header_of
from ray_sched.errors import (
    BadMessageError,
    NoSuchDagError,
    NoSuchLimitError,
    NotPrimaryError,
    NotRunningError,
    QueueFullError,
    RaySchedError,
    RefusedError,
    StoppingError,
    UnknownInputError,
)
from ray_sched.runtime.remote_errors import title
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.codec import RETRY_AFTER_MS, WANTS_REASON, parse

EARLY_S: Final = 0.05
"""The delay before a call is sent again that has reached the scheduler before its input."""
EARLY_REFUSALS: Final = 4
"""How often a call is sent again if its missing input is another client's.

After that, the call waits in the program, because the input may be in another group.
"""
MAX_CODE_RESENDS: Final = 10
"""An executor names one missing part at a time: the function, its source files, or a large variable."""


def may_have_run(call: PendingCall, error: cb.RemoteError) -> bool:
    """Return whether a call that has failed for lack of code may have run before, at least in part."""
    return error.is_final or header_of(call.header).is_continued


class Sender:
    """Sends calls, and handles their refusals. Thread-safe.

    `on_advice` gets a refused call, and has to send it in another form. For `pass_on` see `Router.pass_on`.
    """

    def __init__(
        self,
        channel: Channel,
        renewals: Renewals,
        large_arguments: LargeArguments,
        on_advice: Callable[[PendingCall, pb.Advice], None],
        pass_on: Callable[[PendingCall, RaySchedError | None], bool],
    ) -> None:
        self.is_left = False
        """True if the client has left this session for another one."""
        self.pass_on = pass_on
        self._on_advice = on_advice
        self._connection = channel.connection
        self._table = channel.table
        self.channel = channel
        self._renewals = renewals
        self.large_arguments = large_arguments
        self._offers: dict[PendingCall, int] = {}
        """The calls of `_hand_over` that have no reply, each with the `sends` of its latest request."""
        self._is_watching = new_lock()
        self._awaiting_code: dict[str, list[PendingCall]] = {}
        """The calls that wait for `_send_code`, by the name of the missing code."""
        self._code_lock = new_lock()

    def send(self, call: PendingCall) -> None:
        """Send a call, unless it was cancelled. Raises NotRunningError."""
        future = call.future
        table = self._table
        if future not in table.unfinished:
            return
        if self.is_left and call.state not in (SENT, ACCEPTED) and self.pass_on(call, None):
            return
        try:
            if call.dependencies is NO_DEPENDENCIES:
                self.large_arguments.prepare(call)
            elif not self._prepare_with_inputs(call):
                self._defer(call)
                return
        except BadMessageError as error:
            table.fail(call, RefusedError(f"call {future.what}: {error}"))
            return
        call.on_send(time.monotonic())
        if not call.mode.wants_result:
            self._hand_over(call)
            return
        table.sent[future.id] = call  # before the send, because the answer may come at once
        try:
            self.channel.batches.add(call, len(table.sent))
            self.channel.answers.on_sent(call.sent_at)
        except BaseException:
            table.sent.pop(future.id, None)
            raise

    def send_block(self, call: PendingCall) -> None:
        """Send a new block of a map at once. Raises NotRunningError."""
        if self.is_left:  # a map keeps the session in which it has begun
            self.send(call)
            return
        call.on_send(time.monotonic())
        self._table.sent[call.future.id] = call
        try:
            self.channel.batches.add_now(call)
        except BaseException:
            self._table.remove(call)
            raise
        self.channel.answers.on_sent(call.sent_at)

    def _prepare_with_inputs(self, call: PendingCall) -> bool:
        """Prepare the arguments of a call that may have futures. Return False if it has to wait for them."""
        if call.dependencies.futures and not inputs.split(call, self._table, self._connection.host):
            return False
        named = call.dependencies.inputs
        self.large_arguments.prepare(call)
        call.sent_inputs = named
        return True

    def _defer(self, call: PendingCall) -> None:
        """Let a call wait in the client until its futures are done."""
        call.apply("defer")
        fail = partial(self._table.fail, call)
        inputs.when_done(call.dependencies, call.future.what, partial(self._resolve, call), fail)

    def _resolve(self, call: PendingCall) -> None:
        """Send a call whose futures are done, with those results that the scheduler may not have."""
        inputs.resolve(call)
        self.send(call)

    def _hand_over(self, call: PendingCall) -> None:
        """Leave a call to the scheduler. Raises NotRunningError.

        The call's future gets the id under which the result can be found. That is the id of an earlier call
        if both have the same idempotency key.
        """
        sends = call.sends

        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            if self._offers.get(call) != sends:
                return
            del self._offers[call]
            if isinstance(reply, MovedError):
                self._on_moved(call, reply)
                return
            try:
                id = response_in(reply, f"call {call.future.what}").response_id or call.future.id
            except RaySchedError as error:
                self.large_arguments.on_refused(call, reply)
                if not self._mend(call, error):
                    self._table.fail(call, error)
            else:
                self._table.end(call, id.encode())

        if call.dependencies.inputs:  # they may still be in a batch, which this call must not overtake
            self.channel.batches.send()
        self._offers[call] = sends
        try:
            self.channel.batches.send_alone(call, on_reply)
        except BaseException:
            self._offers.pop(call, None)
            raise
        self._watch_offers()

    def _watch_offers(self) -> None:
        """While jobs await their replies, contact the scheduler periodically to detect its restart."""

        def on_timer() -> None:
            self._is_watching.release()
            if self._offers:
                self.channel.answers.confirm()
                self._watch_offers()

        if self._is_watching.acquire(blocking=False):
            self._connection.call_later(CONFIRM_S, on_timer)

    def offer_again(self) -> None:
        """Send the jobs without a reply again, after a possible restart. The scheduler ignores known ids."""
        for call in [*self._offers]:
            if call.options.detached:
                self.send_again(call)

    # --- sending again ---

    def on_refused(self, call: PendingCall, reply: list[bytes] | RaySchedError) -> None:
        """Handle a refusal or a missing reply: send the call again, or fail it."""
        if self._table.sent.get(call.future.id) is not call:
            return
        if isinstance(call, PendingBlock):
            for item in call.all_but({}):
                self.on_refused(item, reply)
            return
        if isinstance(reply, MovedError):
            self._on_moved(call, reply)
            return
        try:
            response_in(reply, f"call {call.future.what}")
        except RaySchedError as error:
            self.large_arguments.on_refused(call, reply)
            if isinstance(error, QueueFullError) and call.mode.retries_if_full:
                self.send_later(call, with_jitter(RETRY_AFTER_MS / 1000, random.random()))
                return
            is_renewed = isinstance(error, NoSuchDagError) and self.renew(
                call, partial(self.send_later, call, 0.0)
            )
            if not is_renewed and not self._mend(call, error):
                self._table.fail(call, error)

    def _on_moved(self, call: PendingCall, moved: MovedError) -> None:
        is_deduplicated = moved.is_same_scheduler or call.options.detached or call.options.key is not None
        # An earlier copy of the call may have been sent, or an answer may have shown its acceptance.
        may_run = moved.was_sent or call.is_accepted or Resend.MOVED in call.resends
        if may_run and not is_deduplicated:
            self.fail_as_lost(call)
            return
        if self.channel.reply_to:
            call.change_header(reply_to=self.channel.reply_to)  # another relay has another address
        if may_run:
            call.resends += (Resend.MOVED,)
        if may_run or not (self.is_left and self.pass_on(call, None)):
            self.send_again(call)

    def fail_as_lost(self, call: PendingCall) -> None:
        """End a call that a lost scheduler may have."""
        for each in call.all_but({}) if isinstance(call, PendingBlock) else [call]:
            reason = "its scheduler failed before it sent the result, so the call may have run"
            self._table.fail(each, NotRunningError(f"call {each.future.what}: {reason}"))

    def _mend(self, call: PendingCall, error: RaySchedError) -> bool:
        """Send a refused call again with the limit or the inputs that the scheduler lacks, if possible."""
        if isinstance(error, NoSuchLimitError):
            return self._renew_limit(call)
        if isinstance(error, (NotPrimaryError, StoppingError)):
            return self.pass_on(call, error)
        if not isinstance(error, UnknownInputError):
            return False
        if not error.advice:
            return self._mend_inputs(call)
        try:
            self._on_advice(call, parse(pb.Advice, error.advice))
        except Exception as failure:
            self._table.fail(call, failure)
        return True

    def _mend_inputs(self, call: PendingCall) -> bool:
        needs = call.dependencies
        futures = (needs.futures | needs.stand_ins).values()
        may_come = any(inputs.is_of_other_client(each, self._table) for each in futures)
        if any(self._comes_after(each, call) for each in futures):
            self._connection.call_later(EARLY_S, partial(self.send_again, call))
        elif may_come and call.resends.count(Resend.EARLY) < EARLY_REFUSALS:
            call.resends += (Resend.EARLY,)
            self._connection.call_later(EARLY_S, partial(self.send_again, call))
        elif futures:
            needs.refusals += 1
            needs.must_wait = True
            self.send_later(call, 0.0)
        else:
            return False
        return True

    def _comes_after(self, future: Future[Any], call: PendingCall) -> bool:
        """Return whether the scheduler may receive an input's call (`future`) later than `call`."""
        source = self._table.sent.get(future.id)
        return source is not None and (not source.is_accepted or source.sent_at > call.sent_at)

    def repeat_with_own_inputs(self, call: PendingCall) -> bool:
        """Repeat a call that has failed with an input for which it had a stand-in. Return whether it is.

        A stand-in fails when the first call with the idempotency key fails. The real input then runs itself,
        and may succeed.
        """
        needs = call.dependencies
        sources = filter(None, map(self._table.unfinished.get, needs.futures.values()))
        if not needs.stand_ins and not any(Resend.NOT_RUN in each.resends for each in sources):
            return False
        self.repeat(call)
        return True

    def repeat(self, call: PendingCall) -> None:
        """Make a call again that has not run, when its inputs have succeeded."""
        call.resends += (Resend.NOT_RUN,)
        call.dependencies.must_wait = True
        self.send_later(call, 0.0, is_new=True)

    def send_again(self, call: PendingCall, *, may_batch: bool = False) -> None:
        """Send a call again now. `may_batch` is for a call that the scheduler surely does not have.

        This is safe: the scheduler accepts an id or an idempotency key only once.
        """
        try:
            self.send(call)
            if not may_batch:
                self.channel.batches.send()  # before any confirmation, after which it would forget the id
        except RaySchedError as error:
            self._table.fail(call, error)

    def send_later(self, call: PendingCall, delay_s: float, *, is_new: bool = False) -> None:
        """Send a call again. If it `is_new`, the scheduler has ended it before, and it needs another id."""
        future = call.future
        self._table.withdraw(call, "back off")
        call.joined = ""
        if is_new:
            first, _, count = future.id.partition(".")
            id = f"{first}.{int(count or 0) + 1}"
            future.key = id if future.key == future.id else future.key
            future.id = id
            call.change_header(repetition=call.resends.count(Resend.FAILED))
        self._connection.call_later(delay_s, partial(self.send_again, call, may_batch=True))

    def renew(self, call: PendingCall, then: Callable[[], None]) -> bool:
        """Register the call's function or DAG again. After that, `then` has to send or end the call.

        Return False if that is impossible.
        """
        register = call.register
        if register is None and call.is_own:
            register = self._renewals.by_name.get(header_of(call.header).name)
        if register is None or Resend.REGISTERED in call.resends:
            return False
        call.resends += (Resend.REGISTERED,)
        if call.dependencies.futures:  # they may be renewed, too, and get other ids
            call.dependencies.must_wait = True
        self._renewals.begin(call.sent_at)
        self._table.withdraw(call, "back off")

        def renew() -> None:
            try:
                register()
            except Exception as error:  # for example, the function refers to what cannot be pickled by now
                self._table.fail(call, error)
            else:
                then()

        # The registration blocks, and this thread has to receive its replies.
        threading.Thread(target=renew, name="renew", daemon=True).start()
        return True

    def resend_code(self, call: PendingCall, error: cb.RemoteError) -> bool:
        """Send the code that an executor lacks, and then the call. Return whether the call is sent.

        If the call may have run in part, only the code is sent, for later calls.
        """
        header = header_of(call.header)
        messages = self._renewals.code.messages(error.missing_code, header.name)
        awaits_input = not header.is_dag and not all(
            map(Future.has_ended, call.dependencies.futures.values())
        )
        has_run = may_have_run(call, error) and not awaits_input
        is_repeated = (
            bool(messages) and not has_run and call.resends.count(Resend.CODE_RESENT) < MAX_CODE_RESENDS
        )
        if is_repeated:
            call.resends += (Resend.CODE_RESENT,)
            if call.dependencies.futures:  # they may be repeated, too, and get other ids
                call.dependencies.must_wait = True
            self._table.withdraw(call, "back off")
        with self._code_lock:
            is_first = error.missing_code not in self._awaiting_code
            self._awaiting_code.setdefault(error.missing_code, []).extend([call] * is_repeated)
        if is_first:
            inputs.in_new_thread(
                partial(self._send_code, error.missing_code, messages, call.timeout_s), "code"
            )
        return is_repeated

    def _send_code(self, missing: str, messages: list[cb.Function], timeout_s: float) -> None:
        failure = None
        try:
            for message in messages:
                what = f"resend function {title(message.name)!r}"
                parts = [message.SerializeToString(), WANTS_REASON]
                response_in(self._connection.request(ports.FUNCTION_CREATE, parts, what, timeout_s), what)
        except RaySchedError as error:
            failure = error
        with self._code_lock:
            calls = self._awaiting_code.pop(missing)
        for call in calls:
            if failure is None or self.is_left:
                self.send_later(call, 0.0, is_new=True)
            else:
                self._table.fail(call, failure)

    def _renew_limit(self, call: PendingCall) -> bool:
        """Create a limit of this client again for a group that was restarted, and then send the call."""
        message = self._renewals.limits.get(call.options.limit or "")
        if message is None or Resend.LIMIT_CREATED in call.resends:
            return False
        call.resends += (Resend.LIMIT_CREATED,)
        self.channel.set_limit(message)
        self.send_again(call)
        return True
