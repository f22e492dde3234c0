"""Sends the items of generators to the callers that stream them (see `client/streams.py`).

The caller reports how many items it has read. A generator pauses while too many are unread.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Generator, Iterator
from typing import Any, Final

from ray_sched.core.catalog.registry import is_private
from ray_sched.core.runs.requests import RunRequest
from ray_sched.executor.io.reports import Reports
from ray_sched.executor.run.invocation import StoppedError, pickled, within_limit
from ray_sched.runtime import nesting
from ray_sched.serialization.values import to_json_value, to_value
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import MAX_UNREAD_BYTES, MAX_UNREAD_ITEMS

SILENT_S: Final = 60.0
"""A paused generator is closed if its caller has not reported for this time. Slow readers report, too."""
STALLED_S: Final = 1.0
"""After a pause of this length, the executor takes calls for which no other one has room."""
POLL_S: Final = 0.02
UNREAD: Final = "was cancelled, because its stream has no consumer"


class _ItemStream:
    def __init__(self, request: RunRequest) -> None:
        self.request = request
        self.read = 0
        self.reported_at = time.monotonic()
        self.changed = threading.Event()
        self.sizes: deque[int] = deque()
        """The sizes of the items that were unread at the last check."""

    def on_credit(self, read: int) -> None:
        self.read, self.reported_at = max(self.read, read), time.monotonic()
        self.changed.set()


class Generators:
    """Sends the items of generators. Thread-safe."""

    def __init__(self, reports: Reports, place: str) -> None:
        self._reports = reports
        self._place = place

    def send(self, request: RunRequest, items: Generator[Any, None, Any]) -> None:
        """Send all items. Raises StoppedError, and what the generator raises."""
        with contextlib.closing(items), self._stream(request) as stream:
            for item in items:
                self._add(stream, item)
                if not self._check_capacity(stream):
                    self._block(stream)

    def _block(self, stream: _ItemStream) -> None:
        with nesting.waiting():
            if self._wait(stream, time.monotonic() + STALLED_S):
                return
        with nesting.waiting_for_reader():
            self._wait(stream, math.inf)

    def _wait(self, stream: _ItemStream, until: float) -> bool:
        """Wait for room, until this time at the latest. Return whether there is room."""
        while not self._check_capacity(stream):
            if time.monotonic() >= until:
                return False
            stream.changed.wait(POLL_S)
            stream.changed.clear()
        return True

    async def send_async(self, request: RunRequest, items: AsyncGenerator[Any, None]) -> None:
        """Send all items of an async generator. Raises as `send` does."""
        async with contextlib.aclosing(items):
            with self._stream(request) as stream:
                async for item in items:
                    self._add(stream, item)
                    await asyncio.sleep(0)  # the generator may never wait
                    while not self._check_capacity(stream):
                        await asyncio.sleep(POLL_S)

    @contextlib.contextmanager
    def _stream(self, request: RunRequest) -> Iterator[_ItemStream]:
        stream = _ItemStream(request)
        request.items, request.on_credit = 0, stream.on_credit
        try:
            self._check_capacity(stream)
            yield stream
        finally:
            request.on_credit = None

    def _add(self, stream: _ItemStream, item: Any) -> None:
        request = stream.request
        if request.header.as_json:
            value = to_json_value(item if request.types is None else request.types.item(item))
        else:
            value = pickled(lambda each: to_value(each, by_name=is_private(request.function)), item)
        if request.is_unread:
            raise StoppedError(UNREAD, cb.RemoteError.CANCELLED)
        progress = cb.Progress(
            source=self._place, number=request.items, item=within_limit(value.SerializeToString())
        )
        self._reports.progress(request, progress)
        request.items = progress.number + 1
        stream.sizes.append(len(progress.item))
        stream.reported_at = time.monotonic()

    def _check_capacity(self, stream: _ItemStream) -> bool:
        """Drop the sizes of read items, and return whether another item fits. Raises StoppedError."""
        request, sizes = stream.request, stream.sizes
        if request.is_unread or time.monotonic() - stream.reported_at > SILENT_S:
            raise StoppedError(UNREAD, cb.RemoteError.CANCELLED)
        while sizes and len(sizes) > (request.items or 0) - stream.read:
            sizes.popleft()
        return len(sizes) < MAX_UNREAD_ITEMS and sum(sizes) < MAX_UNREAD_BYTES
