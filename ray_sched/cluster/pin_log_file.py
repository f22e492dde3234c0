"""A file that records which functions the Policy has asked each executor to pin.

Without it, a restarted Policy could not distinguish its own pins from those that another scheduler made on
the same executors, and would never unpin those that no DAG needs any more.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from ray_sched.core.executors.executor import Address
from ray_sched.journal.record_file import PendingRecords


class _SentPin(NamedTuple):
    ip: str
    tid: int
    function: str


class PinLog:
    """The persisted set of (executor, function) pairs that may be pinned. Not thread-safe."""

    def __init__(self, path: Path) -> None:
        """Open the file, and load the records of the previous Policy process. Raises OSError."""
        self._file = PendingRecords(path, _SentPin)
        self._numbers = {pin: number for number, pin in self._file.all().items()}
        self._last = max(self._numbers.values(), default=0)

    def sent(self) -> list[tuple[Address, str]]:
        return [((pin.ip, pin.tid), pin.function) for pin in self._numbers]

    def add(self, address: Address, function: str) -> None:
        pin = _SentPin(*address, function)
        if pin not in self._numbers:
            self._last += 1
            self._file.add(self._last, pin)
            self._numbers[pin] = self._last

    def discard(self, address: Address, function: str) -> None:
        number = self._numbers.pop(_SentPin(*address, function), None)
        if number is not None:
            self._file.remove(number)

    def close(self) -> None:
        self._file.close(forget=True)
