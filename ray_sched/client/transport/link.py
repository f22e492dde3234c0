"""A client's connection to the group's relay, for clients that cannot accept incoming connections.

`wire/relay_protocol.py` has the protocol.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import zmq

from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import RELAY, tcp
from ray_sched.wire.readiness import has_message
from ray_sched.wire.relay_protocol import (
    FROM_SCHEDULER,
    GOODBYE,
    HELLO,
    MAX_MESSAGE_BYTES,
    Message,
    RelaySession,
)
from ray_sched.wire.sockets import DONTWAIT, send_part

GOODBYE_MS: Final = 200
"""How long the end of a client waits until its last message is sent."""
OPTIONS: Final = {
    # Without a connection, messages wait here and not in ZeroMQ.
    "IMMEDIATE": 1,
    "SNDHWM": 0,
    "RCVHWM": 0,
    "LINGER": GOODBYE_MS,
    "MAXMSGSIZE": MAX_MESSAGE_BYTES,
    "RECONNECT_IVL_MAX": 1000,
    "CONNECT_TIMEOUT": 3000,
    "TCP_MAXRT": 30_000,
}


class Link:
    """A connection to a relay that resends unconfirmed messages after a reconnect. Not thread-safe."""

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], host: str, port: int, keys: Keys | None
    ) -> None:
        """Raises zmq.ZMQError if `host` is not an address."""
        self.on_store_answer: Callable[[bytes, bytes], None] = lambda origin, answer: None
        """Is called with `FROM_STORE` or `FROM_ROUTING` and an answer. Must not block."""
        self.addresses: list[str] = []
        """Where the relay receives for this client: results, the store's answers, those of its routing tier.
        Empty until there was a connection."""
        self.has_moved = False
        """Set when another relay has taken the place of the earlier one. The link's owner resets it."""
        self._id = os.urandom(16)
        self._session = RelaySession()
        self._is_moving = False
        self.is_open = False
        """Whether the relay has answered over the present connection."""
        self.socket: zmq.Socket[bytes] = context.socket(zmq.DEALER)
        for name, value in OPTIONS.items():
            with contextlib.suppress(zmq.ZMQError):  # some systems lack some TCP options
                self.socket.setsockopt(getattr(zmq, name), value)
        if keys is not None:
            keys.connect(self.socket, RELAY)
        self.events: zmq.Socket[bytes] = self.socket.get_monitor_socket(int(zmq.EVENT_HANDSHAKE_SUCCEEDED))
        """Has a message after each reconnect."""
        self._endpoint = tcp(host, port)
        self.socket.connect(self._endpoint)

    def move(self, host: str, port: int) -> None:
        """Connect to another relay. What the earlier one has not confirmed is not sent again."""
        self.socket.disconnect(self._endpoint)
        self._begin_session()
        self._endpoint = tcp(host, port)
        self.socket.connect(self._endpoint)

    def _begin_session(self) -> None:
        self._id, self._session = os.urandom(16), RelaySession()
        self.is_open, self._is_moving = False, True

    def send(self, destination: bytes, parts: Sequence[bytes]) -> bool:
        """Send a message to a port of the scheduler or a server of the store. It arrives even if the
        connection breaks. Returns False if there is no connection.

        Raises BadMessageError if it is too large.
        """
        # A message that cannot leave must not count as sent: then it may go to another member.
        self.is_open = self.is_open and bool(int(self.socket.get(zmq.EVENTS)) & zmq.POLLOUT)
        if not self.is_open:
            return False
        self._send(self._session.next([destination, *parts]))
        return True

    @property
    def has_capacity(self) -> bool:
        """Whether requests should be sent now."""
        return self._session.has_capacity

    def take(self, received: Iterable[Sequence[bytes]]) -> list[list[bytes]]:
        """Handle what was received from `socket` and `events`. Return the replies and results in it."""
        taken: list[list[bytes]] = []
        for raw in received:
            if len(raw) != 1:  # an event
                self._say_hello()
                continue
            message = Message.parse(raw[0])
            if self._is_moving and (message.number or message.received):  # it is of the earlier session
                continue
            origin, *parts = self._session.take(message) or [FROM_SCHEDULER]
            if not message.number:
                self._on_welcome(*parts)
            elif origin != FROM_SCHEDULER:
                self.on_store_answer(origin, parts[-1])
            elif parts:
                taken.append(parts)
        if self.is_open and self._session.owes_confirmation:
            self._send(self._session.unnumbered())
        return taken

    def close(self) -> None:
        self._send(self._session.unnumbered(GOODBYE))
        self.socket.disable_monitor()
        self.socket.close()

    def _say_hello(self) -> None:
        self.is_open = False
        has_message(self.socket)  # this lets ZeroMQ notice the new connection
        confirmed = b"%d" % self._session.confirmed
        addresses = "" if self._is_moving else " ".join(self.addresses)
        self._send(self._session.unnumbered(HELLO, self._id, confirmed, addresses.encode()))

    def _on_welcome(self, addresses: bytes = b"") -> None:
        if not addresses:  # the message only confirms
            return
        if self.addresses not in ([], addresses.decode().split()) and not self._is_moving:
            # A load balancer has led to another group's relay. A call that is sent again might run twice.
            self._send(self._session.unnumbered(GOODBYE))
            self._begin_session()
            self._say_hello()
            return
        self.addresses, self.is_open = addresses.decode().split(), True
        self.has_moved, self._is_moving = self.has_moved or self._is_moving, False
        for message in self._session.unconfirmed():
            self._send(message)

    def _send(self, message: bytes) -> None:
        try:
            send_part(self.socket, message, DONTWAIT)
        except zmq.Again:  # the connection is closed, and what is unconfirmed will be sent over the next one
            self.is_open = False
