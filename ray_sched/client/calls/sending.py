"""The calls of a client: sending them, and delivering their results to futures.

The scheduler replies whether it accepted a call. The executor sends the result straight to this client, with
the call's id. Some results go through the key-value store instead: those with a key, and those of the
original Cloudburst's schedulers and executors. `retries.py` says when a call is repeated.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import itertools
import logging
import random
import threading
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Final

from ray_sched.blobs.shared_files import LARGE_BYTES, OwnFile, claim
from ray_sched.client.calls.arguments import (
    NO_DEPENDENCIES,
    ArgumentDependencies,
    arguments_in,
    messages_in,
    move_into_message,
    when_complete,
)
from ray_sched.client.calls.batches import Batches
from ray_sched.client.calls.large_values import LargeValues
from ray_sched.client.calls.open_call import OpenCall
from ray_sched.client.calls.printed_lines import PrintedLines
from ray_sched.client.calls.renewal import Register, Renewals
from ray_sched.client.calls.retries import QUEUE_FULL, Retry, may_be_error, retry_after
from ray_sched.client.calls.silent_calls import LONGEST_POLL_S, SilentCalls
from ray_sched.client.future import Future
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.client.request_builders import Continuation, build_call, build_dag_call, build_small_call
from ray_sched.client.streams import Items
from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.presence import Presence, at_exit
from ray_sched.client.transport.replies import response_in
from ray_sched.client.uploads.fingerprints import hash_arguments
from ray_sched.core.calls.destination import ONCE
from ray_sched.core.calls.programs import ID_LENGTH, detached, first_id
from ray_sched.errors import (
    BadMessageError,
    CallCancelledError,
    NoSuchDagError,
    NotRunningError,
    QueueFullError,
    RaySchedError,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.exchange import SLOWEST_BYTES_PER_S
from ray_sched.kvs.lattices import Lattice
from ray_sched.runtime import nesting, spans
from ray_sched.runtime.remote_errors import title
from ray_sched.wire import answer_forms, ports
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.answer_forms import RESULTS_ID
from ray_sched.wire.codec import WANTS_REASON, parse

CANCEL_S: Final = 2.0
"""How long `cancel_all` waits."""


class Calls:
    """The calls of one client. Thread-safe."""

    def __init__(self, connection: Connection, kvs: KvsClient, *, is_legacy: bool = False) -> None:
        """`is_legacy`: the scheduler is an original one. It sends no reasons, and its executors no
        results."""
        self._connection = connection
        self._kvs = kvs
        self._is_legacy = is_legacy
        self.renewals = Renewals()
        self.shows_prints = False
        self.sends_batches = False
        """Whether the scheduler takes several calls in one message."""
        self.batches = Batches(connection, self._on_reply)
        self._for_futures = connection.host, self._receive_until, self._cancel
        self._printing = threading.Lock()
        self.large_values = LargeValues(not is_legacy and connection.is_near)
        self._has_files = False
        self.program = uuid.uuid4().hex[:ID_LENGTH]
        """The program's id, unless a function makes the call: see `core/calls/programs.py`."""
        self._numbers = itertools.count(1)
        self._unfinished: dict[Future[Any], OpenCall] = {}
        self._in_flight: dict[str, OpenCall] = {}
        """The unfinished calls that were sent, by id; the oldest first."""
        self._silent = SilentCalls(connection, kvs, self._in_flight, self._deliver, self._fail)
        connection.on_result = self._on_result

    def report_program(self) -> None:
        """Let the scheduler know from now on whether this program still runs."""
        if not self._is_legacy:
            self._silent.presence = Presence(self._connection, self.program)

    def keep_in_touch(self) -> None:
        """Report this program now, although it may have no calls."""
        if not self._is_legacy:
            self._silent.check_scheduler(time.monotonic())

    def call_function(
        self,
        name: str,
        args: Sequence[Any],
        keywords: Mapping[str, Any] | None = None,
        *,
        options: Options = DEFAULTS,
        response_key: str = "",
        consistency: str = "normal",
        timeout_s: float,
        register: Register | None = None,
        items: Items | None = None,
        function: bytes = b"",
    ) -> Future[Any]:
        """Call a function, whose body may be in `function`. For `register` and `items` see `OpenCall`.

        Raises BadMessageError, NotRunningError.
        """
        future = self._future(_function_named(name), response_key, options)
        if options is DEFAULTS and not (keywords or future.key or items or function or spans.are_on()):
            prints = (logging.root.level or 1) if self.shows_prints else 0
            common = self._connection.reply_to, consistency, prints, self.large_values.origin
            if (body := build_small_call(name, args, future.id, common)) is not None:
                self._begin(
                    OpenCall(future, ports.FUNCTION_CALL, body, timeout_s, options, NO_DEPENDENCIES, register)
                )
                return future
        needs = ArgumentDependencies()
        message = build_call(
            future.what, name, args, needs, keywords,
            response_key=future.key or "", consistency=consistency,
            shares=self.large_values.may_use_files(options, bool(future.key)), **self._reply_fields(future),
        )  # fmt: skip
        message.function = function
        self._start(
            OpenCall(future, ports.FUNCTION_CALL, message, timeout_s, options, needs, register, items)
        )
        return future

    def call_dag(
        self,
        name: str,
        args: Mapping[str, Sequence[Any]],
        continuation: Continuation | None = None,
        *,
        options: Options = DEFAULTS,
        output_key: str = "",
        consistency: str = "normal",
        client_id: str = "",
        timeout_s: float,
        register: Register | None = None,
    ) -> Future[Any]:
        """Call a DAG. For `register` see `OpenCall`. Raises BadMessageError, NotRunningError."""
        needs = ArgumentDependencies()
        future = self._future(f"DAG {title(name)!r}", output_key, options)
        message = build_dag_call(
            name, args, needs, continuation,
            output_key=future.key or "", consistency=consistency, client_id=client_id,
            shares=self.large_values.may_use_files(options, bool(future.key)), **self._reply_fields(future),
        )  # fmt: skip
        self._start(OpenCall(future, ports.DAG_CALL, message, timeout_s, options, needs, register=register))
        return future

    def send(
        self,
        message: cb.FunctionCall | cb.DagCall,
        timeout_s: float,
        *,
        is_stored: bool = False,
        items: Items | None = None,
    ) -> Future[Any]:
        """Send a call that is a message already. It fails with QueueFullError if the queue is full.

        With `is_stored`, the result is kept for a while at the key `future.key`. Raises NotRunningError.
        """
        is_dag = isinstance(message, cb.DagCall)
        future = self._future(f"{'DAG' if is_dag else 'function'} {title(message.name)!r}", "", DEFAULTS)
        message.id, message.reply_to = future.id, self._connection.reply_to
        if is_stored:
            future.key = ONCE + future.id
            _store_result(message, future.key)
        port = ports.DAG_CALL if is_dag else ports.FUNCTION_CALL
        self._start(
            OpenCall(
                future,
                port,
                message,
                timeout_s,
                DEFAULTS,
                ArgumentDependencies(),
                waits_for_room=False,
                items=items,
            )
        )
        return future

    def cancel(self, id: str, force: bool, timeout_s: float) -> bool:
        """Let the scheduler cancel a call; return whether no executor had it yet.

        With `force`, also a call that runs is stopped. Raises TimedOutError, NotRunningError.
        """
        self.batches.send()
        message = cb.FunctionCall(id=id, cancel=cb.RUNNING if force else cb.WAITING)
        parts = [message.SerializeToString(), WANTS_REASON]
        what = f"cancel call {id}"
        if self._connection.is_in_callback() or _runs_event_loop():  # this thread must not wait
            self._connection.send_request(ports.FUNCTION_CALL, parts, what, timeout_s, lambda reply: None)
            return True
        raw, *_ = self._connection.request(ports.FUNCTION_CALL, parts, what, timeout_s)
        return parse(cb.GenericResponse, raw).success

    def cancel_all(self) -> None:
        """Cancel the calls that no executor has yet, without waiting for each."""
        self.batches.send()
        ids = [] if self._is_legacy else [call.id for call in list(self._unfinished.values()) if call.id]
        parts = [[cb.FunctionCall(id=id, cancel=cb.WAITING).SerializeToString()] for id in ids[:-1]]
        with contextlib.suppress(RaySchedError):
            for part in parts:
                self._connection.send_request(
                    ports.FUNCTION_CALL, part, "cancel a call", CANCEL_S, lambda reply: None
                )
            for id in ids[-1:]:  # its reply comes last
                self.cancel(id, False, CANCEL_S)

    def of_id_or_key(self, name: str) -> Future[Any] | None:
        """Return the future of an unfinished call."""
        for future, call in self._unfinished.copy().items():
            if first_id(future.id) == first_id(name) or call.options.key == name:
                return future
        return None

    def unfinished(self) -> list[Future[Any]]:
        """Return the futures that are not done."""
        return list(self._unfinished)

    def new_items(self) -> Items:
        return Items(self._connection)

    def close_streams(self) -> None:
        for call in list(self._unfinished.values()):
            if call.items is not None:
                call.items.close()

    def close(self) -> None:
        """End all unfinished calls with NotRunningError. On the executors they go on."""
        self.batches.send()
        self.close_streams()
        self._leave_files()
        self.large_values.close()
        if self._silent.presence is not None:
            self._silent.presence.say_goodbye()
        for call in list(self._unfinished.values()):
            self._fail(call, NotRunningError("the client was closed before the result came"))

    def _leave_files(self) -> None:
        """Let the calls go on whose arguments are in files, which end with this client."""
        with contextlib.suppress(RaySchedError, FileNotFoundError):
            for call in [
                each for each in [*self._in_flight.values()] if each.needs.files and not each.has_files
            ]:
                timeout_s = call.timeout_s + sum(file.size for file in call.needs.files) / SLOWEST_BYTES_PER_S
                if self._cancel(call.future, force=False):  # it was in the queue
                    call.future.set_exception(NotRunningError("the client was closed before the result came"))
                    move_into_message(call.message)
                    parts = [call.serialized(), WANTS_REASON]
                    self._connection.send_request(
                        call.port, parts, "call again", timeout_s, lambda reply: None
                    )
                until = time.monotonic() + timeout_s
                while time.monotonic() < until and (
                    self._connection.has_unaccepted_calls()
                    or (self.large_values.origin and not call.has_files and not call.future.done())
                ):
                    time.sleep(LONGEST_POLL_S)

    # --- sending ---

    def _future(self, what: str, key: str, options: Options) -> Future[Any]:
        program = nesting.program_of_calls()
        prefix = f"{program}-{self.program}" if program else self.program
        if options.detached or options.key is not None:  # other programs may wait for a result with a key
            prefix = detached(prefix)
        id = f"{prefix}-{next(self._numbers)}"
        stored_at = key or (id if self._is_legacy else None)
        return Future(what, id, stored_at, *self._for_futures)

    def _receive_until(self, is_done: Callable[[], bool], timeout_s: float | None) -> None:
        self.batches.send()
        self._connection.receive_until(is_done, timeout_s)

    def _reply_fields(self, future: Future[Any]) -> dict[str, Any]:
        """Return the address for the result. An original scheduler has no fields for it."""
        return {} if self._is_legacy else {"id": future.id, "reply_to": self._connection.reply_to}

    def _start(self, call: OpenCall) -> None:
        """Send a call now, or when the futures among its arguments are done."""
        options, message = call.options, call.message
        if self._is_legacy:
            if isinstance(message, cb.FunctionCall) and message.arguments.keywords:
                raise BadMessageError(f"{call.future.what}: an original scheduler takes no keyword arguments")
            if options.executor is not None:
                raise BadMessageError(f"{call.future.what}: an original scheduler has no kinds of executors")
            if options.time_limit_s is not None or options.key is not None:
                raise BadMessageError(
                    f"{call.future.what}: an original scheduler supports neither time_limit_s nor key"
                )
        elif self.shows_prints:
            for part in messages_in(message):
                part.prints = max(1, logging.root.level)
        if call.items is not None:
            if self._is_legacy or options.key is not None or options.detached:
                reason = "an original scheduler" if self._is_legacy else "a call with key or detached"
                raise BadMessageError(
                    f"{call.future.what}: {reason} has no stream; call it for a list of all items"
                )
            if isinstance(message, cb.FunctionCall):
                message.stream = True
            closed = CallCancelledError(f"{call.future.what} was stopped, because its client was closed")
            call.items.abandon = partial(self._fail, call, closed)
            call.items.begin(call.future)
        if options is not DEFAULTS:
            options.put_into(message)
            if options.detached and not call.future.key:
                for part in messages_in(message):
                    _store_result(part, ONCE + call.future.id)
        if spans.are_on() and not message.traceparent:
            message.traceparent = spans.of_call(call.future.what, call.future)
        if call.needs.files and not self._has_files:
            self._has_files = True
            self.large_values.serve()
            at_exit(self._leave_files)
        if origin := self.large_values.origin:
            for arguments in arguments_in(message):
                arguments.origin = origin
        self._begin(call)

    def _begin(self, call: OpenCall) -> None:
        if self.shows_prints:
            call.context = contextvars.copy_context()
        self._unfinished[call.future] = call
        if call.needs.futures:
            when_complete(call.needs, call.future.what, partial(self._send, call), partial(self._fail, call))
            return
        try:
            self._send(call)
        except BaseException:
            del self._unfinished[call.future]
            raise

    def _send(self, call: OpenCall) -> None:
        future = call.future
        if future not in self._unfinished:  # it was cancelled
            return
        if call.attempts:
            future.id = f"{first_id(future.id)}.{call.attempts}"
            for part in () if self._is_legacy else messages_in(call.message):
                part.id = future.id
            if call.options.key:
                call.message.attempt = call.attempts
        elif call.options.key is not None:
            hash_arguments(call.message)
        id = call.id = future.id
        body = call.serialized()
        call.attempts += 1
        call.sent_at = time.monotonic()
        self._in_flight[id] = call
        try:
            may_wait = self.sends_batches and call.port == ports.FUNCTION_CALL
            if not (
                may_wait and self.batches.add(id, body, call.timeout_s, len(self._in_flight), call.sent_at)
            ):
                self.batches.send()
                parts = [body] if self._is_legacy else [body, WANTS_REASON]
                self._connection.send_request(
                    call.port, parts, f"call {future.what}", call.timeout_s, partial(self._on_reply, id)
                )
        except BaseException:
            del self._in_flight[id]
            raise
        if not self._is_legacy:
            self._silent.on_sent(call.sent_at)

    def _repeat(self, call: OpenCall, retry: Retry) -> None:
        self._in_flight.pop(call.id, None)
        call.id, call.printed, call.has_files = "", None, False
        if not retry.pause_s:  # the call has waited already
            call.message.priority = call.options.priority + 1
        if retry.without_shared_memory:
            self.large_values.use_messages()
            move_into_message(call.message)

        def send() -> None:
            try:
                self._send(call)
            except RaySchedError as error:
                self._fail(call, error)

        self._connection.call_later(retry.pause_s * random.uniform(0.5, 1.5), send)

    def _renew(self, call: OpenCall) -> bool:
        """Register the call's function or DAG again, and repeat the call. Return False if that is not
        possible."""
        register = call.register or self.renewals.by_name.get(call.message.name)
        if register is None or call.is_renewed:
            return False
        call.is_renewed = True
        self.renewals.begin(call.sent_at)

        def renew() -> None:
            try:
                register()
            except Exception as error:  # for example, the function refers to what cannot be pickled by now
                self._fail(call, error)
            else:
                self._repeat(call, Retry(0.0))

        # This thread receives the replies to the registration.
        threading.Thread(target=renew, name="renew", daemon=True).start()
        return True

    def _cancel(self, future: Future[Any], force: bool) -> bool:
        """For `Future.cancel`: return whether the call was cancelled."""
        call = self._unfinished.get(future)
        if call is None or (call.id and self._is_legacy):
            return False
        call.held = []
        if call.id and not self.cancel(call.id, force, call.timeout_s) and not force:
            held, call.held = call.held, None
            for result in held:
                self._deliver(call.id, result)
            return False
        self._in_flight.pop(call.id, None)
        return self._unfinished.pop(future, None) is not None

    # --- replies and results ---

    def _on_reply(self, id: str, reply: list[bytes] | RaySchedError) -> None:
        """The scheduler accepted the call, refused it, or did not reply."""
        if (call := self._in_flight.get(id)) is None:
            return
        try:
            response_in(reply, f"call {call.future.what}")
        except RaySchedError as error:
            if isinstance(error, QueueFullError) and call.waits_for_room:
                self._repeat(call, QUEUE_FULL)
            elif not (isinstance(error, NoSuchDagError) and self._renew(call)):
                self._fail(call, error)
        else:
            if self._is_legacy:
                self._silent.wait_for_key(id)

    def _on_result(self, id: str, value: bytes) -> None:
        """An executor sent a result, or where it is."""
        call = self._in_flight.get(id)
        if call is not None and call.held is None and _is_usual(value):
            self._finish(call, value)
            return
        if id == RESULTS_ID:
            results = parse(cb.Results, value)
            for each, result in zip(results.ids[:], results.values[:], strict=True):
                self._on_result(each, result)
            return
        answer = answer_forms.read(value)
        if call is None:
            return
        if isinstance(answer, bytes):
            if len(answer) >= LARGE_BYTES:  # the next one can come as a file
                self.large_values.serve()
            self._deliver(id, answer)
        elif isinstance(answer, cb.Progress):
            self._on_progress(call, answer)
        elif isinstance(answer, cb.Value):
            answer.shared = claim(answer.shared)
            call.future.file = OwnFile(answer.shared)
            self._deliver(id, answer.SerializeToString())
        elif answer.is_there and call.options == DEFAULTS:  # else the result says whether it is repeated
            self._finish(call, partial(self._silent.read, answer.key))
        else:
            self._silent.wait_for_key(id, answer.key)

    def _on_progress(self, call: OpenCall, progress: cb.Progress) -> None:
        if progress.has_files:
            call.has_files = True
        elif call.items is not None and progress.HasField("item"):
            call.items.add(progress)
        elif call.context is not None:
            with self._printing:
                call.printed = call.printed or {}
                call.printed.setdefault(progress.source, PrintedLines(call.context)).add(progress)

    def _deliver(self, id: str, result: bytes | Lattice) -> None:
        call = self._in_flight.get(id)
        if call is None:
            return
        if call.held is not None:
            call.held.append(result)
            return
        retry = retry_after(result, call.options, call.failures + 1, call.future.what)
        if call.items is not None and call.items.executor:  # the program would get its items twice
            retry = None
        if retry is None or (retry.after_registration and not self._renew(call)):
            self._finish(call, result)
        elif not retry.after_registration:
            call.failures += retry.is_failure
            self._repeat(call, retry)

    def _finish(self, call: OpenCall, result: bytes | Lattice | Callable[[], Lattice]) -> None:
        self._in_flight.pop(call.id, None)
        if self._unfinished.pop(call.future, None) is not None:
            call.future.set_result(result)

    def _fail(self, call: OpenCall, error: BaseException) -> None:
        self._in_flight.pop(call.id, None)
        if self._unfinished.pop(call.future, None) is not None:
            call.future.set_exception(error)


def _is_usual(answer: bytes) -> bool:
    """Return whether an answer is a small result, and no error."""
    return len(answer) < LARGE_BYTES and answer_forms.is_result(answer) and not may_be_error(answer)


@lru_cache(maxsize=1024)
def _function_named(name: str) -> str:
    return f"function {title(name)!r}"


def _store_result(message: cb.FunctionCall | cb.DagCall, key: str) -> None:
    """Let the executor store the result for a while."""
    if isinstance(message, cb.DagCall):
        message.output_key = key
    else:
        message.response_key, message.temporary = key, True


def _runs_event_loop() -> bool:
    """Return whether this thread runs an asyncio event loop."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
