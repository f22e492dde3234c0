"""Receives messages on the ports of an executor, and turns them into events."""

from __future__ import annotations

import contextlib
import logging
import os
import select
import threading
from collections import deque
from collections.abc import Callable, Collection, Container, Sized
from typing import Any, Final

import zmq
from google.protobuf.message import DecodeError

from ray_sched.core.calls.destination import Destination
from ray_sched.core.cloudburst.cloudburst_messages import CALL, SCHEDULE, TRIGGER
from ray_sched.core.runs.events import (
    DepartArrived,
    Event,
    PinArrived,
    ScheduleArrived,
    TriggerArrived,
    UnpinArrived,
)
from ray_sched.core.runs.requests import CloudburstRequest
from ray_sched.errors import BadMessageError
from ray_sched.executor.base import ExecutorBase
from ray_sched.executor.io.reports import Reports
from ray_sched.executor.pool.front import Front
from ray_sched.observe.logs import RateLimitedWarnings
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire.codec import check_names, parse, parse_text
from ray_sched.wire.local_channels import LocalChannel
from ray_sched.wire.ports import EXECUTOR
from ray_sched.wire.readiness import Readiness, Socket, Waker, has_message
from ray_sched.wire.sockets import bind_pull, take_message

logger = logging.getLogger(__name__)

BATCH: Final = 200
"""Messages that are received from one port before the next port is read."""
LARGE_BYTES: Final = 1 << 16
"""Parsing a larger message takes long. So earlier messages are handled first."""
MAX_USER_MESSAGES: Final = 100_000
"""User messages that `take_messages` receives at most."""
HANDOVER_S: Final = 1.0
"""How long to wait for another thread to stop receiving. It stops after the current message."""
MESSAGES: Final[dict[str, Any]] = {SCHEDULE: cb.DagSchedule, TRIGGER: cb.DagTrigger, CALL: cb.FunctionCall}
HOLDERS: Final = "another executor with this thread id on the same address, or one that is still stopping,"


