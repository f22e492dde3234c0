"""Sends the items of generators to the callers that stream them (see `client/streams.py`).

The caller reports how many items it has read. A generator blocks while too many are unread.

A large item is a blob, as a large result is. So it outlives this process: see `core/values/blobs.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Generator, Iterator, Sequence
from functools import partial
from typing import Any, Final

from ray_sched.blobs import shared_files
from ray_sched.core.catalog.registry import is_private
from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.values.blob_names import blob_name
from ray_sched.executor.io.reports import Reports
from ray_sched.executor.run.invocation import StoppedError, pickled, within_limit
from ray_sched.executor.state.machine_blobs import MachineBlobs
from ray_sched.runtime import nesting
from ray_sched.serialization.values import may_be_large, to_json_value, to_value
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

    def __init__(self, request: RunRequest, reports: Reports, blobs: MachineBlobs, place: str) -> None:
        self._request = request
        self._reports = reports
        self._blobs = blobs
        self._place = place
        self._read = 0
        self._reported_at = time.monotonic()
        self._changed = threading.Event()
        self._sizes: deque[int] = deque()
        """The sizes of the items that were unread at the last check."""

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

    def _on_credit(self, read: int) -> None:
        self._read, self._reported_at = max(self._read, read), time.monotonic()
        self._changed.set()

    def _add(self, item: Any) -> None:
        request, by_name = self._request, is_private(self._request.function)
        value: cb.BlobRef | bytes
        if request.header.as_json:
            value = to_json_value(request.types.item(item)).SerializeToString()
            value = self._blob_if_large([memoryview(value)]) or value
        elif request.header.stay_bytes and may_be_large(item):
            value = pickled(partial(self._blob_or_value, by_name=by_name), item)
        else:
            value = pickled(partial(to_value, by_name=by_name), item).SerializeToString()
        if request.is_unread:
            raise StoppedError(UNREAD)
        number = request.items or 0
        if isinstance(value, cb.BlobRef):
            progress = cb.Progress(source=self._place, number=number, item=b"", file=value)
            self._sizes.append(value.size)
        else:
            progress = cb.Progress(source=self._place, number=number, item=within_limit(value))
            self._sizes.append(len(value))
        self._reports.progress(request, progress)
        request.items = number + 1
        self._reported_at = time.monotonic()

    def _blob_or_value(self, item: Any, *, by_name: bool) -> cb.BlobRef | bytes:
        parts = shared_files.parts_of(item, by_name=by_name)
        if blob := self._blob_if_large(parts):
            return blob
        value = cb.Value(body=bytes(parts[0])) if len(parts) == 1 else to_value(item, by_name=by_name)
        return value.SerializeToString()

    def _blob_if_large(self, parts: Sequence[memoryview]) -> cb.BlobRef | None:
        request = self._request
        if 0 < FILE_FACTOR * request.header.stay_bytes <= shared_files.size_of(parts):
            name = blob_name(request.owner.address, request.owner.session, request.number)
            with contextlib.suppress(OSError):  # this machine has no space
                return self._blobs.add(f"{name}.{request.items}", parts)
        return None

    def _wait_for_capacity(self, until: float) -> None:
        while not self._check_capacity() and time.monotonic() < until:
            self._changed.wait(POLL_S)
            self._changed.clear()

    def _check_capacity(self) -> bool:
        """Drop the sizes of read items, and return whether another item fits. Raises as `send` does."""
        request, sizes = self._request, self._sizes
        if request.is_unread or time.monotonic() - self._reported_at > SILENT_S:
            raise StoppedError(UNREAD)
        while sizes and len(sizes) > (request.items or 0) - self._read:
            sizes.popleft()
        return len(sizes) < MAX_UNREAD_ITEMS and sum(sizes) < MAX_UNREAD_BYTES
