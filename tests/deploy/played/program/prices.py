"""What executors with another version of Python import by name."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path


class TooExpensive(Exception):
    def __str__(self) -> str:
        return f"more than {self.args[0]}"


@dataclass
class Price:
    euros: int
    file: Path = Path("/prices")

    def doubled(self) -> Price:
        if self.euros > 100:
            raise TooExpensive(100)
        return Price(2 * self.euros, self.file)


def python(_: object = None) -> tuple[int, int]:
    return sys.version_info[:2]


def inner() -> Callable[[], int]:
    return lambda: 1


def generated() -> Callable[[], int]:
    """Return a function that has no source."""
    function: Callable[[], int] = eval("lambda: 2", {"__name__": "__main__"})
    return function
