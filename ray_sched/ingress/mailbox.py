"""A queue through which other threads give work to a loop, and wake it."""

from __future__ import annotations

from collections import deque
from typing import Generic, TypeVar

from ray_sched.wire.readiness import Waker

T = TypeVar("T")


class Mailbox(Generic[T]):
    """Any thread may put items, and one takes them. `waker` is readable while there are items."""

    def __init__(self) -> None:
        self._items: deque[T] = deque()
        self.waker = Waker()

    def put(self, item: T) -> None:
        self._items.append(item)
        self.waker.wake()

    def take(self) -> list[T]:
        """Take all items, without waiting."""
        self.waker.clear()
        return [self._items.popleft() for _ in range(len(self._items))]  # later ones wake the loop again

    def close(self) -> None:
        self.waker.close()
