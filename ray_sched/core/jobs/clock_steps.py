"""What becomes of jobs when the clock steps (see `core/clock.py`), or has stepped before a start.

- A job with the option `at` follows the clock.
- For rows, a step forwards is time that has passed, as when the machine has slept.
"""

from __future__ import annotations

from ray_sched.core.calls.call import HELD, PAUSE
from ray_sched.core.clock import STEP_S
from ray_sched.core.jobs.ledger import Ledger


class ClockSteps:
    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._owner = ledger.owner

    def on_step(self, now: float) -> None:
        """Give the jobs in the table that wait for a time of the clock their new pauses."""
        ledger = self._ledger
        ledger.stepped_at = now
        for call in [each for each in self._owner.table.calls.values() if each.header.is_delayed]:
            options = call.header.options
            if options.at_unix_s and call.state == HELD and call.detail[0] == PAUSE and not call.failures:
                due = max(call.came_at + options.delay_s, options.at_unix_s - ledger.unix_s(0.0))
                if abs(due - call.detail[1]) > STEP_S:
                    self._owner.pause(call, due, now)
