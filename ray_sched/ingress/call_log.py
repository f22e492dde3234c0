"""The log of the latest calls that were sent. It survives the process.

It has two files. If one is full, the log continues in the other one, and overwrites it.
"""

from __future__ import annotations

import marshal
import math
from bisect import bisect_right
from collections.abc import Iterator, Set
from pathlib import Path
from typing import Any, Final

from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.lost_calls import SentCall
from ray_sched.core.placement.executor import Address
from ray_sched.journal.record_file import RecordFile, read, restored

MARK_BYTES: Final = 1 << 14


class LogSnapshot:
    """The calls that were in some files, in no particular order. They are parsed when they are read."""

    def __init__(self, contents: list[bytes], executors: Set[Address] | None = None) -> None:
        self._contents = contents
        self._executors = executors

    def __iter__(self) -> Iterator[SentCall]:
        for content in self._contents:
            for _, _, calls in read(content):
                for at, executors, to, *others in calls:
                    if self._executors is None or not self._executors.isdisjoint(executors):
                        yield restored(SentCall, (at, executors, restored(Destination, to), *others))


class _Half:
    """One of the files, with marks that say where the calls of a time begin."""

    def __init__(self, path: Path, size: int) -> None:
        self.file = RecordFile(path, size)
        self.latest = max((call.at for call in LogSnapshot([self.file.content()])), default=0.0)
        self._marks: list[tuple[float, int]] = []
        """A time and a position: no call before the position is later than the time."""

    def append(self, record: bytes, latest: float) -> bool:
        """Return False if there is no room."""
        start = self.file.append(record)
        if start is None:
            return False
        if not self._marks or start - self._marks[-1][1] >= MARK_BYTES:
            self._marks.append((self.latest, start))
        self.latest = max(self.latest, latest)
        return True

    def content(self, after: float) -> bytes:
        if self.latest <= after:
            return b""
        earlier = bisect_right(self._marks, (after, math.inf))
        return self.file.content(self._marks[earlier - 1][1]) if earlier else self.file.content()

    def clear(self) -> None:
        self.file.clear()
        self.latest, self._marks = 0.0, []


class CallLog:
    """For one thread."""

    def __init__(self, path: Path, log_bytes: int, now: float = math.inf) -> None:
        """Open the log, and keep what an earlier process logged. Raises OSError.

        The log starts empty if it is from before the machine's last start: then it has calls that are later
        than `now`.
        """
        halves = [_Half(path.with_name(f"{path.name}-{number}"), log_bytes // 2) for number in (1, 2)]
        if any(half.latest > now for half in halves):
            for half in halves:
                half.clear()
        self._full, self._current = halves if halves[1].latest > halves[0].latest else halves[::-1]

    def add(self, call: tuple[Any, ...]) -> None:
        """Log the fields of a `SentCall`, as plain tuples."""
        self.add_all([call])

    def add_all(self, calls: list[tuple[Any, ...]]) -> None:
        """Log several calls, the latest one last. This costs less than half of the single calls of `add`."""
        record, latest = marshal.dumps(calls), calls[-1][0]
        if not self._current.append(record, latest):
            self._full, self._current = self._current, self._full
            self._current.clear()
            # A single call this large is ignored.
            if not self._current.append(record, latest) and len(calls) > 1:
                for call in calls:
                    self.add(call)

    def snapshot(self, after: float = -math.inf, executors: Set[Address] | None = None) -> LogSnapshot:
        """As `SentCalls.snapshot`."""
        return LogSnapshot([self._full.content(after), self._current.content(after)], executors)

    def close(self) -> None:
        """Delete the log: the scheduler was stopped, and no call is lost. Can be repeated."""
        for half in (self._full, self._current):
            half.file.close()
            half.file.path.unlink(missing_ok=True)
