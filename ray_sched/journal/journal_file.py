"""A journal: records of changes to a state, from which the next process restores it if this one is killed."""

from __future__ import annotations

import itertools
import marshal
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Final

from ray_sched.journal.record_file import SMALL_BYTES, RecordFile, read

BOOT: Final = "boot "
"""A snapshot begins with this and the id of the machine's present start."""
BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


def _boot() -> str:
    try:
        return BOOT + BOOT_ID.read_text()
    except OSError:
        return BOOT


class Journal:
    """For one thread. A record is anything that `marshal` takes; it is written whole or not at all."""

    def __init__(self, path: Path) -> None:
        """Open the file, or create it. Raises OSError."""
        self._file = RecordFile(path, SMALL_BYTES)
        self.snapshot: Callable[[], Iterable[Any]] = tuple
        """Returns records that take the place of all earlier ones, also of one that is being added."""
        self.is_complete = True
        """False while the file is empty because it could not grow. `rewrite` tries again."""

    @property
    def size(self) -> int:
        return self._file.size

    def records(self) -> Iterable[Any]:
        """Return none after a restart of the machine: its disk may have any part of them."""
        records = (record for _, _, record in read(self._file.content()))
        first = next(records, _boot())
        if isinstance(first, str) and first.startswith(BOOT):
            return records if first == _boot() else ()
        return itertools.chain([first], records)

    def append(self, record: Any) -> None:
        """Add a record of a change that the state already has. Raises OSError, as `rewrite` does."""
        if self.is_complete and self._file.append(marshal.dumps(record)) is None:
            self.rewrite()

    def rewrite(self) -> None:
        """Replace the records by a snapshot. Raises OSError, and leaves no record then: an outdated state
        would make the next process repeat what is done."""
        try:
            self._file = self._file.replaced_by([*map(marshal.dumps, (_boot(), *self.snapshot()))])[0]
        except OSError:
            self._file.clear()
            self.is_complete = False
            raise
        self.is_complete = True

    def close(self, *, keep: bool) -> None:
        """Later records are ignored. May be called again."""
        self.is_complete = False
        self._file.close()
        if not keep:
            self._file.path.unlink(missing_ok=True)
