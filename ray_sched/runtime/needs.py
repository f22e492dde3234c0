"""Collects the values in the store that a pickle refers to: shared values and unnamed functions.

Whoever sends or stores the pickle names these values, and so holds them: see `core/calls/holders.py`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from typing import Any, Final


class Hold:
    """Keeps a value in the store for as long as this object exists: see `client/holds.py`."""

    def __init__(self, key: str, lasting: set[str]) -> None:
        self.key = key
        self._lasting = lasting

    def make_lasting(self) -> None:
        """Note that a job or a name refers to the value. A store without holders then keeps it."""
        self._lasting.add(self.key)


Upload = Callable[..., object]
"""Writes a value to the store. It gets the keyword arguments `ttl_s` and `holder`."""
Needs = dict[str, Any]
"""The store keys of values. Each has an object that keeps the value meanwhile, or None."""

noted: Final[ContextVar[Needs | None]] = ContextVar("needs", default=None)


def note(key: str, keeper: object) -> None:
    """Note that the pickle which is being written refers to a value."""
    if (needs := noted.get()) is not None:
        needs[key] = keeper or needs.get(key)


@contextlib.contextmanager
def collecting() -> Iterator[Needs]:
    """Yield the needs of the pickles that are written in the block, for a function or a stored value."""
    token = noted.set(needs := Needs())
    try:
        yield needs
    finally:
        noted.reset(token)
    make_lasting(needs.values())


def make_lasting(keepers: Iterable[object]) -> None:
    for keeper in keepers:
        if isinstance(keeper, Hold):
            keeper.make_lasting()
