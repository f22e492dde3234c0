"""Unix time that does not follow a short step of the system's clock.

Waits and time-outs use the monotonic clock. Whatever outlives the machine needs Unix time, and a wrong one
does harm that cannot be undone: jobs run early, and results expire. So a step counts only after it has lasted
for `SETTLE_S`. Until then, the time goes on as before the step.
"""

from __future__ import annotations

from typing import Final

STEP_S: Final = 1.0
"""A smaller change of the system's clock counts at once."""
SETTLE_S: Final = 30.0


class SteadyClock:
    """The Unix time, kept as an offset: the Unix time minus the monotonic time."""

    def __init__(self, offset_s: float) -> None:
        self.offset_s = offset_s
        self._seen_s = offset_s
        """The offset of the system's clock at the latest reading."""
        self._stepped_at = 0.0

    def follow(self, offset_s: float, now: float) -> bool:
        """Process a reading of the system's clock. Return whether this clock makes a step now."""
        if abs(offset_s - self._seen_s) > STEP_S:
            self._stepped_at = now
        self._seen_s = offset_s
        is_step = abs(offset_s - self.offset_s) > STEP_S
        if is_step and now < self._stepped_at + SETTLE_S:
            return False
        self.offset_s = offset_s
        return is_step
