"""Sends the items of generators to the callers that stream them (see `client/streams.py`).

The caller reports how many items it has read. A generator pauses while too many are unread.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Generator, Iterator
from typing import Any, Final

from ray_sched.core.calls.programs import CancelledCalls
from ray_sched.core.catalog.registry import is_private
from ray_sched.core.executing.events import CallRequest
from ray_sched.errors import NoResourcesError
from ray_sched.executor.io.outbox import Outbox
from ray_sched.executor.run.calling import StoppedError, pickled
from ray_sched.runtime import nesting
from ray_sched.serialization.values import to_json_value, to_value
from ray_sched.wire import answer_forms
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import MAX_UNREAD_BYTES, MAX_UNREAD_ITEMS

SILENT_S: Final = 60.0
"""A paused generator is closed if its caller has not reported for this time. Slow readers report, too."""
PAUSE_S: Final = 0.02
UNREAD: Final = "was cancelled, because nobody reads its items"


class _Stream:
    def __init__(self, request: CallRequest) -> None:
        self.request = request
        self.read = 0
        self.reported_at = time.monotonic()
        self.changed = threading.Event()
        self.unsent = b""
        self.sizes: deque[int] = deque()
        """Of the items that were unread when that was checked last."""


class Generators:
    """Thread-safe."""

    def __init__(self, outbox: Outbox, place: str) -> None:
        self._outbox = outbox
        self._place = place
        self._streams: dict[str, _Stream] = {}
        self.unread = CancelledCalls()
        """The calls whose callers have stopped reading."""

    def on_report(self, report: cb.FunctionCall) -> None:
        if report.cancel == cb.STREAM:
            self.unread.add(report.id, time.monotonic())
        if (stream := self._streams.get(report.id)) is not None:
            stream.read, stream.reported_at = max(stream.read, report.read), time.monotonic()
            stream.changed.set()

    def send(self, request: CallRequest, items: Generator[Any, None, Any]) -> None:
        """Send all items. Raises StoppedError, and what the generator raises."""
        with contextlib.closing(items), self._stream(request) as stream:
            for item in items:
                self._add(stream, item)
                if not self._may_go_on(stream):
                    with nesting.waiting():
                        while not self._may_go_on(stream):
                            stream.changed.wait(PAUSE_S)
                            stream.changed.clear()

    async def send_async(self, request: CallRequest, items: AsyncGenerator[Any, None]) -> None:
        """As `send`."""
        async with contextlib.aclosing(items):
            with self._stream(request) as stream:
                async for item in items:
                    self._add(stream, item)
                    await asyncio.sleep(0)  # the generator may never wait
                    while not self._may_go_on(stream):
                        await asyncio.sleep(PAUSE_S)

    @contextlib.contextmanager
    def _stream(self, request: CallRequest) -> Iterator[_Stream]:
        stream = self._streams[request.id] = _Stream(request)
        request.is_streamed = True
        try:
            self._may_go_on(stream)
            yield stream
        finally:
            self._streams.pop(request.id, None)

    def _add(self, stream: _Stream, item: Any) -> None:
        request = stream.request
        if request.call.as_json:
            value = to_json_value(item)
        else:
            value = pickled(lambda each: to_value(each, by_name=is_private(request.function)), item)
        message = cb.Progress(source=self._place, number=request.items, item=value.SerializeToString())
        stream.unsent = answer_forms.running(message)
        stream.reported_at = time.monotonic()

    def _may_go_on(self, stream: _Stream) -> bool:
        """Send the last item, and return whether there is room for another one. Raises StoppedError."""
        request, sizes, now = stream.request, stream.sizes, time.monotonic()
        if self.unread.has(request.id, now) or now - stream.reported_at > SILENT_S:
            raise StoppedError(UNREAD, cb.RemoteError.CANCELLED)
        if stream.unsent:
            try:
                self._outbox.send(request.answer_to.reply_to, request.id.encode(), stream.unsent)
            except NoResourcesError:
                return False
            sizes.append(len(stream.unsent))
            stream.unsent = b""
            request.items += 1
        while sizes and len(sizes) > request.items - stream.read:
            sizes.popleft()
        return len(sizes) < MAX_UNREAD_ITEMS and sum(sizes) < MAX_UNREAD_BYTES
