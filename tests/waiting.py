"""Waits for something that happens soon, or later on a busy machine."""

from __future__ import annotations

import select
import time
from collections.abc import Callable

WAIT_S = 90.0
"""Far more than anything takes on two slow cores that run other tests, too."""


def eventually(
    holds: Callable[[], object],
    what: str = "",
    timeout_s: float = WAIT_S,
    details: Callable[[], object] = lambda: "",
) -> None:
    """Wait until a condition holds. `details` is added to the error.

    It looks less often as time goes by, because looking takes time from the processes for which it waits.
    """
    began = time.monotonic()
    while not holds():
        waited_s = time.monotonic() - began
        assert waited_s < timeout_s, f"{what}: not within {timeout_s:g} s {details()}"
        time.sleep(min(0.02 + waited_s / 20, 0.5))


def is_readable(file, timeout_s: float = WAIT_S) -> bool:
    """Wait until a file or descriptor is readable; it may be beyond what `select.select` takes."""
    poll = select.poll()
    poll.register(file, select.POLLIN)
    return bool(poll.poll(timeout_s * 1e3))
