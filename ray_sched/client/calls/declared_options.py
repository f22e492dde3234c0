"""The options that `@ray_sched.function` has given to functions, for callers that know only their names."""

from __future__ import annotations

from ray_sched.client.options import DEFAULTS, OF_FUNCTIONS, Options
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.watched import WatchedValues


class DeclaredOptions:
    """A cache of the declared options. Only the thread of an event loop may use it."""

    def __init__(self, kvs: KvsClient, kvs_host: str) -> None:
        self._values = WatchedValues(kvs, kvs_host, _parsed)

    async def of(self, function: str) -> Options:
        """Return a function's options. Raises KvsError, TimedOutError."""
        return await self._values.get(OF_FUNCTIONS + function)

    def forget(self, function: str) -> None:
        self._values.forget(OF_FUNCTIONS + function)


def _parsed(stored: bytes | None) -> Options:
    options = DEFAULTS if stored is None else Options.of_function(stored)
    return DEFAULTS if options == DEFAULTS else options
