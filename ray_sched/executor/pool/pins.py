"""Finds the process for a pin, and for a message of Cloudburst's protocol, which names only its function."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final, NamedTuple

from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.catalog.process_keys import CLOUDBURST, RELEASE
from ray_sched.core.runs.events import MOVED_PIN
from ray_sched.errors import OtherPythonError, RaySchedError
from ray_sched.executor.pool.control import ToProcess
from ray_sched.executor.pool.own_functions import read_key
from ray_sched.executor.pool.processes import Process, ProcessPool
from ray_sched.kvs.client import KvsClient
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal

MAX_KNOWN: Final = 10_000
LOAD_CRASHED: Final = "its process has ended while it was loaded"


class _Pin(NamedTuple):
    key: str
    batching: bool
    keeps_state: bool


class Pins:
    """The pins of an executor, each in the process of its function. Thread-safe.

    Args:
        max_age_s: How long the key of a function is used without a look at the store.
        on_lost: Gets the name of a pin that a new process cannot load.
    """

    def __init__(
        self,
        pool: ProcessPool,
        kvs: KvsClient,
        max_age_s: float,
        on_lost: Callable[[str], None],
        *,
        is_release: bool,
    ) -> None:
        self._on_lost = on_lost
        self._pool = pool
        self._kvs = kvs
        self._max_age_s = max_age_s
        self._is_release = is_release
        self._pins: dict[str, _Pin] = {}
        self._known = BoundedDict[str, tuple[str, float]](MAX_KNOWN)
        """The key of each function without a pin, and when it was read."""
        self._of_other_python = BoundedDict[tuple[str, str], str](MAX_KNOWN)
        """By name and key: why a function with bytecode of another Python cannot be loaded.

        Only another program can repair it, and that has another key. The scheduler repeats such pins, and a
        new process for each one would keep the executor from running calls.
        """

    def key_of(self, function: str) -> str:
        """Return the key of the process that gets a function's messages. That process checks the key."""
        if (pin := self._pins.get(function)) is not None:
            return pin.key
        key, read_at = self._known.get(function) or (CLOUDBURST, -self._max_age_s)
        if time.monotonic() - read_at >= self._max_age_s:
            with contextlib.suppress(RaySchedError):  # the process reports that the store is away
                key = self._read(function)[0]
                self.note_key(function, key)
        return key

    def note_key(self, function: str, key: str) -> None:
        self._known[function] = key, time.monotonic()

    def _read(self, function: str) -> tuple[str, bool]:
        """Return a function's key, and whether it keeps state. Raises an error of the store."""
        return (RELEASE, True) if self._is_release else read_key(self._kvs, function)

    def has_state(self, key: str) -> bool:
        """Return whether a process has pins that keep state. Its successor can load all others again."""
        return any(pin.key == key and pin.keeps_state for pin in self._pins.copy().values())

    def pin(self, pin: internal.PinFunction) -> tuple[cb.CloudburstError, str]:
        """Load a function in its process. Return the error and its reason, as in the answer to a pin."""
        try:
            key, keeps_state = self._read(pin.name)
        except RaySchedError:
            return cb.EXECUTION_ERROR, ""
        if reason := self._of_other_python.get((pin.name, key)):
            return cb.EXECUTION_ERROR, reason
        earlier = self._pins.get(pin.name)
        if earlier is not None and earlier.key != key:
            self.unpin(pin.name)
        while (process := self._pool.process_for(key)) is not None and process.is_leaving:
            process.exited.wait(0.1)
        if process is None:
            return cb.NO_RESOURCES, ""
        # The process is not retired while it loads, because it has work.
        answer = self._pool.ask(process, "pin", pin.name, pin.batching, pin.request).result()
        error, reason = answer or (cb.EXECUTION_ERROR, LOAD_CRASHED)
        if not error:
            self._pins[pin.name] = _Pin(key, pin.batching, keeps_state)
        elif OtherPythonError.__name__ in reason and key not in (CLOUDBURST, RELEASE):
            self._of_other_python[pin.name, key] = reason
        return error, reason

    def unpin(self, function: str) -> None:
        pin = self._pins.pop(function, None)
        if pin is not None and (process := self._pool.processes.get(pin.key)) is not None:
            process.channel.send(ToProcess.UNPIN, function)

    def restore(self, process: Process) -> None:
        """Give a new process the pins of its predecessor."""
        for name, pin in self._pins.copy().items():
            if pin.key == process.key:
                self._pin_again(process, name, pin.batching, "")

    def _pin_again(self, process: Process, name: str, batching: bool, request: str) -> None:
        """Load a pin in another process. If that fails, give it up: it may crash each successor, too."""

        def on_answer(answer: Future[tuple[cb.CloudburstError, str] | None]) -> None:
            error, _ = answer.result() or (cb.EXECUTION_ERROR, LOAD_CRASHED)
            if error and self._pins.pop(name, None) is not None:
                self._on_lost(name)

        self._pool.ask(process, "pin", name, batching, request).add_done_callback(on_answer)

    def follow_registrations(self) -> None:
        """Move the pins of functions that another program has registered since."""
        for name, pin in self._pins.copy().items():
            with contextlib.suppress(RaySchedError):
                key, keeps_state = self._read(name)
                if key != pin.key and self._pins.get(name) is pin:
                    self.unpin(name)
                    self._pins[name] = _Pin(key, pin.batching, keeps_state)
                    if (process := self._pool.processes.get(key)) is not None:
                        self._pin_again(process, name, pin.batching, MOVED_PIN)
