"""Decides when an executor is reserved for short calls.

Without such an executor, a client with many long calls takes all executors, and a web service beside it waits
for them.

1. A client is *heavy* while it has long calls, and for `HEAVY_S` afterwards. A function that has never run
   counts as long. All other clients are *light*.
2. While there are clients of both sorts, one of several executors is reserved. It runs only calls of light
   clients, and nested calls. This ends when no light client has called for `QUIET_S`.
3. If all other executors have been busy with one call for `STUCK_S`, each client that has none of them may
   use the reserved one. Otherwise a new program would wait for as long as these calls take.
"""

from __future__ import annotations

import math
from typing import Final

from ray_sched.core.calls.call import CallerId
from ray_sched.core.executors.availability import Availability
from ray_sched.core.executors.executor import Executor

SHORT_US: Final = 10_000
HEAVY_S: Final = 5.0
QUIET_S: Final = 0.5
STUCK_S: Final = 2.0


class Reserve:
    """The reservation among the executors of one kind."""

    def __init__(self, table: Availability, kind: str) -> None:
        self._table = table
        self._kind = kind
        self.executor: Executor | None = None
        self.should_move = False
        """If true, the next executor with capacity replaces the reserved one."""
        self._heavy: dict[CallerId, float] = {}
        """When each heavy client last had a long call."""
        self._light: CallerId = b""
        self._light_at = -math.inf
        """Which light client has called last, and when."""
        self._holders: set[CallerId] | None = None
        """The clients of the other executors, while rule 3 applies."""

    def note(self, client: CallerId, run_us: int, now: float) -> None:
        """Note a call that is not nested, before an executor is chosen for it."""
        if run_us > SHORT_US:
            self._heavy[client] = now
        elif client not in self._heavy:
            self._light, self._light_at = client, now
        if self._heavy and self.executor is None and self._is_needed(now):
            with_capacity = self._table.with_capacity[self._kind].available.items
            if with_capacity:
                self.executor = max(
                    with_capacity, key=lambda each: (each.client == self._light, each.sent_at)
                )
                self._table.set_reserved(self.executor, True)

    def is_light(self, client: CallerId, run_us: int) -> bool:
        return run_us <= SHORT_US and client not in self._heavy

    def executor_for(self, client: CallerId, run_us: int, now: float) -> Executor | None:
        """Return the reserved executor if a call that is not nested should go there."""
        if not self._heavy and self.executor is None:
            return None
        if self.should_move:
            self._move()
        if not self.is_light(client, run_us):
            return None
        self.note(client, run_us, now)
        return self.executor if self.has_capacity else None

    def admits(self, client: CallerId, run_us: int) -> bool:
        return self.is_light(client, run_us) or (self._holders is not None and client not in self._holders)

    @property
    def has_capacity(self) -> bool:
        executor = self.executor
        return executor is not None and executor in self._table.limited_capacity and not executor.least_depth

    def age(self, now: float) -> None:
        """Update which clients are heavy, and end a reservation that is not needed.

        Call this at each heartbeat.
        """
        reserved, executors = self.executor, self._table.reporting[self._kind].items
        self._heavy = {client: at for client, at in self._heavy.items() if now - at < HEAVY_S}
        self._heavy.update({each.client: now for each in executors if each.left_us > SHORT_US})
        self._holders = None
        self.should_move = False
        if reserved is None:
            return
        is_taken = (reserved.runs or reserved.least_depth) and now - reserved.sent_at > QUIET_S
        if is_taken or not reserved.reports or reserved.overloaded or not self._is_needed(now):
            self._table.set_reserved(reserved, False)
            self.executor = None
        elif all(e is reserved or (not e.has_capacity and now - e.sent_at >= STUCK_S) for e in executors):
            self._holders = {each.client for each in executors if each is not reserved}

    def _move(self) -> None:
        others = self._table.with_capacity[self._kind].available.items
        if self.executor is not None and others:
            other = min(others, key=lambda each: each.left_us)
            self._table.set_reserved(other, True)
            self._table.set_reserved(self.executor, False)
            self.executor = other
            self.should_move = False

    def _is_needed(self, now: float) -> bool:
        has_both = now - self._light_at < QUIET_S and bool(self._heavy) and self._light not in self._heavy
        return has_both and len(self._table.reporting[self._kind]) > 1


class Reserves(dict[str, Reserve]):
    """The reservations by kind. Releases add kinds while the group runs."""

    def __init__(self, table: Availability) -> None:
        self._table = table

    def __missing__(self, kind: str) -> Reserve:
        return self.setdefault(kind, Reserve(self._table, kind))
