"""Registers functions and DAGs again after the group was restarted without its store.

The call that fails is repeated once, after its function or DAG was registered again. All others are
registered again when they are used next.

A client also keeps the code itself, for a member whose store is down. The executors of such a member cannot
load a function. They name it in their error, and the client sends it to the member, which holds it until the
store is back (`scheduler/function_catalog.py`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from ray_sched.basics.locks import new_lock
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.catalog.registry import is_private
from ray_sched.wire import cloudburst_pb2 as cb

MAX_BYTES: Final = 32 << 20
MAX_DAGS: Final = 1000
Register = Callable[[], object]


class RegisteredCode:
    """Functions, source archives and large variables, by name. Thread-safe.

    Beyond `MAX_BYTES`, the oldest ones without a public name are dropped first.
    """

    def __init__(self, parent: RegisteredCode | None = None) -> None:
        """Start empty, or after a fork with the code of the `parent` process."""
        self.dags: dict[str, Sequence[str]] = parent.dags if parent else BoundedDict(MAX_DAGS)
        """The functions of each DAG."""
        self._bodies: dict[str, bytes] = parent._bodies if parent else {}
        self._bytes = sum(map(len, self._bodies.values()))
        self._lock = new_lock()

    def add(self, name: str, body: bytes) -> None:
        with self._lock:
            self._bytes -= len(self._bodies.pop(name, b""))
            if len(body) <= MAX_BYTES // 2:
                self._bodies[name] = body
                self._bytes += len(body)
            while self._bytes > MAX_BYTES:
                oldest = next(filter(is_private, self._bodies), None) or next(iter(self._bodies))
                self._bytes -= len(self._bodies.pop(oldest))

    def messages(self, missing: str, called: str) -> list[cb.Function]:
        """Return the messages that resend the `missing` code, and the other functions of a `called` DAG."""
        names = dict.fromkeys([missing, *self.dags.get(called, ())]) if missing in self._bodies else ()
        bodies = {name: self._bodies.get(name) for name in names}
        return [cb.Function(name=name, body=body, is_resent=True) for name, body in bodies.items() if body]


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
        self._lock = new_lock()

    def begin(self, called_at: float) -> None:
        """Start a renewal: a call sent at `called_at` has failed, because its function or DAG is unknown."""
        with self._lock:
            if self._at < called_at:  # else another call has failed, too
                self._at = time.monotonic()
                self.number += 1
