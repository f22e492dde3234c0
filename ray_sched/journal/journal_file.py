"""A journal: records of changes to a state, from which the next process restores it if this one is killed."""

from __future__ import annotations

import contextlib
import marshal
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Final

from ray_sched.journal.record_file import OWN_PROTOCOL, SMALL_BYTES, RecordFile, read
from ray_sched.journal.runtime_folder import make_again

BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


def _origin() -> str:
    """Return the first record of a journal, which names the protocol and the machine's present boot."""
    try:
        boot = BOOT_ID.read_text()
    except OSError:
        boot = ""
    return f"{OWN_PROTOCOL} boot {boot}"


def records_in(content: bytes) -> Iterable[Any]:
    """Return the records of a journal.

    There are none after a restart of the machine, because its disk may then have only some of them. A journal
    of another protocol counts as lost in the same way.
    """
    records = (record for _, _, record in read(content))
    return records if next(records, None) == _origin() else ()


def _raise(error: OSError) -> None:
    raise error


class Journal:
    """A journal file, for one thread.

    A record is anything that `marshal` takes, and is written atomically.
    """

    def __init__(self, path: Path) -> None:
        """Open the file, or create it. Raises OSError."""
        self.path = path
        self._file = RecordFile(path, SMALL_BYTES)
        if not self._file.content():
            self._file.append(marshal.dumps(_origin()))
        self.snapshot: Callable[[], Iterable[Any]] = tuple
        """A function that returns records to replace all earlier ones, including one that is being added."""
        self.may_grow: Callable[[], bool] = lambda: False
        """Returns True if a full file gets larger. Otherwise a snapshot replaces it."""
        self.on_error: Callable[[OSError], None] = _raise
        """Gets the error if the records cannot be written. By default, it is raised."""
        self._takes_records = True
        self._next: RecordFile | None = None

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
        """Add a record of a change that the state already has. This may `rewrite` the file."""
        if not self._takes_records or self._file.append(body := marshal.dumps(record)) is not None:
            return
        if self.may_grow():
            with contextlib.suppress(OSError):
                self._file.append_growing(body)
                return
        self.rewrite()

    def rewrite(self, *, from_next: bool = False) -> None:
        """Replace the records by a snapshot; with `from_next`, by the second file. For errors see `on_error`.

        After an error no record is left, because an outdated state would make the next process repeat
        finished work.
        """
        try:
            self._file = self._take_next() if from_next else self._whole_snapshot()
        except OSError as error:
            self._file.clear()
            self._takes_records = False
            self.on_error(error)
        else:
            self._takes_records = True

    def _open_again(self) -> None:
        """Switch to the file that is now at `path`. Raises OSError."""
        before, self._file = self._file, RecordFile(self.path, SMALL_BYTES)
        before.close()

    def _extra_records(self) -> Iterable[Any]:
        """Return the records that a subclass adds to each snapshot."""
        return ()

    def _whole_snapshot(self) -> RecordFile:
        self._drop_next()
        records = _origin(), *self._extra_records(), *self.snapshot()
        return self._file.replaced_by([*map(marshal.dumps, records)])[0]

    # --- a snapshot in parts ---

    @property
    def has_next(self) -> bool:
        """True if a snapshot in parts has begun. `rewrite` ends it."""
        return self._next is not None

    def begin_next(self) -> None:
        """Begin a second file. If this or `add_to_next` raises OSError, call `rewrite`."""
        self._drop_next()
        make_again(self.path.parent)
        self._next = RecordFile(self._next_path, SMALL_BYTES)
        self.add_to_next(_origin())

    def add_to_next(self, record: Any) -> None:
        assert self._next is not None
        self._next.append_growing(marshal.dumps(record))

    def _take_next(self) -> RecordFile:
        file = self._next
        assert file is not None
        for record in self._extra_records():
            self.add_to_next(record)
        file.path, self._next = file.path.replace(self.path), None
        self._file.close()
        return file

    @property
    def _next_path(self) -> Path:
        return self.path.with_name(f"{self.path.name}.next")

    def _drop_next(self) -> None:
        if self._next is not None:
            self._next.close()
            self._next = None
        self._next_path.unlink(missing_ok=True)

    def close(self, *, keep: bool) -> None:
        """Close the file, and delete it unless `keep`. Later records are ignored. May be called again."""
        self._takes_records = False
        self._drop_next()
        self._file.close()
        if not keep:
            self._file.path.unlink(missing_ok=True)
