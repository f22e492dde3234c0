"""Handles large bodies so that other requests are not blocked.

A copy of bytes holds the interpreter's lock, and so stops the event loop, whichever thread makes it. Each
step of protobuf is such a copy. So large arguments stay out of the call's message. They are sent like the
large arguments of a program: in files of shared memory, or through the store.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

PIECE_BYTES: Final = 1 << 20
"""The event loop works on this much at a time."""
APART_BYTES: Final = 1 << 18
"""In a large body, an argument of this size stays out of the message."""
_THREADS: Final = ThreadPoolExecutor(4, "bodies")
"""Large bodies must not fill the loop's default pool, which other requests need."""

T = TypeVar("T")


async def in_thread(function: Callable[[], T]) -> T:
    """Run work on a large body in another thread, with the context of its request."""
    loop = asyncio.get_running_loop()
    return await loop.run_in_executor(_THREADS, contextvars.copy_context().run, function)


async def joined(pieces: Sequence[bytes]) -> bytes:
    """Return the pieces as one. Unlike other copies, `join` releases the interpreter's lock."""
    if sum(map(len, pieces)) <= PIECE_BYTES:
        return b"".join(pieces)
    return await in_thread(lambda: b"".join(pieces))


async def is_blank(body: bytes) -> bool:
    """Return whether a body is empty, or has only white space."""
    for start in range(0, len(body), PIECE_BYTES):
        if not body[start : start + PIECE_BYTES].isspace():
            return False
        await asyncio.sleep(0)
    return True
