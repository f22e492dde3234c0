"""`Client.map`: many calls of one function. Each item is a call like any other.

A call gets the values that the program had when it called `map`, and only the program's own threads read its
iterables. When the calls are made depends on the iterables:

- Ranges, and copies of lists of numbers and texts, cannot change. Their calls are made when earlier ones end.
- For other collections, all calls are made at once.
- An iterator may be endless. It is read a limited number of items ahead of the results that were taken.
"""

from __future__ import annotations

import concurrent.futures
import contextvars
import itertools
import operator
import os
import reprlib
import sys
import threading
import time
import warnings
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, Final, TypedDict, TypeVar

from ray_sched.client.future import Future
from ray_sched.code.captured import CONSTANTS
from ray_sched.errors import BadMessageError, NotRunningError
from ray_sched.runtime import nesting
from ray_sched.runtime.remote_errors import add_note
from ray_sched.wire import calls_pb2 as pb

T = TypeVar("T")

MOST_AHEAD: Final = 10_000
"""Items of an iterator whose results the program has not taken; and calls in flight for constant items."""
MOST_AHEAD_BYTES: Final = 1 << 28
"""The same for the arguments from an iterator..."""
LEAST_AHEAD: Final = 16
"""...which holds from this number of items on."""
MOST_UNREAD: Final = 100_000
"""Results for constant items that wait for the program, once it has begun to take them."""
BLOCK: Final = 200
"""Constant items whose calls are made together. When the last of these calls ends, the next block follows."""
COUNT_S: Final = 1.0
"""From this age on, the web page shows how far a map is."""
COUNTED_PER_S: Final = 100_000
"""A large map counts its ended calls less often, so that counting takes about 1 % of the time."""

Item = tuple[Any, ...]
"""The arguments of one call."""


class MapOptions(TypedDict, total=False):
    """The options of `Client.map` that do not change the type of its results."""

    timeout: float | None
    chunksize: int
    buffersize: int | None
    progress: bool


CallMany = Callable[[Sequence[Item]], "list[Future[Any]] | None"]
"""Makes the calls for constant items faster than single calls do; returns None if it cannot."""


