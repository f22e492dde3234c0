"""Large values in parts, as they are sent and as they lie in the store's file.

Each part takes about a millisecond, so requests of others are served in between. Cloudburst clients send and
read whole values.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from ray_sched.blobs.shared_files import Content
from ray_sched.errors import KvsError
from ray_sched.kvs.lattices import LWW, Lattice, parse_lattice
from ray_sched.wire import anna_pb2 as anna

PART_BYTES: Final = 1 << 18
MAX_PARTS: Final = 1 << 20


class NoTransferError(KvsError):
    """The server does not know the transfer, for example because it was restarted."""


def split(content: bytes) -> list[bytes]:
    return [content[start : start + PART_BYTES] for start in range(0, len(content), PART_BYTES)] or [b""]


def split_file(content: Content) -> list[memoryview]:
    """Return the parts of a value in shared memory, without copying them. See `value_files.py`."""
    pieces = content.parts if content.note else [content.whole]
    return [each[at : at + PART_BYTES] for each in pieces for at in range(0, len(each), PART_BYTES)]


def new_version() -> int:
    """Return a random `LWW.version`. A hash would have to read the whole value."""
    return int.from_bytes(os.urandom(8), "little") | 1


def join(answer: anna.KeyTuple, parts: Sequence[bytes]) -> Lattice:
    """Return the lattice whose parts a store has announced in `answer`. Raises BadMessageError."""
    content = b"".join(parts)
    if answer.lattice_type != anna.LWW:
        return parse_lattice(answer.lattice_type, content)
    return LWW(LWW.parse(answer.payload).timestamp, content, answer.version)


class StoredParts(NamedTuple):
    """Describes the bytes of a large value, without holding them."""

    number: int
    """Where the parts are in the store's file."""
    parts: int
    size: int
    counted_bytes: int
    """How much the value counts against the store's limit."""
    read: Callable[[int], bytes]
    """Returns a part. Raises KvsError, and NoTransferError if the value has been deleted."""
    version: int
    """The version of the value's file. Without a file it is random, and a restart changes it."""


class LargeLWW(LWW):
    """A last-writer-wins value whose bytes stay in the store's file. Each use of `value` reads them."""

    stored: StoredParts

    def __init__(self, timestamp: int, stored: StoredParts) -> None:
        vars(self).update(timestamp=timestamp, stored=stored, stored_version=stored.version)

    @property
    def value(self) -> bytes:  # type: ignore[override]
        return b"".join(map(self.stored.read, range(self.stored.parts)))

    @property
    def size(self) -> int:
        return self.stored.size

    def at(self, timestamp: int) -> LargeLWW:
        return LargeLWW(timestamp, self.stored)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, LWW) or (other.timestamp, other.size) != (self.timestamp, self.size):
            return False
        if not isinstance(other, LargeLWW):
            return self.value == other.value
        own, theirs = self.stored, other.stored
        return own.parts == theirs.parts and all(own.read(n) == theirs.read(n) for n in range(own.parts))

    def __hash__(self) -> int:
        return hash(self.timestamp)
