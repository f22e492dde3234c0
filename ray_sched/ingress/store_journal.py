"""The Ingress's journal, which names the store that its calls belong to.

Otherwise a job of the journal could run twice: with a restored copy of the store, and again from its row in
the real one. A fixed id would be copied with the store, so the store is identified by a `Stamp` that changes
with each commit of jobs. The journal has the latest stamp before the commit's replies leave.

A journal of another store is kept under that store's name, until a group starts with it again.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Generator, Iterable
from pathlib import Path
from typing import Any

from ray_sched.core.jobs.rows import Commit
from ray_sched.errors import KvsError
from ray_sched.ingress.job_file import JobFile, Stamp
from ray_sched.journal.journal_file import Journal, records_in

log = logging.getLogger(__name__)


class StoreJournal(Journal):
    """A journal whose records are lists. The tuples between them in the file are `JobFile.stamps`."""

    def __init__(self, path: Path, jobs: JobFile) -> None:
        """Open `jobs` before the first use. Raises OSError."""
        super().__init__(path)
        self._jobs = jobs
        self._written = jobs.stamps
        self._has_begun = False

    @property
    def is_behind(self) -> bool:
        """True if the file lacks the stamp of the latest commit: see `append_stamps`."""
        return self._has_begun and self._written is not self._jobs.stamps

    def records(self) -> Iterable[Any]:
        """Yield the records that belong to the store. Call `rewrite` next. Raises OSError.

        The stamp that decides is at the end of the file. Empty records are yielded while that is read, so
        that the caller can do other work.
        """
        records = yield from self._own_records()
        records.reverse()
        while records:
            yield records.pop()

    def _own_records(self) -> Generator[list[Any], None, list[Any]]:
        stamps, records = yield from _split(super().records())
        if records and self._is_own(stamps):
            return records
        own = self._path_for(self._jobs.stamps[0])
        if records:
            log.warning("the calls in %s belong to another store, and are not resumed", self.path)
            if stamps and stamps[-1].start:
                self.path.replace(self._path_for(stamps[-1]))
                self._open_again()
        with contextlib.suppress(FileNotFoundError):
            stamps, records = yield from _split(records_in(own.read_bytes()))
            if self._is_own(stamps):
                own.replace(self.path)
                self._open_again()
                return records
        return []

    def _is_own(self, stamps: list[Stamp]) -> bool:
        found = self._jobs.stamps[0]
        return any(found.follows(stamp) for stamp in stamps)

    def _path_for(self, stamp: Stamp) -> Path:
        return self.path.with_name(f"{self.path.name}.of-{stamp.start}")

    def append_stamps(self) -> None:
        """Add the store's present stamps. Raises OSError."""
        self.append(self._stamps_record())

    def rewrite(self, *, from_next: bool = False) -> None:
        is_first, self._has_begun = not self._has_begun, True
        super().rewrite(from_next=from_next)
        if is_first and self._jobs.is_durable:
            # From now on, no copy from before this start is taken for the store.
            with contextlib.suppress(KvsError):  # the next commit does the same
                self._jobs.commit(Commit())
            self.append_stamps()

    def _extra_records(self) -> Iterable[Any]:
        return [self._stamps_record()]

    def _stamps_record(self) -> tuple[Any, ...]:
        self._written = self._jobs.stamps
        return tuple(map(tuple, self._written))


def _split(all_records: Iterable[Any]) -> Generator[list[Any], None, tuple[list[Stamp], list[Any]]]:
    """Return the latest stamps and the other records. Yield an empty list for each record that is read."""
    stamps, records = (), []
    for record in all_records:
        if isinstance(record, tuple):
            stamps = record
        else:
            records.append(record)
            yield []
    return [*map(Stamp._make, stamps)], records
