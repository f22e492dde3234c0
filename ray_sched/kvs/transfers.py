"""The large values that clients are sending to the store or reading from it, part by part.

The parts are fields of Anna's requests, and an upload is part of the store's transactions. So this shares no
code with `blobs/transfers.py`, which only reads finished files, over sockets of its own.
"""

from __future__ import annotations

import os
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from ray_sched.blobs import shared_files
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.errors import BadMessageError, StoreFullError
from ray_sched.kvs.large_values import LargeValues
from ray_sched.kvs.lattices import LWW, Lattice, parse_lattice
from ray_sched.kvs.store import Store
from ray_sched.kvs.value_parts import MAX_PARTS, LargeLWW, NoTransferError, StoredParts
from ray_sched.wire import anna_pb2 as anna

IDLE_S: Final = 60.0
"""A transfer ends if no part of it is sent or requested for this time."""
MAX_DOWNLOAD_BYTES: Final = 1 << 28
MAX_FINISHED: Final = 10_000
"""How many finished uploads are remembered, in case their answers were lost."""


@dataclass(slots=True)
class _Upload:
    number: int
    file: str = ""
    """The name of the file that has all parts so far, if their writer is on another machine."""
    sizes: dict[int, int] = field(default_factory=dict)
    """The size of each part that has arrived."""
    bytes: int = 0
    used_at: float = 0.0

    def remove_file(self) -> None:
        if self.file:
            shared_files.remove(self.file)
            self.file = ""


