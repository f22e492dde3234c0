"""`Client.map`: many calls of one function, of which a limited number is in flight.

Calls of a short function share messages: up to `MOST_IN_MESSAGE` calls in one, and their results in another.
How many depends on the function's run time. After `BUDGET_S`, an executor returns the calls that it has not
started, and they are sent again. So a long call among short ones delays few others.

If an executor ends, any call of its message may have been the reason. So with `errors="return"` these run
again, one after the other.
"""

from __future__ import annotations

import concurrent.futures
import contextvars
import itertools
import math
import operator
import queue
import reprlib
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple, TypedDict, TypeVar

from ray_sched.client.functions import RemoteFunction
from ray_sched.client.future import Future
from ray_sched.client.shared_values import Shared
from ray_sched.errors import (
    BadMessageError,
    ExecutionError,
    ExecutorDiedError,
    FunctionNotFoundError,
    TimedOutError,
)
from ray_sched.reference import CloudburstReference
from ray_sched.runtime.remote_errors import RemoteTraceback, error_of
from ray_sched.wire import cloudburst_pb2 as cb

T = TypeVar("T")

MOST_IN_FLIGHT: Final = 10_000
"""Calls without a result."""
MOST_UNREAD: Final = 100_000
"""Results that wait for the program, once it has begun to read them."""
SENT_AT_ONCE: Final = 16
"""Calls that are sent one by one, before the first message with more of them."""
MEASURE_S: Final = 0.02
"""How long to wait for the first run time. Until then, calls are sent one by one."""
MOST_IN_MESSAGE: Final = 100
TARGET_S: Final = 0.005
"""How long the calls of one message should take together."""
BUDGET_S: Final = 0.01
_RESOLVED: Final = frozenset((Future, Shared, CloudburstReference))
"""Arguments that stand for other values, but not within a list."""

Item = tuple[Any, ...]
"""The arguments of one call."""


class MapOptions(TypedDict, total=False):
    """The options of `Client.map` that do not change the type of its results."""

    timeout: float | None
    chunksize: int
    progress: bool


class _Call(NamedTuple):
    """A call with a message of its own."""

    item: Item
    future: concurrent.futures.Future[Any]


class _Error(NamedTuple):
    """Takes the place of a result."""

    error: BaseException
    item: Item
    shared: int = 1
    """How many calls it may be about: all calls of a message, or only this one."""

    @property
    def is_unclear(self) -> bool:
        return self.shared > 1 and isinstance(self.error, (ExecutorDiedError, BadMessageError))


