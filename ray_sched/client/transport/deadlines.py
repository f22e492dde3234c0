"""Times out a request only after silence, so that a busy scheduler is not taken for a dead one.

The time of a request begins again at each of these signs of life:

- a reply to an earlier request, because the scheduler reads requests in order, and
- a `WORKING` message, with which the scheduler says that it has requests of this client in hand.

A reply to a later request is no such sign. So a request that was lost in a restart still times out.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from typing import Final, Protocol

PRECISION_S: Final = 0.05
"""Signs of life within this time count as one."""


class _Timed(Protocol):
    @property
    def timeout_s(self) -> float: ...


class Deadlines:
    """The deadlines of requests. Not thread-safe.

    `requests` has the requests without a reply by number, the earliest first.
    """

    def __init__(self, requests: Mapping[int, _Timed]) -> None:
        self._requests = requests
        self._heap: list[tuple[float, int]] = []
        self._heard: list[tuple[int, float]] = []
        """The first request for which a sign of life counts, and its time. Both ascend."""

    def add(self, number: int, deadline: float) -> None:
        heapq.heappush(self._heap, (deadline, number))

    def on_heard(self, first: int, now: float) -> None:
        """Note a sign of life for the requests from the number `first` on."""
        heard = self._heard
        if not self._requests or (heard and heard[-1][0] <= first and now < heard[-1][1] + PRECISION_S):
            return
        while heard and heard[-1][0] >= first:
            heard.pop()
        heard.append((first, now))
        del heard[: max(0, self._signs_for(next(iter(self._requests))) - 1)]

    def take_expired(self, now: float) -> Iterator[int]:
        """Yield the numbers of the requests whose time is over."""
        heap = self._heap
        while heap and (heap[0][0] <= now or heap[0][1] not in self._requests):
            number = heapq.heappop(heap)[1]
            if (request := self._requests.get(number)) is None:
                continue
            signs = self._signs_for(number)
            if signs and now < (later := self._heard[signs - 1][1] + request.timeout_s):
                self.add(number, later)
            else:
                yield number

    def _signs_for(self, number: int) -> int:
        return bisect_right(self._heard, (number, math.inf))