class Uploads:
    """The values that clients are sending, by the ids of their transfers.

    Use it in batches of the store. Each part goes to the file at once. If a batch fails, its parts count as
    not sent, and the uploads that it has finished are open again.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._uploads: OrderedDict[str, _Upload] = OrderedDict()
        """By transfer id, the most recently used last."""
        self._finished = BoundedDict[str, None](MAX_FINISHED)
        self._refused = BoundedDict[str, None](MAX_FINISHED)
        self._bytes = 0

    def add(self, id: str, key: str, part: int, content: bytes, end: int = 0) -> None:
        """Take a part, which ends at `end` in the value's file, if it gets one.

        Raises StoreFullError, BadMessageError.
        """
        if part >= MAX_PARTS:
            raise BadMessageError(f"a value must have at most {MAX_PARTS} parts")
        if id in self._refused:
            raise StoreFullError("an earlier part of this value did not fit")
        large = self._store.large
        self._store.check_space(key, large.counted(self._bytes + len(content)))
        upload = self._uploads.get(id) or _Upload(large.new_number(), shared_files.new_name() if end else "")
        self._store.on_failure(partial(self._set_size, id, part, upload.sizes.get(part)))
        self._uploads[id] = upload
        self._uploads.move_to_end(id)
        upload.used_at = time.monotonic()
        self._set_size(id, part, len(content))
        large.write_part(upload.number, part, content)
        self._fill(upload, content, end)

    def _fill(self, upload: _Upload, content: bytes, end: int) -> None:
        files = self._store.large.files
        if upload.file and (files is None or not files.fill(upload.file, content, end)):
            upload.remove_file()

    def _set_size(self, id: str, part: int, size: int | None) -> None:
        """Record that a part has arrived, or with None that it has not."""
        if (upload := self._uploads.get(id)) is None:  # the failed batch has dropped it
            return
        added = (size or 0) - upload.sizes.pop(part, 0)
        if size is not None:
            upload.sizes[part] = size
        upload.bytes += added
        self._bytes += added

    def is_finished(self, id: str) -> bool:
        return id in self._finished

    def finish(self, id: str, key: str, count: int, kind: int, payload: bytes, file: str = "") -> Lattice:
        """Return the value, and forget the transfer. `file` is the writer's file with the same bytes.

        Raises KvsError, BadMessageError.
        """
        upload, large = self._uploads.get(id), self._store.large
        ending = LWW.parse(payload) if kind == anna.LWW else None
        if upload is None and ending is not None and file and (linked := self._link(file)) is not None:
            return LargeLWW(ending.timestamp, linked)
        if upload is None or len(upload.sizes) != count or max(upload.sizes) != count - 1:
            raise NoTransferError(f"the transfer {id[:100]!r} is not complete")
        stored = large.describe(upload.number, count, upload.bytes)
        if ending is not None:
            self._fill(upload, ending.value, len(ending.value))
            if upload.file and (linked := self._link(upload.file)) is not None:
                self._store.discard_on_commit(upload.number)
                stored = linked
            elif file or upload.file:
                stored = large.with_file(stored, file or upload.file)
            lattice: Lattice = LargeLWW(ending.timestamp, stored)
        else:  # the store merges such a value in memory
            self._store.check_space(key, upload.bytes)
            lattice = parse_lattice(kind, b"".join(map(stored.read, range(count))))
            self._store.discard_on_commit(upload.number)
        self._forget(id)
        self._store.on_failure(partial(self._reopen, id, upload))
        return lattice

    def _link(self, file: str) -> StoredParts | None:
        if (linked := self._store.large.link(file)) is not None:
            self._store.on_failure(partial(self._store.large.discard, linked.number))
        return linked

    def _reopen(self, id: str, upload: _Upload) -> None:
        self.drop(id)  # a repeated part may have begun it anew
        self._uploads[id] = upload
        self._bytes += upload.bytes

    def remember(self, id: str) -> None:
        """Recognize a finished transfer if its client asks again."""
        self._finished[id] = None
        self._store.on_failure(lambda: self._finished.pop(id, None))

    def drop(self, id: str) -> None:
        """Discard the parts of a transfer."""
        if id in self._uploads:
            self._store.large.discard(self._forget(id).number)

    def refuse(self, id: str) -> None:
        """Discard the parts of a transfer, also those that are still on their way."""
        self.drop(id)
        self._refused[id] = None

    def drop_idle(self) -> None:
        """Discard transfers that do not go on."""
        while self._uploads:
            id, upload = next(iter(self._uploads.items()))
            if time.monotonic() - upload.used_at < IDLE_S:
                return
            self.drop(id)

    def _forget(self, id: str) -> _Upload:
        upload = self._uploads.pop(id)
        self._bytes -= upload.bytes
        upload.remove_file()
        return upload


@dataclass(slots=True)
class _Download:
    parts: int
    read: Callable[[int], bytes]
    own_bytes: int = 0
    """The memory that only this transfer takes."""
    held: int | None = None
    """The number of the large value that it holds, until the last part has been read."""
    used_at: float = 0.0


class Downloads:
    """The values that clients are reading, by the ids of their transfers. They do not change meanwhile."""

    def __init__(self, large: LargeValues) -> None:
        self._large = large
        self._downloads: OrderedDict[str, _Download] = OrderedDict()
        """By transfer id, the most recently used last."""
        self._bytes = 0

    def add(self, parts: Sequence[bytes], own_bytes: int = 0) -> str:
        """Return the id of a new transfer. `own_bytes` is what the parts take beside the store's memory."""
        return self._add(_Download(len(parts), parts.__getitem__, own_bytes))

    def add_stored(self, stored: StoredParts) -> str:
        """Return the id of a new transfer, which reads each part from the file when it is requested."""
        self._large.hold(stored.number)
        return self._add(_Download(stored.parts, stored.read, held=stored.number))

    def _add(self, download: _Download) -> str:
        id = os.urandom(16).hex()  # it differs from the ids before a restart, too
        self._bytes += download.own_bytes
        while self._downloads and self._bytes > MAX_DOWNLOAD_BYTES:  # their clients begin again
            self._drop_oldest()
        download.used_at = time.monotonic()
        self._downloads[id] = download
        return id

    def part(self, id: str, number: int) -> bytes:
        """Return a part. Raises NoTransferError, KvsError."""
        download = self._downloads.get(id)
        if download is None or number >= download.parts:
            raise NoTransferError(f"there is no transfer {id[:100]!r} with a part {number}")
        download.used_at = time.monotonic()
        self._downloads.move_to_end(id)
        if number == download.parts - 1:  # clients read in order
            self._release(download)
        return download.read(number)

    def drop_idle(self) -> None:
        """Forget transfers that do not go on."""
        while self._downloads and time.monotonic() - next(iter(self._downloads.values())).used_at >= IDLE_S:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        _, download = self._downloads.popitem(last=False)
        self._bytes -= download.own_bytes
        self._release(download)

    def _release(self, download: _Download) -> None:
        if download.held is not None:
            self._large.release(download.held)
            download.held = None
