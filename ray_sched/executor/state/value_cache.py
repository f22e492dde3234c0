"""Reads values from the store, and decides whether the machine's copy of a value is still current.

An executor that has read a large value leaves it in the `MachineCache`, under its store key. Later calls,
also on other executors, map that file instead of reading the value again.

Each read checks whether the value has changed, on the embedded store's machine without a message (see
`change_counters`). The original Anna can only answer with the whole value. So shared values, which never
change, are not checked there, and with `kvs.cache_age_s` other values are checked only once in that time.
"""

from __future__ import annotations

import contextlib
import copy
import os
import time
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import Any, Final

from ray_sched.blobs import shared_files
from ray_sched.blobs.machine_cache import MachineCache
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.calls.destination import SHARED_VALUES
from ray_sched.kvs.change_counters import ChangeCounters, Count
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Lattice, MultiCausal, SetLattice, SingleCausal
from ray_sched.kvs.objects import object_in, payload_of
from ray_sched.kvs.timestamps import timestamp_of

SMALL_BYTES: Final = 1 << 12
SETTLED_S: Final = 1.0
"""A write arrives at most this long after its timestamp."""
MAX_KEYS: Final = 10_000
"""For how many store keys each process remembers change counters."""
MAX_PREPARED: Final = 8
"""The most files that are mapped before a call needs them."""


class CachedValue:
    """A cached value. `timestamp` is when it was written to the store."""

    def __init__(self, path: str) -> None:
        """Map the file of a value. Raises FileNotFoundError."""
        self._content = shared_files.Content(path)
        self._is_loaded = False
        self.timestamp = self._content.note

    def load(self) -> Any:
        """Return the object. The caller may change it, so each one gets an object of its own."""
        loaded = self._content.load()
        if self._is_loaded:  # both would use the memory of the file
            loaded = copy.deepcopy(loaded)
        self._is_loaded = True
        return loaded


