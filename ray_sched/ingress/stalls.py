"""Measures the stalls of the Ingress's loop, and keeps Python's cycle collector from causing long ones.

A full collection looks at every call in the table, although calls form no cycles. So Python collects only
young objects by itself. A full collection follows when the table is small, and once a day in any case.
"""

from __future__ import annotations

import gc
import time
from typing import Final

PRECISION_S: Final = 0.01
"""Loop iterations within this time are measured as one, because reading the CPU clock is a system call."""
THRESHOLDS: Final = 10_000, 0, 2**30
"""The arguments of `gc.set_threshold`. They keep young collections small, and disable full ones."""
SMALL_TABLE: Final = 5000
SHORTEST_INTERVAL_S: Final = 60.0
LONGEST_INTERVAL_S: Final = 86_400.0


class TurnTimer:
    """Measures the CPU time of the loop's thread: in total, and in its longest *turn* (iteration)."""

    def __init__(self) -> None:
        self.total_s = self.longest_s = 0.0
        self.next_at = 0.0
        """When `between_turns` should be called again."""

    def between_turns(self, now: float) -> None:
        total_s = time.thread_time()
        self.longest_s = max(self.longest_s, total_s - self.total_s)
        self.total_s, self.next_at = total_s, now + PRECISION_S


class Collector:
    """Decides when Python collects cycles. This changes the garbage collector of the whole process."""

    def __init__(self, now: float) -> None:
        gc.set_threshold(*THRESHOLDS)
        self._collected_at = now

    def tick(self, calls: int, now: float) -> None:
        """Make the collections that are due. `calls` is the size of the table."""
        if calls > SMALL_TABLE:  # Python counts no new objects while as many old ones are freed
            gc.collect(1)
        interval_s = SHORTEST_INTERVAL_S if calls <= SMALL_TABLE else LONGEST_INTERVAL_S
        has_survivors = gc.get_count()[2] > 0
        if has_survivors and now >= self._collected_at + interval_s:
            self._collected_at = now
            gc.collect()
