"""Notifies clients that the Ingress still works on their requests, so that they do not time out.

`client/transport/deadlines.py` is the other side.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from itertools import chain, repeat
from typing import Any, Final

from ray_sched.ingress.request_ports import AnyReply, Peer
from ray_sched.wire.codec import ACCEPTED, WORKING

Handle = Callable[[bytes, Peer, float], "AnyReply | None"]
NUMBER_BYTES: Final = len(WORKING)
USUAL_S: Final = 0.2
"""No `WORKING` message is sent for a request that is answered within this time."""


class HeldRequests:
    """The requests whose replies wait for the disk, for long work, or for the end of a start."""

    def __init__(self) -> None:
        self._since: dict[tuple[Any, bytes, bytes], float] = {}
        """When each request came, by socket, client and number."""

    def following(self, handle: Handle) -> Handle:
        """Return a handler that notes the requests to which `handle` replies later."""
        since = self._since

        def handle_and_note(body: bytes, peer: Peer, now: float) -> AnyReply | None:
            socket, envelope, wants_reason = peer
            if not wants_reason or len(envelope[1]) != NUMBER_BYTES:  # such a client expects only the reply
                return handle(body, peer, now)
            since[key := (socket, envelope[0], envelope[1])] = now
            try:
                if (reply := handle(body, peer, now)) is not None:
                    since.pop(key, None)
                return reply
            except BaseException:
                since.pop(key, None)
                raise

        return handle_and_note

    def on_reply(self, peer: Peer, body: bytes) -> None:
        """Stop tracking the requests that a delayed reply answers."""
        socket, (client, number, *_), _ = peer
        numbers = chain(*struct.iter_unpack(f"{NUMBER_BYTES}s", body)) if number == ACCEPTED else [number]
        for key in zip(repeat(socket), repeat(client), numbers) if self._since else ():
            self._since.pop(key, None)

    def waiting_clients(self, now: float) -> list[Peer]:
        """Return where to send a `WORKING` message."""
        clients = {key[:2] for key, since in self._since.items() if now - since >= USUAL_S}
        return [(socket, [client, WORKING, b""], False) for socket, client in clients]
