"""Sends the items of generators to the callers that stream them (see `client/streams.py`).

The caller reports how many items it has read. A generator blocks while too many are unread.

A large item is a file, which the caller opens as it does a large result. The file lives until the item is
read. Its bytes are sent after all if the caller cannot reach it, or if the generator ends first.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Generator, Iterator
from functools import partial
from typing import Any, Final

from ray_sched.blobs import shared_files
from ray_sched.blobs.own_files import OwnFile
from ray_sched.core.catalog.registry import is_private
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import BadMessageError
from ray_sched.executor.io.reports import Reports
from ray_sched.executor.run.invocation import StoppedError, pickled, within_limit
from ray_sched.runtime import nesting
from ray_sched.serialization.values import may_be_large, to_json_value, to_value
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import MAX_UNREAD_BYTES, MAX_UNREAD_ITEMS

SILENT_S: Final = 60.0
"""A blocked generator is closed if its caller has not reported for this time. Slow readers report, too."""
STALLED_S: Final = 1.0
"""If a generator blocks for this long, its executor takes calls for which no other one has capacity."""
POLL_S: Final = 0.02
FILE_FACTOR: Final = 4
"""A large item has this many times the size of a large result, because it costs a round trip."""
UNREAD: Final = "was cancelled, because its stream has no consumer"


class ItemStream:
    """Sends the items of one request. `place` is the executor's address."""

    def __init__(self, request: RunRequest, reports: Reports, place: str) -> None:
        self._request = request
        self._reports = reports
        self._place = place
        self._read = 0
        self._reported_at = time.monotonic()
        self._changed = threading.Event()
        self._sizes: deque[int] = deque()
        """The sizes of the items that were unread at the last check."""
        self._files: dict[int, OwnFile] = {}
        """The files of unread items, by number. The thread that receives credits takes them, too."""
        self._uses_files = bool(reports.origin and request.header.stay_bytes)
        self._error: Exception | None = None
        """Why the bytes of a file could not be sent."""

    def send(self, items: Generator[Any, None, Any]) -> None:
        """Send all items. Raises StoppedError, and what the generator raises."""
        with contextlib.closing(items), self._opened():
            for item in items:
                self._add(item)
                if not self._check_capacity():
                    with nesting.waiting():
                        self._wait_for_capacity(until=time.monotonic() + STALLED_S)
                    if not self._check_capacity():
                        with nesting.waiting_for_reader():
                            self._wait_for_capacity(until=math.inf)

    async def send_async(self, items: AsyncGenerator[Any, None]) -> None:
        """Send all items of an async generator. Raises as `send` does."""
        async with contextlib.aclosing(items):
            with self._opened():
                async for item in items:
                    self._add(item)
                    await asyncio.sleep(0)  # the generator may never wait
                    while not self._check_capacity():
                        await asyncio.sleep(POLL_S)

    @contextlib.contextmanager
    def _opened(self) -> Iterator[None]:
        self._request.items, self._request.on_credit = 0, self._on_credit
        try:
            self._check_capacity()
            yield
        finally:
            self._request.on_credit = None
            if not self._request.is_unread and sum(self._sizes) < MAX_UNREAD_BYTES:
                self._send_bytes()
            self._files.clear()

    def _on_credit(self, credit: pb.Credit) -> None:
        self._read, self._reported_at = max(self._read, credit.read), time.monotonic()
        if credit.wants_bytes:
            self._uses_files = False
            self._send_bytes()  # the generator may take long until its next item
        self._changed.set()

    def _add(self, item: Any) -> None:
        request, by_name = self._request, is_private(self._request.function)
        if request.header.as_json:
            value: cb.Value | OwnFile = to_json_value(request.types.item(item))
        elif self._uses_files and may_be_large(item):
            value = pickled(partial(self._file_or_value, by_name=by_name), item)
        else:
            value = pickled(partial(to_value, by_name=by_name), item)
        if request.is_unread:
            raise StoppedError(UNREAD)
        number = request.items or 0
        if isinstance(value, OwnFile):
            self._send(number, b"", value)
            self._files[number] = value
            self._sizes.append(value.size)
            if not self._uses_files:  # that credit has come meanwhile
                self._send_bytes()
        else:
            self._send(number, raw := value.SerializeToString())
            self._sizes.append(len(raw))
        request.items = number + 1
        self._reported_at = time.monotonic()

    def _file_or_value(self, item: Any, *, by_name: bool) -> OwnFile | cb.Value:
        parts = shared_files.parts_of(item, by_name=by_name)
        if shared_files.size_of(parts) >= FILE_FACTOR * self._request.header.stay_bytes:
            with contextlib.suppress(OSError):  # shared memory is full
                return OwnFile.write(parts)
        return cb.Value(body=bytes(parts[0])) if len(parts) == 1 else to_value(item, by_name=by_name)

    def _send(self, number: int, item: bytes, file: OwnFile | None = None) -> None:
        ref = (
            None
            if file is None
            else cb.BlobRef(name=file.name, size=file.size, origins=[self._reports.origin])
        )
        progress = cb.Progress(source=self._place, number=number, item=within_limit(item), file=ref)
        self._reports.progress(self._request, progress)

    def _send_bytes(self) -> None:
        """Send the unread items that are in files again, in messages."""
        for number in self._files.copy():
            if (file := self._files.pop(number, None)) is not None and number >= self._read:
                try:
                    self._send(number, bytes(file.content().whole), file)
                except (BadMessageError, OSError) as error:
                    self._error = error

    def _wait_for_capacity(self, until: float) -> None:
        while not self._check_capacity() and time.monotonic() < until:
            self._changed.wait(POLL_S)
            self._changed.clear()

    def _check_capacity(self) -> bool:
        """Drop the sizes of read items, and return whether another item fits. Raises as `send` does."""
        request, sizes = self._request, self._sizes
        if request.is_unread or time.monotonic() - self._reported_at > SILENT_S:
            raise StoppedError(UNREAD)
        if self._error is not None:
            raise self._error
        while sizes and len(sizes) > (request.items or 0) - self._read:
            self._files.pop((request.items or 0) - len(sizes), None)
            sizes.popleft()
        return len(sizes) < MAX_UNREAD_ITEMS and sum(sizes) < MAX_UNREAD_BYTES
