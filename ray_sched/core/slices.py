"""Work that takes time in proportion to the queue is cut into slices, so that the Ingress keeps answering.

Such work is a generator, which yields how many calls it has dealt with since its last `yield`. Any other
event may happen at a `yield`. Work of less than a slice is done at once.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Any, Final, NamedTuple, TypeVar

T = TypeVar("T")

SLICE: Final = 500
"""The number of calls in one slice. They take a few milliseconds."""

Work = Generator[int, None, T]


def in_slices(items: Sequence[T], size: int = SLICE) -> Iterator[Sequence[T]]:
    return (items[start : start + size] for start in range(0, len(items), size))


def finish(work: Work[T]) -> T:
    """Do all of some work at once, and return its result."""
    while True:
        try:
            next(work)
        except StopIteration as end:
            result: T = end.value
            return result


def _raise(error: Exception) -> None:
    raise error


class _Begun(NamedTuple):
    work: Work[Any]
    on_done: Callable[[Any], object]
    on_error: Callable[[Exception], object]


class LongWork:
    """The pieces of work that have begun and not ended. They take turns."""

    def __init__(self) -> None:
        self.now = 0.0
        """The time of the present slice."""
        self.begun: Final[deque[_Begun]] = deque()

    def start(
        self,
        work: Work[T],
        now: float,
        on_done: Callable[[T], object] = lambda result: None,
        on_error: Callable[[Exception], object] = _raise,
    ) -> None:
        """Do the first slice of some work. `on_done` or `on_error` is called when the work ends."""
        self._do_slice(_Begun(work, on_done, on_error), now)

    def go_on(self, now: float) -> None:
        """Do the next slice."""
        if self.begun:
            self._do_slice(self.begun.popleft(), now)

    def _do_slice(self, begun: _Begun, now: float) -> None:
        self.now, calls = now, 0
        try:
            while calls < SLICE:
                calls += next(begun.work)
        except StopIteration as end:
            begun.on_done(end.value)
        except Exception as error:
            begun.on_error(error)
        else:
            self.begun.append(begun)
