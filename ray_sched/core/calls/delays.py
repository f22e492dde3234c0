"""Timers for delayed calls: those with a start time, in a retry backoff, or waiting for resent arguments."""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Iterator
from typing import Final

from ray_sched.core.calls.call import Call, Header
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.calls.states import HOLD, Delayed, NeedsArguments
from ray_sched.core.calls.table import CallTable
from ray_sched.core.slices import SLICE

FOR_STORE: Final = "the store, which does not answer"
"""A `Delayed.cause`."""


class Delays:
    """The timers of waiting calls.

    A job with a delay above `longest_timer_s` has none: the `Ledger` resumes it.
    """

    def __init__(self, table: CallTable, sessions: Sessions, longest_timer_s: float) -> None:
        self.longest_timer_s = longest_timer_s
        self.timers: list[tuple[float, int, Call, Delayed | NeedsArguments]] = []
        """A heap of timers. An entry counts only while its call is in the entry's state."""
        self._table = table
        self._sessions = sessions
        self._serials = itertools.count()

    @property
    def due_at(self) -> float:
        return self.timers[0][0] if self.timers else math.inf

    def first_attempt_at(self, header: Header, accepted_at: float) -> float:
        """Return when a call may have its first attempt."""
        options = header.options
        return max(accepted_at + options.delay_s, options.at_unix_s - self._sessions.unix_offset_s)

    def hold(self, call: Call, event: str, state: Delayed | NeedsArguments, now: float) -> None:
        """Let a call that is in no queue wait until the time in `state`."""
        self._table.transition([call], event, now, state)
        if not self.is_far(call):
            heapq.heappush(self.timers, (state.until, next(self._serials), call, state))

    def delay(self, call: Call, until: float, now: float, cause: str = "") -> None:
        """Delay a call that is in no queue until this time. This does not use up a retry."""
        error = call.state.error if isinstance(call.state, Delayed) else None
        self.hold(call, HOLD, Delayed(until, error, cause), now)

    def is_far(self, call: Call) -> bool:
        """Return whether a job has a delay that is too long for a timer."""
        if not isinstance(call.state, Delayed) or not call.header.is_job:
            return False
        has_place_in_lock = call.header.lock and (call.failures or not call.header.is_delayed)
        if call.inputs or has_place_in_lock:  # inputs and places in a lock are only in memory
            return False
        return call.state.until - call.changed_at > self.longest_timer_s

    def drop_outdated(self) -> None:
        """Remove the earliest timers if their calls no longer wait for them. They may be years ahead."""
        timers = self.timers
        for _ in range(min(len(timers), SLICE)):
            _, _, call, state = timers[0]
            if call.state is state:
                return
            heapq.heappop(timers)

    def take_due(self, now: float, most: int) -> Iterator[Call]:
        """Look at `most` timers, and yield the calls whose time has come."""
        for _ in range(most):
            if self.due_at > now:
                return
            _, _, call, state = heapq.heappop(self.timers)
            if call.state is state:
                yield call
