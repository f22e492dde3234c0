"""Writes the changes of the table of calls to the journal, and replaces old records by a snapshot.

The snapshot of a large table is written in slices, to a second file. The journal grows meanwhile. Calls that
have changed since their slice are written again, until the rest fits into one slice. Then the second file
takes the journal's place. So the journal is complete at every moment.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

from ray_sched.core.calls.records import Record, placed_calls
from ray_sched.core.calls.table import CallTable
from ray_sched.core.slices import SLICE, LongWork, Work, in_slices
from ray_sched.ingress.store_journal import StoreJournal
from ray_sched.journal.record_file import SMALL_BYTES
from ray_sched.observe.logs import fields

log = logging.getLogger(__name__)

SHRINK_BYTES: Final = 64 * SMALL_BYTES
"""A larger journal is written anew when its table is empty."""
AT_RISK: Final = "pending calls will be lost if the scheduler exits now"


class JournalWriter:
    """Keeps the journal in step with the table. `warn` is called with a text and an error."""

    def __init__(
        self, journal: StoreJournal, table: CallTable, work: LongWork, warn: Callable[[str, object], None]
    ) -> None:
        self._journal = journal
        self._table = table
        self._work = work
        self._warn = warn
        journal.may_grow = lambda: len(table.calls) > SLICE
        self._debug = log.isEnabledFor(logging.DEBUG)
        self._changed: dict[str, None] | None = None
        """While a snapshot is written: the ids of the calls that have changed, and must be written again."""
        self._least_size = journal.size
        """The smallest size of the journal since its latest snapshot."""

    def begin(self) -> Work[None]:
        """Replace the records of an earlier process, when the table is restored."""
        self._journal.snapshot = lambda: ([record] for record in self._table.snapshot())
        self._table.records.clear()
        yield from self._rewrite()

    def save(self) -> None:
        """Write the changes of the table, all or none."""
        if records := self._table.records:
            if self._debug:
                _log_placed(records)
            if self._changed is not None:
                self._changed.update({id: None for record in records for id in record[1]})
            try:
                self._journal.append(records)
            except OSError as error:
                self._warn(AT_RISK, error)
            records.clear()

    def on_commit(self) -> None:
        """Write the stamp that a commit of jobs has given the store."""
        if self._journal.is_behind:
            self.save()  # first, because a snapshot may replace a full journal
            try:
                self._journal.append_stamps()
            except OSError as error:
                self._warn(AT_RISK, error)

    def tick(self, now: float) -> None:
        """Begin a snapshot if one is due."""
        journal = self._journal
        self._least_size = min(self._least_size, journal.size)
        has_doubled = journal.size > 2 * self._least_size
        is_oversized = journal.size > SHRINK_BYTES and not self._table.calls
        is_due = has_doubled or is_oversized or (not journal.is_complete and int(now) % 10 == 0)
        if is_due and self._changed is None:
            self._work.start(self._rewrite(), now)

    def _rewrite(self) -> Work[None]:
        self.save()
        if len(self._table.calls) <= SLICE:
            self._rewrite_at_once()
        else:
            try:
                yield from self._rewrite_in_slices()
            except OSError:  # there may be space without the second file
                self._rewrite_at_once()
            finally:
                self._changed = None
        self._least_size = self._journal.size

    def _rewrite_in_slices(self) -> Work[None]:
        """Write a snapshot to a second file, in slices, and switch to that file. Raises OSError."""
        journal, ids, size = self._journal, [*self._table.calls], SLICE
        journal.begin_next()
        while len(ids) > size:
            self._changed = {}
            for some in in_slices(ids, size):
                self._add_to_next(some)
                yield SLICE
                self.save()
                if not journal.has_next:  # the journal could not grow, and has taken a snapshot itself
                    return
            ids, size = [*self._changed], 2 * size  # larger slices catch up with any rate of changes
        self._add_to_next(ids)
        journal.rewrite(from_next=True)

    def _add_to_next(self, ids: Sequence[str]) -> None:
        self._journal.add_to_next([*self._table.snapshot_of(ids)])

    def _rewrite_at_once(self) -> None:
        try:
            self._journal.rewrite()
        except OSError as error:
            self._warn(AT_RISK, error)


def _log_placed(records: list[Record]) -> None:
    for id, addresses in placed_calls(records):
        executors = ",".join("{}:{}".format(*address) for address in addresses)
        log.debug("a call is placed", extra=fields(id=id, executors=executors))
