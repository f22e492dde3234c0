"""A sorted collection in which no change takes time in proportion to its size.

A heap cannot remove an item from its middle, and a single list has to move half of its items for that.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator
from itertools import chain
from operator import itemgetter
from typing import Any, Final, Generic, TypeVar

T = TypeVar("T", bound=Any)

MAX_RUN: Final = 512
_last: Final = itemgetter(-1)


class SortedItems(Generic[T]):
    """Items that differ from each other, the smallest first."""

    def __init__(self) -> None:
        self._runs: list[list[T]] = []
        """Sorted lists, in order. No list is empty."""

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self._runs)

    def add(self, item: T) -> None:
        runs = self._runs
        if not runs:
            runs.append([item])
            return
        position = min(bisect_left(runs, item, key=_last), len(runs) - 1)
        run = runs[position]
        insort(run, item)
        if len(run) > MAX_RUN:
            runs[position : position + 1] = run[: MAX_RUN // 2], run[MAX_RUN // 2 :]

    def remove(self, item: T) -> None:
        """Remove an item. It has to be there."""
        position = bisect_left(self._runs, item, key=_last)
        run = self._runs[position]
        del run[bisect_left(run, item)]
        if not run:
            del self._runs[position]