class Mapping:
    """The calls of one `Client.map`. Thread-safe.

    Args:
        call_many: Only for a function that cannot change any more, so that any thread may call it.
        timeout_s: All results must be there so many seconds from now.
        ahead: Treat all iterables as iterators, and read them so many items ahead.
        title: The function's name for the web page.
    """

    def __init__(
        self,
        function: Callable[..., Future[Any]],
        iterables: Sequence[Iterable[Any]],
        call_many: CallMany | None = None,
        *,
        errors: str = "raise",
        timeout_s: float | None = None,
        ahead: int | None = None,
        title: str = "",
    ) -> None:
        if errors not in ("raise", "return"):
            raise BadMessageError(f'errors = {errors!r} is not allowed: give "raise" or "return"')
        if ahead is not None and (not isinstance(ahead, int) or ahead < 1):
            raise BadMessageError(f"buffersize = {ahead!r} is not allowed: give a whole number from 1 on")
        self._returns_errors = errors == "return"
        self._until = None if timeout_s is None else time.monotonic() + timeout_s
        self._call = function
        self._title = title
        self._began = time.monotonic()
        self._count_at = self._began + COUNT_S
        self._made = 0
        self._done: int | None = None
        """How many calls had ended at the last count; None before the first one."""
        self._total = _length_of(iterables)
        self._context = contextvars.copy_context()
        """The caller's. It has the calls' depth and span."""
        self._pid = os.getpid()
        self._lock = threading.RLock()
        """For making calls."""
        self._calls: deque[tuple[Item, Future[Any], int]] = deque()
        """Those whose results the program has not taken, in order, each with the size of its arguments."""
        self._has_ended = threading.Event()
        self._blocks_due = 0
        self._bytes = 0
        self._is_read = self._is_dropped = self._is_sending = False
        self._error: BaseException | None = None
        """Why there are no further calls. The program gets it after the results."""
        self.is_sent = False
        """Whether no further call will be made."""
        constants = _constant(iterables) if call_many and ahead is None else None
        self._call_many = None if constants is None else call_many
        self._items: Iterator[Item] = zip(*(constants or iterables), strict=False)
        self._ahead, self._ahead_bytes = ahead or MOST_AHEAD, sys.maxsize if ahead else MOST_AHEAD_BYTES
        if self._call_many is not None:
            self._send_blocks(max(1, MOST_AHEAD // BLOCK))
        elif ahead is None and any(
            isinstance(each, Collection) and type(each) is not range for each in iterables
        ):
            while not self.is_sent:
                self._send_next()
        else:
            self._read_ahead()

    def results(self) -> Iterator[Any]:
        """Return the results in order. If the program stops reading them, the remaining calls are
        cancelled."""
        results = self._results()
        if not self.is_sent:
            weakref.finalize(results, setattr, self, "_is_dropped", True).atexit = False
        return results

    def send_all(self) -> None:
        """Make the remaining calls, whether the program takes their results or not."""
        if self._call_many is not None:
            self._is_read = False
            self._send_blocks(0)
            with nesting.waiting():
                self._has_ended.wait()
            return
        with self._lock:
            in_flight = deque(future for _, future, _ in self._calls.copy())
            while not self.is_sent:
                if in_flight and not (oldest := in_flight.popleft()).has_ended():
                    with nesting.waiting():
                        concurrent.futures.wait([oldest])
                if (future := self._send_next()) is not None:
                    in_flight.append(future)
                if self._is_dropped:
                    self._calls.clear()

    def on_exit(self) -> None:
        """As `send_all`, unless the program has left an iterator that may be endless."""
        if self.is_sent:
            return
        reason = "the program has taken only some results: take all, or close() them"
        if self._call_many is not None or not self._is_read:
            self.send_all()
            reason = "" if self._error is None else repr(self._error)
        if reason:
            warnings.warn(f"the rest of a map does not run: {reason}", RuntimeWarning, stacklevel=1)

    def stop(self, error: Exception | None = None) -> None:
        """Make no further calls. Whoever waits for their results gets the error, or CancelledError."""
        self._end(error or concurrent.futures.CancelledError())

    def state(self) -> pb.MapState | None:
        """Return how far the map is; None while it is new, and when it is over."""
        now = time.monotonic()
        if now >= self._count_at:
            made, calls = self._made, self._calls.copy()
            self._done = max(0, made - sum(not future.has_ended() for _, future, _ in calls))
            self._count_at = now + COUNT_S / 2 + len(calls) / COUNTED_PER_S
        is_over = self.is_sent and (not self._calls or self._done == self._made)
        if self._done is None or is_over:
            return None
        total, age_ms = self._made if self.is_sent else self._total, int(1000 * (now - self._began))
        return pb.MapState(function=self._title, done=self._done, total=total, age_ms=age_ms)

    # --- taking results ---

    def _results(self) -> Iterator[Any]:
        self._is_read = True
        calls = self._calls
        try:
            for number in itertools.count():
                if not calls or not self.is_sent:
                    self._send_more()
                    if not calls:
                        break
                yield self._take(number)  # no variable keeps the result
            if self._error is not None:
                raise self._error
        finally:
            self.stop()
            while calls and os.getpid() == self._pid:
                calls.pop()[1].cancel()  # the last first: the others would take their places on executors

    def _take(self, number: int) -> Any:
        item, future, size = self._calls[0]
        result, error = future.outcome(
            None if self._until is None else max(0.0, self._until - time.monotonic())
        )
        self._calls.popleft()
        self._bytes -= size
        if error is None:
            return result
        _add_note(error, item, number)
        if self._returns_errors:
            return error
        raise error

    # --- making calls ---

    def _send_more(self) -> None:
        if os.getpid() != self._pid:
            raise NotRunningError("the map was begun before a fork: only the parent process gets its results")
        if self._call_many is None:
            self._read_ahead()
        elif not self._calls:
            self._send_blocks(0 if self._blocks_due else 1)
        elif self._blocks_due and len(self._calls) < MOST_UNREAD:
            self._send_blocks(0)

    def _read_ahead(self) -> None:
        calls = self._calls
        with self._lock:
            while not self.is_sent and len(calls) < self._ahead:
                if self._bytes >= self._ahead_bytes and len(calls) >= LEAST_AHEAD:
                    return
                self._send_next()

    def _send_next(self) -> Future[Any] | None:
        try:
            item = next(self._items, None)
        except Exception as error:
            self._end(error)
            return None
        if item is None:
            self._end(None)
            return None
        return self._send(item)

    def _send(self, item: Item) -> Future[Any] | None:
        try:
            future = self._call(*item)
        except Exception as error:  # an argument cannot be sent, or the client is closed
            if not (self._returns_errors and isinstance(error, (ValueError, TypeError))):
                self._end(error)
                return None
            future = Future("an item of a map", "", None, "")
            future.set_exception(error)
        size = future.argument_bytes
        self._bytes += size
        self._calls.append((item, future, size))
        self._made += 1
        return future

    def _send_blocks(self, count: int) -> None:
        with self._lock:
            self._blocks_due += count
            if self._is_sending:  # a call has ended at once
                return
            self._is_sending = True
            try:
                while self._blocks_due and not (self._is_read and len(self._calls) >= MOST_UNREAD):
                    self._blocks_due -= 1
                    if (last := self._send_block()) is not None:
                        last.add_done_callback(lambda _: self._send_blocks(1))
            finally:
                self._is_sending = False

    def _send_block(self) -> Future[Any] | None:
        """Return the last future of the block; None if no block follows."""
        assert self._call_many is not None
        if self.is_sent:
            return None
        if self._is_dropped:
            self._calls.clear()
        items, context = [*itertools.islice(self._items, BLOCK)], self._context.copy()
        try:
            futures = context.run(self._call_many, items) if items else []
        except Exception as error:  # the client is closed
            self._end(error)
            return None
        if futures is not None:
            self._calls += zip(items, futures, itertools.repeat(0))
            self._made += len(futures)
        else:
            futures = [each for item in items if not self.is_sent and (each := context.run(self._send, item))]
        if len(items) < BLOCK:
            self._end(None)
        return None if self.is_sent else futures[-1]

    def _end(self, error: BaseException | None) -> None:
        if not self.is_sent:
            self._error, self.is_sent = error, True
            self._has_ended.set()


def _constant(iterables: Sequence[Iterable[Any]]) -> list[Iterable[Any]] | None:
    """Return copies of the iterables that cannot change; None if there are none for some."""
    for each in iterables:
        if type(each) is not range and not (
            type(each) in (list, tuple) and CONSTANTS.issuperset(map(type, each))
        ):
            return None
    return [tuple(each) if type(each) is list else each for each in iterables]


def _length_of(iterables: Sequence[Any]) -> int | None:
    """Return how many items a map has; None if an iterable has no length, or one that is too large."""
    try:
        return min(map(len, iterables))
    except Exception:
        return None


def _add_note(error: BaseException, item: Item, number: int) -> None:
    """Say which item an error is about."""
    add_note(error, f"This is item {number} of the map (from 0): {', '.join(map(reprlib.repr, item))}")


def with_progress(results: Iterator[T], iterables: Iterable[Iterable[Any]]) -> Iterator[T]:
    """Yield the results, and show a bar with their number on the terminal."""
    import click

    lengths = [operator.length_hint(each, -1) for each in iterables]
    length = None if -1 in lengths else min(lengths)
    with click.progressbar(results, length=length, label="calls", show_pos=True) as bar:
        yield from bar
