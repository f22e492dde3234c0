"""Sends calls to a native scheduler. Those that are made together share a `Submit` message.

A call is sent at once, unless others were made just before it and have no results yet. Then it waits for
further ones: until the message is full, the program waits for a result, its event loop takes a turn, or
`WAIT_S` is over.

A program slows down while the scheduler has not accepted `MAX_UNACCEPTED` of its calls.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import groupby, starmap
from operator import attrgetter
from typing import Final

from ray_sched.basics.locks import new_reentrant_lock
from ray_sched.client.calls.pending_call import PendingCall, SentArguments, event_of
from ray_sched.client.transport.connection import Connection
from ray_sched.errors import BadMessageError, RaySchedError
from ray_sched.kvs.exchange import SLOWEST_BYTES_PER_S
from ray_sched.runtime.asyncio_internals import running_loop
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.codec import BATCH_BYTES, BATCH_CALLS, OK, delimited, parse
from ray_sched.wire.message_types import SUBMIT

ALONE: Final = 3
"""Calls are never delayed while at most this many are in flight."""
WAIT_S: Final = 0.001
MAX_UNACCEPTED: Final = 10_000
SLOWED_S: Final = 0.01
"""How long back-pressure delays a call at most. Its thread may hold a lock that the receiver needs."""
_header: Final = attrgetter("header")
_sends: Final = attrgetter("sends")
_inputs: Final = attrgetter("sent_inputs")
_BATCHES: Final = pb.Submit.BATCHES_FIELD_NUMBER
_HEADER: Final = pb.Batch.HEADER_FIELD_NUMBER
_IDS: Final = pb.Batch.IDS_FIELD_NUMBER
_ARGUMENTS: Final = pb.Batch.ARGUMENTS_FIELD_NUMBER
_ALL_ACCEPTED: Final = [OK.body]


class Batches:
    """Collects calls into messages. Thread-safe.

    `on_refused` gets a call and the reply to it, or the reason why there is none.

    `is_for_server`: the caller's event loop never blocks. Then calls wait for its next turn, and no longer.
    """

    def __init__(
        self,
        connection: Connection,
        on_refused: Callable[[PendingCall, list[bytes] | RaySchedError], None],
        is_for_server: bool,
    ) -> None:
        self._connection = connection
        self._on_refused = on_refused
        self._lock = new_reentrant_lock()
        self._calls: list[PendingCall] = []
        self._bytes = 0
        self._may_be_sent = False
        """True if Ctrl-C has come while `_calls` were being sent."""
        self._called_at = 0.0
        self._has_timer = False
        self._unaccepted: set[PendingCall] = set()
        """The calls whose messages have no reply yet."""
        self._is_slowed = False
        self._has_capacity = threading.Event()
        self._is_for_server = is_for_server

    def wait_for_capacity(self) -> None:
        """Slow this thread down while the scheduler is behind. Callbacks and event loops must not block."""
        if len(self._unaccepted) < MAX_UNACCEPTED:
            return
        if not self._connection.is_in_callback() and running_loop() is None:
            self._has_capacity.clear()
            self._is_slowed = True
            if len(self._unaccepted) >= MAX_UNACCEPTED:
                self._has_capacity.wait(SLOWED_S)

    def add(self, call: PendingCall, in_flight: int) -> None:
        """Send a call now or soon. Raises NotRunningError if it is sent now, and cannot be."""
        is_close, self._called_at = call.sent_at - self._called_at < WAIT_S, call.sent_at
        has_company = in_flight > 1 if self._is_for_server else in_flight > ALONE and is_close
        with self._lock:
            if not (has_company or self._calls):
                self._submit([call])
                return
            try:
                self._collect(call, has_company)
            except KeyboardInterrupt:
                self._start_timer()
                raise

    def _collect(self, call: PendingCall, has_company: bool) -> None:
        size, calls = len(call.sent_arguments), self._calls
        if calls and (size >= BATCH_BYTES or call.timeout_s != calls[0].timeout_s):
            self.send()
        calls = self._calls
        if not calls and (not has_company or size >= BATCH_BYTES):
            self._submit([call])
            return
        self._bytes += size if calls and calls[-1].header is call.header else size + len(call.header)
        calls.append(call)
        if not has_company or len(calls) >= BATCH_CALLS or self._bytes >= BATCH_BYTES:
            self.send()
        elif len(calls) == 1:
            self._plan()

    def add_now(self, call: PendingCall) -> None:
        """Send a call now, after those that wait. Raises NotRunningError."""
        with self._lock:
            self.send()
            self._submit([call])

    def send(self) -> None:
        """Send the calls that wait."""
        if not self._calls:
            return
        with self._lock:
            # A call may be sent again for two reasons at once. A batch must not have its id twice.
            calls, failure = [*dict.fromkeys(self._calls)], None
            if self._may_be_sent:  # the scheduler ignores a repeated call only until its answer is confirmed
                calls = [call for call in calls if not call.future.has_ended()]
            try:
                if calls:
                    self._submit(calls)
            except RaySchedError as error:
                failure = error
            except KeyboardInterrupt:
                self._may_be_sent = True
                self._start_timer()
                raise
            except BaseException:
                self._calls, self._bytes = [], 0
                raise
            # Only now: another thread must not find the list empty, and overtake them.
            self._calls, self._bytes, self._may_be_sent = [], 0, False
        if failure is not None:
            self._on_reply(calls, [*map(_sends, calls)], failure)

    def send_alone(self, call: PendingCall, on_reply: Callable[[list[bytes] | RaySchedError], None]) -> None:
        """Send a call in a message of its own. `on_reply` gets its acceptance or refusal."""
        what = f"call {call.future.what}"
        self._request(
            _batch_field(call.header, [call]),
            call.timeout_s,
            what,
            lambda reply: on_reply(next(iter(_verdicts(reply)[0].values()), reply)),
        )

    def replace_arguments(
        self, large: SentArguments, on_reply: Callable[[list[bytes] | RaySchedError], None]
    ) -> None:
        """Send the arguments of a call again. `on_reply` is called if the scheduler does not take them."""
        self.send()
        batch = pb.Batch(header=large.header, ids=[large.id], arguments=[large.message], replaces=True)
        what = f"send the arguments of {large.what}"
        self._request(
            pb.Submit(batches=[batch]).SerializeToString(),
            large.timeout_s,
            what,
            partial(_on_replaced, large, on_reply),
        )

    def _plan(self) -> None:
        if (loop := running_loop()) is not None:
            loop.call_soon(self.send)
        if not self._has_timer and not (loop and self._is_for_server):
            self._start_timer()

    def _start_timer(self) -> None:
        self._has_timer = True
        self._connection.call_later(WAIT_S, self._on_timer)

    def _on_timer(self) -> None:
        self._has_timer = False
        self.send()

    def _submit(self, calls: list[PendingCall]) -> None:
        first = calls[0]
        self._unaccepted.update(calls)
        try:
            self._request(
                # Read `sends` before building the body. If a resend changes the body, its reply is stale.
                on_reply=partial(self._on_reply, calls, [*map(_sends, calls)]),
                body=b"".join(starmap(_batch_field, groupby(calls, _header))),
                timeout_s=first.timeout_s,
                what=f"call {first.future.what}" if len(calls) == 1 else f"send {len(calls)} calls",
            )
        except BaseException:
            self._unaccepted.difference_update(calls)
            raise

    def _request(
        self,
        body: bytes,
        timeout_s: float,
        what: str,
        on_reply: Callable[[list[bytes] | RaySchedError], None],
    ) -> None:
        timeout_s += len(body) // SLOWEST_BYTES_PER_S
        self._connection.send_request(ports.FUNCTION_CALL, [body, SUBMIT], what, timeout_s, on_reply)

    def _on_reply(
        self, calls: list[PendingCall], sends: list[int], reply: list[bytes] | RaySchedError
    ) -> None:
        self._unaccepted.difference_update(calls)
        if self._is_slowed and len(self._unaccepted) < MAX_UNACCEPTED:
            self._is_slowed = False
            self._has_capacity.set()
        refusals, joined = _NO_VERDICTS if reply == _ALL_ACCEPTED else _verdicts(reply)
        for call, number in zip(calls, sends, strict=True):
            if refusals and (refusal := refusals.get(call.future.id) or refusals.get("")):
                if call.apply(event_of(refusal), number):
                    self._on_refused(call, refusal)
            elif call.apply("accept", number) and joined:
                call.joined = joined.get(call.future.id, "")


_Verdicts = tuple[Mapping[str, "list[bytes] | RaySchedError"], Mapping[str, str]]
"""The refusals by call id ("" for all calls), and for each deduplicated call the earlier call's id."""
_NO_VERDICTS: Final[_Verdicts] = {}, {}


