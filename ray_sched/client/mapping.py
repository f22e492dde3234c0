"""`Client.map`: many calls of one function, of which a limited number is in flight.

Each item is a call like any other. They share messages as all calls do that are made together.
"""

from __future__ import annotations

import concurrent.futures
import contextvars
import itertools
import operator
import queue
import reprlib
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple, TypedDict, TypeVar

from ray_sched.client.functions import RemoteFunction
from ray_sched.client.future import Future
from ray_sched.errors import (
    BadMessageError,
    TimedOutError,
)
from ray_sched.runtime.remote_errors import RemoteTraceback

T = TypeVar("T")

MOST_IN_FLIGHT: Final = 10_000
"""Calls without a result."""
MOST_UNREAD: Final = 100_000
"""Results that wait for the program, once it has begun to read them."""
SENT_AT_ONCE: Final = 16
"""Calls that the program's own thread sends."""

Item = tuple[Any, ...]
"""The arguments of one call."""


class MapOptions(TypedDict, total=False):
    """The options of `Client.map` that do not change the type of its results."""

    timeout: float | None
    chunksize: int
    progress: bool


class _Call(NamedTuple):
    """The call for one item."""

    item: Item
    future: concurrent.futures.Future[Any]


class Mapping:
    """The calls of one `Client.map`. A thread sends all but the first ones."""

    def __init__(
        self,
        function: Callable[..., Future[Any]],
        arguments: Iterable[Item],
        errors: str = "raise",
        timeout_s: float | None = None,
    ) -> None:
        """All results must be there `timeout_s` seconds from now."""
        if errors not in ("raise", "return"):
            raise BadMessageError(f'errors = {errors!r} is not allowed: give "raise" or "return"')
        self._returns_errors = errors == "return"
        self._until = None if timeout_s is None else time.monotonic() + timeout_s
        self._call = function
        self._arguments = iter(arguments)
        self._changed = threading.Condition()
        self._in_flight = self._unread = 0
        self._is_read = self._is_stopped = False
        self._sent: queue.SimpleQueue[_Call | BaseException | None] = queue.SimpleQueue()
        """The calls in order. None, or an error, marks the end."""
        self._thread: threading.Thread | None = None
        try:
            if self._returns_errors and isinstance(function, RemoteFunction):
                _ = function.name  # registers it: if it cannot be sent, this is no error of single calls
            for item in itertools.islice(self._arguments, SENT_AT_ONCE):
                self._send_one(item)
            following = [*itertools.islice(self._arguments, 1)]
        except BaseException as error:  # of the arguments, or because the client is closed
            self._sent.put(error)
            return
        if following:
            self._arguments = itertools.chain(following, self._arguments)
            # In the context of the caller, to which the calls' spans belong.
            context = contextvars.copy_context()
            self._thread = threading.Thread(
                target=context.run, args=(self._send_rest,), name="map", daemon=True
            )
            self._thread.start()
        else:
            self._sent.put(None)

    @property
    def is_done(self) -> bool:
        """Whether all calls are sent and have ended."""
        return not self._in_flight and (self._thread is None or not self._thread.is_alive())

    def wait(self) -> None:
        """Wait until all calls have ended, whether the program reads their results or not."""
        with self._changed:
            self._is_read = False
            self._changed.notify_all()
        if self._thread is not None:
            self._thread.join()
        with self._changed:
            self._changed.wait_for(lambda: not self._in_flight)

    def stop(self) -> None:
        """Send no further calls. Whoever waits for their results gets CancelledError."""
        with self._changed:
            self._is_stopped = True
            self._changed.notify_all()

    def results(self) -> Iterator[Any]:
        """Yield the results in order. When the program stops reading, cancel the calls that are not done."""
        self._is_read = True
        try:
            for number, sent in enumerate(iter(self._next, None)):
                if isinstance(sent, BaseException):
                    raise sent
                # `exception` raises an error only if there is no result yet, or if the call was cancelled.
                error = sent.future.exception(self._left_s())
                with self._changed:
                    self._unread -= 1
                    if self._unread == MOST_UNREAD - 1:
                        self._changed.notify_all()
                if error is not None:
                    _add_note(error, sent.item, number)
                    if not self._returns_errors:
                        raise error
                yield sent.future.result() if error is None else error
        finally:
            self.stop()
            while not self._sent.empty():
                left = self._sent.get()
                if isinstance(left, _Call):
                    left.future.cancel()

    def _next(self) -> _Call | BaseException | None:
        try:
            return self._sent.get(timeout=self._left_s())
        except queue.Empty:
            raise TimedOutError("the arguments of the next call are not there: wait longer") from None

    def _left_s(self) -> float | None:
        return None if self._until is None else max(0.0, self._until - time.monotonic())

    # --- sending ---

    def _send_rest(self) -> None:
        try:
            while self._wait_for_room():
                if (item := next(self._arguments, None)) is None:
                    self._sent.put(None)
                    return
                self._send_one(item)
            self._sent.put(concurrent.futures.CancelledError())
        except BaseException as error:
            self._sent.put(error)

    def _wait_for_room(self) -> bool:
        """Wait until another message may be sent. Return False if the program has stopped reading."""
        with self._changed:
            self._changed.wait_for(
                lambda: (
                    self._is_stopped
                    or (
                        self._in_flight < MOST_IN_FLIGHT and (not self._is_read or self._unread < MOST_UNREAD)
                    )
                )
            )
            return not self._is_stopped

    def _send_one(self, item: Item) -> None:
        call = self._make_call(item)
        with self._changed:
            self._in_flight += 1
            self._unread += 1
        call.future.add_done_callback(self._on_done)
        self._sent.put(call)

    def _make_call(self, item: Item) -> _Call:
        try:
            return _Call(item, self._call(*item))
        except Exception as error:  # an argument cannot be sent
            if not self._returns_errors:
                raise
            failed: concurrent.futures.Future[Any] = concurrent.futures.Future()
            failed.set_exception(error)
            return _Call(item, failed)

    def _on_done(self, future: object) -> None:
        with self._changed:
            self._in_flight -= 1
            if self._in_flight in (0, MOST_IN_FLIGHT // 2):
                self._changed.notify_all()


def _add_note(error: BaseException, item: Item, number: int) -> None:
    """Say which item an error is about."""
    note = f"This is item {number} of the map (from 0): {', '.join(map(reprlib.repr, item))}"
    if sys.version_info >= (3, 11):
        error.add_note(note)
    else:
        error.__cause__ = RemoteTraceback(f"{error.__cause__ or ''}\n{note}")


def with_progress(results: Iterator[T], iterables: Iterable[Iterable[Any]]) -> Iterator[T]:
    """Yield the results, and show a bar with their number on the terminal."""
    import click

    lengths = [operator.length_hint(each, -1) for each in iterables]
    length = None if -1 in lengths else min(lengths)
    with click.progressbar(results, length=length, label="calls", show_pos=True) as bar:
        yield from bar
