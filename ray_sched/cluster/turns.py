"""Makes the requests of each process take effect in order. Ray starts async actor tasks in any order.

The sender counts its requests, and each says how many have come before it. One that waits for an `ObjectRef`
is not counted, so it holds up no later one.

Ray also starts the tasks of a burst one by one, and then each call would be a message of its own to the
Ingress and to an executor. So the requests of a long burst wait for each other briefly, and start together.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import struct
import threading
import time
from collections.abc import AsyncIterator, Iterator
from operator import itemgetter
from typing import Final, NamedTuple

from ray_sched.core.bounded_dict import BoundedDict

GAP_S: Final = 2.0
"""Time to wait for an earlier request to arrive. It may have been cancelled, or have gone to the process
before a restart."""
MAX_SENDERS: Final = 10_000

BURST_GAP_S: Final = 0.0002
"""A request continues a burst if it follows the previous one within this time. No reply is that fast."""
MIN_BURST: Final = 10
"""The first requests of a burst are not delayed."""
QUIET_PER_REQUEST_S: Final = 0.0001
"""A burst is over after a time without arrivals. That time grows by less than Ray needs for each request."""
MAX_QUIET_S: Final = 0.02
MAX_GATHERED: Final = 100

_PACKED: Final = struct.Struct("<8sQ?Q")


class Turn(NamedTuple):
    sender: bytes
    after: int
    is_counted: bool
    in_burst: int = 0
    """How many requests the sender has made just before this one."""

    def packed(self) -> bytes:
        """Return the turn as bytes, which Ray passes on without pickling."""
        return _PACKED.pack(*self)

    @staticmethod
    def unpacked(raw: bytes) -> Turn:
        return Turn(*_PACKED.unpack(raw))


class TurnCounter:
    """Numbers the requests of this process to one receiver. Thread-safe."""

    def __init__(self) -> None:
        self._sender = os.urandom(8)
        self._lock = threading.Lock()
        self._count = 0
        self._in_burst = 0
        self._sent_at = -BURST_GAP_S

    @contextlib.contextmanager
    def sending(self, *, is_counted: bool) -> Iterator[Turn]:
        """Yield the turn of a request that the block sends."""
        with self._lock:
            self._in_burst = self._in_burst + 1 if time.monotonic() - self._sent_at < BURST_GAP_S else 0
            turn = Turn(self._sender, self._count, is_counted, self._in_burst)
            self._count += is_counted
        yield turn
        self._sent_at = time.monotonic()


class _Sender:
    def __init__(self) -> None:
        self._gathered: list[tuple[Turn, asyncio.Event]] = []
        self.lock = asyncio.Lock()
        self._arrived = 0
        self._awaited: dict[int, asyncio.Event] = {}

    async def gather(self, turn: Turn) -> None:
        """Wait while further requests of a burst arrive. All continue in one iteration of the event loop."""
        if not self._gathered:
            if turn.in_burst < MIN_BURST:
                return
            quiet_s = min(turn.in_burst * QUIET_PER_REQUEST_S, MAX_QUIET_S)
            asyncio.get_running_loop().call_later(quiet_s, self._watch_burst, 1, quiet_s)
        released = asyncio.Event()
        self._gathered.append((turn, released))
        await released.wait()

    def _watch_burst(self, seen: int, quiet_s: float) -> None:
        """Release the gathered requests, unless more than `seen` of them belong to a burst by now."""
        count = sum(turn.in_burst >= MIN_BURST for turn, _ in self._gathered)
        if count > seen and len(self._gathered) < MAX_GATHERED:
            asyncio.get_running_loop().call_later(quiet_s, self._watch_burst, count, quiet_s)
            return
        for _, released in sorted(self._gathered, key=itemgetter(0)):
            released.set()
        self._gathered.clear()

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
