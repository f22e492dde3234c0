"""Which connections of a port are closed, and over which one a request came.

A program that dies closes its connection, while one that is only silent does not.
"""

from __future__ import annotations

from collections.abc import Iterator

import zmq

from ray_sched.wire.datagrams import AnySocket
from ray_sched.wire.sockets import DONTWAIT, MONITOR_EVENT, receive, receive_part


class Connections:
    """Connections are numbers that are used again: read `closed` before a new one is remembered."""

    def __init__(self, server: zmq.Socket[bytes]) -> None:
        self.events: zmq.Socket[bytes] = server.get_monitor_socket(int(zmq.EVENT_DISCONNECTED))
        """Readable when a connection was closed."""
        self.latest = -1
        """The connection of the latest request."""

    def receive_request(self, server: AnySocket) -> list[bytes]:
        """As `sockets.receive_request`."""
        assert isinstance(server, zmq.Socket)
        sender = receive_part(server, DONTWAIT, False)
        self.latest = int(sender.get(zmq.SRCFD))
        return receive(server, sender.bytes)

    def closed(self) -> Iterator[int]:
        """Yield the connections that were closed since the last call."""
        while True:
            try:
                event, *_ = receive(self.events)
            except zmq.Again:
                return
            yield MONITOR_EVENT.unpack(event)[1]
