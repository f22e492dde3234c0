"""Replies that are not sent at once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from ray_sched.ingress.request_ports import Peer, count_refusal
from ray_sched.wire.codec import ACCEPTED, Reply


class ClientReplies:
    def __init__(self, reply: Callable[[Peer, Reply], bool], counts: Counter[str]) -> None:
        """`reply` returns False if the reply has to be sent again later."""
        self._reply = reply
        self._counts = counts
        self._accepted: dict[tuple[Any, bytes], list[bytes]] = {}
        """Accepted requests whose callers get a common reply later, by socket and caller."""
        self._partly_refused: list[tuple[Peer, Reply]] = []

    @property
    def is_due(self) -> bool:
        return bool(self._accepted or self._partly_refused)

    def refuse_partly(self, peer: Peer, reply: Reply) -> None:
        self._partly_refused.append((peer, reply))

    def accept_later(self, peer: Peer) -> bool:
        """Return whether the caller numbers its requests: then it gets one reply for many of them."""
        socket, envelope, _ = peer
        if len(envelope[1]) != len(ACCEPTED):
            return False
        self._accepted.setdefault((socket, envelope[0]), []).append(envelope[1])
        return True

    def flush(self) -> None:
        """Send each caller one reply with the numbers of its accepted requests."""
        self._partly_refused = [each for each in self._partly_refused if self._reply(*each) is False]
        requests, self._accepted = self._accepted, {}
        for (socket, caller), numbers in requests.items():
            if self._reply((socket, [caller, ACCEPTED, b""], False), Reply(b"".join(numbers))) is False:
                self._accepted[socket, caller] = numbers  # the caller is busy

    def answer(self, peer: Peer, reply: Reply) -> None:
        """Send a reply that took longer."""
        if reply.reason:
            count_refusal(self._counts, reply)
        self._reply(peer, reply)
