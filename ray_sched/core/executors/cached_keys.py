"""Which inputs each node caches, and how long it takes to fetch them.

Each node publishes a complete list in the store, which arrives seconds later. Until then, *notes* override
the list. A note is made when a call is sent to a node, and when an executor reports a fetch or an eviction.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple

from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.wire.internal_pb2 import CacheEvent

CACHED_KEYS = "ANNA_METADATA|cache_ip|"
"""The store's key for what is cached at an IP address begins like this. It holds a serialized `StringSet`."""
MAX_KEYS = 100_000
"""The most keys that are remembered of one list. Notes and fetch times have the same limit."""
MAX_KEY_LENGTH: Final = 1000
NOTE_S: Final = 15.0
"""How long a note counts. A list that is published after the note arrives within this time."""
UNKNOWN_MISS_S: Final = 1e-6
"""The assumed fetch time of an unmeasured input. It breaks ties between nodes, but makes no call wait."""
FIRST_BYTES_PER_S: Final = 125e6
"""The speed of fetches until one is measured: that of a link of 1 Gbit/s."""
MEASURED_BYTES: Final = 1 << 22
"""A smaller fetch takes mostly round trips, and does not count for the speed."""
NEW_WEIGHT: Final = 0.25
"""The weight of the latest fetch in the moving average of the speed."""


class _Note(NamedTuple):
    at: float
    function: str
    """The function whose call is fetching the value; "" after the executor's report."""


class CachedKeys:
    def __init__(self) -> None:
        self.ips: dict[str, set[str]] = {}
        """The addresses where each key is cached. Read-only."""
        self.counts = Counter[str]()
        """How many keys are cached at each address. Read-only."""
        self.fetched_at: dict[str, float] = {}
        """When each address last reported a fetch. Read-only."""
        self._keys: dict[str, frozenset[str]] = {}
        self._notes = OrderedDict[tuple[str, str], _Note]()
        """By address and key, the oldest first."""
        self._byte_s: float | None = None
        self._miss_s = BoundedDict[str, float](MAX_KEYS)
        self._miss_of_function_s = BoundedDict[str, float](MAX_KEYS)

    def __len__(self) -> int:
        return len(self.ips)

    def set(self, ip: str, keys: Iterable[str]) -> bool:
        """Replace the list of an address. Return True if that changed it."""
        new = frozenset(islice(keys, MAX_KEYS))
        old = self._keys.pop(ip, frozenset())
        if new:
            self._keys[ip] = new
        for key in old ^ new:
            if (ip, key) not in self._notes:
                self._mark(ip, key, is_cached=key in new)
        return new != old

    def all(self) -> dict[str, list[str]]:
        return {ip: sorted(keys) for ip, keys in self._keys.items()}

    def miss_s(self, key: str, function: str) -> float:
        """Return the time that a cached copy saves. A new key counts like the function's last input."""
        known_s = self._miss_s.get(key)
        return self._miss_of_function_s.get(function, UNKNOWN_MISS_S) if known_s is None else known_s

    def fetch_s(self, size: int) -> float:
        """Return the expected time to fetch a value, from the latest fetches of all large values."""
        return size / FIRST_BYTES_PER_S if self._byte_s is None else size * self._byte_s

    def on_sent(self, ip: str, key: str, function: str, now: float) -> None:
        """Note that a call with this input was sent to a node."""
        is_listed = key in self._keys.get(ip, ()) and (ip, key) not in self._notes
        if not is_listed and self._miss_s.get(key) != 0 and len(key) <= MAX_KEY_LENGTH:
            self._note(ip, key, _Note(now, function), is_cached=True)

    def on_events(self, ip: str, events: Iterable[CacheEvent], now: float) -> None:
        for event in events:
            if event.HasField("fetch_us"):
                self.fetched_at[ip] = now
                self._measure(event)
            if not (key := event.key[:MAX_KEY_LENGTH]):
                continue
            if event.HasField("fetch_us"):
                self._miss_s[key] = event.fetch_us / 1e6 if event.is_cached else 0.0
                if (note := self._notes.get((ip, key))) is not None and note.function:
                    self._miss_of_function_s[note.function] = self._miss_s[key]
            if event.is_cached or ip in self.ips.get(key, ()):
                self._note(ip, key, _Note(now, ""), is_cached=event.is_cached)

    def _measure(self, event: CacheEvent) -> None:
        if event.size >= MEASURED_BYTES:
            byte_s = event.fetch_us / 1e6 / event.size
            before = byte_s if self._byte_s is None else self._byte_s
            self._byte_s = before + NEW_WEIGHT * (byte_s - before)

    def expire(self, now: float) -> None:
        """Drop the notes that are older than `NOTE_S`, so that the published lists apply again."""
        while self._notes and next(iter(self._notes.values())).at <= now - NOTE_S:
            self._drop_oldest_note()

    def _note(self, ip: str, key: str, note: _Note, *, is_cached: bool) -> None:
        self._notes[ip, key] = note
        self._notes.move_to_end((ip, key))
        self._mark(ip, key, is_cached=is_cached)
        if len(self._notes) > MAX_KEYS:
            self._drop_oldest_note()

    def _drop_oldest_note(self) -> None:
        (ip, key), _ = self._notes.popitem(last=False)
        self._mark(ip, key, is_cached=key in self._keys.get(ip, ()))

    def _mark(self, ip: str, key: str, *, is_cached: bool) -> None:
        if is_cached == (ip in self.ips.get(key, ())):
            return
        if is_cached:
            self.ips.setdefault(key, set()).add(ip)
            self.counts[ip] += 1
            return
        self.ips[key].remove(ip)
        if not self.ips[key]:
            del self.ips[key]
        if others := self.counts.pop(ip) - 1:
            self.counts[ip] = others
