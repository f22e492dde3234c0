"""The latest numbers of calls from each Ingress, in a file for the next process (`unreceived_calls.py`)."""

from __future__ import annotations

import mmap
from contextlib import suppress
from pathlib import Path
from typing import Final

from ray_sched.core.calls.unreceived_calls import PLACES

SUFFIX: Final = ".received"
INGRESSES: Final = 8
"""Nothing is kept for further ones."""


class ReceivedNumbers:
    def __init__(self, path: Path) -> None:
        self._path = path
        self.previous: list[int] = []
        with suppress(OSError, TypeError):
            self.previous = [number for number in memoryview(path.read_bytes()).cast("Q") if number]
        path.unlink(missing_ok=True)
        with path.open("w+b", buffering=0) as file:
            file.write(bytes(8 * INGRESSES * PLACES))
            self._numbers = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
        self._places: dict[int, int] = {}

    def add(self, number: int) -> None:
        """Take in the field `number` of a call or a schedule, before it can run."""
        place = self._places.get(number >> 32)
        if place is None:
            if len(self._places) == INGRESSES:
                return
            place = self._places[number >> 32] = len(self._places)
        place = place * PLACES + number % PLACES
        self._numbers[place] = number if number > self._numbers[place] else self._numbers[place]

    def close(self) -> None:
        self._path.unlink(missing_ok=True)
