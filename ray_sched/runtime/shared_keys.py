"""The store key of a shared value tells executors whether to copy it. Older executors always copy."""

from __future__ import annotations

from typing import Final

from ray_sched.core.calls.destination import SHARED_VALUES

NO_COPY: Final = "no-copy/"
"""Precedes the hash in the store key of a value that was shared with `copy=False`."""


def is_shared_without_copy(key: str) -> bool:
    """Return whether a store key is from `Client.share` with `copy=False`."""
    return key.startswith(SHARED_VALUES) and NO_COPY in key
