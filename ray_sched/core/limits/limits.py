"""Named limits: how many calls may run at once, and how many may start in a window of time.

This module counts slots and starts. `rules.py` decides which call gets a slot, and when it loses it.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call, CallerId
from ray_sched.core.calls.states import (
    REMAKE,
    RETRY,
)
from ray_sched.errors import BadMessageError, InvalidArgumentError, NoSuchLimitError

MAX_LIMITS: Final = 100_000
SHORT_WINDOW_S: Final = 10.0
"""After a restart, rate limits with a window up to this length start nothing for one window."""
MAX_NAMES_SHOWN: Final = 20
ALL_JOBS: Final = "*"
"""The name of the pause that holds every job."""
PAUSE_PREFIX: Final = "ray_sched/paused/"
"""A pause is persisted as a limit with this prefix before its name."""


class LimitSettings(NamedTuple):
    """The settings of a limit. A `concurrency` or a `rate` of 0 stands for any number."""

    concurrency: int
    rate: int
    window_s: float


class Start(NamedTuple):
    """An attempt that counts against a rate."""

    limit: str
    attempt: str
    at: float


class NamedLimit:
    def __init__(self, name: str, settings: LimitSettings) -> None:
        self.name = name
        self.settings = settings
        self.holders: dict[Call, None] = {}
        self.unstarted: set[Call] = set()
        """The holders that are not in `starts` yet."""
        self.starts: deque[float] = deque()
        self.waiting: dict[Call, int] = {}
        """The waiting calls, each with the serial number of its valid entry in `order`."""
        self.order: list[tuple[int, int, int, int, Call]] = []
        """A heap of the waiting calls, by nesting depth, priority, round-robin round and serial number."""
        self.round = 0
        self.rounds: dict[CallerId, int] = {}
        self.wakes_at = math.inf
        self.opens_at = -math.inf
        """After a restart, no call starts before this time. Unrecorded starts may have used up the rate."""

    def capacity(self, now: float) -> float:
        """Drop the starts that have left the window, and return how many further calls may take a slot."""
        concurrency, rate, window_s = self.settings
        while self.starts and (not rate or self.starts[0] + window_s <= now):
            self.starts.popleft()
        if now < self.opens_at:
            return 0
        return min(
            (concurrency or math.inf) - len(self.holders),
            (rate or math.inf) - len(self.starts) - len(self.unstarted),
        )

    @property
    def has_used_rate(self) -> bool:
        return 0 < self.settings.rate <= len(self.starts) + len(self.unstarted)

    def more_capacity_at(self, now: float) -> float:
        """Return when time alone gives the limit more capacity."""
        if now < self.opens_at:
            return self.opens_at
        return self.starts[0] + self.settings.window_s if self.starts else math.inf

    def first(self) -> Call | None:
        """Drop the outdated entries at the top of `order`, and return the call whose turn it is."""
        order = self.order
        while order and self.waiting.get(order[0][4]) != order[0][3]:
            heapq.heappop(order)
        if not order:
            self.rounds.clear()
        return order[0][4] if order else None

    def describe(self, now: float) -> str:
        self.capacity(now)
        concurrency, rate, window_s = self.settings
        parts = [f"{len(self.holders)} of {concurrency} at once"] * bool(concurrency)
        parts += [f"{len(self.starts) + len(self.unstarted)} of {rate} in {window_s:g} s"] * bool(rate)
        if now < self.opens_at:
            parts.append("paused for one window after a restart")
        return ", ".join(parts)


class NamedLimits(dict[str, NamedLimit]):
    """All limits, by name."""

    def __init__(self) -> None:
        self.new_starts: Final[list[Start]] = []
        """The starts that are not persisted yet. Whoever writes them empties the list."""

    def check_new(self, name: str, settings: LimitSettings) -> None:
        """Raise BadMessageError if a limit cannot have this name or these settings."""
        if not name or not (settings.concurrency or settings.rate):
            raise InvalidArgumentError("a limit must have a name, and a concurrency or a rate")
        if name.startswith(PAUSE_PREFIX):
            raise InvalidArgumentError(f"the name of a limit must not begin with {PAUSE_PREFIX!r}")
        if settings.rate and not 0 < settings.window_s < math.inf:
            raise InvalidArgumentError(
                f"the window of a rate must be a finite number > 0, got {settings.window_s:g} s"
            )
        if name not in self and len(self) >= MAX_LIMITS:
            raise BadMessageError(f"the maximum of {MAX_LIMITS} limits is reached: use fewer names")

    def named(self, name: str) -> NamedLimit:
        """Return the limit with this name. Raises NoSuchLimitError."""
        if (limit := self.get(name)) is None:
            names = ", ".join(map(repr, heapq.nsmallest(MAX_NAMES_SHOWN, self))) or "none"
            more = ", ..." * (len(self) > MAX_NAMES_SHOWN)
            raise NoSuchLimitError(
                f"no limit {name[:100]!r} exists: create it with client.limit. Existing limits: {names}{more}"
            )
        return limit

    def count_start(self, limit: NamedLimit, call: Call, failures: int, now: float) -> None:
        """Count the start of an attempt against the rate. `failures` is the number of earlier attempts."""
        if limit.settings.rate:
            limit.starts.append(now)
            self.new_starts.append(Start(limit.name, f"{call.id}/{failures}", now))

    def restore_starts(self, calls: list[Call], starts: Iterable[Start], now: float) -> set[str]:
        """Count the starts on the disk and in the histories of calls. Return their attempts."""
        known = {start.attempt: start for start in starts}
        on_disk = {*known}
        for call in calls:
            for start in _ended_attempts(call) if call.header.limit else ():
                known.setdefault(start.attempt, start)
        for start in sorted(known.values(), key=lambda start: start.at):
            if (limit := self.get(start.limit)) is not None and limit.settings.rate:
                limit.starts.append(at := min(start.at, now))
                if start.attempt not in on_disk and now < at + limit.settings.window_s:
                    self.new_starts.append(start._replace(at=at))  # the next journal has no histories
        return {*known}

    def wait_one_window(self, now: float) -> None:
        """Count each rate with a short window as used up, because the disk may lack its latest starts."""
        for limit in self.values():
            if limit.settings.rate and limit.settings.window_s <= SHORT_WINDOW_S:
                limit.opens_at = now + limit.settings.window_s


def _ended_attempts(call: Call) -> Iterator[Start]:
    """Yield the attempts that a call's history has, each with the time of its end."""
    if call.has_ended:
        yield Start(call.header.limit, f"{call.id}/{call.failures}", call.changed_at)
    failed_at = [each.at for each in call.history() if each.event in (RETRY, REMAKE)]
    for later, at in enumerate(failed_at, 1):
        yield Start(call.header.limit, f"{call.id}/{call.failures - later}", at)
