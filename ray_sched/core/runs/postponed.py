"""The calls that wait on an executor until its async calls have ended (see `executor/run/async_calls.py`).

1. While a call is postponed, the executor is *closed*: it takes only deeper calls, so its async calls end.
2. A call goes back to its Ingress, because another executor may be free, or an async call may wait for it.
   If it comes again, it stays for as long as it has waited since its first arrival. So it finally outlasts
   the async calls, however many follow.
3. The executor stays closed for `CLOSED_S` after that, so that the Ingress chooses another one.
4. It then stays open for as long as it was closed, between `OPEN_S` and `CLOSED_S`. Functions take turns in
   the Ingress, so otherwise only one async call would start between two postponed calls.
"""

from __future__ import annotations

from typing import Final

from ray_sched.core.runs.requests import RunRequest

OPEN_S: Final = 0.1
CLOSED_S: Final = 1.0
MAX_REMEMBERED: Final = 10_000


class PostponedCalls:
    def __init__(self) -> None:
        self.until: Final[dict[RunRequest, float]] = {}
        """The postponed requests, each with the time at which it goes back."""
        self.least_depth = 0
        """Calls below this depth have no room. With 0, the executor is open."""
        self._open_until = self._closed_at = self._opens_at = 0.0
        self._first_arrivals: dict[tuple[str, int], float] = {}

    def stay_open(self, now: float) -> None:
        """Let further async calls join the first one, which begins now."""
        self._open_until = max(self._open_until, now + OPEN_S)

    def add(self, request: RunRequest, now: float) -> None:
        if len(self._first_arrivals) >= MAX_REMEMBERED:
            self._first_arrivals.clear()
        waited_s = now - self._first_arrivals.setdefault((request.id, request.attempt), now)
        self.until[request] = now + waited_s
        self._close_for(request, now)

    def take_due(self, now: float, needed_depth: float) -> list[RunRequest]:
        """Close or open the executor. Remove and return the requests that may start, or have to go back.

        An async call may be waiting for calls of `needed_depth` or deeper, so these get room.
        """
        if self.least_depth and not self.until and now >= self._opens_at:
            self._open(now)
        due = []
        for request, until in self.until.items():
            self._close_for(request, now)
            goes_back = self.least_depth and (now >= until or request.is_cancelled)
            if goes_back or request.header.depth >= needed_depth:
                due.append(request)
        self.least_depth = int(min(self.least_depth, needed_depth))
        for request in due:
            del self.until[request]
        return due

    def take_all(self, now: float) -> list[RunRequest]:
        """Open the executor, because its async calls have ended. Remove and return all requests."""
        self._open(now)
        requests = [*self.until]
        self.until.clear()
        return requests

    def _open(self, now: float) -> None:
        if self.least_depth:
            self.least_depth = 0
            self._open_until = now + min(now - self._closed_at, CLOSED_S)

    def _close_for(self, request: RunRequest, now: float) -> None:
        if now >= self._open_until:
            if not self.least_depth:
                self._closed_at = now
            self.least_depth = max(self.least_depth, request.header.depth + 1)
            self._opens_at = now + CLOSED_S
