"""What becomes of jobs when the clock steps (see `core/clock.py`), or has stepped before a start.

- A job with the option `at` follows the clock.
- For rows, a step forwards is time that has passed, as when the machine has slept.
- After a step backwards, a row may be *misdated*: its delay or its lifetime ends later than it would if it
  began now. Such a row gets a deadline on the monotonic clock, which is the whole delay or lifetime from now
  on. The row does not change, because the clock may be wrong now, and be corrected later.

A *row* is a job's record in SQLite. A *shelved* job is not due soon, and exists only as a row.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import NamedTuple

from ray_sched.core.calls.call import header_of
from ray_sched.core.calls.states import Delayed
from ray_sched.core.clock import STEP_S
from ray_sched.core.jobs.ledger import LOADED_AT_ONCE, RECALLED_S, Ledger
from ray_sched.core.jobs.row_states import longest_delay_s
from ray_sched.core.jobs.rows import Row
from ray_sched.core.values.idempotency_keys import REMEMBERED_S


class Deadline(NamedTuple):
    """The deadline of a misdated row. It applies while the row has these times."""

    at: float
    id: str
    due_at: float
    ended_at: float


def deadlines(rows: Iterable[Row], unix_s: float, now: float) -> list[Deadline]:
    """Return a heap with the deadlines of the misdated rows. The `rows` are shelved or have ended."""
    found = []
    for row in rows:
        if row.ended_at:
            whole_s = max(row.expires_at - row.ended_at, REMEMBERED_S if row.key_scope else 0.0)
            ahead_s = row.ended_at - unix_s
        else:
            whole_s = longest_delay_s(row, header_of(row.header))
            ahead_s = row.due_at - unix_s - whole_s
        if ahead_s > STEP_S:
            found.append(Deadline(now + whole_s, row.id, row.due_at, row.ended_at))
    return sorted(found)


class ClockSteps:
    def __init__(self, ledger: Ledger) -> None:
        self.deadlines: list[Deadline] = []
        """A heap of deadlines. It is replaced after each step of the clock."""
        self._ledger = ledger
        self._owner = ledger.owner

    def on_step(self, now: float) -> None:
        """Recompute the delays of the jobs in the table that have the option `at`."""
        self._ledger.stepped_at = now
        for call in [each for each in self._owner.table.calls.values() if each.header.is_delayed]:
            if call.header.options.at_unix_s and isinstance(call.state, Delayed) and not call.failures:
                due = self._owner.delays.first_attempt_at(call.header, call.came_at)
                if abs(due - call.state.until) > STEP_S:
                    self._owner.delays.delay(call, due, now)

    def tick(self, now: float) -> None:
        """Handle the deadlines that have come: resume waiting jobs, and remove the rows of ended ones."""
        due: dict[str, Deadline] = {}
        while self.deadlines and self.deadlines[0].at <= now and len(due) < LOADED_AT_ONCE:
            deadline = heapq.heappop(self.deadlines)
            due[deadline.id] = deadline
        for row in self._ledger.rows.by_ids([*due]):
            deadline = due[row.id]
            if (row.due_at, row.ended_at) != (deadline.due_at, deadline.ended_at):
                continue
            if not row.ended_at:
                self._resume(row.id, now)
            elif row.id in self._owner.table.calls:  # it may be accepted anew
                heapq.heappush(self.deadlines, deadline._replace(at=now + RECALLED_S))
            else:
                self._ledger.changes.removed.add(row.id)

    def _resume(self, id: str, now: float) -> None:
        call = self._ledger.recall_id(id, now)
        if call is not None and self._owner.delays.is_far(call):
            self._owner.delays.delay(call, now, now)