def _verdicts(reply: list[bytes] | RaySchedError) -> _Verdicts:
    if isinstance(reply, RaySchedError):
        return {"": reply}, {}
    try:
        response = parse(cb.GenericResponse, reply[0])
    except BadMessageError as error:
        return {"": error}, {}
    if not response.success:
        return {"": reply}, {}
    refused = zip(response.refused, response.reasons, strict=True)
    refusals = {each.response_id: [each.SerializeToString(), reason.encode()] for each, reason in refused}
    return refusals, response.joined


def _on_replaced(
    large: SentArguments,
    on_refused: Callable[[list[bytes] | RaySchedError], None],
    reply: list[bytes] | RaySchedError,
) -> None:
    refusals, _ = _verdicts(reply)
    if not refusals:  # until now, the new arguments could be lost with the scheduler
        large.needs_program = False
    for refusal in refusals.values():
        on_refused(refusal)


def _batch_field(header: bytes, alike: Iterable[PendingCall]) -> bytes:
    """Return a serialized `Submit` with one batch. Message objects would take longer."""
    calls, fields = [*alike], [delimited(_HEADER, header)]
    if any(map(_inputs, calls)):  # before the arguments: see `inputs.py`
        inputs = [call.sent_inputs or pb.InputIds() for call in calls]
        fields.append(pb.Batch(inputs=inputs).SerializeToString())
    for call in calls:
        fields += delimited(_IDS, call.future.id.encode()), delimited(_ARGUMENTS, call.sent_arguments)
    return delimited(_BATCHES, b"".join(fields))
