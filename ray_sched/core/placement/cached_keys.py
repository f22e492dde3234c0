"""Which keys of the key-value store are cached at which IP addresses."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

CACHED_KEYS = "ANNA_METADATA|cache_ip|"
"""The store's key for what is cached at an IP address begins like this. It holds a serialized `StringSet`."""
MAX_KEYS = 100_000
"""Keys that are remembered for one address; further ones are ignored."""


class CachedKeys:
    def __init__(self) -> None:
        self.ips: dict[str, set[str]] = {}
        """The addresses where each key is cached. Read-only."""
        self._keys: dict[str, frozenset[str]] = {}

    def __len__(self) -> int:
        return len(self.ips)

    def set(self, ip: str, keys: Iterable[str]) -> bool:
        """Replace the keys that are cached at an address. Return True if that changed them."""
        new = frozenset(islice(keys, MAX_KEYS))
        old = self._keys.get(ip, frozenset())
        if new == old:
            return False
        for key in old - new:
            self.ips[key].discard(ip)
            if not self.ips[key]:
                del self.ips[key]
        for key in new - old:
            self.ips.setdefault(key, set()).add(ip)
        if new:
            self._keys[ip] = new
        else:
            del self._keys[ip]
        return True

    def all(self) -> dict[str, list[str]]:
        return {ip: sorted(keys) for ip, keys in self._keys.items()}
