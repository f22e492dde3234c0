"""Polls the store for keys that do not exist yet. One request has all keys, however many there are."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from typing import Final

from ray_sched.core.backoff import Backoff
from ray_sched.errors import BadMessageError, KvsError, TimedOutError
from ray_sched.kvs.client import KvsClient

BACKOFF: Final = Backoff(0.002, 0.1)
"""The delays between reads of the missing store keys. A slow read makes the next delay as long as itself."""
WATCH_S: Final = 10.0


def existing_now(kvs: KvsClient, keys: set[str]) -> set[str]:
    """Return which of the store keys exist. A store that does not answer has none."""
    try:
        return {*kvs.existing(keys)}
    except BadMessageError:  # whoever waits for this key gets the error when it reads it
        return keys
    except (KvsError, TimedOutError):
        return set()


class KeyWatch:
    """Calls `on_stored` in a thread of its own with the watched keys that have appeared. Thread-safe."""

    def __init__(self, kvs: KvsClient, on_stored: Callable[[set[str]], None]) -> None:
        self._kvs = kvs
        self._on_stored = on_stored
        self._changed = threading.Condition()
        self._until: dict[str, float] = {}
        """Until when each key is watched."""
        self._has_new_keys = False
        self._has_thread = False

    def watch(self, keys: Iterable[str]) -> None:
        """Watch keys for `WATCH_S`. A caller that still waits then has to ask again."""
        with self._changed:
            before = len(self._until)
            self._until.update(dict.fromkeys(keys, time.monotonic() + WATCH_S))
            if len(self._until) > before:
                self._has_new_keys = True
                self._changed.notify()
            if self._until and not self._has_thread:
                self._has_thread = True
                threading.Thread(target=self._work, name="key-watch", daemon=True).start()

    def close(self) -> None:
        with self._changed:
            self._until.clear()
            self._changed.notify()

    def _work(self) -> None:
        delay_s = BACKOFF.first_s
        while keys := self._take_keys():
            began = time.monotonic()
            found = existing_now(self._kvs, keys)
            read_s = time.monotonic() - began
            with self._changed:
                self._until = {key: at for key, at in self._until.items() if at > began and key not in found}
            if found:
                self._on_stored(found)
            with self._changed:
                if self._changed.wait_for(lambda: self._has_new_keys, max(delay_s, read_s)) or found:
                    delay_s = BACKOFF.first_s
                else:
                    delay_s = BACKOFF.next_s(delay_s)

    def _take_keys(self) -> set[str]:
        """Return the keys for the next request. If there are none, the thread has to end."""
        with self._changed:
            self._has_new_keys = False
            self._has_thread = bool(self._until)
            return {*self._until}
