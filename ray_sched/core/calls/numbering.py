"""Numbered messages that arrive once and in order, although connections break and processes restart.

Executors send their reports like this, and the Ingress its answers. A channel keeps the order of messages, so
a gap in the numbers is a certain loss, and no time-out is needed to find it. The sender follows its last
message with an empty one, so that the loss of the last one also leaves a gap.
"""

from __future__ import annotations

from collections import deque
from itertools import repeat
from typing import Generic, TypeVar

from ray_sched.wire import calls_pb2 as pb

T = TypeVar("T")


class Outgoing(Generic[T]):
    """The messages that the receiver has not confirmed."""

    def __init__(self, last: int = 0) -> None:
        self.last = last
        """The number of the latest message."""
        self.unconfirmed: deque[T] = deque()
        self._repeated_after = 0

    @property
    def oldest(self) -> int:
        """The number of the first message that can still be sent again."""
        return self.last + 1 - len(self.unconfirmed)

    def add(self, message: T) -> None:
        """Add the message with the number `last` + 1."""
        self.last += 1
        self.unconfirmed.append(message)

    def confirm(self, received: int) -> list[T]:
        """Remove and return the messages up to this number."""
        count = min(received, self.last) + 1 - self.oldest
        return [*map(deque.popleft, repeat(self.unconfirmed, count))]

    def begin_repeat(self, receipt: pb.Receipt) -> bool:
        """Return whether a receipt shows a new gap. The caller then resends all unconfirmed messages."""
        if receipt.seen <= max(receipt.received, self._repeated_after):
            return False
        self._repeated_after = self.last
        return True


class Incoming:
    def __init__(self) -> None:
        self.received = self.seen = 0
        """The number of the last message that was received in order, and the highest number seen."""

    def take(self, number: int, oldest: int = 0) -> bool:
        """Return whether this message is the next one. `oldest` is the sender's `Outgoing.oldest`."""
        if number > self.seen:
            self.seen = number
        if oldest > self.received:
            self.received = oldest - 1
        if number != self.received + 1:
            return False
        self.received = number
        return True
