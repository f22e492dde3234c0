"""What an executor tells each scheduler if several of them use it (`executor.scheduler_ips`).

The schedulers take turns:

- A status counts only the receiver's own runs as `open`. So each scheduler may queue its usual share, however
  large the backlog of another one is, and the executor runs them in the order of arrival.
- Calls behind a late function go back to their scheduler, which then has the next turn. Until it sends a
  run, the others go on seeing a late executor. Otherwise the nearest scheduler would win each time.

A status also names the executor's store, because a scheduler with another store must not use the executor.

A function, and its executor, are *late* while the function runs much longer than usual.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from ray_sched.core.runs.outcomes import IngressSession
from ray_sched.wire import internal_pb2 as internal

TURN_S: Final = 0.05
"""A scheduler loses its turn if it sends no run for this time: its calls have found another executor."""


class SchedulerTurns:
    """Lets schedulers take turns at one executor. Not thread-safe.

    `foreign_runs` returns how many unfinished runs do not belong to a given session.
    """

    def __init__(self, store: internal.StoreName, foreign_runs: Callable[[IngressSession], int]) -> None:
        self.store = store
        self._foreign_runs = foreign_runs
        self._turns: list[IngressSession] = []
        """The sessions whose calls were returned because of another one's function, the earliest first."""
        self._turn_ends_at: float | None = None
        """When the first of `_turns` expires; None while the executor is late, and so takes no run."""

    def on_returned(self, sessions: Iterable[IngressSession]) -> None:
        for session in dict.fromkeys(sessions):
            if session not in self._turns and self._foreign_runs(session):
                self._turns.append(session)

    def on_run(self, session_id: int) -> bool:
        """Note that a scheduler has sent calls. Return whether the others need a new status."""
        has_turn = bool(self._turns) and self._turns[0].session == session_id
        if has_turn:
            self._end_turn()
        return has_turn

    def tick(self, now: float, *, is_late: bool) -> bool:
        """End a turn that was not used. Return whether the schedulers need a new status."""
        if is_late or not self._turns:
            self._turn_ends_at = None
        elif self._turn_ends_at is None:
            self._turn_ends_at = now + TURN_S
        elif now >= self._turn_ends_at:
            self._end_turn()
            return True
        return False

    def _end_turn(self) -> None:
        del self._turns[0]
        self._turn_ends_at = None

    def status_for(self, session: IngressSession, common: bytes) -> bytes:
        """Return a serialized status as one of the schedulers gets it."""
        status = internal.ThreadStatus.FromString(common)
        status.store.CopyFrom(self.store)
        status.foreign_runs = min(status.open, self._foreign_runs(session))
        status.open -= status.foreign_runs
        if self._turns and self._turns[0] is not session:
            status.is_late = True
        status.state_number = 0  # the Ingress has to read all fields
        return status.SerializeToString()
