"""An actor's trace of a call, a DAG or an executor, for `ray-sched why`."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass

from ray_sched.core.stats.history import TraceLine


@dataclass(frozen=True)
class ActorTrace:
    """One actor's part of a trace. Times are in Unix seconds."""

    events: tuple[TraceLine, ...]
    current: tuple[str, ...]
    """The present state."""
    since: float | None
    """Events before this time are forgotten. None: the actor remembers everything since its start."""


def actor_trace(
    events: Iterable[TraceLine], current: Iterable[str], since: Iterable[float | None]
) -> ActorTrace:
    """Build an `ActorTrace`, converting this node's monotonic times to Unix time.

    `since` has the time from which each of the actor's event histories is complete, or None.
    """
    offset = time.time() - time.monotonic()
    oldest = [at for at in since if at is not None]
    return ActorTrace(
        tuple((at + offset, what) for at, what in sorted(events, key=lambda event: event[0])),
        tuple(current),
        max(oldest) + offset if oldest else None,
    )
