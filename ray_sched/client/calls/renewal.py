"""Registers functions and DAGs again after the group was restarted without its store.

The call that fails is repeated once, after its function or DAG was registered again. All others are
registered again when they are used next.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from ray_sched.client.calls.registered_code import RegisteredCode

Register = Callable[[], object]


class Renewals:
    """What one client has to register again. Thread-safe. After a fork, it continues from `parent`."""

    def __init__(self, parent: Renewals | None = None) -> None:
        self.number: int = parent.number if parent else 0
        """Changes when everything has to be registered again."""
        self.by_name: dict[str, Register] = parent.by_name if parent else {}
        """How to register the functions and DAGs that have public names."""
        self.limits: dict[str, bytes] = parent.limits if parent else {}
        """The serialized `SetLimit`s of this client, by name."""
        self.code: RegisteredCode = RegisteredCode(parent.code if parent else None)
        self._at = 0.0
        self._lock = threading.Lock()

    def begin(self, called_at: float) -> None:
        """Start a renewal: a call sent at `called_at` has failed, because its function or DAG is unknown."""
        with self._lock:
            if self._at < called_at:  # else another call has failed, too
                self._at = time.monotonic()
                self.number += 1
