"""Lets the processes of an executor take turns, so that the executor runs one function at a time.

The Ingress sends calls ahead, so one process may get a call while another still works. The turn is a POSIX
record lock, which the kernel releases when its process dies, and which a forked child does not inherit.
"""

from __future__ import annotations

import contextlib
import math
import time
from fcntl import LOCK_EX, LOCK_UN, lockf
from typing import Final

_GATE: Final = 0
"""A process holds this byte while it waits. Otherwise a busy one could take the turn again at once."""
_TURN: Final = 1


class TurnLock:
    """One process's access to the turn. `file` is the descriptor of a file that all processes have."""

    def __init__(self, file: int) -> None:
        self.is_held = False
        self.waits_since = math.inf
        """The monotonic time since when a thread has waited in `take`."""
        self._file = file

    def take(self) -> None:
        """Wait until no other process works."""
        self.waits_since = time.monotonic()
        # The kernel reports a deadlock if another thread of this process has just got the turn.
        with contextlib.suppress(OSError):
            lockf(self._file, LOCK_EX, 1, _GATE)
            try:
                lockf(self._file, LOCK_EX, 1, _TURN)
            finally:
                lockf(self._file, LOCK_UN, 1, _GATE)
        self.is_held = True
        self.waits_since = math.inf

    def release(self) -> None:
        self.is_held = False
        with contextlib.suppress(OSError):  # a function has closed all descriptors
            lockf(self._file, LOCK_UN, 1, _TURN)
