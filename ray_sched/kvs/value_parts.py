"""Large values in parts, as they are sent, kept in memory and written to the store's file.

Each part takes about a millisecond, so requests of others are served in between. Original clients send and
read whole values.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ray_sched.errors import KvsError
from ray_sched.kvs.lattices import LWW, Lattice, parse_lattice
from ray_sched.wire import anna_pb2 as anna

PART_BYTES: Final = 1 << 18


class NoTransferError(KvsError):
    """The server does not know the transfer, for example because it was restarted."""


def split(content: bytes) -> list[bytes]:
    return [content[start : start + PART_BYTES] for start in range(0, len(content), PART_BYTES)] or [b""]


def join(kind: int, payload: bytes, parts: Sequence[bytes]) -> Lattice:
    """Return the lattice that was transferred. Raises BadMessageError."""
    content = b"".join(parts)
    if kind != anna.LWW:
        return parse_lattice(kind, content)
    return LWW(LWW.parse(payload).timestamp, content)


class LargeLWW(LWW):
    """A last-writer-wins value in parts, which the store copies as a whole only for original clients."""

    parts: tuple[bytes, ...]
    number: int
    """Where the parts are in the store's file."""

    def __init__(self, timestamp: int, parts: Sequence[bytes], number: int) -> None:
        vars(self).update(timestamp=timestamp, parts=tuple(parts), number=number)

    @property
    def value(self) -> bytes:  # type: ignore[override]
        return b"".join(self.parts)

    @property
    def size(self) -> int:
        return sum(map(len, self.parts))

    def at(self, timestamp: int) -> LargeLWW:
        return LargeLWW(timestamp, self.parts, self.number)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, LWW) or other.timestamp != self.timestamp:
            return False
        return self.parts == other.parts if isinstance(other, LargeLWW) else self.value == other.value

    def __hash__(self) -> int:
        return hash(self.timestamp)
