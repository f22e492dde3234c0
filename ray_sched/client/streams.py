"""The items of a generator as they come: `function.stream(...)`. See `executor/run/generators.py`."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final, Generic, TypeVar

from ray_sched.asyncio_internals import running_loop
from ray_sched.blobs.shared_files import Content
from ray_sched.client.future import Future
from ray_sched.client.transport.connection import Connection
from ray_sched.client.unused import when_unused
from ray_sched.errors import NotRunningError, RaySchedError, TimedOutError
from ray_sched.runtime import nesting
from ray_sched.serialization.values import from_content, loads
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.codec import MAX_UNREAD_BYTES, MAX_UNREAD_ITEMS, parse
from ray_sched.wire.message_types import CANCELLATION, CREDIT

T = TypeVar("T")
REPORT_S: Final = 2.0
"""The longest time between two credits: flow control messages that let the generator continue."""


class Items:
    """The serialized items of one call. One thread or task may read them."""

    future: Future[Any]

    def __init__(self) -> None:
        self._unread: deque[bytes | Content | cb.BlobRef] = deque()
        """A large item is a reference to its file, until that is opened."""
        self._sent_again: dict[int, bytes] = {}
        """The bytes of such files, by the numbers of their items."""
        self._wants_bytes = False
        """Whether a file could not be opened."""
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
        open_file: Callable[[cb.BlobRef], Content | None],
    ) -> None:
        """Attach the call's future, and the connection of the scheduler that gets the call.

        `abandon` ends the future, and `flush` sends the call if that is still queued.
        """
        self._connection = connection
        self._abandon, self._flush = abandon, flush
        self._open_file = open_file
        self.future = future
        future.add_done_callback(self._on_done)

    def _on_done(self, future: object) -> None:
        # It refers to the call, whose large arguments would stay until a collection of cycles.
        self._abandon = lambda: None
        self._wake()

    def add(self, progress: cb.Progress) -> None:
        is_file = progress.HasField("file")
        if is_file and progress.item and progress.number >= self._read:
            self._sent_again[progress.number] = progress.item
        if progress.number == self._received:
            if not self._received:
                self._connection.call_later(REPORT_S, self._keep_reporting)
            self._unread.append(progress.file if is_file else progress.item)
            self._received += 1
        self._is_broken |= progress.number > self._received
        self._wake()

    def take(self) -> bytes | Content | None:
        """Wait for the next item. None: there is no further one, and the future is done."""
        self._wait()
        while (file := self._next_file()) is not None:
            self._on_opened(self._open_file(file))
            self._wait()
        return self._pop()

    async def take_async(self) -> bytes | Content | None:
        """Wait for the next item, as `take` does, without blocking the event loop."""
        await self._wait_async()
        while (file := self._next_file()) is not None:
            self._on_opened(await asyncio.to_thread(self._open_file, file))
            await self._wait_async()
        return self._pop()

    def _next_file(self) -> cb.BlobRef | None:
        """Return the file of the next item, if that still has to be opened."""
        if not self._unread or not isinstance(file := self._unread[0], cb.BlobRef):
            return None
        if (content := self._sent_again.pop(self._read, None)) is None:
            return file
        self._unread[0] = Content(bytearray(content))
        return None

    def _on_opened(self, content: Content | None) -> None:
        if content is None:
            self._wants_bytes = True
            self._report()
        else:
            self._unread[0] = content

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
        """Stop the generator."""
        if not self.future.has_ended():
            self._flush()
            self._abandon()
            self._request(pb.Cancellation(ids=[self.future.id], scope=pb.Cancellation.STREAM), CANCELLATION)

    def _is_ready(self) -> bool:
        """Return whether an item or the end has come. Raises TimedOutError if the next item is lost."""
        is_done = self.future.has_ended()
        if self._wants_bytes and self._next_file() is not None:
            if not is_done:
                return False
            self._unread.clear()  # the file has ended with its executor
            if self.future.exception(0) is not None:
                return True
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

    def _pop(self) -> bytes | Content | None:
        if not self._unread:
            return None
        item = self._unread.popleft()
        assert not isinstance(item, cb.BlobRef)
        self._read += 1
        self._sent_again.pop(self._read - 1, None)
        # A file is reported at once, or a generator that ends would send its bytes.
        self._unreported_bytes += len(item) if isinstance(item, bytes) else MAX_UNREAD_BYTES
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
        self._request(pb.Credit(id=self.future.id, read=self._read, wants_bytes=self._wants_bytes), CREDIT)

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

    def __enter__(self) -> Stream[T]:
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
