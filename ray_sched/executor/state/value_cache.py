"""Reads values from the store, and decides whether the machine's copy of a value is still current.

An executor that has read a large value leaves it in the `MachineCache`, under its store key. Later calls,
also on other executors, map that file instead of reading the value again.

Each read checks whether the value has changed, on the embedded store's machine without a message (see
`change_counters`). Anna can only answer with the whole value. So shared values, which never
change, are not checked there, and with `kvs.cache_age_s` other values are checked only once in that time.
"""

from __future__ import annotations

import copy
import os
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeGuard

from ray_sched.blobs import shared_files
from ray_sched.blobs.machine_cache import MachineCache, mark_used
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.calls.destination import SHARED_VALUES
from ray_sched.core.runs.load import CacheLog
from ray_sched.kvs.change_counters import ChangeCounters, Count
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Causal, Lattice, MultiCausal, Priority, SetLattice, SingleCausal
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
        self.inode = os.stat(path).st_ino
        self._content = shared_files.Content(path)
        self._is_loaded = False
        self.timestamp = self._content.note
        self.size_bytes = len(self._content.whole)

    def load(self) -> Any:
        """Return the object. The caller may change it, so each one gets an object of its own."""
        loaded = self._content.load()
        if self._is_loaded:  # both would use the memory of the file
            loaded = copy.deepcopy(loaded)
        self._is_loaded = True
        return loaded


def load_object(stored: Lattice | CachedValue) -> Any:
    """Unpickle a value from `ValueCache.get_many`."""
    return stored.load() if isinstance(stored, CachedValue) else object_in(stored)


