"""The names and store keys of blobs, which clients, executors and the Ingress share."""

from __future__ import annotations

import zlib
from typing import Final

BLOBS: Final = "ray_sched/blobs/"
"""Prefix of the store keys of blobs."""
REVOKED: Final = "ray_sched/revoked/"
"""Prefix of the store keys that cancel a machine's write of a result.

The machine counts as failed, but it may come back and try the write.
"""
COPY: Final = ".copy"
"""Suffix of the name of a blob's copy."""
STORED_S: Final = 30 * 86_400
"""The store removes a blob after this time, unless a call holds it: see `ingress/call_holds.py`."""


def overwritten(result_key: str) -> str:
    """Return why a reader cannot get a result from its result key."""
    return f"its result key {result_key!r} was overwritten or deleted: give each call a key of its own"


def blob_prefix(scheduler: str) -> str:
    """Return the prefix of the names of a scheduler's blobs. An executor may serve several schedulers."""
    return f"{zlib.crc32(scheduler.encode()):x}-"


def blob_name(scheduler: str, session: int, run: int) -> str:
    """Return the name of a run's result. Its other blobs have this name, a dot, and a suffix."""
    return f"{blob_prefix(scheduler)}{session:x}-{run:x}"
