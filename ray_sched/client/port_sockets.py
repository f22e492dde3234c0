"""A client's sockets for the ports of a scheduler."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

import zmq

from ray_sched.client.link import Link
from ray_sched.wire.readiness import Socket, has_message
from ray_sched.wire.sockets import DONTWAIT, DONTWAIT_SNDMORE, receive, send_part

BATCH: Final = 256
"""Messages that are taken from one socket before the next one."""


class PortSocket:
    """The connection to a port of the scheduler."""

    def __init__(self, socket: Socket) -> None:
        self.socket = socket
        self.unsent: OrderedDict[int, list[bytes]] = OrderedDict()
        """Requests that ZeroMQ has not taken yet, by number."""

    def send(self, frames: list[bytes]) -> bool:
        try:
            for frame in frames[:-1]:
                send_part(self.socket, frame, DONTWAIT_SNDMORE)
            send_part(self.socket, frames[-1], DONTWAIT)
        except zmq.Again:
            return False
        return True


class RelayedPortSocket(PortSocket):
    """A port of the scheduler that is reached through the relay."""

    def __init__(self, link: Link, port: int) -> None:
        super().__init__(link.socket)
        self._link = link
        self._port = b"%d" % port

    def send(self, frames: list[bytes]) -> bool:
        return self._link.has_room and self._link.send(self._port, frames)


def take_messages(socket: Socket, messages: list[list[bytes]]) -> bool:
    """Add up to `BATCH` waiting messages to the list. Return whether there may be more."""
    for _ in range(BATCH):
        if not has_message(socket):
            return False
        messages.append(receive(socket))
    return True
