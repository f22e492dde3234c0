"""The options that `@ray_sched.function` has given to functions, for callers that know only their names."""

from __future__ import annotations

import asyncio
import time
from typing import Final

from ray_sched.client.options import DEFAULTS, OF_FUNCTIONS, Options
from ray_sched.kvs.change_counters import ChangeCounters
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.objects import payload_of

MAX_FUNCTIONS: Final = 10_000


class DeclaredOptions:
    """A cache of these options. For the thread of an event loop."""

    def __init__(self, kvs: KvsClient, kvs_host: str) -> None:
        self._kvs = kvs
        self._changes = ChangeCounters(kvs_host)
        self._known: dict[str, tuple[object, Options]] = {}

    async def of(self, function: str) -> Options:
        """Return a function's options. They are read again if the store counts a change, or else each second.

        Raises KvsError, TimedOutError.
        """
        key = OF_FUNCTIONS + function
        version, known = self._changes.count(key) or int(time.monotonic()), self._known.get(function)
        if known is None or known[0] != version:
            stored = await asyncio.wrap_future(self._kvs.get_future(key))
            if len(self._known) >= MAX_FUNCTIONS:
                self._known.clear()
            options = DEFAULTS if stored is None else Options.of_function(payload_of(stored))
            known = self._known[function] = version, DEFAULTS if options == DEFAULTS else options
        return known[1]

    def forget(self, function: str) -> None:
        self._known.pop(function, None)
