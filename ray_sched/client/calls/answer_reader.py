"""Handles the scheduler's answers (results, errors and progress of calls), and completes the futures."""

from __future__ import annotations

import concurrent.futures
import random
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from ray_sched.client.calls.pending_block import Answer, block_with, call_of
from ray_sched.client.calls.pending_call import PendingCall, Resend, SentArguments
from ray_sched.client.calls.printed_lines import PrintedLines, show_notice
from ray_sched.client.calls.sender import Sender, may_have_run
from ray_sched.client.future import LargeResult
from ray_sched.client.peers.contact import Contact
from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.replies import response_in
from ray_sched.client.values.large_results import LargeResults
from ray_sched.core.backoff import Backoff, retry_delay_s
from ray_sched.core.calls.destination import ONCE, RESULTS
from ray_sched.core.values.idempotency_keys import names_input
from ray_sched.errors import (
    BadMessageError,
    ExecutionError,
    FunctionNotFoundError,
    KvsError,
    RaySchedError,
    RefusedError,
    Retry,
    StoppingError,
    TimedOutError,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Lattice
from ray_sched.kvs.objects import payload_of
from ray_sched.runtime.remote_errors import error_of
from ray_sched.serialization.values import error_in, may_be_error
from ray_sched.wire import answer_forms, blocks
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.answer_forms import stored_key
from ray_sched.wire.codec import parse
from ray_sched.wire.message_types import ANSWERS

STORE_WAIT_S: Final = 1.0
"""The embedded store answers when there is a result, or after this time."""
POLLS: Final = Backoff(0.0005, 0.02, factor=1.5)
"""Anna answers at once, so the store is asked again at these intervals."""
_ANSWERS: Final = ANSWERS.decode()
_ORDERS: Final = answer_forms.KEEP, answer_forms.RESEND, answer_forms.FREE


class StoredResults:
    """Results that a client reads from the key-value store.

    Kept results are there after they have left the scheduler's table. And Cloudburst executors, or any
    executors behind a Cloudburst scheduler, store a result without sending an answer.
    """

    def __init__(self, connection: Connection, kvs: KvsClient) -> None:
        self._connection = connection
        self._kvs = kvs

    def read(self, key: str) -> Lattice:
        """Return the result at a store key. Raises KvsError, TimedOutError."""
        lattice = self._kvs.get(key)
        if lattice is None:
            raise KvsError(f"the result at the store key {key!r} has expired or was deleted")
        return lattice

    def kept(self, name: str) -> Lattice | None:
        """Return the kept result of a call by its id or idempotency key. Raises KvsError, TimedOutError."""
        places = [RESULTS + name, ONCE + name, name]
        found = self._kvs.get_many(places)
        lattice = next((found[place] for place in places if found[place] is not None), None)
        link = stored_key(lattice.value) if isinstance(lattice, LWW) else ""
        return self._kvs.get(link) if link else lattice

    def wait_for(
        self,
        key: str,
        is_wanted: Callable[[], bool],
        deliver: Callable[[Lattice | KvsError], None],
        interval_s: float = POLLS.first_s,
    ) -> None:
        """Deliver the value of a store key as soon as it has one, for as long as it is wanted."""
        sent_at = time.monotonic()

        def on_read(read: concurrent.futures.Future[Lattice | None]) -> None:
            result = None if read.exception() else read.result()
            if result is not None:
                deliver(result)
            elif read.exception() is None and time.monotonic() - sent_at >= POLLS.longest_s:
                self.wait_for(key, is_wanted, deliver)  # our store, which has waited itself
            else:
                again = partial(self.wait_for, key, is_wanted, deliver, POLLS.next_s(interval_s))
                self._connection.call_later(interval_s, again)

        try:
            if is_wanted():
                self._kvs.get_future(key, STORE_WAIT_S).add_done_callback(on_read)
        except KvsError as error:  # its client is closed or overloaded
            deliver(error)


class AnswerReader:
    """Handles the answers for a client's calls. Thread-safe."""

    def __init__(self, contact: Contact, sender: Sender) -> None:
        self.sender = sender
        self.stored = StoredResults(contact.connection, contact.kvs)
        self.large_results = LargeResults(contact, sender.channel)
        self._connection = contact.connection
        self._table = sender.channel.table
        self._channel = sender.channel

    def on_message(self, kind: str, body: bytes) -> None:
        if kind != _ANSWERS:
            return
        answers = parse(pb.Answers, body)
        progress = deque(answers.progress[:])
        results = deque(zip(answers.ids[:], answers.values[:], strict=True))
        if not self._channel.answers.take(answers, len(body)):
            return
        try:  # no call may come before it: Ctrl-C would lose the answers, which now count as received
            self._on_answers(progress, results)
        except BaseException:  # Ctrl-C, or a callback's SystemExit. The scheduler does not send them again.
            self._connection.call_later(0.0, partial(self._go_on, progress, results))
            raise

    def _go_on(self, progress: deque[pb.CallProgress], results: deque[tuple[str, bytes]]) -> None:
        """Handle the remaining answers of a message, after an exception such as Ctrl-C."""
        try:
            self._on_answers(progress, results)
        except BaseException:
            if progress or results:
                self._connection.call_later(0.0, partial(self._go_on, progress, results))
            raise

    def _on_answers(self, progress: deque[pb.CallProgress], results: deque[tuple[str, bytes]]) -> None:
        table = self._table
        while progress:
            each = progress.popleft()
            if (call := call_of(each.id, table)) is not None:
                try:
                    _on_progress(call, each.progress)
                except Exception as error:
                    table.fail(call, error)
            elif each.progress.HasField("file"):  # its stream was closed
                self.large_results.release(each.id)
        while results:
            id, answer = results[0]
            if (call := table.sent.get(id)) is None or answer.startswith(blocks.PREFIX):
                of_items = self._on_answer_without_call(id, answer)
                results.popleft()
                results.extendleft(reversed(of_items))
                continue
            try:
                if call.cancel_buffer is None and answer_forms.is_result(answer) and not may_be_error(answer):
                    table.finish(call, answer)
                else:
                    self._on_answer(call, answer)
            except Exception as error:
                table.fail(call, error)
            except BaseException:
                if not call.future.has_ended():  # it may have been removed already
                    table.sent[id] = call
                    if call.is_own:
                        table.unfinished[call.future] = call
                raise
            results.popleft()
        self._channel.answers.on_taken()

    def _on_answer_without_call(self, id: str, answer: bytes) -> list[Answer]:
        """Handle an answer for a block, or for a call that has ended.

        Returns the answers of the items that are calls of their own.
        """
        if (found := block_with(id, self._table)) is not None:
            block, position = found
            if block.outcomes[position] is None or blocks.is_block(answer):
                return block.take(position, answer)
        if answer_forms.is_blob(answer):
            self.large_results.release(id)
        elif answer in _ORDERS:
            self._on_order(id, None, answer)
        return []

    def _on_answer(self, call: PendingCall, answer: bytes) -> None:
        call.apply("report")
        if answer_forms.is_result(answer):
            self.deliver(call, answer)
        elif answer_forms.is_blob(answer):
            id = call.future.id
            self.sender.large_arguments.hold(call)
            self.deliver(call, self.large_results.add(id, answer_forms.blob_in(answer)))
        elif answer in _ORDERS:
            self._on_order(call.future.id, call, answer)
        elif (place := answer_forms.at_key(answer)).is_there:
            if place.key.startswith(ONCE):
                call.future.source_id = place.key.removeprefix(ONCE)
            self._table.finish(call, partial(self.stored.read, place.key))
        else:
            self.wait_for_key(call, place.key)

    def _on_order(self, id: str, call: PendingCall | None, order: bytes) -> None:
        """Carry out the scheduler's request to move or free a call's large arguments.

        `call` is None if the call is no longer pending in this client.
        """
        arguments = self.sender.large_arguments
        large = arguments.held.get(id) or (call.large if call else None)
        if order == answer_forms.FREE:
            arguments.free(id, call)
        elif large is not None and not arguments.is_bound_to_store(large):
            on_refused = partial(self._on_not_replaced, large, call, self._channel.answers.id)
            arguments.replace_soon(large, on_refused, to_store=order == answer_forms.KEEP)
        else:
            self._channel.report_lost_arguments(id)

    def _on_not_replaced(
        self, large: SentArguments, call: PendingCall | None, stream: int, reply: list[bytes] | RaySchedError
    ) -> None:
        if isinstance(reply, TimedOutError) and stream != self._channel.answers.id:
            return  # the restarted scheduler asks again if it needs the arguments
        try:
            response_in(reply, f"call {large.what}")
        except RaySchedError as error:
            if call is not None:
                self._table.fail(call, error)
            self._channel.report_lost_arguments(large.id)

    def wait_for_key(self, call: PendingCall, key: str) -> None:
        """End a call when the store has a value at this store key."""
        id = call.future.id

        def is_wanted() -> bool:
            return self._table.sent.get(id) is call

        def on_read(result: Lattice | RaySchedError) -> None:
            if not is_wanted():
                return
            if isinstance(result, RaySchedError):
                self._table.fail(call, result)
                return
            try:
                self.deliver(call, result)
            except Exception as error:
                self._table.fail(call, error)

        self.stored.wait_for(key, is_wanted, on_read)

    def deliver(self, call: PendingCall, result: bytes | Lattice | LargeResult) -> None:
        """End a call with a result, unless the result is an error after which the call is made again."""
        if (buffer := call.cancel_buffer) is not None:
            buffer.append(result)
        elif not isinstance(result, LargeResult):
            if not self._try_retry(call, result):
                self._table.finish(call, result)
        elif call.future.has_callbacks:
            self.large_results.run_callbacks(partial(self._table.finish, call, result))
        else:
            self._table.finish(call, result)

    def _try_retry(self, call: PendingCall, result: bytes | Lattice) -> bool:
        """Send a call again if its result is an error that allows that. Return whether it is sent."""
        try:
            raw = result if isinstance(result, bytes) else payload_of(result)
            value = parse(cb.Value, raw if may_be_error(raw) else b"")
            refused = error_in(value)
            if refused is None:
                return False
            if value.error.cause == cb.RemoteError.NOT_STARTED and not value.error.input_id:
                return call.is_own and self.sender.pass_on(call, StoppingError(str(refused)))
            if value.error.missing_code:
                return call.is_own and not call.future.key and self.sender.resend_code(call, value.error)
            if isinstance(refused, FunctionNotFoundError) and self.sender.renew(
                call,
                partial(self._table.finish, call, result)  # the registration is for later calls
                if may_have_run(call, value.error) and not value.error.input_id
                else partial(self.sender.send_later, call, 0.0, is_new=True),
            ):
                return True
            if names_input(value.error, call.future.id) and self.sender.repeat_with_own_inputs(call):
                return True
            return not isinstance(result, bytes) and _retry_in_client(self.sender, call, value, refused)
        except BadMessageError:  # the future reports it
            return False


def _on_progress(call: PendingCall, progress: cb.Progress) -> None:
    call.apply("report")  # or a group that has lost the call would get it again
    if progress.HasField("item"):
        if call.items is not None:
            call.items.add(progress)
    elif not progress.lines:
        show_notice(progress, call.context)
    elif call.context is not None:
        call.printed = call.printed or {}
        call.printed.setdefault(progress.source, PrintedLines(call.context)).add(progress)


def _retry_in_client(sender: Sender, call: PendingCall, value: cb.Value, refused: RefusedError) -> bool:
    """Retry a call after an error that no scheduler has seen, if allowed. Return whether it is retried.

    Cloudburst executors store a result without sending an answer.
    """
    has_own_key = call.future.key not in (None, call.future.id)  # it would keep this error
    if has_own_key or not may_retry(call, value, refused):
        return False
    call.resends += (Resend.FAILED,)
    usual_s = retry_delay_s(call.resends.count(Resend.FAILED), random.random())
    after_s = value.error.retry_after_s if value.error.HasField("retry_after_s") else usual_s
    sender.send_later(call, after_s, is_new=True)
    return True


def may_retry(call: PendingCall, value: cb.Value, refused: RefusedError) -> bool:
    """Return whether a call's options allow another attempt after an error that no scheduler has seen."""
    cause = value.error.cause
    if (
        value.error.is_final
        or call.resends.count(Resend.FAILED) >= call.options.retries
        or not isinstance(refused, ExecutionError)
    ):
        return False
    if cause in (cb.RemoteError.EXECUTOR_DIED, cb.RemoteError.OUT_OF_MEMORY, cb.RemoteError.CANCELLED):
        return cause == cb.RemoteError.EXECUTOR_DIED
    return isinstance(error_of(value, refused, call.future.what, ""), (*call.options.retry_on, Retry))
