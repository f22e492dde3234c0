"""Times out a request only after silence, so that a busy scheduler is not taken for a dead one.

The time of a request begins again at each of these signs of life:

- a reply to an earlier request, because the scheduler reads requests in order, and
- a `WORKING` message, with which the scheduler says that it has requests of this client in hand.

A reply to a later request is no such sign. So a request that was lost in a restart still times out.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from typing import Final, Protocol

PRECISION_S: Final = 0.05
"""Signs of life within this time count as one, and deadlines need to be checked only this often."""


class _Timed(Protocol):
    timeout_s: float
    deadline: float


class Deadlines:
    """The deadlines of requests. Not thread-safe.

    `requests` has the requests without a reply by number, the earliest first.
    """

    def __init__(self, requests: Mapping[int, _Timed]) -> None:
        self._requests = requests
        self._heard: list[tuple[int, float]] = []
        """The first request for which a sign of life counts, and its time. Both ascend."""

    @property
    def heard_at(self) -> float:
        """When the latest sign of life came, to within `PRECISION_S`."""
        return max((at for _, at in self._heard[-1:]), default=-math.inf)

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
        """Yield the numbers of the requests whose time is over, each only once."""
        for number in [number for number, request in self._requests.items() if request.deadline <= now]:
            request, signs = self._requests[number], self._signs_for(number)
            if signs and now < (later := self._heard[signs - 1][1] + request.timeout_s):
                request.deadline = later
            else:
                request.deadline = math.inf
                yield number

    def _signs_for(self, number: int) -> int:
        return bisect_right(self._heard, (number, math.inf))
