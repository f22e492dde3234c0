"""Sends changed values to the `anna-cache` of each Cloudburst node, as Anna does.

Such a cache never reads a key twice. It stores the list of its keys every 5 s, and waits for updates.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Final

from ray_sched.core.executors.cached_keys import CACHED_KEYS
from ray_sched.kvs.lattices import LWW, Lattice
from ray_sched.kvs.store import Store
from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire.codec import parse
from ray_sched.wire.ports import CACHE_UPDATE, check_executor_address, tcp
from ray_sched.wire.shared_pb2 import StringSet
from ray_sched.wire.sockets import Channels

UNLISTED_S: Final = 15.0
"""A cache lists a key within this time after it has read it. The key may change in between."""
GONE_S: Final = 60.0
"""A cache gets no more updates if its list is this old."""


@dataclass
class _Cache:
    listed_at: float
    keys: set[str]
    outdated: set[str] = field(default_factory=set)


class CacheUpdates:
    """The known caches, and the keys that they have to get. `channels` must queue nothing for absent ones."""

    def __init__(self, store: Store, channels: Channels) -> None:
        self._store = store
        self._channels = channels
        self._caches: dict[str, _Cache] = {}
        """By the address for their updates."""
        self._changed_at: OrderedDict[str, float] = OrderedDict()

    def on_list(self, key: str, lattice: Lattice) -> None:
        """Take the list that a cache writes to its store key. Raises BadMessageError."""
        if not isinstance(lattice, LWW):
            return
        ip = key.removeprefix(CACHED_KEYS)
        check_executor_address(ip, 0)
        address, keys = tcp(ip, CACHE_UPDATE), {*parse(StringSet, lattice.value).keys}
        before = self._caches.get(address)
        if before is None:  # the earlier changes are not known
            outdated = {*keys}
        else:
            outdated = (before.outdated & keys) | (self._changed_at.keys() & (keys - before.keys))
        self._caches[address] = _Cache(time.monotonic(), keys, outdated)

    def on_change(self, key: str) -> None:
        if self._caches:
            self._changed_at[key] = time.monotonic()
            self._changed_at.move_to_end(key)
            for cache in self._caches.values():
                if key in cache.keys:
                    cache.outdated.add(key)

    def send(self, now: float) -> None:
        """Send the outdated values. Those that a cache does not take stay outdated. Raises KvsError."""
        while self._changed_at and now - next(iter(self._changed_at.values())) > UNLISTED_S:
            self._changed_at.popitem(last=False)
        for address, cache in [*self._caches.items()]:
            if now - cache.listed_at > GONE_S:
                del self._caches[address]
                self._channels.drop(address)
                continue
            for key in [*cache.outdated]:
                if not self._send_value(address, key):
                    break
                cache.outdated.remove(key)

    def _send_value(self, address: str, key: str) -> bool:
        if not self._channels.has_capacity(address):
            return False
        lattice = self._store.get(key)
        if lattice is None:  # Anna's protocol has no message for a removed key
            return True
        pair = anna.KeyTuple(key=key, lattice_type=lattice.type, payload=lattice.serialize())
        return self._channels.send(address, anna.KeyRequest(type=anna.PUT, tuples=[pair]).SerializeToString())

    def close(self) -> None:
        self._channels.close()
