"""Messages that survive the connection that carries them.

A client that accepts no connections has a single one, to the group's relay (`relay/server.py`). It may
break, and ZeroMQ forgets what was on its way. So both sides number their messages, and keep each one until
the other side has it. After a reconnect both say what they have received, and send the rest again:

    client                                    relay
    HELLO, session, confirmed, addresses  ->
                                          <-  WELCOME, addresses
    destination, parts...                 ->
                                          <-  origin, parts...

The destination is a port of the scheduler, or the address of a server of the key-value store.

A message has a single ZeroMQ part, with a header and the lengths of its own parts. libzmq 4.3 ends the
process if a connection with `IMMEDIATE` breaks between two parts.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from ray_sched.errors import BadMessageError
from ray_sched.wire.sizes import MAX_VALUE_BYTES

HELLO: Final = b"hello"
WELCOME: Final = b"welcome"
GOODBYE: Final = b"goodbye"
"""The client no longer needs its session."""
REACH: Final = b"reach "
"""A request to the relay: connect to this address of the client, and send `REACHED` there."""
REACHED: Final = b"", b"reached"

TO_PRIMARY: Final = b"primary "
"""Before a port in a destination: the port is that of the group's primary."""

FROM_SCHEDULER: Final = b""
"""The origin of replies and results."""
FROM_STORE: Final = b"store"
FROM_ROUTING: Final = b"routing"

_HEADER: Final = struct.Struct("<QQ")
_LENGTH: Final = struct.Struct("<Q")

MAX_MESSAGE_BYTES: Final = MAX_VALUE_BYTES + (1 << 20)
"""ZeroMQ closes the connection of a peer that sends more. Sending it again would close the next one."""
MAX_UNCONFIRMED: Final = 512
MAX_UNCONFIRMED_BYTES: Final = 1 << 21
"""The limits for unconfirmed messages.

Further messages wait in their own sockets, where they can overtake each other. A message that was sent delays
all that follow it.
"""
CONFIRM_AFTER: Final = 32
CONFIRM_AFTER_BYTES: Final = 1 << 18
"""After this many messages or bytes, a side confirms them even if it has nothing else to send."""


class Message(NamedTuple):
    number: int
    """The message's number, from 1 on; 0 for a message that is not sent again."""
    received: int
    """The number of the last message that its sender has received."""
    parts: list[bytes]

    @classmethod
    def parse(cls, raw: bytes) -> Message:
        """Return the message in these bytes. Raises BadMessageError."""
        parts, at = [], _HEADER.size
        try:
            number, received = _HEADER.unpack_from(raw)
            while at < len(raw):
                (length,) = _LENGTH.unpack_from(raw, at)
                at += _LENGTH.size + length
                parts.append(raw[at - length : at])
        except struct.error:
            at = -1
        if at != len(raw):
            raise BadMessageError(f"{len(raw)} bytes are not a valid session message")
        return cls(number, received, parts)


class RelaySession:
    """One side of a session: the numbers, and the messages that may have to be sent again."""

    def __init__(self, sent: int = 0, received: int = 0) -> None:
        self._sent = sent
        self.received = received
        """The number of the last message from the other side."""
        self._unconfirmed: deque[tuple[int, bytes]] = deque()
        self._unconfirmed_bytes = 0
        self._last_confirmed = received
        """The last number that was confirmed to the other side."""
        self._received_bytes = 0

    @property
    def confirmed(self) -> int:
        """The number of the last message that the other side has."""
        return self._unconfirmed[0][0] - 1 if self._unconfirmed else self._sent

    @property
    def has_capacity(self) -> bool:
        return len(self._unconfirmed) < MAX_UNCONFIRMED and self._unconfirmed_bytes < MAX_UNCONFIRMED_BYTES

    @property
    def owes_confirmation(self) -> bool:
        return (
            self.received >= self._last_confirmed + CONFIRM_AFTER
            or self._received_bytes >= CONFIRM_AFTER_BYTES
        )

    def next(self, parts: Iterable[bytes]) -> bytes:
        """Return the next numbered message, and keep it until it is confirmed.

        Raises BadMessageError if it is too large.
        """
        message = self._pack(self._sent + 1, parts)
        if len(message) > MAX_MESSAGE_BYTES:
            raise BadMessageError(f"a message of {len(message)} bytes: the limit is {MAX_VALUE_BYTES}")
        self._sent += 1
        self._unconfirmed.append((self._sent, message))
        self._unconfirmed_bytes += len(message)
        return message

    def unnumbered(self, *parts: bytes) -> bytes:
        """Return a message that gets lost if the connection breaks. Without parts, it only confirms."""
        return self._pack(0, parts)

    def take(self, message: Message) -> list[bytes]:
        """Return the parts of a message; nothing if it has arrived before."""
        self._confirm(message.received)
        if not message.number:
            return message.parts
        if message.number != self.received + 1:
            return []
        self.received += 1
        self._received_bytes += sum(map(len, message.parts))
        return message.parts

    def unconfirmed(self) -> Iterator[bytes]:
        """Yield the messages to send again after a reconnect."""
        return (message for _, message in self._unconfirmed)

    def _confirm(self, number: int) -> None:
        while self._unconfirmed and self._unconfirmed[0][0] <= number:
            self._unconfirmed_bytes -= len(self._unconfirmed.popleft()[1])

    def _pack(self, number: int, parts: Iterable[bytes]) -> bytes:
        self._last_confirmed, self._received_bytes = self.received, 0
        packed = [_HEADER.pack(number, self.received)]
        for part in parts:
            packed += _LENGTH.pack(len(part)), part
        return b"".join(packed)
