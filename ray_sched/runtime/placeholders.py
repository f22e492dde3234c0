"""Futures within the pickles of arguments. They load as the results of their calls."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any, Final, TypeVar

T = TypeVar("T")

naming: Final[ContextVar[Callable[[Any], str] | None]] = ContextVar("naming", default=None)
"""While a client pickles arguments: notes a future, and returns its name."""
reading: Final[ContextVar[Callable[[str], Any] | None]] = ContextVar("reading", default=None)
"""While arguments are unpickled: returns the result for a name."""


@contextlib.contextmanager
def using(variable: ContextVar[T], value: T) -> Iterator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


class Placeholder:
    """Represents a future when a client unpickles its own arguments, in order to pickle them again."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __reduce__(self) -> tuple[Any, ...]:
        return result_of, (self.name,)


def result_of(name: str) -> Any:
    """Unpickle a future: return its result, or a `Placeholder` if `reading` is not set.

    The pickles of stored jobs refer to this function by name.
    """
    return (reading.get() or Placeholder)(name)
