"""Whether the group keeps its jobs, and whether it is stopping."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from ray_sched.core.calls.call import Header

STOPS: Final = "did not start before the group was stopped"


@dataclass
class GroupMode:
    """Only `Stopping` changes it."""

    is_durable: bool
    """True if jobs outlive the group."""
    is_draining: bool = False
    """True if only those calls may start that running ones need."""
    is_turning_away: bool = False
    """True until all other calls have left the queue. No call may be sent meanwhile."""

    def may_start(self, header: Header) -> bool:
        """Return whether a call may start now. A durable job can wait, even if a function has made it."""
        if not self.is_draining or header.is_step:
            return True
        return header.depth > 0 and not self.outlives_group(header)

    def outlives_group(self, header: Header) -> bool:
        return header.is_job and self.is_durable
