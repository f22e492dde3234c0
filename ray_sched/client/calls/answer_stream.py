"""Takes the scheduler's `Answers` once and in order, confirms them, and notices if the scheduler is gone.

`core/values/callers.py` is the other side.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator, Sized
from typing import Final, Protocol
from weakref import WeakValueDictionary

from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.presence import Presence
from ray_sched.core.calls.numbering import Incoming
from ray_sched.core.stats.open_maps import MAX_MAPS
from ray_sched.errors import AccessDeniedError, NotRunningError, RaySchedError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.codec import WANTS_REASON, parse
from ray_sched.wire.message_types import CONFIRMATION

CONFIRM_S: Final = 1.0
"""While calls are pending, a confirmation is sent this often."""
CONFIRM_BYTES: Final = 1 << 22
"""A confirmation is also sent after this many bytes."""
CHECK_S: Final = 10.0
"""While calls are pending, the scheduler must answer a request in this time; then the next one is sent."""
SILENT_S: Final = 60.0
"""If the scheduler is silent for this time, the pending calls fail. It is long enough for a restart."""
_NOT_UNDERSTOOD: Final = cb.GenericResponse(error=cb.EXECUTION_ERROR).SerializeToString()
"""The reply to a heartbeat after the group was replaced by one with another protocol."""


class OpenMap(Protocol):
    def state(self) -> pb.MapState | None: ...


class AnswerStream:
    """A client's stream of answers. Thread-safe, but only one thread at a time may call `take`.

    Args:
        caller: The client's id.
        in_flight: The client's pending calls.
        on_new_stream: Is called when answers may have been lost, so that pending calls are looked up.
        on_silent: Gets the error for the pending calls if the scheduler is gone.
        presence: Reports the program with each check.
        on_no_stream: Is called while the scheduler takes the program for dead, and sends it nothing.
    """

    def __init__(
        self,
        connection: Connection,
        caller: str,
        in_flight: Sized,
        on_new_stream: Callable[[], None],
        on_silent: Callable[[str, type[NotRunningError]], None],
        presence: Presence | None = None,
        on_no_stream: Callable[[], None] = lambda: None,
    ) -> None:
        self.maps: WeakValueDictionary[int, OpenMap] = WeakValueDictionary()
        """This client's maps, by their ids. Each confirmation reports their progress."""
        self.changes = 0
        """Grows with each message and each new stream, before any call is updated."""
        self.is_muted = False
        """If true, this neither confirms answers nor reports the program."""
        self._presence = presence
        self._connection = connection
        self._caller = caller
        self._in_flight = in_flight
        self._on_new_stream = on_new_stream
        self._on_no_stream = on_no_stream
        self._on_silent = on_silent
        self.id = 0
        """The id of the current stream. It changes when the scheduler restarts."""
        self._streams: dict[int, Incoming] = {0: Incoming()}
        """The current stream and earlier ones, whose last messages may come late."""
        self._unconfirmed_bytes = 0
        self._is_planned = False
        self._next_check = 0.0
        self._missed = 0
        """How many checks in a row the scheduler has not answered.

        The time alone proves nothing, because this process may have been suspended.
        """

    def share_numbers(self, other: AnswerStream) -> None:
        """Share the numbers of the received messages with another session of this client.

        A scheduler that the client has taken for lost continues its stream in the next session.
        """
        self._streams = other._streams

    def on_sent(self, now: float) -> None:
        if now >= self._next_check:
            self.check_scheduler(now)
        if not self._is_planned:
            self._plan()

    def take(self, answers: pb.Answers, size: int) -> bool:
        """Return whether a message of this size is the next one. Call `on_taken` when it is handled."""
        if answers.caller != self._caller:  # another client had this address before
            return False
        incoming = self._streams.get(answers.stream) or self._begin(answers.stream)
        seen = incoming.seen
        self._unconfirmed_bytes += size
        if incoming.take(answers.number):
            self.changes += 1
            return True
        if seen <= incoming.received:  # the gap is new
            self.confirm()
        return False

    def on_taken(self) -> None:
        if self._unconfirmed_bytes >= CONFIRM_BYTES:
            self.confirm()
        elif not self._is_planned:
            self._plan()

    def confirm(self, wait_s: float = 0.0) -> None:
        """Acknowledge the received answers. Wait up to `wait_s` for the scheduler's reply.

        That reply arrives after the replies to all calls that were sent earlier.
        """
        incoming, self._unconfirmed_bytes = self._streams[self.id], 0
        if self.is_muted:
            return
        receipt = pb.Receipt(received=incoming.received, seen=incoming.seen)
        message = pb.Confirmation(
            caller=self._caller, reply_to=self._connection.reply_to, stream=self.id, receipt=receipt
        )
        if self.maps:
            message.maps.extend(self._map_states())
        parts, what = [message.SerializeToString(), CONFIRMATION], "confirm results"
        with contextlib.suppress(RaySchedError):
            if wait_s:
                self._on_confirmed(self._connection.request(ports.FUNCTION_CALL, parts, what, wait_s))
            else:
                self._connection.send_request(ports.FUNCTION_CALL, parts, what, CONFIRM_S, self._on_confirmed)

    def on_moved(self) -> None:
        """Introduce this client to another scheduler. The reply begins a new stream."""
        self.changes += 1
        self._missed, self._next_check = 0, 0.0
        self.confirm()
        with contextlib.suppress(NotRunningError):
            self.check_scheduler(time.monotonic())

    def _map_states(self) -> Iterator[pb.MapState]:
        maps = filter(None, (each() for each in self.maps.valuerefs()))
        return itertools.islice(filter(None, (each.state() for each in maps)), MAX_MAPS)

    def _on_confirmed(self, reply: list[bytes] | RaySchedError) -> None:
        if not isinstance(reply, RaySchedError) and not any(reply[1:]):
            stream = parse(pb.Confirmation, reply[0]).stream
            if stream not in self._streams:
                self._begin(stream)
            elif not stream:
                self._on_no_stream()
            self.id = stream  # the first message of an earlier stream may have come late

    def _begin(self, stream: int) -> Incoming:
        new = Incoming()
        if (incoming := self._streams.setdefault(stream, new)) is new:
            self.id = stream
            self.changes += 1
            self._on_new_stream()
        return incoming

    def _plan(self) -> None:
        """Start the timer for the next confirmation, unless it runs.

        If two threads start one each, only one of them is renewed.
        """
        if self._is_planned:
            return
        try:
            self._is_planned = True
            self._connection.call_later(CONFIRM_S, self._on_timer)
        except BaseException:  # Ctrl-C
            self._is_planned = False
            raise

    def _on_timer(self) -> None:
        self._is_planned = False
        if self._in_flight or self._unconfirmed_bytes:
            self.confirm()
        if self._in_flight:
            self._plan()
            with contextlib.suppress(NotRunningError):
                self.check_scheduler(time.monotonic())

    def check_scheduler(self, now: float) -> None:
        """Send a heartbeat, which also checks that the scheduler replies. At most once per `CHECK_S`."""
        if now < self._next_check or self.is_muted:
            return
        self._next_check = now + CHECK_S
        if self._presence is not None:
            self._presence.report(CHECK_S, self._on_checked)
        else:
            self._connection.send_request(
                ports.CONNECT, [WANTS_REASON], "check the scheduler", CHECK_S, self._on_checked
            )

    def _on_checked(self, reply: list[bytes] | RaySchedError) -> None:
        self._missed = self._missed + 1 if isinstance(reply, RaySchedError) else 0
        if isinstance(reply, AccessDeniedError):
            self._on_silent(str(reply), AccessDeniedError)
        elif isinstance(reply, list) and reply[0] == _NOT_UNDERSTOOD:
            reason = b"".join(reply[1:]).decode(errors="replace") or "the group has another protocol now"
            self._on_silent(reason, NotRunningError)
        elif self._missed * CHECK_S >= SILENT_S:
            host = self._connection.host
            self._on_silent(
                f"the scheduler on {host} has not responded for {SILENT_S:g} s: is it still running?",
                NotRunningError,
            )
