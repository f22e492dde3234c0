"""The durability of a job: how its row on disk relates to its call in memory.

A job, or a call with an idempotency key, has a row in an SQLite file. The `Ledger` commits the rows.
Errors and large results are not in the row: the key-value store, another process, writes them.
One commit is in flight at a time, and calls go on changing meanwhile. A job usually goes this way:

    UNTRACKED -accept-> URGENT -begin-> WRITING_URGENT -commit-> PERSISTED    `enqueue` returns
    PERSISTED -change-> DIRTY  -begin-> WRITING        -commit-> PERSISTED    an attempt starts
    PERSISTED -end-> UNSTORED -change-> DIRTY                                 the store gets the result
    DIRTY     -begin-> WRITING -commit-> PERSISTED -drop-> UNTRACKED          the row has the end

Two rules explain the states:

1. A row should not report a result that the store lacks. So the row of an ended call waits for the store.
2. An *urgent* row does not wait for the store, because a reply or a later row depends on it. A row is urgent
   if it is new, if its call has become a job, if the end of its call has freed a lock or an idempotency key,
   or if the reply to a cancel has waited too long. It stays urgent until its latest change is on disk.

| the latest change of the call      | ordinary  | urgent          |
| ---------------------------------- | --------- | --------------- |
| waits for the next commit          | DIRTY     | URGENT          |
| is in the commit that is in flight | WRITING   | WRITING_URGENT  |
| is an end that the store lacks     | UNSTORED  | UNSTORED_URGENT |
| is such an end, and is in flight   |           | WRITING_EARLY   |
| is on disk                         | PERSISTED |                 |
| is on disk, and is not due soon    | SHELVED   |                 |

This module only tracks states. The `Ledger` reports the events, builds the rows, and acts on the outcome.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.table import IllegalTransitionError

# --- states ---

UNTRACKED: Final = "untracked"
"""The row, if there is one, needs nothing from memory. In other states, the `CallTable` keeps the call."""
PERSISTED: Final = "persisted"
"""The row is up to date."""
SHELVED: Final = "shelved"
"""The row is up to date, and the job is not due soon. It is dropped once nothing else needs it in memory."""
DIRTY: Final = "dirty"
"""The call has changed since its row was built. An older row may be in flight."""
URGENT: Final = "urgent"
"""Like DIRTY, but the next commit gets the row even if the call ends first."""
WRITING: Final = "writing"
"""The commit in flight has the row, and the call has not changed since."""
WRITING_URGENT: Final = "writing urgent"
"""Like WRITING. If the commit fails, the row is URGENT again."""
UNSTORED: Final = "unstored"
"""The call has ended, but the store lacks its result or a large input. Commits skip it, except the last."""
UNSTORED_URGENT: Final = "unstored urgent"
"""Like UNSTORED, but the next commit gets the row."""
WRITING_EARLY: Final = "writing early"
"""The commit in flight has that row. It is written again when the store has the result."""

# --- events ---

ACCEPT: Final = "accept"
"""A call has no row yet. CHANGE or END follows at once, and puts the call into the queue."""
LOAD: Final = "load"
"""A pending call was read from its row, or from the journal. If the journal is ahead, CHANGE follows."""
CHANGE: Final = "change"
"""A call has changed, and its row can be written. That includes the arrival of its result in the store."""
END: Final = "end"
"""A call has ended, and the store lacks its result or a large input. Any other end is a CHANGE."""
EXPEDITE: Final = "expedite"
"""A row becomes urgent."""
BEGIN: Final = "begin"
"""A commit with the row begins."""
COMMIT: Final = "commit"
"""That commit has succeeded."""
FAIL: Final = "fail"
"""That commit has failed."""
SHELVE: Final = "shelve"
"""A row says that its job is not due soon, but the job cannot leave memory yet."""
DROP: Final = "drop"
"""The row has the call's end, is enough for a shelved job, or is deleted."""

