"""`Client.map`: many calls of one function. Consecutive items with small arguments are sent as a block.

A call gets the values that the program had when it called `map`, and only the program's own threads read its
iterables. When the calls are made depends on the iterables:

- Ranges, and copies of lists of numbers and texts, cannot change. Their calls are made when earlier ones end.
- For other collections, all calls are made at once.
- An iterator may be endless. It is read a limited number of items ahead of the results that were taken.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import contextvars
import functools
import itertools
import logging
import operator
import os
import reprlib
import sys
import threading
import time
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, Final, TypedDict, TypeVar

from ray_sched.basics.locks import new_reentrant_lock
from ray_sched.basics.plain_numbers import plain_number
from ray_sched.client.calls.map_parts import Item, MapParts
from ray_sched.client.calls.pending_block import BlockMaker, PendingBlock
from ray_sched.client.future import Future, stop_running
from ray_sched.client.progress_bar import progress_bar
from ray_sched.code.captured import CONSTANTS
from ray_sched.errors import BadMessageError, InvalidArgumentError, NotRunningError, RaySchedError
from ray_sched.runtime import nesting, program_warnings
from ray_sched.runtime.remote_errors import add_note
from ray_sched.serialization.small_values import loads_result
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.blocks import MAX_ITEMS

log = logging.getLogger(__name__)

T = TypeVar("T")

MOST_AHEAD: Final = 10_000
"""How many items of an iterator are read ahead, and how many calls for constant items are in flight."""
MOST_AHEAD_BYTES: Final = 1 << 28
"""How many bytes of arguments are read ahead from an iterator."""
LEAST_AHEAD: Final = 16
"""This many items are read ahead even if they exceed `MOST_AHEAD_BYTES`."""
MOST_UNREAD: Final = 100_000
"""How many results for constant items may wait for the program, once it has begun to take them."""
LEAST_BLOCKS: Final = 10
"""The items that are read ahead form at least this many blocks, so some run while others are read."""
LEAST_CHUNKS: Final = 100
"""With a `chunksize`, at least this many blocks are read ahead, because each goes to one executor."""
LEAST_ROUND: Final = 200
"""About this many constant items form a round, whose calls are made together."""
COUNT_S: Final = 1.0
"""From this age on, the web page shows how far a map is."""
COUNTED_PER_S: Final = 100_000
"""A large map counts its ended calls less often, so that counting takes about 1 % of the time."""
HINT_ITEMS: Final = 200_000
HINT_ITEMS_PER_S: Final = 25_000
"""A map of `HINT_ITEMS` at this rate is limited by the overhead of its calls, and gets a hint."""


class MapOptions(TypedDict, total=False):
    """The options of `Client.map` that do not change the type of its results."""

    timeout: float | None
    chunksize: int | None
    buffersize: int | None
    progress: bool


class Mapping:
    """The calls of one `Client.map`. Thread-safe.

    Args:
        function: Makes the call for one item, unless there are `blocks`.
        is_fixed: The function cannot change any more, so that any thread may call it.
        chunk_size: The items of a block, if the program has chosen that.
        timeout_s: All results must be there so many seconds from now.
        ahead: Treat all iterables as iterators, and read them so many items ahead.
        title: The function's name for the web page.
    """

    def __init__(
        self,
        function: Callable[..., Future[Any]],
        iterables: Sequence[Iterable[Any]],
        blocks: BlockMaker | None = None,
        *,
        is_fixed: bool = False,
        chunk_size: int = 0,
        errors: str = "raise",
        timeout_s: float | None = None,
        ahead: int | None = None,
        title: str = "",
    ) -> None:
        if errors not in ("raise", "return"):
            raise InvalidArgumentError(f'errors must be "raise" or "return", got {errors!r}')
        ahead = plain_number(ahead)
        if ahead is not None and (not isinstance(ahead, int) or ahead < 1):
            raise InvalidArgumentError(f"buffersize must be an integer >= 1, got {ahead!r}")
        self._returns_errors = errors == "return"
        self._until = None if timeout_s is None else time.monotonic() + timeout_s
        self._title = title
        self._began = time.monotonic()
        self._count_at = self._began + COUNT_S
        self._done: int | None = None
        """How many calls had ended at the last count; None before the first one."""
        self._total = _length_of(iterables)
        self._context = contextvars.copy_context()
        """The caller's context, which has the calls' depth and span."""
        self._pid = os.getpid()
        self._lock = new_reentrant_lock()
        """Held while items are read."""
        self._has_ended = threading.Event()
        self._rounds_due = 0
        self._is_read = self._is_dropped = self._is_sending = False
        self._error: BaseException | None = None
        """Why there are no further calls. The program gets it after the results."""
        self.is_sent = False
        """Whether no further call will be made."""
        self._ahead = ahead or max(MOST_AHEAD, LEAST_CHUNKS * chunk_size)
        self._ahead_bytes = sys.maxsize if ahead else MOST_AHEAD_BYTES
        block_size = min(chunk_size or max(1, self._ahead // LEAST_BLOCKS), MAX_ITEMS)
        self._made = MapParts(function, blocks, block_size, self._returns_errors, self._end)
        self._round = block_size * max(1, LEAST_ROUND // block_size)
        """How many constant items form a round. When its last call ends, the next round follows."""
        constants = _constant(iterables) if is_fixed and ahead is None else None
        self._is_constant = constants is not None
        self._items: Iterator[Item] = zip(*(constants or iterables), strict=False)
        has_collection = any(isinstance(each, Collection) and type(each) is not range for each in iterables)
        try:
            self._begin(sends_all=ahead is None and has_collection)
        except KeyboardInterrupt:
            self._interrupt()
            raise

    def _begin(self, *, sends_all: bool) -> None:
        if self._is_constant:
            self._send_rounds(max(1, self._ahead // self._round))
        elif sends_all:
            while not self.is_sent:
                self._send_next()
        else:
            self._read_ahead()

    def results(self) -> Iterator[Any]:
        """Return the results in order. If the program stops reading, the remaining calls are cancelled."""
        results = self._results()
        if not self.is_sent:
            weakref.finalize(results, setattr, self, "_is_dropped", True).atexit = False
        return results

    def send_all(self) -> None:
        """Make the remaining calls, whether the program takes their results or not."""
        if self._is_constant:
            self._is_read = False
            self._send_rounds(0)
            with nesting.waiting():
                self._has_ended.wait()
            return
        with self._lock:
            self._made.in_flight = in_flight = self._made.parts.copy()
            while not self.is_sent:
                oldest = in_flight.popleft() if in_flight else None
                if oldest is not None and not oldest.future.has_ended():
                    with nesting.waiting():
                        concurrent.futures.wait([oldest.future])
                for _ in oldest.items if oldest else range(1):
                    self._send_next()
                self._made.flush()
                if self._is_dropped:
                    self._made.clear()

    def on_exit(self) -> None:
        """Make the remaining calls at exit.

        A partly read iterator may be endless, so it only gets a warning.
        """
        if self.is_sent:
            return
        reason = "the program consumed only some of the results: consume all of them, or close() the iterator"
        if self._is_constant or not self._is_read:
            self.send_all()
            reason = "" if self._error is None else repr(self._error)
        if reason:
            program_warnings.warn(
                f"the remaining items of a map were not submitted: {reason}", RuntimeWarning, stacklevel=1
            )

    def stop(self, error: Exception | None = None) -> None:
        """Make no further calls. Whoever waits for their results gets the error, or CancelledError."""
        self._end(error or concurrent.futures.CancelledError())

    def state(self) -> pb.MapState | None:
        """Return the map's progress; None before its first count, and after it has finished."""
        now, made = time.monotonic(), self._made.count
        if now >= self._count_at:
            parts = self._made.parts.copy()
            self._done = max(0, made - sum(part.unfinished for part in parts))
            self._count_at = now + COUNT_S / 2 + len(parts) / COUNTED_PER_S
        is_over = self.is_sent and (not self._made.parts or self._done == made)
        if self._done is None or is_over:
            return None
        total, age_ms = made if self.is_sent else self._total, int(1000 * (now - self._began))
        return pb.MapState(function=self._title, done=self._done, total=total, age_ms=age_ms)

    # --- taking results ---

    def _results(self) -> Iterator[Any]:
        self._is_read = True
        parts, number = self._made.parts, 0
        try:
            while True:
                if not parts or not self.is_sent:
                    self._send_more()
                    if not parts:
                        break
                if (block := parts[0].block) is None:
                    yield self._take_call(number)  # no variable keeps the result
                    number += 1
                else:
                    yield from self._take_block(parts[0].items, block, number)
                    number += len(self._made.take().items)
            if self._error is not None:
                raise self._error
            if number >= HINT_ITEMS and number / (time.monotonic() - self._began) >= HINT_ITEMS_PER_S:
                _suggest_batches()
        except KeyboardInterrupt:
            self._interrupt()
            raise
        except Exception:
            with contextlib.suppress(RaySchedError):  # the program gets the map's own error instead
                self._cancel()
            parts.clear()
            raise
        finally:
            self._cancel()

    def _cancel(self) -> list[Future[Any]]:
        """Cancel the calls that no executor has yet. Return the others that have not ended."""
        self.stop()
        parts, running = self._made.parts, []
        while parts and os.getpid() == self._pid:
            future = parts.pop().future  # the last first: the others would take their places on executors
            if not future.cancel() and not future.has_ended():
                running.append(future)
        return running

    def _interrupt(self) -> None:
        """Stop all calls after Ctrl-C, so that the program's next call need not wait for them."""
        with contextlib.suppress(RaySchedError):  # the program gets the KeyboardInterrupt instead
            stop_running(self._cancel())

    def _take_call(self, number: int) -> Any:
        part = self._made.parts[0]
        outcome = part.future.outcome(self._left_s())
        self._made.take()
        return self._result_in(outcome, part.items[0], number)

    def _take_block(self, items: list[Item], block: PendingBlock, first: int) -> Iterator[Any]:
        outcomes = block.outcomes
        for position, item in enumerate(items):
            if outcomes[position] is None:
                block.wait_for(position, self._left_s())
            if isinstance(answer := outcomes[position], bytes):
                try:
                    loaded = [loads_result(answer)]
                except BadMessageError:  # its future says what cannot be read
                    pass
                else:
                    yield loaded.pop()  # no variable keeps the result
                    continue
            yield self._result_in(block.take_outcome(position, self._left_s()), item, first + position)

    def _result_in(self, outcome: tuple[Any, BaseException | None], item: Item, number: int) -> Any:
        result, error = outcome
        if error is None:
            return result
        add_note(error, f"This is item {number} of the map (from 0): {', '.join(map(reprlib.repr, item))}")
        if self._returns_errors:
            return error
        raise error

    def _left_s(self) -> float | None:
        return None if self._until is None else max(0.0, self._until - time.monotonic())

    # --- making calls ---

    def _send_more(self) -> None:
        if os.getpid() != self._pid:
            raise NotRunningError(
                "the map was started before a fork: only the parent process can read its results"
            )
        if not self._is_constant:
            self._read_ahead()
        elif not self._made.parts:
            self._send_rounds(0 if self._rounds_due else 1)
        elif self._rounds_due and self._made.unread < MOST_UNREAD:
            self._send_rounds(0)

    def _read_ahead(self) -> None:
        made = self._made
        with self._lock:
            while not self.is_sent and made.unread < self._ahead:
                if made.size >= self._ahead_bytes and made.unread >= LEAST_AHEAD:
                    break
                self._send_next()
            made.flush()

    def _send_next(self) -> None:
        try:
            item = None if self.is_sent else next(self._items, None)
        except Exception as error:
            self._end(error)
            return
        if item is None:
            self._end(None)
        else:
            self._made.add(item)

    def _send_rounds(self, count: int) -> None:
        with self._lock:
            self._rounds_due += count
            if self._is_sending:  # a call has ended at once
                return
            self._is_sending = True
            try:
                while self._rounds_due and not (self._is_read and self._made.unread >= MOST_UNREAD):
                    self._rounds_due -= 1
                    if (last := self._send_round()) is not None:
                        last.add_done_callback(lambda _: self._send_rounds(1))
            finally:
                self._is_sending = False

    def _send_round(self) -> Future[Any] | None:
        """Submit the next portion of the items. Return its last future; None if no items remain."""
        if self.is_sent:
            return None
        if self._is_dropped:
            self._made.clear()
        items = [*itertools.islice(self._items, self._round)]
        last = self._context.copy().run(self._made.add_constants, items)
        if len(items) < self._round:
            self._end(None)
        return None if self.is_sent else last

    def _end(self, error: BaseException | None) -> None:
        self._made.close()
        if not self.is_sent:
            self._error, self.is_sent = error, True
            self._has_ended.set()


@functools.cache
def _suggest_batches() -> None:
    log.warning(
        "The calls of a large map were so short that scheduling overhead dominated. Batch the items to "
        "speed it up: client.map(lambda batch: [f(x) for x in batch], batches)."
    )


def _constant(iterables: Sequence[Iterable[Any]]) -> list[Iterable[Any]] | None:
    """Return immutable copies of the iterables; None if one of them may change."""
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


def with_progress(results: Iterator[T], iterables: Iterable[Iterable[Any]]) -> Iterator[T]:
    """Yield the results, and show a bar with their number."""
    lengths = [operator.length_hint(each, -1) for each in iterables]
    length = None if -1 in lengths else min(lengths)
    with progress_bar("calls", length, results) as bar:
        yield from bar
