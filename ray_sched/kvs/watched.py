"""Values of the store that each request needs, and that seldom change."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.kvs.change_counters import ChangeCounters
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.objects import payload_of

T = TypeVar("T")
MAX_KEYS: Final = 10_000


class WatchedValues(Generic[T]):
    """A cache for the thread of an event loop. `parse` gets a key's value, or None if it has none."""

    def __init__(self, kvs: KvsClient, kvs_host: str, parse: Callable[[bytes | None], T]) -> None:
        self._kvs = kvs
        self._changes = ChangeCounters(kvs_host)
        self._parse = parse
        self._known = BoundedDict[str, tuple[object, T]](MAX_KEYS)

    async def get(self, key: str) -> T:
        """Return a parsed value. It is read again if the store counts a change, or else each second.

        Raises KvsError, TimedOutError, and what `parse` raises.
        """
        version, known = self._changes.count(key) or int(time.monotonic()), self._known.get(key)
        if known is None or known[0] != version:
            stored = await asyncio.wrap_future(self._kvs.get_future(key))
            known = self._known[key] = version, self._parse(None if stored is None else payload_of(stored))
        return known[1]

    def forget(self, key: str) -> None:
        self._known.pop(key, None)
