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


def records_in(content: bytes) -> Iterable[Any]:
    """Return the records of a journal. There are none after a restart of the machine: its disk may have any
    part of them."""
    records = (record for _, _, record in read(content))
    first = next(records, _boot())
    if isinstance(first, str) and first.startswith(BOOT):
        return records if first == _boot() else ()
    return itertools.chain([first], records)


class Journal:
    """For one thread. A record is anything that `marshal` takes; it is written whole or not at all."""

    def __init__(self, path: Path) -> None:
        """Open the file, or create it. Raises OSError."""
        self.path = path
        self._file = RecordFile(path, SMALL_BYTES)
        self.snapshot: Callable[[], Iterable[Any]] = tuple
        """Returns records that take the place of all earlier ones, also of one that is being added."""
        self._takes_records = True

    @property
    def is_complete(self) -> bool:
        """False if the file was removed, or is empty because it could not grow. `rewrite` tries again."""
        return self._takes_records and not self._file.is_removed()

    @property
    def size(self) -> int:
        return self._file.size

    def records(self) -> Iterable[Any]:
        return records_in(self._file.content())

    def append(self, record: Any) -> None:
        """Add a record of a change that the state already has. Raises OSError, as `rewrite` does."""
        if self._takes_records and self._file.append(marshal.dumps(record)) is None:
            self.rewrite()

    def rewrite(self) -> None:
        """Replace the records by a snapshot. Raises OSError, and leaves no record then: an outdated state
        would make the next process repeat what is done."""
        try:
            self._file = self._file.replaced_by([*map(marshal.dumps, (_boot(), *self._all_records()))])[0]
        except OSError:
            self._file.clear()
            self._takes_records = False
            raise
        self._takes_records = True

    def _open_again(self) -> None:
        """Go on with the file that has the path now. Raises OSError."""
        before, self._file = self._file, RecordFile(self.path, SMALL_BYTES)
        before.close()

    def _all_records(self) -> Iterable[Any]:
        return self.snapshot()

    def close(self, *, keep: bool) -> None:
        """Later records are ignored. May be called again."""
        self._takes_records = False
        self._file.close()
        if not keep:
            self._file.path.unlink(missing_ok=True)
