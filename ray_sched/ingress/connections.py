"""Which connections of a port are closed, and over which one a request came.

A program that dies closes its connection, while one that is only silent does not.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import zmq

from ray_sched.wire.readiness import Socket
from ray_sched.wire.sockets import DONTWAIT, MONITOR_EVENT, receive, receive_part

KEEP_ALIVE_PROBES: Final = 127
"""The most that Linux allows. With them, TCP closes the connection of a sleeping computer only after
`programs.TCP_TIMEOUT_S`, so that its program does not count as dead."""


class Connections:
    """Connections are numbers that are used again: read `closed` before a new one is remembered."""

    def __init__(self, server: Socket) -> None:
        self.events: Socket = server.get_monitor_socket(int(zmq.EVENT_DISCONNECTED))
        """Readable when a connection was closed."""
        self.latest = -1
        """The connection of the latest request."""

    def receive_request(self, server: Socket) -> list[bytes]:
        """As `sockets.receive_request`."""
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