_ORDINARY: Final = PERSISTED, SHELVED, DIRTY, WRITING, UNSTORED
_URGENT: Final = URGENT, WRITING_URGENT, UNSTORED_URGENT, WRITING_EARLY
_UNSTORED: Final = UNSTORED, UNSTORED_URGENT, WRITING_EARLY
_DUE: Final = DIRTY, URGENT, UNSTORED_URGENT
"""The states whose rows a commit takes."""
_OUTDATED: Final = {state: state for state in (*_DUE, UNSTORED)}
"""The call has changed during a commit. Whatever the outcome, another write follows, and is as urgent."""

TRANSITIONS: Final[dict[str, dict[str, str]]] = {
    ACCEPT: {UNTRACKED: URGENT},
    LOAD: {UNTRACKED: PERSISTED},
    CHANGE: dict.fromkeys(_ORDINARY, DIRTY) | dict.fromkeys(_URGENT, URGENT),
    END: dict.fromkeys(_ORDINARY, UNSTORED) | dict.fromkeys(_URGENT, UNSTORED_URGENT),
    EXPEDITE: dict.fromkeys(_ORDINARY + _URGENT, URGENT) | dict.fromkeys(_UNSTORED, UNSTORED_URGENT),
    BEGIN: {
        DIRTY: WRITING,
        URGENT: WRITING_URGENT,
        UNSTORED_URGENT: WRITING_EARLY,
        UNSTORED: UNSTORED,  # only in the last commit, before the Ingress exits
    },
    COMMIT: {WRITING: PERSISTED, WRITING_URGENT: PERSISTED, WRITING_EARLY: UNSTORED} | _OUTDATED,
    FAIL: {WRITING: DIRTY, WRITING_URGENT: URGENT, WRITING_EARLY: UNSTORED_URGENT} | _OUTDATED,
    SHELVE: {PERSISTED: SHELVED},
    DROP: dict.fromkeys(_ORDINARY + _URGENT, UNTRACKED),
}
"""For each event: the states in which it may happen, each with the state that follows."""


class Durability:
    """The state of each tracked call. The other collections are ordered indexes, which follow the states."""

    def __init__(self) -> None:
        self.states: Final[dict[Call, str]] = {}
        """The calls that are not UNTRACKED."""
        self.queue: dict[Call, None] = {}
        """The candidates for the next commit. The order matters, because the disk numbers new rows in it."""
        self.unstored: Final[dict[Call, float]] = {}
        """The calls whose ends the store lacks, with their end times, the oldest first."""
        self.shelved: Final = OrderedDict[Call, None]()
        """The SHELVED calls."""

    def apply(self, call: Call, event: str) -> None:
        """Move a call to its next state. Raises IllegalTransitionError, and has then changed nothing."""
        before = self.states.get(call, UNTRACKED)
        if before not in TRANSITIONS[event]:
            raise IllegalTransitionError(
                f"illegal event {event!r} for the row of call {call.id}: it is {before}"
            )
        after = self.states[call] = TRANSITIONS[event][before]
        if event in (CHANGE, END, EXPEDITE) and after in _DUE:
            self.queue[call] = None
        if after in _UNSTORED:
            self.unstored.setdefault(call, call.changed_at)
        elif before in _UNSTORED:
            del self.unstored[call]
        if before is SHELVED:
            del self.shelved[call]
        if after is SHELVED:
            self.shelved[call] = None
        elif after is UNTRACKED:
            del self.states[call]
            self.queue.pop(call, None)

    def begin_commit(self, *, is_last: bool) -> list[Call]:
        """Empty the queue, and return the calls whose rows the commit gets."""
        if is_last:
            calls = [*(self.queue | self.unstored)]
        else:  # a call may have become UNSTORED while it was in the queue
            calls = [call for call in self.queue if self.states[call] in _DUE]
        self.queue = {}
        for call in calls:
            self.apply(call, BEGIN)
        return calls

    def fail_commit(self, calls: Iterable[Call]) -> None:
        """Put the calls of a failed commit back, in front of those that have changed since."""
        tracked = dict.fromkeys(filter(self.states.__contains__, calls))
        for call in tracked:
            self.apply(call, FAIL)
        self.queue = tracked | self.queue
