"""Timestamps of last-writer-wins values, on the scale of the Cloudburst clients.

A timestamp is the Unix time in tenths of a second. A finer scale would win against all values of the
Cloudburst clients for ever, and counting up would win against their later writes. So two writes within 100 ms
may have the same timestamp. Stores then keep the one that arrives later.

Replicas may also get the earlier write from each other, after the later one. So with replicas, a key's second
write in one tenth takes the next timestamp, and lasts until the clock has reached it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final

from ray_sched.core.clock import SteadyClock

PER_SECOND: Final = 10
PRUNE_AT: Final = 10_000
MAX_READ_AHEAD: Final = 100_000
"""How many keys with a timestamp ahead of our clock are remembered after a read."""


def timestamp_of(unix_s: float) -> int:
    return int(unix_s * PER_SECOND)


def steady_time() -> Callable[[], float]:
    """Return a function like `time.time` that does not follow short steps of the clock."""
    clock = SteadyClock(time.time() - time.monotonic())

    def read() -> float:
        now = time.monotonic()
        clock.follow(time.time() - now, now)
        return now + clock.offset_s

    return read


class Timestamps:
    """Gives each write of a key a timestamp that is not below those known for the key. Thread-safe."""

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._last: dict[str, int] = {}
        """The latest timestamp by key, as far as the clock has not passed it."""
        self._prune_at = PRUNE_AT
        self._lock = threading.Lock()

    def on_read(self, key: str, timestamp: int) -> None:
        """Make later writes of the key win against a value that was read, even if its writer's clock is
        ahead."""
        with self._lock:
            if timestamp >= self._now():
                self._last[key] = max(timestamp, self._last.pop(key, -1))
                if len(self._last) > MAX_READ_AHEAD:
                    del self._last[next(iter(self._last))]

    def next(self, key: str, *, avoids_tie: bool = False) -> int:
        """Return the timestamp for a write of the key."""
        with self._lock:
            now, last = self._now(), self._last.get(key, 0)
            timestamp = now + 1 if avoids_tie and last == now else max(now, last)
            self._last[key] = timestamp
            if len(self._last) > self._prune_at:
                self._last = {known: last for known, last in self._last.items() if last >= now}
                self._prune_at = max(PRUNE_AT, 2 * len(self._last))
            return timestamp

    def lead_s(self, timestamp: int) -> float:
        """Return the time until the clock reaches a timestamp, if that is the next one; otherwise 0."""
        lead_s = timestamp / PER_SECOND - self._clock()
        return lead_s if 0 < lead_s <= 1 / PER_SECOND else 0.0

    def _now(self) -> int:
        return timestamp_of(self._clock())
