"""Decides when a group takes over a DAG that a Cloudburst scheduler has created.

Such a DAG has no owner. Its scheduler pins it once, and never again. So a group takes it over:

- when the Cloudburst schedulers have stopped sending updates, or
- when one of its functions has lost all pins, and they still list the DAG afterwards.

A Cloudburst scheduler leaves a deleted DAG in the store, unpins its functions, and stops listing it. Such a
DAG is not taken over.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Set

from ray_sched.core.catalog.members import SILENT_PERIODS


class LearnedDags:
    """Times are seconds of the monotonic clock. `period_s` is the time between two updates of a scheduler."""

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._updated_at = -math.inf
        self._listed_at: dict[str, float] = {}
        self._unpinned_since: dict[str, float] = {}

    def on_update(self, dags: Iterable[str], now: float) -> None:
        """Note which of the known DAGs a Cloudburst scheduler has listed."""
        self._updated_at = now
        self._listed_at.update(dict.fromkeys(dags, now))

    def orphans(self, dags: Mapping[str, Set[str]], unpinned: Set[str], now: float) -> list[str]:
        """Return the DAGs to take over. `dags` has the functions of each DAG without an owner."""
        self._listed_at = {name: at for name, at in self._listed_at.items() if name in dags}
        self._unpinned_since = {
            name: self._unpinned_since.get(name, now) for name in dags if not unpinned.isdisjoint(dags[name])
        }
        if now - self._updated_at >= SILENT_PERIODS * self._period_s:
            return [name for name, at in self._listed_at.items() if self._updated_at - at < self._period_s]
        # An update that arrives right after the loss of a pin may be older than the deletion.
        return [
            name
            for name, since in self._unpinned_since.items()
            if self._listed_at.get(name, -math.inf) - since > self._period_s / 2
        ]
