"""The large values that clients are sending to the store or reading from it, part by part."""

from __future__ import annotations

import random
import time
from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from ray_sched.kvs.lattices import LWW, Lattice
from ray_sched.kvs.store import Store
from ray_sched.kvs.value_parts import LargeLWW, NoTransferError, join
from ray_sched.wire import anna_pb2 as anna

IDLE_S: Final = 60.0
"""A transfer ends if no part of it is sent or requested for this time."""
MAX_DOWNLOAD_BYTES: Final = 1 << 28
MAX_FINISHED: Final = 10_000
"""How many finished uploads are remembered, in case their answers were lost."""


class _Upload:
    def __init__(self, number: int) -> None:
        self.number = number
        self.parts: dict[int, bytes] = {}
        self.bytes = 0
        self.used_at = 0.0


class Uploads:
    """The values that clients are sending, by the ids of their transfers. Use it in batches of the store."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._uploads: OrderedDict[str, _Upload] = OrderedDict()
        """The one that was used last is at the end."""
        self._finished: OrderedDict[str, None] = OrderedDict()
        self._bytes = 0

    def add(self, id: str, key: str, number: int, part: bytes) -> None:
        """Take a part. Raises StoreFullError."""
        self._store.check_room(key, self._bytes + len(part))
        upload = self._uploads.setdefault(id, _Upload(self._store.new_number()))
        self._uploads.move_to_end(id)
        upload.used_at = time.monotonic()
        added = len(part) - len(upload.parts.get(number, b""))
        upload.parts[number] = part
        upload.bytes += added
        self._bytes += added
        self._store.write_part(upload.number, number, part)

    def is_finished(self, id: str) -> bool:
        return id in self._finished

    def finish(self, id: str, count: int, kind: int, payload: bytes) -> Lattice:
        """Return the value, and forget the transfer. Raises NoTransferError, BadMessageError."""
        upload = self._uploads.get(id)
        if upload is None or len(upload.parts) != count or max(upload.parts) != count - 1:
            raise NoTransferError(f"the transfer {id[:100]!r} is not complete")
        self._forget(id)
        parts = [upload.parts[number] for number in range(count)]
        if kind == anna.LWW:
            self._store.on_failure(lambda: self._store.discard(upload.number, count))
            return LargeLWW(LWW.parse(payload).timestamp, parts, upload.number)
        self._store.discard(upload.number, count)
        return join(kind, payload, parts)

    def remember(self, id: str) -> None:
        """Recognize a finished transfer if its client asks again."""
        self._finished[id] = None
        self._store.on_failure(lambda: self._finished.pop(id, None))
        if len(self._finished) > MAX_FINISHED:
            self._finished.popitem(last=False)

    def drop(self, id: str) -> None:
        """Discard the parts of a transfer."""
        if id in self._uploads:
            upload = self._forget(id)
            self._store.discard(upload.number, max(upload.parts) + 1)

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
        return upload


class Downloads:
    """The values that clients are reading, by the ids of their transfers. They do not change meanwhile."""

    def __init__(self) -> None:
        self._server = f"{random.SystemRandom().getrandbits(64):x}"
        """A random id, so that transfer ids differ from those before a restart."""
        self._number = 0
        self._downloads: OrderedDict[str, tuple[float, Sequence[bytes], int]] = OrderedDict()
        """When each was used last, its parts, and how much memory only it takes. The oldest use is first."""
        self._bytes = 0

    def add(self, parts: Sequence[bytes], own_bytes: int = 0) -> str:
        """Return the id of a new transfer. `own_bytes` is what the parts take beside the store's memory."""
        self._number += 1
        id = f"{self._server}-{self._number}"
        self._bytes += own_bytes
        while self._downloads and self._bytes > MAX_DOWNLOAD_BYTES:  # their clients begin again
            self._drop_oldest()
        self._downloads[id] = time.monotonic(), parts, own_bytes
        return id

    def part(self, id: str, number: int) -> bytes:
        """Raises NoTransferError."""
        found = self._downloads.get(id)
        if found is None or number >= len(found[1]):
            raise NoTransferError(f"there is no transfer {id[:100]!r} with a part {number}")
        self._downloads[id] = time.monotonic(), *found[1:]
        self._downloads.move_to_end(id)
        return found[1][number]

    def drop_idle(self) -> None:
        """Forget transfers that do not go on."""
        while self._downloads and time.monotonic() - next(iter(self._downloads.values()))[0] >= IDLE_S:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        _, (_, _, own_bytes) = self._downloads.popitem(last=False)
        self._bytes -= own_bytes