class ValueCache:
    """Reads stored values for functions. Thread-safe.

    Args:
        max_age_s: How old a value may be.
        changes: That store's counters of changes.
    """

    def __init__(
        self,
        kvs: KvsClient,
        files: MachineCache,
        max_age_s: float,
        changes: ChangeCounters,
        log: CacheLog | None = None,
    ) -> None:
        self._log = log or CacheLog()
        self._kvs = kvs
        self._files = files
        self._changes = changes
        self._current: OrderedDict[str, tuple[Count | None, int]] = OrderedDict()
        """For each store key: the change counter and the value's timestamp at the last read or check."""
        self._prepared: dict[str, CachedValue] = {}
        """Files that are mapped already, for the next call."""
        self._small: dict[str, LWW] = {}
        """Small values are kept in the process, not in files."""
        self._read_s: dict[tuple[str, int], float] = {}
        """How long each fetched lattice took to read, by its store key and `id`, until `reveal` uses it."""
        self._marks = BoundedDict[str, tuple[object, bool]](MAX_KEYS)
        self._max_age_s = max_age_s

    def get_many(
        self, keys: Mapping[str, bool], *, are_inputs: bool = True
    ) -> dict[str, Lattice | CachedValue | None]:
        """Read store keys. A key whose value in `keys` is True may be read from the cache.

        Small values get a cache event only if they `are_inputs` of a call.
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
        began = time.monotonic()
        lattices = self._kvs.get_many(wanted, timestamps)
        read_s = time.monotonic() - began
        fetched: dict[str, Lattice] = {}
        for key, lattice in lattices.items():
            value = known.get(key)
            if value is not None and self._is_same(key, value, lattice):
                self._current[key] = counts[key], value.timestamp
                mark_used(self._files.path_of(key))  # for `_is_fresh`
                found[key] = value
            else:
                found[key] = lattice
                self._small.pop(key, None)
                if lattice is not None and (are_inputs or size_of(lattice) >= shared_files.LARGE_BYTES):
                    fetched[key] = lattice
                if isinstance(lattice, LWW):
                    self._current[key] = counts[key], lattice.timestamp
                    if len(lattice.value) < SMALL_BYTES and counts[key] is not None:
                        self._small[key] = lattice
        while len(self._current) > MAX_KEYS:
            oldest, _ = self._current.popitem(last=False)
            self._small.pop(oldest, None)
        if fetched:
            self._split_read_time(fetched, read_s)
        return found

    def _split_read_time(self, fetched: Mapping[str, Lattice], read_s: float) -> None:
        """Divide the time of one request among its values, by their sizes."""
        if len(self._read_s) > MAX_KEYS:  # a call that fails does not reveal its values
            self._read_s.clear()
        sizes = {key: max(1, size_of(lattice)) for key, lattice in fetched.items()}
        byte_s = read_s / sum(sizes.values())
        for key, lattice in fetched.items():
            self._read_s[key, id(lattice)] = byte_s * sizes[key]

    def prepare(self, keys: Sequence[str]) -> None:
        """Map the files of these store keys now, so that the next call with them need not wait for that."""
        if not self._max_age_s:
            self._prepared = {}
            self._prepared = {key: value for key in keys[:MAX_PREPARED] if (value := self._find(key))}

    def forget_prepared(self) -> None:
        """Free the memory of prepared files that were removed. Executors call this periodically."""
        self._prepared = {}

    def reveal(
        self,
        key: str,
        lattice: Lattice | CachedValue,
        deserialize: bool,
        as_cloudburst: bool = False,
        load: Callable[[Lattice | CachedValue], Any] = load_object,
    ) -> Any:
        """Return the object in a key's lattice and `keep` it, or return its bytes. A set is a sorted list.

        With `as_cloudburst`, the bytes of an unordered set are a Python set.
        Raises BadMessageError if a value does not load.
        """
        if isinstance(lattice, CachedValue):
            self._log.count_hit()
            return load(lattice)
        began = time.monotonic()
        obj = load(lattice) if deserialize else _bytes_in(lattice, as_cloudburst)
        is_cached = deserialize and self.keep(key, lattice, obj)
        if (read_s := self._read_s.pop((key, id(lattice)), None)) is not None:
            self._log.fetched(key, read_s + time.monotonic() - began, is_cached=is_cached)
            if (size := size_of(lattice)) >= shared_files.LARGE_BYTES:
                self._log.count_miss(size)
        return obj

    def keep(self, key: str, lattice: Lattice, obj: Any) -> bool:
        """Cache the object that was read from a lattice, if it is large. Return whether it was cached."""
        return self.can_keep(lattice, key) and self._files.add(key, obj, lattice.timestamp)

    def can_keep(self, lattice: Lattice, key: str) -> TypeGuard[LWW]:
        """Return whether the node's cache takes a value of this type and size."""
        if not isinstance(lattice, LWW) or len(lattice.value) < shared_files.LARGE_BYTES:
            return False
        return self._files.can_hold(key, len(lattice.value))

    def is_marked(self, key: str) -> bool:
        """Return whether a store key has a non-empty value.

        The answer is cached until the store's change counter moves, or for a second if there is no counter.
        """
        version, known = self._changes.count(key) or int(time.monotonic()), self._marks.get(key)
        if known is None or known[0] != version:
            known = self._marks[key] = version, bool(self._kvs.get_bytes(key))
        return known[1]

    def function(self, key: str) -> Lattice | None:
        """Read a function through the cache, because pins load the same ones again while calls wait."""
        found = self.get_many({key: False}, are_inputs=False)[key]
        assert not isinstance(found, CachedValue)
        return found

    def _find(self, key: str) -> CachedValue | None:
        prepared = self._prepared.pop(key, None)
        if prepared is not None and self._is_fresh(key, prepared.timestamp):
            return prepared
        path = self._files.path_of(key)
        try:
            value = CachedValue(path) if path else None
            if value is not None:
                mark_used(path, keeps_age=True)  # `_is_same` and `_is_fresh` read the age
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


def _bytes_in(lattice: Lattice, as_cloudburst: bool) -> bytes | set[bytes] | list[bytes]:
    if as_cloudburst and type(lattice) is SetLattice:
        return set(lattice.values)
    return sorted(lattice.values) if isinstance(lattice, SetLattice) else payload_of(lattice)


def size_of(lattice: Lattice | CachedValue) -> int:
    """Return the serialized size of a value in bytes."""
    if isinstance(lattice, CachedValue):
        return lattice.size_bytes
    if isinstance(lattice, (LWW, Priority)):
        return len(lattice.value)
    return sum(map(len, lattice.values)) if isinstance(lattice, (SetLattice, Causal)) else 0


def clock_of(lattice: Lattice | CachedValue) -> dict[str, int]:
    """Return the vector clock of a causal lattice; {} for other lattices."""
    return dict(lattice.vector_clock) if isinstance(lattice, (SingleCausal, MultiCausal)) else {}
