"""Flags for the whole group: whether jobs are persisted, it is shutting down, or its store is unavailable."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from ray_sched.core.calls.call import Header
from ray_sched.core.lifecycle.drain import DrainRules

STOPS: Final = "did not start before the group was stopped"
STORE_DELAY_S: Final = 5.0
"""A call that waits for the store looks again after this time."""


@dataclass
class GroupMode:
    """The state of the group as a whole. Only `Shutdown`, `QueueEntry` and `StoreFailures` change it."""

    is_durable: bool
    """True if jobs outlive the group."""
    is_joined: bool
    """True if the group has joined a primary. Its drain finishes the short calls that cannot move."""
    drain: DrainRules
    is_draining: bool = False
    """True while the group stops. Then `drain` applies."""
    queue_sweeps: int = 0
    """The number of shutdowns and pauses that are removing calls from the queue.

    Nothing is sent meanwhile.
    """
    is_store_stuck: bool = False
    """True if the store was unavailable at the last heartbeat, and too many results waited for it."""

    @property
    def is_serving(self) -> bool:
        """False in the last phase of a drain."""
        return not self.is_draining or self.drain.state.serves

    def waits_for_store(self, header: Header) -> bool:
        """Return whether a call must not start now, because its result would pile up with others."""
        return self.is_store_stuck and (header.is_stored or header.is_kept) and not header.is_step

    def may_start(self, header: Header) -> bool:
        """Return whether an accepted call may start. A durable job can wait, even if a function made it."""
        if not self.is_draining or header.is_step or self.drain.serves(header):
            return True
        if self.is_joined and self.drain.duration(header) != "long":
            return True
        return header.depth > 0 and not self.outlives_group(header)

    def outlives_group(self, header: Header) -> bool:
        return header.is_job and self.is_durable
