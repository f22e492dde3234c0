"""Makes the requests of each process take effect in order. Ray starts async actor tasks in any order.

The sender counts its requests, and each says how many have come before it. One that waits for an `ObjectRef`
is not counted, so it holds up no later one.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import Counter
from collections.abc import AsyncIterator
from typing import Final, NamedTuple

from ray_sched.core.bounded_dict import BoundedDict

GAP_S: Final = 2.0
"""Time to wait for an earlier request to arrive. It may have been cancelled, or have gone to the process
before a restart."""
MAX_SENDERS: Final = 10_000

_sent: Final = Counter[str]()
_sent_lock: Final = threading.Lock()


class Turn(NamedTuple):
    sender: str
    after: int
    is_counted: bool

    @staticmethod
    def next(sender: str, *, is_counted: bool) -> Turn:
        with _sent_lock:
            turn = Turn(sender, _sent[sender], is_counted)
            _sent[sender] += is_counted
        return turn


class _Sender:
    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self._arrived = 0
        self._awaited: dict[int, asyncio.Event] = {}

    async def wait_for(self, count: int) -> None:
        while (arrived := self._arrived) < count:
            try:
                await asyncio.wait_for(self._awaited.setdefault(count, asyncio.Event()).wait(), GAP_S)
            except asyncio.TimeoutError:
                if arrived == self._arrived:
                    self.on_arrived(min(self._awaited))

    def on_arrived(self, count: int) -> None:
        self._arrived = max(self._arrived, count)
        if (awaited := self._awaited.pop(count, None)) is not None:
            awaited.set()


class Turns:
    """Orders the requests of each sender. Only the thread of an event loop may use it."""

    def __init__(self) -> None:
        self._senders = BoundedDict[str, _Sender](MAX_SENDERS)

    @contextlib.asynccontextmanager
    async def take(self, turn: Turn) -> AsyncIterator[None]:
        """Enter the block when the sender's earlier requests have left it."""
        sender = self._senders.pop(turn.sender) if turn.sender in self._senders else _Sender()
        self._senders[turn.sender] = sender
        await sender.wait_for(turn.after)
        sender.on_arrived(turn.after + turn.is_counted)
        async with sender.lock:
            yield
