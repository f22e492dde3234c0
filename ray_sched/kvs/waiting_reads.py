"""GETs that the store answers later, because their key does not exist yet.

Native clients say how long they want to wait (`wait_ms`). Cloudburst clients cannot: they poll, by asking for
a key in a loop. So if such a client repeats the GET of a missing key at once, it waits for `POLL_WAIT_S`. Its
next request ends that wait, so that it gets its answers in the order of its requests.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from typing import Final, NamedTuple

from ray_sched.core.calls.destination import ONCE
from ray_sched.wire import anna_pb2 as anna

MAX_WAIT_MS: Final = 10_000
ROW_WAIT_MS: Final = 100
"""The longest wait for the result of a job. The result may go to the job's row, without a write here."""
MAX_WAITING: Final = 100_000
"""How many requests may wait. Further ones are answered at once."""
POLL_WAIT_S: Final = 0.02
POLL_PERIOD_S: Final = 0.05
"""A client polls if it repeats a GET within this time."""


class _Miss(NamedTuple):
    """The latest request of a Cloudburst client, if that was a GET of a missing key."""

    key: str
    at: float
    number: int
    """The number of its wait; 0 if it was answered at once."""


class WaitingReads:
    """The requests that wait. All times are seconds of one monotonic clock."""

    def __init__(self, exists: Callable[[str], bool]) -> None:
        self._exists = exists
        self._by_key: dict[str, dict[int, anna.KeyRequest]] = {}
        """The waiting requests, by key and number."""
        self._ends: list[tuple[float, int, str]] = []
        """A heap of (end, number, key). Entries of answered requests are skipped."""
        self._misses: dict[str, _Miss] = {}
        """By the client's address."""
        self._numbers = itertools.count(1)

    def admit(self, request: anna.KeyRequest, now: float, to_serve: list[anna.KeyRequest]) -> None:
        """Let a request wait, or append it to `to_serve`, after the request whose wait it ends."""
        miss = self._misses.pop(request.response_address, None) if self._misses else None
        if miss is not None and (earlier := self._take(miss.key, miss.number)) is not None:
            to_serve.append(earlier)
        wants_wait = request.wait_ms > 0
        may_poll = not request.reads_parts  # native clients set it
        if not (wants_wait or may_poll) or (key := self._missing_key(request)) is None:
            to_serve.append(request)
        elif wants_wait:
            longest_ms = ROW_WAIT_MS if key.startswith(ONCE) else MAX_WAIT_MS
            self._add(key, request, now + min(request.wait_ms, longest_ms) / 1000)
        elif miss is not None and miss.key == key and now - miss.at < POLL_PERIOD_S:
            number = self._add(key, request, now + POLL_WAIT_S)
            self._misses[request.response_address] = _Miss(key, now, number)
        else:
            self._misses[request.response_address] = _Miss(key, now, 0)
            to_serve.append(request)

    def take_for(self, key: str) -> list[anna.KeyRequest]:
        """Take the requests that wait for a key, if it exists now."""
        return [*self._by_key.pop(key).values()] if key in self._by_key and self._exists(key) else []

    def next_end(self) -> float:
        """Return when the next wait ends; infinity if no request waits."""
        while self._ends:
            end, number, key = self._ends[0]
            if number in self._by_key.get(key, ()):
                return end
            heapq.heappop(self._ends)
        return float("inf")

    def take_ended(self, now: float) -> list[anna.KeyRequest]:
        """Take the requests that have waited long enough."""
        ended = []
        while self._ends and self._ends[0][0] <= now:
            _, number, key = heapq.heappop(self._ends)
            if (request := self._take(key, number)) is not None:
                ended.append(request)
        return ended

    def forget_idle(self, now: float) -> None:
        """Forget the clients that do not poll any more. Call this after `take_ended`."""
        self._misses = {
            client: miss for client, miss in self._misses.items() if now - miss.at < POLL_PERIOD_S
        }

    def _missing_key(self, request: anna.KeyRequest) -> str | None:
        """Return the key of a request that could wait for it."""
        if request.type != anna.GET or len(request.tuples) != 1 or len(self._ends) >= MAX_WAITING:
            return None
        key = request.tuples[0].key
        return None if self._exists(key) else key

    def _add(self, key: str, request: anna.KeyRequest, end: float) -> int:
        number = next(self._numbers)
        self._by_key.setdefault(key, {})[number] = request
        heapq.heappush(self._ends, (end, number, key))
        return number

    def _take(self, key: str, number: int) -> anna.KeyRequest | None:
        waiting = self._by_key.get(key)
        if waiting is None:
            return None
        request = waiting.pop(number, None)
        if not waiting:
            del self._by_key[key]
        return request
