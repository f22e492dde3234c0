"""The items of a generator as they come: `function.stream(...)`. See `executor/run/generators.py`."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final, Generic, Protocol, Self, TypeVar

from ray_sched.blobs.shared_files import Content
from ray_sched.client.future import Future, LargeResult
from ray_sched.client.transport.connection import Connection
from ray_sched.client.unused import when_unused
from ray_sched.errors import NotRunningError, RaySchedError, ResultLostError, TimedOutError
from ray_sched.runtime import nesting
from ray_sched.runtime.asyncio_internals import running_loop
from ray_sched.serialization.values import from_content, loads
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.codec import MAX_UNREAD_BYTES, MAX_UNREAD_ITEMS, parse
from ray_sched.wire.message_types import CANCELLATION, CREDIT

T = TypeVar("T")
REPORT_S: Final = 2.0
"""The longest time between two credits: flow control messages that let the generator continue."""


class LargeItems(Protocol):
    """The methods of `LargeResults` that a stream needs."""

    def add(self, id: str, ref: cb.BlobRef) -> LargeResult: ...
    def open_item(self, file: cb.BlobRef) -> Content | None: ...


class Items:
    """The serialized items of one call. One thread or task may read them."""

    future: Future[Any]

    def __init__(self) -> None:
        self._unread: deque[bytes | cb.BlobRef] = deque()
        self._handle: LargeResult | None = None
        """The scheduler keeps the unread large items while this exists."""
        self._is_broken = False
        """Whether an item was lost, because a connection broke."""
        self._received = self._read = self._reported = self._unreported_bytes = 0
        self._wake: Callable[[], object] = lambda: None

    def begin(
        self,
        future: Future[Any],
        connection: Connection,
        abandon: Callable[[], None],
        flush: Callable[[], None],
        large_results: LargeItems,
    ) -> None:
        """Attach the call's future, and the connection of the scheduler that gets the call.

        `abandon` ends the future, and `flush` sends the call if that is still queued.
        """
        self._connection = connection
        self._abandon, self._flush = abandon, flush
        self._large_results = large_results
        self.future = future
        future.add_done_callback(self._on_done)

    def _on_done(self, future: object) -> None:
        # It refers to the call, whose large arguments would stay until a collection of cycles.
        self._abandon = lambda: None
        self._wake()

    def add(self, progress: cb.Progress) -> None:
        if progress.number == self._received:
            if not self._received:
                self._connection.call_later(REPORT_S, self._keep_reporting)
            if is_large := progress.HasField("file"):
                self._handle = self._large_results.add(self.future.id, progress.file)
            self._unread.append(progress.file if is_large else progress.item)
            self._received += 1
        self._is_broken |= progress.number > self._received
        self._wake()

    def take(self) -> bytes | Content | None:
        """Wait for the next item. None: there is no further one, and the future is done."""
        self._wait()
        item = self._next()
        return self._taken(self._open(item) if isinstance(item, cb.BlobRef) else item)

    async def take_async(self) -> bytes | Content | None:
        """Wait for the next item, as `take` does, without blocking the event loop."""
        await self._wait_async()
        item = self._next()
        return self._taken(
            await asyncio.to_thread(self._open, item) if isinstance(item, cb.BlobRef) else item
        )

    def _next(self) -> bytes | cb.BlobRef | None:
        return self._unread[0] if self._unread else None

    def _open(self, file: cb.BlobRef) -> Content:
        if (content := self._large_results.open_item(file)) is None:
            self.close()
            raise ResultLostError(f"item {self._read} of {self.future.what} was lost with its machine")
        return content

    def _wait(self) -> None:
        if not self._is_ready():
            changed = threading.Event()
            self._wake = changed.set
            self.future.check_wait()
            with nesting.waiting():
                while not self._is_ready():
                    changed.wait()
                    changed.clear()

    async def _wait_async(self) -> None:
        loop = asyncio.get_running_loop()
        changed: asyncio.Future[None] = loop.create_future()
        self.future.check_wait()

        def wake() -> None:
            if running_loop() is not loop:
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(wake)
            elif not changed.done():
                changed.set_result(None)

        self._wake = wake
        try:
            while not self._is_ready():
                await nesting.Awaited(changed)
                changed = loop.create_future()
        finally:
            self._wake = lambda: None

    def cancel_if_waiting(self) -> None:
        """Ask the scheduler to end the call unless an executor has it. The future gets the outcome."""
        self._request(pb.Cancellation(ids=[self.future.id], scope=pb.Cancellation.WAITING), CANCELLATION)

    def close(self) -> None:
        """Stop the generator, and free its large items."""
        self._handle = None
        if not self.future.has_ended():
            self._flush()
            self._abandon()
            self._request(pb.Cancellation(ids=[self.future.id], scope=pb.Cancellation.STREAM), CANCELLATION)

    def _is_ready(self) -> bool:
        """Return whether an item or the end has come. Raises TimedOutError if the next item is lost."""
        is_done = self.future.has_ended()
        if not self._unread and (self._is_broken or (is_done and self._read < self._count())):
            self.close()
            raise TimedOutError(
                f"item {self._read} of {self.future.what} was lost in transit: repeat the call"
            )
        return is_done or bool(self._unread)

    def _count(self) -> int:
        if self.future.large is not None:  # a generator has no result
            return 0
        try:
            return parse(cb.Value, self.future.raw(0)).items
        except RaySchedError:
            return 0

    def _taken(self, item: bytes | Content | None) -> bytes | Content | None:
        """Count the next item as read, and return it."""
        if item is None:
            self._handle = None
            return None
        self._unread.popleft()
        self._read += 1
        self._unreported_bytes += len(item if isinstance(item, bytes) else item.whole)
        is_half_full = 2 * (self._read - self._reported) >= MAX_UNREAD_ITEMS
        if is_half_full or 2 * self._unreported_bytes >= MAX_UNREAD_BYTES:
            self._reported, self._unreported_bytes = self._read, 0
            self._report()
        return item

    def _keep_reporting(self) -> None:
        if not self.future.has_ended():
            self._report()
            self._connection.call_later(REPORT_S, self._keep_reporting)

    def _report(self) -> None:
        self._request(pb.Credit(id=self.future.id, read=self._read), CREDIT)

    def _request(self, message: pb.Credit | pb.Cancellation, message_type: bytes) -> None:
        with contextlib.suppress(NotRunningError):
            self._connection.send_request(
                ports.FUNCTION_CALL,
                [message.SerializeToString(), message_type],
                "read items",
                REPORT_S,
                lambda reply: None,
            )


class Stream(Generic[T], Iterator[T], AsyncIterator[T]):
    """A sync and async iterator over the items of a remote generator.

    If the generator raises an exception, the stream raises it after the last item.

    The generator is stopped by `close`, at the end of a `with` block, or when this object is
    garbage-collected.
    """

    def __init__(self, items: Items) -> None:
        self._items = items
        self._rest: Iterator[T] | None = None
        when_unused(self, items.close)

    @property
    def id(self) -> str:
        """The call's id."""
        return self._items.future.id

    def close(self) -> None:
        """Stop the generator at its next `yield`."""
        self._rest = iter(())
        self._items.close()

    def __next__(self) -> T:
        return self._next(self._items.take() if self._rest is None else None)

    async def __anext__(self) -> T:
        try:
            return self._next(await self._items.take_async() if self._rest is None else None)
        except StopIteration:
            raise StopAsyncIteration from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _next(self, raw: bytes | Content | None) -> T:
        if raw is not None:
            item: T = loads(raw) if isinstance(raw, bytes) else from_content(raw)
            return item
        if self._rest is None:  # a function that is no generator may have returned a list
            self._rest = iter(())
            self._rest = iter(self._items.future.result())
        return next(self._rest)
