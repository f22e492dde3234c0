"""Requests whose arguments refer to store keys that do not exist yet.

These requests do not occupy the executor. It runs other calls, which may write the missing values.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Sequence
from typing import Final

from ray_sched.core.runs.events import KeysExist, TriggerArrived
from ray_sched.core.runs.requests import DagRequest, RunRequest
from ray_sched.errors import NoResourcesError, TimedOutError
from ray_sched.executor.base import ExecutorBase
from ray_sched.kvs.key_watch import BACKOFF, existing_now

MAX_WAITING: Final = 100_000


class KeysMissingError(Exception):
    """The function did not run, because arguments refer to store keys that do not exist yet."""

    def __init__(self, keys: Sequence[str]) -> None:
        self.keys = keys


class MissingKeys:
    """Lets requests wait for store keys. Thread-safe.

    `resume` takes the events with which requests go on.
    """

    def __init__(self, base: ExecutorBase, resume: Callable[[KeysExist | TriggerArrived], None]) -> None:
        self._timeout_s = base.config.executor.reference_timeout_s
        self._kvs = base.kvs
        self._resume = resume
        self._stopping = base.stopping
        self._lock = threading.Lock()
        self._requests: list[tuple[RunRequest, frozenset[str]]] = []
        """The waiting requests, each with its missing store keys. A thread runs while there are any."""
        self._backoff_s = BACKOFF.first_s

    def error_for(self, request: RunRequest, keys: Sequence[str]) -> Exception:
        """Return KeysMissingError if a request may wait for these store keys, and otherwise why it fails."""
        if self._is_over(request, time.monotonic()):
            return TimedOutError(
                f"the key {keys[0]!r}, to which an argument refers, did not appear within "
                f"{self._timeout_s:g} s (executor.reference_timeout_s)"
            )
        if len(self._requests) >= MAX_WAITING:
            return NoResourcesError(f"{MAX_WAITING} calls wait for store keys that their arguments refer to")
        return KeysMissingError(keys)

    def _is_over(self, request: RunRequest, now: float) -> bool:
        return bool(self._timeout_s and request.missed_at and now - request.missed_at >= self._timeout_s)

    def wait(self, request: RunRequest, keys: Collection[str]) -> None:
        """Let a request go on when these store keys exist, when it is cancelled, or after the time-out."""
        with self._lock:
            self._backoff_s = BACKOFF.first_s
            if not self._requests:
                threading.Thread(target=self._work, name="executor-keys", daemon=True).start()
            self._requests.append((request, frozenset(keys)))

    def _work(self) -> None:
        while not self._stopping.wait(self._backoff_s):
            began = time.monotonic()
            found = existing_now(self._kvs, {key for _, keys in self._requests.copy() for key in keys})
            now = time.monotonic()
            self._backoff_s = max(BACKOFF.next_s(self._backoff_s), now - began)
            with self._lock:
                requests, self._requests = self._requests, []
                for request, keys in requests:
                    if (
                        keys - found
                        and not request.is_unread
                        and not request.is_cancelled
                        and not self._is_over(request, now)
                    ):
                        self._requests.append((request, keys - found))
                    elif isinstance(request, DagRequest) and request.is_multiexec:
                        # The function may have run for other triggers meanwhile.
                        self._resume(TriggerArrived(request.triggers[0]))
                    else:
                        self._resume(KeysExist(request))
                if not self._requests:
                    return