class _Batch:
    """The calls of one message."""

    def __init__(self, items: Sequence[Item], future: Future[Any]) -> None:
        self.items = items
        self.future = future
        self.lock = threading.Lock()
        self.is_settled = False
        self.results: list[Any] = []
        """The results of the first calls, some of them an `_Error`."""
        self.rest: list[_Call | _Batch] = []
        """The calls after these results, which were sent again."""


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
        self._call_many = function.many() if isinstance(function, RemoteFunction) else None
        self._is_together = self._call_many is not None
        self._arguments = iter(arguments)
        self._message_size = 1
        """Calls in the next message."""
        self._is_measured = threading.Event()
        self._changed = threading.Condition()
        self._in_flight = self._unread = 0
        self._is_read = self._is_stopped = False
        self._sent: queue.SimpleQueue[_Call | _Batch | BaseException | None] = queue.SimpleQueue()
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
        number = 0
        try:
            while (sent := self._next()) is not None:
                if isinstance(sent, BaseException):
                    raise sent
                for outcome in self._results_of(sent):
                    result = outcome
                    with self._changed:
                        self._unread -= 1
                        if self._unread == MOST_UNREAD - 1:
                            self._changed.notify_all()
                    if self._returns_errors and isinstance(result, _Error) and result.is_unclear:
                        result = next(self._results_of(self._make_call(result.item)))
                    if isinstance(result, _Error):
                        result = _with_note(result, number)
                        if not self._returns_errors:
                            raise result
                    yield result
                    number += 1
        finally:
            self.stop()
            while not self._sent.empty():
                left = self._sent.get()
                if isinstance(left, (_Call, _Batch)):
                    left.future.cancel()

    def _next(self) -> _Call | _Batch | BaseException | None:
        try:
            return self._sent.get(timeout=self._left_s())
        except queue.Empty:
            raise TimedOutError("the arguments of the next call are not there: wait longer") from None

    def _results_of(self, sent: _Call | _Batch) -> Iterator[Any]:
        """Yield results, and an `_Error` for each call that has none."""
        # `exception` raises an error only if there is no result yet, or if the call was cancelled.
        error = sent.future.exception(self._left_s())
        if isinstance(sent, _Call):
            yield sent.future.result() if error is None else _Error(error, sent.item)
            return
        self._settle(sent)
        yield from sent.results
        for following in sent.rest:
            yield from self._results_of(following)

    def _left_s(self) -> float | None:
        return None if self._until is None else max(0.0, self._until - time.monotonic())

    # --- sending ---

    def _send_rest(self) -> None:
        try:
            is_first = True
            while self._wait_for_room():
                items = [*itertools.islice(self._arguments, self._message_size)]
                if not items:
                    self._sent.put(None)
                    return
                if not self._send_together(items):
                    for item in items:
                        self._send_one(item)
                elif is_first:
                    is_first = False
                    self._is_measured.wait(MEASURE_S)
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

    def _count(self, calls: int) -> None:
        with self._changed:
            self._in_flight += calls
            self._unread += calls
            self._changed.notify_all()

    def _send_together(self, items: Sequence[Item]) -> bool:
        """Send calls in one message. Return False if each one needs its own."""
        if not self._is_together or not _RESOLVED.isdisjoint(map(type, itertools.chain(*items))):
            return False
        self._count(len(items))
        try:
            batch = self._send_batch(items)
        except BaseException as error:
            self._count(-len(items))
            if self._returns_errors and isinstance(error, BadMessageError):  # an argument cannot be sent
                return False
            raise
        self._sent.put(batch)
        return True

    def _send_one(self, item: Item) -> None:
        call = self._make_call(item)
        self._count(1)
        call.future.add_done_callback(lambda future: self._on_done(1))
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

    def _send_batch(self, items: Sequence[Item]) -> _Batch:
        assert self._call_many is not None
        batch = _Batch(items, self._call_many(items, BUDGET_S))
        batch.future.add_done_callback(lambda future: self._settle(batch))
        return batch

    # --- results ---

    def _on_done(self, calls: int) -> None:
        with self._changed:
            self._in_flight -= calls
            self._changed.notify_all()

    def _settle(self, batch: _Batch) -> None:
        """Take the results of a message's calls, and send those again that did not run."""
        with batch.lock:
            if batch.is_settled:
                return
            batch.is_settled = True
            ended = len(batch.items)
            try:
                results, errors, run_s = batch.future.result(0)
            except FunctionNotFoundError:  # an original executor: no call has run
                self._is_together = False
                batch.rest = [self._make_call(item) for item in batch.items]
            except BaseException as error:
                batch.results = [_Error(error, item, ended) for item in batch.items]
            else:
                for position, parts in errors.items():
                    results[position] = _Error(self._error(batch.future, parts), batch.items[position])
                batch.results, done = results, len(results)
                if run_s is None:
                    self._is_together, run_s = False, math.inf
                if left := batch.items[done:]:
                    try:
                        if not self._is_together:
                            batch.rest = [self._make_call(item) for item in left]
                        else:
                            batch.rest, ended = [self._send_batch(left)], done
                    except Exception as error:  # the client is closed
                        results += [_Error(error, item) for item in left]
                fitting = int(TARGET_S * done / max(run_s, 1e-9))
                self._message_size = max(1, min(MOST_IN_MESSAGE, fitting))
                self._is_measured.set()
        self._on_done(ended)

    def _error(self, future: Future[Any], parts: tuple[str, bytes, str]) -> BaseException:
        message, pickled, traceback = parts
        function = getattr(self._call, "name", "")
        remote = cb.RemoteError(pickled=pickled, traceback=traceback, function=function)
        return error_of(cb.Value(error=remote), ExecutionError(message), future.what, future.why)


def _with_note(failed: _Error, number: int) -> BaseException:
    """Return the error with a note that says which item it is about."""
    error, item, shared = failed
    note = f"This is item {number} of the map (from 0): {', '.join(map(reprlib.repr, item))}"
    if shared > 1:  # this is the first of them: it ends the map
        note = f"This is one of the items {number} to {number + shared - 1} of the map (from 0)"
    if sys.version_info >= (3, 11):
        error.add_note(note)
    else:
        error.__cause__ = RemoteTraceback(f"{error.__cause__ or ''}\n{note}")
    return error


def with_progress(results: Iterator[T], iterables: Iterable[Iterable[Any]]) -> Iterator[T]:
    """Yield the results, and show a bar with their number on the terminal."""
    import click

    lengths = [operator.length_hint(each, -1) for each in iterables]
    length = None if -1 in lengths else min(lengths)
    with click.progressbar(results, length=length, label="calls", show_pos=True) as bar:
        yield from bar
