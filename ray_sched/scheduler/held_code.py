"""Keeps function code in memory while the store is down, in a group that has joined a primary.

Clients register new functions without a public name, and resend code that an executor lacks. Executors read
both from here (`executor/code/stored_code.py`).
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

from ray_sched.wire import cloudburst_pb2 as cb

MAX_BYTES: Final = 256 << 20
"""Beyond this size, the oldest code is dropped. Its client sends it again if an executor needs it."""


class HeldCode:
    """A bounded in-memory substitute for the store's functions. Thread-safe."""

    def __init__(self) -> None:
        self._functions: dict[str, cb.Function] = {}
        self._bytes = 0
        self._lock = threading.RLock()

    def __bool__(self) -> bool:
        return bool(self._functions)

    def add(self, function: cb.Function) -> None:
        with self._lock:
            if (earlier := self.remove(function.name)) is not None:
                function.expires |= earlier.expires
            self._functions[function.name] = function
            self._bytes += function.ByteSize()
            while self._bytes > MAX_BYTES:
                self.remove(next(iter(self._functions)))

    def remove(self, name: str) -> cb.Function | None:
        with self._lock:
            if (function := self._functions.pop(name, None)) is not None:
                self._bytes -= function.ByteSize()
            return function

    def body_of(self, name: str) -> bytes | None:
        function = self._functions.get(name)
        return None if function is None else function.body

    def empty_into(self, store: Callable[[str, bytes], None]) -> None:
        """Pass each newly registered function to `store`, and drop all code. Raises what `store` raises."""
        for name, function in self._functions.copy().items():
            if function.expires:
                store(name, function.body)
            self.remove(name)
