"""The calls that a client has sent: from the scheduler's reply to the result in the future.

The scheduler owns a call once it has accepted it. A client sends a call again only if it was not accepted, or
could not run because the group was started anew and lacks its function.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from ray_sched.client.calls import inputs
from ray_sched.client.calls.answer_stream import AnswerStream
from ray_sched.client.calls.arguments import without_files
from ray_sched.client.calls.batches import Batches
from ray_sched.client.calls.large_results import LargeResults
from ray_sched.client.calls.large_values import LargeValues
from ray_sched.client.calls.open_call import OpenCall
from ray_sched.client.calls.printed_lines import PrintedLines
from ray_sched.client.calls.renewal import Renewals
from ray_sched.client.calls.stored_results import StoredResults, may_retry
from ray_sched.client.future import Future, LargeResult
from ray_sched.client.transport.connection import READ_ATTEMPTS, Connection
from ray_sched.client.transport.replies import response_in
from ray_sched.core.calls import original_messages
from ray_sched.core.calls.call import header_of
from ray_sched.core.owner.attempts import pause_s
from ray_sched.errors import (
    BadMessageError,
    FunctionNotFoundError,
    KeyMissingError,
    NoSuchDagError,
    NoSuchLimitError,
    NotRunningError,
    QueueFullError,
    RaySchedError,
    TimedOutError,
    UnknownInputError,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import Lattice
from ray_sched.kvs.objects import payload_of
from ray_sched.serialization.values import error_in
from ray_sched.wire import answer_forms, ports
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import RETRY_AFTER_MS, parse
from ray_sched.wire.message_types import ANSWERS, CANCELLATION, LOOKUP, SET_LIMIT

MAX_NAMES: Final = 1000
"""Ids in one request. The scheduler does nothing else while it looks them up."""
LOOKUP_S: Final = 5.0
_ANSWERS: Final = ANSWERS.decode()

Result = bytes | Lattice


class InFlight:
    """Thread-safe. `caller` is the client's id; empty if the scheduler is an original one."""

    def __init__(
        self, connection: Connection, kvs: KvsClient, caller: str, large_values: LargeValues
    ) -> None:
        self.unfinished: dict[Future[Any], OpenCall] = {}
        """All calls that this client has made, also those that wait here."""
        self.sent: dict[str, OpenCall] = {}
        """By id, or by the name with which they were looked up."""
        self.renewals = Renewals()
        self.batches = Batches(connection, self._on_refused)
        self.answers = AnswerStream(connection, caller, self.sent, self._resume_all, self._fail_all)
        self.stored = StoredResults(connection, kvs)
        self.large_results = LargeResults(connection, kvs, caller, self.answers.confirm)
        self._connection = connection
        self._caller = caller
        self._large_values = large_values
        connection.on_result = self._on_message
        connection.on_failure = self._fail_all

    # --- sending ---

    def send(self, call: OpenCall) -> None:
        """Send a call, unless it was cancelled. Raises NotRunningError."""
        future = call.future
        if future not in self.unfinished:
            return
        if call.dependencies.futures and not self._has_inputs(call):
            return
        if not call.wants_result:
            self._hand_over(call)
            return
        call.sent_at, call.is_accepted = time.monotonic(), False
        self.sent[future.id] = call
        try:
            if self._caller:
                self.batches.add(call, len(self.sent))
            else:
                self._send_original(call)
            self.answers.on_sent(call.sent_at)
        except BaseException:
            self.sent.pop(future.id, None)
            raise

    def _has_inputs(self, call: OpenCall) -> bool:
        """Set the inputs of a call. If it has to wait here for them, return False, and send it later."""
        needs = call.dependencies
        found = inputs.split(needs, self.sent, self.large_results)
        if found is None:
            call.sent_at = 0.0
            inputs.when_done(needs, call.future.what, partial(self._resolve, call), partial(self.fail, call))
            return False
        call.inputs, results = found
        call.arguments += results
        return True

    def _resolve(self, call: OpenCall) -> None:
        """Send a call whose futures are done, with those results that the scheduler may not have."""
        call.inputs, results = inputs.resolved(call.dependencies, self.large_results)
        call.arguments += results
        self.send(call)

    def _hand_over(self, call: OpenCall) -> None:
        """Leave a call to the scheduler. Its future gets the id that leads to the result: that of an earlier
        call, if it has the same key. Raises NotRunningError."""

        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            try:
                id = response_in(reply, f"call {call.future.what}").response_id or call.future.id
            except RaySchedError as error:
                is_renewed = isinstance(error, NoSuchLimitError) and self._renew_limit(call)
                if not is_renewed and not self._waits_for_inputs(call, error):
                    self.fail(call, error)
            else:
                self._finish(call, id.encode())

        if call.inputs:  # they may wait for their message
            self.batches.send()
        self.batches.send_alone(call, on_reply)

    def send_many(self, calls: list[OpenCall]) -> None:
        """Send new calls with small arguments to our scheduler. Raises NotRunningError."""
        now = time.monotonic()
        for call in calls:
            call.sent_at = now
            self.unfinished[call.future] = self.sent[call.future.id] = call
        try:
            self.batches.add_many(calls)
            self.answers.on_sent(now)
        except BaseException:
            for call in calls:
                self.remove(call)
            raise

    def _send_original(self, call: OpenCall) -> None:
        header, future = header_of(call.header), call.future
        convert = original_messages.dag_call if header.is_dag else original_messages.function_call
        port, key = ports.DAG_CALL if header.is_dag else ports.FUNCTION_CALL, future.key or future.id

        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            try:
                response_in(reply, f"call {future.what}")
            except RaySchedError:
                self._on_refused(call, reply)
            else:
                call.is_accepted = True
                self._wait_for_key(call, key)

        body = convert(header, key, call.arguments)
        self._connection.send_request(port, [body], f"call {future.what}", call.timeout_s, on_reply)

    def _send_later(self, call: OpenCall, delay_s: float, *, is_new: bool = False) -> None:
        """Send a call again. If it `is_new`, the scheduler has ended it before, and it needs another id."""
        future = call.future
        self.sent.pop(future.id, None)
        call.is_accepted = False
        if is_new:
            first, _, count = future.id.partition(".")
            id = f"{first}.{int(count or 0) + 1}"
            future.id, future.key = id, id if future.key == future.id else future.key
            call.header += pb.CallHeader(repetition=call.failures).SerializeToString()

        def send() -> None:
            try:
                self.send(call)
            except RaySchedError as error:
                self.fail(call, error)

        self._connection.call_later(delay_s, send)

    def _renew(self, call: OpenCall, *, is_new: bool) -> bool:
        """Register the call's function or DAG again, and then send the call. Return False if that is not
        possible."""
        register = call.register or (call.header and self.renewals.by_name.get(header_of(call.header).name))
        if not register or call.is_renewed:
            return False
        call.is_renewed = True
        if call.dependencies.futures:  # they may be renewed, too, and get other ids
            call.dependencies.must_wait = True
        self.sent.pop(call.future.id, None)
        self.renewals.begin(call.sent_at)

        def renew() -> None:
            try:
                register()
            except Exception as error:  # for example, the function refers to what cannot be pickled by now
                self.fail(call, error)
            else:
                self._send_later(call, 0.0, is_new=is_new)

        # This thread receives the replies to the registration.
        threading.Thread(target=renew, name="renew", daemon=True).start()
        return True

    def _renew_limit(self, call: OpenCall) -> bool:
        """Create a limit of this client again for a group that was started anew, and then send the call."""
        message = self.renewals.limits.get(call.options.limit or "")
        if message is None or call.has_renewed_limit:
            return False
        call.has_renewed_limit = True
        with contextlib.suppress(NotRunningError):  # sending the call says so
            parts = [message, SET_LIMIT]
            self._connection.send_request(ports.FUNCTION_CALL, parts, "set a limit", LOOKUP_S, lambda _: None)
        self._send_again(call)
        return True

    def _on_refused(self, call: OpenCall, reply: list[bytes] | RaySchedError) -> None:
        """The scheduler has refused a call, or has not replied."""
        is_late = isinstance(reply, TimedOutError) and (
            call.is_accepted or time.monotonic() < call.sent_at + call.timeout_s
        )
        if (
            self.sent.get(call.future.id) is not call or is_late
        ):  # it was found, or sent again, after a restart
            return
        try:
            response_in(reply, f"call {call.future.what}")
        except RaySchedError as error:
            if isinstance(error, QueueFullError) and call.waits_for_room:
                self._send_later(call, RETRY_AFTER_MS / 1000 * random.uniform(0.5, 1.5))
            elif not (
                self._waits_for_inputs(call, error)
                or (isinstance(error, NoSuchLimitError) and self._renew_limit(call))
                or (isinstance(error, NoSuchDagError) and self._renew(call, is_new=False))
            ):
                self.fail(call, error)

    def _waits_for_inputs(self, call: OpenCall, error: RaySchedError) -> bool:
        """Send a refused call again with the values of its inputs, if the scheduler lacks one of them."""
        if not isinstance(error, UnknownInputError) or not call.dependencies.futures:
            return False
        call.dependencies.refusals += 1
        call.dependencies.must_wait = True
        self._send_later(call, 0.0)
        return True

    def replace_files(
        self, call: OpenCall, on_refused: Callable[[list[bytes] | RaySchedError], None]
    ) -> None:
        """Give the scheduler arguments for a call that need no files. Raises RaySchedError, OSError."""
        if call.has_files:
            call.arguments, call.has_files = without_files(header_of(call.header), call.arguments), False
        self.batches.replace_arguments(call, on_refused)

    # --- asking the scheduler ---

    def cancel(self, ids: Sequence[str], scope: pb.Cancellation.Scope, timeout_s: float) -> bool:
        """Let the scheduler cancel calls; return whether one of them was waiting.

        A thread that must not wait gets True. Raises TimedOutError, NotRunningError, and KvsError if the
        cancel of a job cannot be written.
        """
        if not self._caller:
            raise BadMessageError("an original scheduler cannot cancel calls")
        self.batches.send()
        parts, what = (
            [pb.Cancellation(ids=ids, scope=scope).SerializeToString(), CANCELLATION],
            f"cancel call {ids[0]}",
        )
        if self._connection.is_in_callback() or asyncio._get_running_loop() is not None:
            self._connection.send_request(ports.FUNCTION_CALL, parts, what, timeout_s, lambda reply: None)
            return True
        reply = self._connection.request(ports.FUNCTION_CALL, parts, what, timeout_s)
        if any(reply[1:]):
            response_in(reply, what)
        return parse(cb.GenericResponse, reply[0]).success

    def state_of(self, name: str, timeout_s: float, *, watch: bool = False) -> str:
        """Return the state of a call in the scheduler's table, by its id or key; "" if it is not there.

        With `watch`, its result is sent to this client. Raises TimedOutError, NotRunningError.
        """
        if not self._caller:
            return ""
        self.batches.send()
        parts, what = self._lookup([name], watch), f"find call {name!r}"
        reply = self._connection.request(ports.FUNCTION_CALL, parts, what, timeout_s, attempts=READ_ATTEMPTS)
        if any(reply[1:]):
            response_in(reply, what)
        return parse(pb.CallStates, reply[0]).states.get(name, "")

    def watch(self, call: OpenCall) -> None:
        """Ask for the result of a call that the scheduler has accepted, without waiting for its reply."""
        future, call.is_accepted = call.future, True
        if (known := self.sent.setdefault(future.id, call)) is not call:
            known.future.add_done_callback(partial(_pass_on, future))
            return
        self._resume([future.id])
        with contextlib.suppress(NotRunningError):  # `close` ends the future
            self.answers.on_sent(time.monotonic())

    def _lookup(self, names: Sequence[str], watch: bool, resumes: bool = False) -> list[bytes]:
        caller, reply_to = (self._caller, self._connection.reply_to) if watch else ("", "")
        return [
            pb.Lookup(names=names, caller=caller, reply_to=reply_to, resumes=resumes).SerializeToString(),
            LOOKUP,
        ]

    def _resume_all(self) -> None:
        """The scheduler has restarted, or has given up answers: ask it again for the results of all calls."""
        self.batches.send()
        names = [*self.sent, *self.large_results.held]
        for start in range(0, len(names), MAX_NAMES):
            self._resume(names[start : start + MAX_NAMES])

    def _resume(self, names: Sequence[str]) -> None:
        # Those that are not accepted yet may be on their way behind this request.
        calls = {
            name: (call, call.is_accepted, call.sent_at) for name in names if (call := self.sent.get(name))
        }

        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            if isinstance(reply, RaySchedError) or any(reply[1:]):
                self._connection.call_later(1.0, partial(self._resume, names))
                return
            states = parse(pb.CallStates, reply[0]).states
            for name, (call, was_accepted, sent_at) in calls.items():
                if self.sent.get(name) is not call or call.sent_at != sent_at:
                    continue
                if name in states:
                    call.is_accepted = True
                elif call.header and (call.options.key is not None or not was_accepted):
                    self._send_again(call)
                else:
                    self._finish(call, partial(self._kept, name, call))

        with contextlib.suppress(NotRunningError):
            if wanted := [name for name in names if name in calls or name in self.large_results.held]:
                parts = self._lookup(wanted, True, True)
                self._connection.send_request(ports.FUNCTION_CALL, parts, "find calls", LOOKUP_S, on_reply)

    def _send_again(self, call: OpenCall) -> None:
        """Send a call now that the scheduler may have: it accepts an id, and a key, only once."""
        try:
            self.send(call)
            self.batches.send()  # before any confirmation, after which it would forget the id
        except RaySchedError as error:
            self.fail(call, error)

    def _kept(self, name: str, call: OpenCall) -> Lattice:
        """Return the result of a call that the scheduler does not know."""
        if (result := self.stored.kept(call.future.key or name)) is not None:
            return result
        if not call.header:
            raise not_found(name)
        raise NotRunningError(
            f"the scheduler no longer knows this call of {call.future.what}, which may have run: the group "
            "was started anew, or this program was out of reach for too long"
        )

    # --- results ---

    def _on_message(self, kind: str, body: bytes) -> None:
        if kind != _ANSWERS or (answers := self.answers.take(body)) is None:
            return
        self._on_answers(deque(answers.progress), deque(zip(answers.ids, answers.values, strict=True)))

    def _on_answers(self, progress: deque[pb.CallProgress], results: deque[tuple[str, bytes]]) -> None:
        try:
            while progress:
                each = progress.popleft()
                if (call := self.sent.get(each.id)) is not None:
                    try:
                        self._on_progress(call, each.progress)
                    except Exception as error:
                        self.fail(call, error)
            self._on_results(results)
        except BaseException:  # Ctrl-C, or a callback's SystemExit. The scheduler does not send them again.
            self._connection.call_later(0.0, partial(self._on_answers, progress, results))
            raise
        self.answers.on_taken()

    def _on_results(self, results: deque[tuple[str, bytes]]) -> None:
        sent = self.sent
        while results:
            id, answer = results[0]
            if (call := sent.get(id)) is None:
                if answer_forms.is_blob(answer):
                    self.large_results.release(id)
                results.popleft()
                continue
            try:
                if call.held is None and answer_forms.is_result(answer) and not _may_be_error(answer):
                    self._finish(call, answer)
                else:
                    self._on_answer(call, answer)
            except Exception as error:
                self.fail(call, error)
            except BaseException:
                if call.header and not call.future.has_ended():  # it may have been removed already
                    self.unfinished[call.future] = sent[id] = call
                raise
            results.popleft()

    def _on_progress(self, call: OpenCall, progress: cb.Progress) -> None:
        call.is_accepted = True  # or a group that has lost the call would get it again
        if progress.HasField("item"):
            if call.items is not None:
                call.items.add(progress)
        elif call.context is not None:
            call.printed = call.printed or {}
            call.printed.setdefault(progress.source, PrintedLines(call.context)).add(progress)

    def _on_answer(self, call: OpenCall, answer: bytes) -> None:
        call.is_accepted = True
        if answer_forms.is_result(answer):
            self.deliver(call, answer)
        elif answer_forms.is_blob(answer):
            id = call.future.id
            self.deliver(call, self.large_results.held.get(id) or self.large_results.add(id, answer))
        elif answer == answer_forms.RESEND:
            self._large_values.use_messages()
            self.replace_files(call, partial(self._on_not_replaced, call))
        elif (place := answer_forms.at_key(answer)).is_there:
            self._finish(call, partial(self.stored.read, place.key))
        else:
            self._wait_for_key(call, place.key)

    def _on_not_replaced(self, call: OpenCall, reply: list[bytes] | RaySchedError) -> None:
        try:
            response_in(reply, f"call {call.future.what}")
        except RaySchedError as error:
            self.fail(call, error)
            with contextlib.suppress(RaySchedError):
                self.cancel([call.future.id], pb.Cancellation.WAITING, call.timeout_s)

    def _wait_for_key(self, call: OpenCall, key: str) -> None:
        id = call.future.id

        def deliver(result: Lattice | RaySchedError) -> None:
            try:
                if self.sent.get(id) is call:
                    self.fail(call, result) if isinstance(result, RaySchedError) else self.deliver(
                        call, result
                    )
            except Exception as error:
                self.fail(call, error)

        self.stored.wait_for(key, lambda: self.sent.get(id) is call, deliver)

    def deliver(self, call: OpenCall, result: Result | LargeResult) -> None:
        """End a call with a result, unless that says that it has to be made again."""
        if (held := call.held) is not None:
            held.append(result)
            return
        if isinstance(result, LargeResult):
            end = partial(self._finish, call, result)
            self.large_results.run_callbacks(end) if call.future.has_callbacks else end()
            return
        with contextlib.suppress(BadMessageError):
            raw = result if isinstance(result, bytes) else payload_of(result)
            value = parse(cb.Value, raw if _may_be_error(raw) else b"")
            refused = error_in(value)
            if isinstance(refused, FunctionNotFoundError) and self._renew(call, is_new=True):
                return
            has_own_key = call.future.key not in (None, call.future.id)  # it would keep this error
            if (
                refused
                and not isinstance(result, bytes)
                and not has_own_key
                and may_retry(call, value, refused)
            ):
                call.failures += 1
                self._send_later(call, pause_s(call.failures, random), is_new=True)
                return
        self._finish(call, result)

    def _finish(self, call: OpenCall, result: Result | LargeResult | Callable[[], Lattice]) -> None:
        if self.remove(call):
            call.future.set_result(result)

    def fail(self, call: OpenCall, error: BaseException) -> None:
        if self.remove(call):
            call.future.set_exception(error)

    def remove(self, call: OpenCall) -> bool:
        """Forget a call. Returns whether it was open: then the caller has to end its future."""
        was_sent = self.sent.pop(call.future.id, None) is not None
        return self.unfinished.pop(call.future, None) is not None or (was_sent and not call.header)

    def _fail_all(self, reason: str) -> None:
        for call in [*self.sent.values()]:
            self.fail(call, NotRunningError(f"call {call.future.what}: {reason}"))


def _pass_on(to: Future[Any], ended: Future[Any]) -> None:
    """End a second future of the same call."""
    if to.has_ended():
        return
    if ended.cancelled():
        concurrent.futures.Future.cancel(to)
        to.set_running_or_notify_cancel()
    elif ended._exception is not None:
        to.set_exception(ended._exception)
    else:
        to.set_result(ended._result)


def _may_be_error(result: bytes) -> bool:
    return result.find(b"ERROR", 0, 64) >= 0


def not_found(name: str) -> KeyMissingError:
    return KeyMissingError(
        f"no call {name!r} waits or runs, and no result of it is kept. Results are kept if the function ran "
        "for a second or longer, or if the call has the option `key` or `detached`"
    )