class Receiver:
    """Binds seven ports, and receives in the thread that calls `receive`.

    Only one thread receives at a time. The socket of user messages has a lock of its own, because functions
    also read it.

    `begin` adds a call of the Cloudburst protocol to the file of unfinished calls, and returns its number.
    A program's process has no ports: the actor passes their messages on.

    Raises PortTakenError or ConfigError if a port cannot be bound.
    """

    front: Front | None = None
    """Gets the messages for the programs' processes, if the executor has any."""

    reports: Reports
    """Gets the native messages. It needs the files, which belong to the process that has bound the ports."""

    def __init__(
        self, base: ExecutorBase, begin: Callable[[Destination], int], *, has_ports: bool = True
    ) -> None:
        layout, constants = base.config.ports, base.config.constants
        max_message_bytes = 2 * base.config.scheduler.max_message_bytes
        self.bad_messages = 0
        self._max_name_bytes = constants.max_name_bytes
        self._begin = begin
        self._inbox = base.inbox
        self._messages: zmq.Socket[bytes] | None = None
        """The socket of user messages."""
        self._emit = base.events.add
        self._warnings = RateLimitedWarnings(logger)
        self._receiving = threading.Lock()
        """The thread that receives holds it."""
        self._is_wanted = False
        """Whether another thread waits for that lock."""
        self._stands_in = False
        """True while a thread receives on behalf of a busy one: see `stand_in`."""
        self._reading_messages = threading.Lock()
        self.closed = False
        """Whether the ports are closed."""
        self._wake = Waker()
        self._takers: dict[Socket, Callable[[bytes], None]] = {}
        self._messages_changed = select.epoll()
        """Says whether something happened to the socket of user messages since it was read."""
        self._has_user_messages = False
        """Whether the socket was not read until it was empty."""
        self._received = 0
        """Messages since `receive` was called."""
        self._large: deque[tuple[Socket | LocalChannel, list[bytes]]] = deque()
        """Large messages. Each is parsed in a `receive` of its own."""
        self._process = os.getpid()
        self._left: dict[Socket, None] = {}
        """Sockets with messages that were not wanted when they arrived."""
        self._readiness = Readiness((), self._wake)
        work: dict[int, Callable[[bytes], None]] = {
            layout.schedule: self._on_schedule,
            layout.trigger: self._on_trigger,
            layout.call: self._on_call,
        }
        # The order in which ports are read: if both an unpin and a pin are there, the unpin was sent first.
        control: dict[int, Callable[[bytes], None]] = {
            layout.unpin: self._on_unpin,
            layout.pin: self._on_pin,
            layout.depart: self._on_depart,
            layout.user_message: self._on_user_message,
        }
        ports = {getattr(layout, port.purpose): port for port in EXECUTOR}
        bound: dict[int, zmq.Socket[bytes]] = {}
        try:
            for first, take in ({**work, **control} if has_ports else {}).items():
                socket = bound[first] = bind_pull(
                    base.context,
                    base.ip,
                    layout.port(first, base.tid),
                    HOLDERS,
                    max_message_bytes=constants.max_control_bytes
                    if ports[first].is_small
                    else max_message_bytes,
                    authenticator=base.authenticator,
                    admits=ports[first].admits,
                )
                self._takers[socket] = take
                self._readiness.add(socket)
            if has_ports:
                self._messages = messages = bound[layout.user_message]
                self._messages_changed.register(int(messages.getsockopt(zmq.FD)), select.EPOLLIN)
        except BaseException:
            self.close()
            raise
        self._calls = [bound[first] for first in work if has_ports]
        self._work = [socket for socket in self._takers if socket is not self._messages]
        """All sockets except that of user messages, which is always read."""
        self._order = {socket: position for position, socket in enumerate(self._takers)}

    def add_channel(self, channel: LocalChannel) -> None:
        """Receive the messages of an Ingress from a local channel. Any thread may call this."""
        with contextlib.suppress(ValueError, OSError):  # the ports are closed
            self._readiness.add_stream(channel)

    def wake(self) -> None:
        """Make a thread that receives return soon. Any thread may call this."""
        self._wake.wake()

    def receive(self, timeout_s: float, *, calls: bool, control: bool, pending: Sized = ()) -> None:
        """Wait for messages, and emit their events. May return earlier without any.

        If another thread stands in, this makes it stop. That thread may have added events to `pending`: then
        this does not wait. Without `calls` or `control`, messages of that kind stay in their sockets, and
        later with their senders.
        """
        if not self._receiving.acquire(blocking=False):
            self._is_wanted = True
            self.wake()
            stopped = self._receiving.acquire(timeout=HANDOVER_S)
            self._is_wanted = False
            if not stopped:
                return
        try:
            if self._large:
                self._handle(*self._large.popleft())
            elif not pending:
                self._receive(timeout_s, calls, control)
        finally:
            self._receiving.release()

    def stand_in(self, timeout_s: float, *, calls: bool, control: bool) -> None:
        """Receive for a busy thread, until a thread calls `receive`."""
        if self._is_wanted or not self._receiving.acquire(blocking=False):
            return
        self._stands_in = True
        try:
            while self._large:
                self._handle(*self._large.popleft())
            self._receive(timeout_s, calls, control)
        finally:
            self._stands_in = False
            self._receiving.release()

    def take_messages(self) -> None:
        """Move the user messages that have arrived to the inbox. Any thread may call this.

        Does nothing in a process that a function has forked, because ZeroMQ sockets would block there.
        """
        if self._messages is None or os.getpid() != self._process:
            return
        with self._reading_messages:
            # This takes a fifth of the time of asking the socket.
            if not self.closed and (self._has_user_messages or self._messages_changed.poll(0)):
                with contextlib.suppress(zmq.ContextTerminated):
                    self._has_user_messages = not self._receive_user_messages(MAX_USER_MESSAGES)

    def _receive(self, timeout_s: float, calls: bool, control: bool) -> None:
        if self.closed:
            return
        unwanted = () if calls and control else self._calls if control else self._work
        if self._left:
            for socket in [each for each in self._left if each not in unwanted]:
                del self._left[socket]
                self._readiness.check(socket)
        self._received = 0
        sockets, woken = self._readiness.wait(timeout_s)
        if not sockets and not woken and timeout_s:
            self._readiness.check_all()  # in case an event was missed
        try:
            self._read(sockets, unwanted)
        except BaseException:
            self._readiness.check_all()  # unread sockets are not reported again
            raise

    def _read(self, sockets: Collection[Any], unwanted: Container[Socket]) -> None:
        """Receive from these sockets, except from unwanted ones."""
        if len(sockets) > 1:
            sockets = sorted(sockets, key=lambda each: self._order.get(each, -1))
        for socket in sockets:
            if type(socket) is LocalChannel:  # an Ingress sends only what there is capacity for
                self._receive_local(socket)
                continue
            if socket in unwanted:
                if has_message(socket):  # this resets its descriptor
                    self._left[socket] = None
                continue
            if socket is self._messages:
                with self._reading_messages:
                    is_empty = self._receive_user_messages(BATCH)
                    self._has_user_messages = not is_empty
            else:
                is_empty = self._receive_batch(socket)
            if not is_empty:
                self._readiness.check(socket)

    def _receive_local(self, channel: LocalChannel) -> None:
        """Handle what one read of a local channel brings."""
        received = channel.received
        if not (received or channel.read()):
            self._readiness.remove_stream(channel)
            self.reports.on_broken(channel)
        try:
            while received and self._take(channel, received.popleft()):
                pass
        finally:
            if received:
                self._readiness.check(channel)

    def _receive_batch(self, socket: Socket) -> bool:
        """Receive up to `BATCH` messages from a socket. Returns whether it is empty then."""
        for _ in range(BATCH):
            if (parts := take_message(socket)) is None:
                return True
            if not self._take(socket, parts):
                break
        return False

    def _take(self, socket: Socket | LocalChannel, parts: list[bytes]) -> bool:
        """Handle a message, now or in the next `receive`. Returns whether further ones may follow now."""
        self._received += 1
        if self._received > 1 and len(parts[0]) > LARGE_BYTES and not self._stands_in:
            self._large.append((socket, parts))
            return False
        self._handle(socket, parts)
        return not self._is_wanted

    def _receive_user_messages(self, limit: int) -> bool:
        """As `_receive_batch`. The caller holds `_reading_messages`."""
        assert self._messages is not None
        for _ in range(limit):
            if (parts := take_message(self._messages)) is None:
                return True
            self._handle(self._messages, parts)
        return False

    def _handle(self, socket: Any, parts: list[bytes]) -> None:
        try:
            if len(parts) == 2 and (type(socket) is LocalChannel or self._takers[socket] == self._on_call):
                if self.front is None or not self.front.forward_native(*parts):
                    self.reports.on_message(*parts)
            elif len(parts) == 1:
                self._takers[socket](parts[0])
            else:
                raise BadMessageError(f"expected a message with 1 frame, got {len(parts)}")
        except (BadMessageError, DecodeError) as error:
            self.bad_messages += 1
            self._warnings.add("A message was dropped", error)

    def take_native(self, body: bytes, message_type: bytes) -> None:
        """Take a message of an Ingress that the actor has passed on."""
        try:
            self.reports.on_message(body, message_type)
        except BadMessageError as error:
            self.bad_messages += 1
            self._warnings.add("A message was dropped", error)
        self.wake()

    def take_forwarded(self, port: str, message: bytes, on_taken: Callable[[], None]) -> None:
        """Take a message of Cloudburst's protocol that the actor has checked and passed on.

        `on_taken` is called when the call is in the journal, and before it can start.
        """
        try:
            event = self._event_in(port, parse(MESSAGES[port], message))
        finally:
            on_taken()
        self._emit(event)
        self.wake()

    def finish(self) -> None:
        """Receive the last messages, so that they get an answer, and close the ports. May be called again."""
        try:
            self.stand_in(0.0, calls=True, control=True)
        except zmq.ContextTerminated:
            pass
        except Exception:
            logger.exception("The last messages of an executor were not received")
        self.close()

    def close(self) -> None:
        """Close the ports, also if the context is ending. May be called again."""
        self.wake()
        with self._receiving, self._reading_messages:
            if self.closed:
                return
            self.closed = True
            for socket in self._takers:
                socket.close(0)
            self._readiness.close()
            self._messages_changed.close()
            self._wake.close()

    def _on_schedule(self, message: bytes) -> None:
        schedule = parse(cb.DagSchedule, message)
        self._check(message, schedule.id, schedule.output_key, schedule.target_function, schedule.dag.name)
        self._take_work(schedule.target_function, SCHEDULE, schedule, message)

    def _on_trigger(self, message: bytes) -> None:
        trigger = parse(cb.DagTrigger, message)
        self._check(message, trigger.id, trigger.target_function, trigger.source)
        self._take_work(trigger.target_function, TRIGGER, trigger, message)

    def _on_call(self, message: bytes) -> None:
        call = parse(cb.FunctionCall, message)
        self._check(message, call.response_key, call.name)
        self._take_work(call.name, CALL, call, message)

    def _take_work(self, function: str, port: str, parsed: Any, message: bytes) -> None:
        if self.front is None:
            self._emit(self._event_in(port, parsed))
        else:
            self.front.forward_cloudburst(function, port, message)

    def _event_in(self, port: str, parsed: Any) -> Event:
        """Return the event for a message of Cloudburst's protocol. A call is added to the journal."""
        if port == TRIGGER:
            return TriggerArrived(parsed)
        if port == SCHEDULE:
            return ScheduleArrived(parsed, self._begin(Destination.of_error(parsed)))
        return CloudburstRequest.of_call(parsed, self._begin(Destination.of_call(parsed)))

    def _on_user_message(self, message: bytes) -> None:
        if self.front is None:
            self._inbox.append(message)
        else:
            self.front.forward_user_message(message)

    def _on_pin(self, message: bytes) -> None:
        pin = parse(internal.PinFunction, message)
        self._check(message, pin.name, pin.request)
        self._emit(PinArrived(pin))

    def _on_unpin(self, message: bytes) -> None:
        self._emit(UnpinArrived(parse_text("function name", message)))

    def _check(self, message: bytes, *names: str) -> None:
        """Raise BadMessageError if a name is too long: names are kept for a while."""
        if len(message) > self._max_name_bytes:  # a name is never longer than its message
            check_names(self._max_name_bytes, *names)

    def _on_depart(self, message: bytes) -> None:
        self._emit(DepartArrived(is_message=True))