class ValueCache:
    """Reads stored values for functions. Thread-safe.

    Args:
        max_age_s: How old a value may be.
        changes: That store's counters of changes.
    """

    def __init__(
        self, kvs: KvsClient, files: MachineCache, max_age_s: float, changes: ChangeCounters
    ) -> None:
        self._kvs = kvs
        self._files = files
        self._changes = changes
        self._current: OrderedDict[str, tuple[Count | None, int]] = OrderedDict()
        """For each store key: the change counter and the value's timestamp at the last read or check."""
        self._prepared: dict[str, CachedValue] = {}
        """Files that are mapped already, for the next call."""
        self._small: dict[str, LWW] = {}
        """Small values are kept in the process, not in files."""
        self._marks = BoundedDict[str, tuple[object, bool]](MAX_KEYS)
        self._max_age_s = max_age_s

    def get_many(self, keys: Mapping[str, bool]) -> dict[str, Lattice | CachedValue | None]:
        """Read store keys. A key whose value in `keys` is True may be read from the cache.

        Raises as `KvsClient.get_many` does.
        """
        found: dict[str, Lattice | CachedValue | None] = {}
        known: dict[str, CachedValue] = {}
        wanted = []
        for key, may_be_cached in keys.items():
            cached = self._small.get(key) or (self._find(key) if may_be_cached else None)
            if cached is not None and self._is_fresh(key, cached.timestamp):
                found[key] = cached
                continue
            wanted.append(key)
            if isinstance(cached, CachedValue):
                known[key] = cached
        if not wanted:
            return found
        timestamps = {key: value.timestamp for key, value in known.items()}
        counts = {key: self._changes.count(key) for key in wanted}
        for key, lattice in self._kvs.get_many(wanted, timestamps).items():
            value = known.get(key)
            if value is not None and self._is_same(key, value, lattice):
                self._current[key] = counts[key], value.timestamp
                with contextlib.suppress(FileNotFoundError):
                    os.utime(self._files.path_of(key))  # for `_is_fresh`
                found[key] = value
            else:
                found[key] = lattice
                self._small.pop(key, None)
                if isinstance(lattice, LWW):
                    self._current[key] = counts[key], lattice.timestamp
                    if len(lattice.value) < SMALL_BYTES and counts[key] is not None:
                        self._small[key] = lattice
        while len(self._current) > MAX_KEYS:
            oldest, _ = self._current.popitem(last=False)
            self._small.pop(oldest, None)
        return found

    def prepare(self, keys: Sequence[str]) -> None:
        """Map the files of these store keys now, so that the next call with them need not wait for that."""
        if not self._max_age_s:
            self._prepared = {}
            self._prepared = {key: value for key in keys[:MAX_PREPARED] if (value := self._find(key))}

    def forget_prepared(self) -> None:
        """Free the memory of prepared files that were removed. Executors call this periodically."""
        self._prepared = {}

    def reveal(
        self, key: str, lattice: Lattice | CachedValue, deserialize: bool, as_original: bool = False
    ) -> Any:
        """Return the object in a key's lattice and `keep` it, or return its bytes. A set is a sorted list.

        With `as_original`, the bytes of an unordered set are a Python set.
        Raises BadMessageError if a value does not load.
        """
        if isinstance(lattice, CachedValue):
            return lattice.load()
        if deserialize:
            obj = object_in(lattice)
            self.keep(key, lattice, obj)
            return obj
        if as_original and type(lattice) is SetLattice:
            return set(lattice.values)
        return sorted(lattice.values) if isinstance(lattice, SetLattice) else payload_of(lattice)

    def keep(self, key: str, lattice: Lattice, obj: Any) -> None:
        """Cache the object that was read from a lattice, if it is large."""
        if isinstance(lattice, LWW) and len(lattice.value) >= shared_files.LARGE_BYTES:
            self._files.add(key, obj, lattice.timestamp)

    def is_marked(self, key: str) -> bool:
        """Return whether a store key has a value.

        It is read again when the store counts a change. If the store counts none, it is read every second.
        """
        version, known = self._changes.count(key) or int(time.monotonic()), self._marks.get(key)
        if known is None or known[0] != version:
            known = self._marks[key] = version, bool(self._kvs.get_bytes(key))
        return known[1]

    def function(self, key: str) -> Lattice | None:
        """Read a function through the cache, because pins load the same ones again while calls wait."""
        found = self.get_many({key: False})[key]
        assert not isinstance(found, CachedValue)
        return found

    def _find(self, key: str) -> CachedValue | None:
        prepared = self._prepared.pop(key, None)
        if prepared is not None and self._is_fresh(key, prepared.timestamp):
            return prepared
        path = self._files.path_of(key)
        try:
            value = CachedValue(path) if path else None
            if value is not None and not self._max_age_s:
                os.utime(path, ns=(time.time_ns(),) * 2)  # it counts as used
            return value
        except (OSError, ValueError):
            return None

    def _is_same(self, key: str, cached: CachedValue, read: Lattice | None) -> bool:
        """Return whether the store still has the cached value."""
        if not isinstance(read, LWW) or read.timestamp != cached.timestamp:
            return False
        if not read.value:  # our store says so
            return True
        # In an Anna, a value that was read right after its write may have a successor with its timestamp.
        try:
            return timestamp_of(os.stat(self._files.path_of(key)).st_mtime - SETTLED_S) > read.timestamp
        except FileNotFoundError:
            return False

    def _is_fresh(self, key: str, timestamp: int) -> bool:
        """Return whether the cached value with this timestamp may be used without asking the store."""
        count = self._changes.count(key)
        if count is None and key.startswith(SHARED_VALUES):
            return True
        if not self._max_age_s:
            return count is not None and self._current.get(key) == (count, timestamp)
        path = self._files.path_of(key)
        try:
            return time.time() - os.stat(path).st_mtime < self._max_age_s
        except FileNotFoundError:
            return False


def clock_of(lattice: Lattice | CachedValue) -> dict[str, int]:
    """Return the vector clock of a causal lattice; {} for other lattices."""
    return dict(lattice.vector_clock) if isinstance(lattice, (SingleCausal, MultiCausal)) else {}
