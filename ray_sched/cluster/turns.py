"""Makes the requests of each process take effect in order. Ray starts async actor tasks in any order.

The sender counts its requests, and each says how many have come before it. One that waits for an `ObjectRef`
is not counted, so it holds up no later one.

Ray also starts the tasks of a burst one by one, and then each call would be a message of its own to the
Ingress and to an executor. So requests that have queued in Ray wait for each other briefly, and start
together.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import struct
import threading
import time
from collections.abc import AsyncIterator
from operator import itemgetter
from typing import Final, NamedTuple

from ray_sched.core.bounded_dict import BoundedDict

GAP_S: Final = 2.0
"""Time to wait for an earlier request to arrive. It may have been cancelled, or have gone to the process
before a restart."""
MAX_SENDERS: Final = 10_000

MIN_QUEUED_S: Final = 0.004
"""A request belongs to a burst if it took this much longer to arrive than its sender's fastest one."""
DRIFT: Final = 0.01
"""How fast that fastest time is forgotten, in seconds per second. The two clocks differ by far less."""
QUIET_SHARE: Final = 1 / 8
"""A burst is over after a time without arrivals: this share of the time that a request has queued."""
MAX_QUIET_S: Final = 0.02
MAX_GATHERED: Final = 100

_PACKED: Final = struct.Struct("<8sQ?d")


class Turn(NamedTuple):
    sender: bytes
    after: int
    is_counted: bool
    sent_at: float = 0.0
    """The sender's monotonic time. Only a counted request has one."""

    def packed(self) -> bytes:
        """Return the bytes that end a request."""
        return _PACKED.pack(*self)

    @staticmethod
    def unpacked(request: bytes) -> Turn:
        return Turn(*_PACKED.unpack_from(request, -_PACKED.size))


class TurnCounter:
    """Numbers the requests of this process to one receiver. Thread-safe."""

    def __init__(self) -> None:
        self._sender = os.urandom(8)
        self._lock = threading.Lock()
        self._count = 0

    def next(self, *, is_counted: bool) -> Turn:
        """Return the turn of a request that is sent now."""
        with self._lock:
            turn = Turn(self._sender, self._count, is_counted, time.monotonic() if is_counted else 0.0)
            self._count += is_counted
        return turn


class _Sender:
    def __init__(self) -> None:
        self._gathered: list[tuple[Turn, asyncio.Event]] = []
        self._in_burst = 0
        """How many of the gathered requests have queued."""
        self._fastest_s = math.inf
        self.lock = asyncio.Lock()
        self._arrived = 0
        self._awaited: dict[int, asyncio.Event] = {}

    async def gather(self, turn: Turn) -> None:
        """Wait while further requests of a burst arrive. All continue in one iteration of the event loop."""
        queued_s = self._queued_s(turn)
        self._in_burst += queued_s >= MIN_QUEUED_S
        if not self._in_burst:
            return
        if not self._gathered:
            quiet_s = min(queued_s * QUIET_SHARE, MAX_QUIET_S)
            asyncio.get_running_loop().call_later(quiet_s, self._watch_burst, 1, quiet_s)
        released = asyncio.Event()
        self._gathered.append((turn, released))
        await released.wait()

    def _queued_s(self, turn: Turn) -> float:
        """Return how much longer than the fastest one a request took. The clocks' offset cancels out."""
        if not turn.sent_at:
            return 0.0
        transit_s = time.monotonic() * (1 - DRIFT) - turn.sent_at
        self._fastest_s = min(self._fastest_s, transit_s)
        return transit_s - self._fastest_s

    def _watch_burst(self, seen: int, quiet_s: float) -> None:
        """Release the gathered requests, unless more than `seen` of them belong to a burst by now."""
        if self._in_burst > seen and len(self._gathered) < MAX_GATHERED:
            asyncio.get_running_loop().call_later(quiet_s, self._watch_burst, self._in_burst, quiet_s)
            return
        for _, released in sorted(self._gathered, key=itemgetter(0)):
            released.set()
        self._gathered.clear()
        self._in_burst = 0

    async def wait_for(self, count: int) -> None:
        while (arrived := self._arrived) < count:
            try:
                await asyncio.wait_for(self._awaited.setdefault(count, asyncio.Event()).wait(), GAP_S)
            except TimeoutError:
                if arrived == self._arrived:
                    self.on_arrived(min(self._awaited))

    def on_arrived(self, count: int) -> None:
        self._arrived = max(self._arrived, count)
        if (awaited := self._awaited.pop(count, None)) is not None:
            awaited.set()


class Turns:
    """Orders the requests of each sender. Only the thread of an event loop may use it."""

    def __init__(self) -> None:
        self._senders = BoundedDict[bytes, _Sender](MAX_SENDERS)

    @contextlib.asynccontextmanager
    async def take(self, turn: Turn) -> AsyncIterator[None]:
        """Enter the block when the sender's earlier requests have left it."""
        sender = self._senders.pop(turn.sender) if turn.sender in self._senders else _Sender()
        self._senders[turn.sender] = sender
        await sender.gather(turn)
        await sender.wait_for(turn.after)
        sender.on_arrived(turn.after + turn.is_counted)
        async with sender.lock:
            yield
