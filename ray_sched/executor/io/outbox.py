"""Sends user messages, and the triggers, continuations and results of the Cloudburst protocol."""

from __future__ import annotations

import threading
from typing import Final

import zmq

from ray_sched.errors import NoResourcesError
from ray_sched.wire.curve import Keys
from ray_sched.wire.sockets import Channels

EVICTED_LINGER_MS: Final = 1000


class Outbox:
    """A pool of outgoing sockets. Thread-safe, because functions may start threads that send messages.

    It has at most `connections` sockets. The least recently used one is closed first.
    """

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], connections: int, keys: Keys | None = None
    ) -> None:
        # Peers choose the addresses, and looking up a host name would block all messages.
        self._sockets = Channels(
            context, connections, host_names=False, keys=keys, evicted_linger_ms=EVICTED_LINGER_MS
        )
        self._lock = threading.RLock()  # a destructor may send a user message while this thread sends

    def send(self, address: str, message: bytes) -> None:
        """Send a message without waiting.

        Raises NoResourcesError if the receiver's queue is full, BadMessageError if the address is invalid.
        """
        with self._lock:
            sent = self._sockets.send(address, message)
        if not sent:
            raise NoResourcesError(f"{address} is not accepting more messages")

    def close(self, linger_ms: int) -> None:
        """Close all sockets. Messages that wait in them are sent within `linger_ms`, or dropped."""
        with self._lock:
            self._sockets.close(linger_ms)
