"""Reads values from the store, and decides whether the machine's copy of a value is still current.

An executor that has read a large value leaves it in the `MachineCache`, under its store key. Later calls,
also on other executors, map that file instead of reading the value again.

A copy is valid only while the store has its version (`LWW.version`). Each read checks that, on the embedded
store's machine without a message (see `change_counters`). Anna can only answer with the whole value. So
shared values, which never change, are not checked there, and with `kvs.cache_age_s` other values are checked
only once in that time.

A file has the value's object, pickled so that arrays need no copy. Only a call can unpickle the stored bytes
for that. So the executor that fetches a value first leaves these bytes, in a *raw* file, for those that wait.
"""

from __future__ import annotations

import contextlib
import copy
import os
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeGuard

from ray_sched.blobs import shared_files
from ray_sched.blobs.machine_cache import MachineCache, mark_used
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.calls.destination import SHARED_VALUES
from ray_sched.core.runs.load import CacheLog
from ray_sched.kvs.change_counters import ChangeCounters, Count
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.exchange import LeftOut
from ray_sched.kvs.lattices import LWW, Causal, Lattice, MultiCausal, Priority, SetLattice, SingleCausal
from ray_sched.kvs.objects import object_in, payload_of
from ray_sched.kvs.value_parts import PART_BYTES

SMALL_BYTES: Final = 1 << 12
FETCHED_ONCE_BYTES: Final = PART_BYTES
"""Only one executor of a machine fetches a larger value. For smaller ones, that would save too little."""
MAX_KEYS: Final = 10_000
"""For how many store keys each process remembers change counters."""
MAX_PREPARED: Final = 8
"""The most files that are mapped before a call needs them."""
MAX_OPENS: Final = 8
"""How often a file is opened while other executors replace it. After that, it counts as missing."""


class CachedValue:
    """A value in a file of the machine's cache."""

    def __init__(self, path: str) -> None:
        """Map the file of a value. Raises FileNotFoundError."""
        self._content = shared_files.Content(path)
        self._is_loaded = False
        self.version: int = self._content.note
        self.size_bytes = len(self._content.whole)
        self.is_raw = not self._content.parts[0]
        """True if the file has no pickle, but the stored bytes as its second part."""

    def as_found(self) -> LWW | CachedValue:
        """Return the value as `ValueCache.get_many` does: a raw file as the lattice that it came from."""
        return LWW(0, bytes(self._content.parts[1]), self.version) if self.is_raw else self

    def load(self) -> Any:
        """Return the object. The caller may change it, so each one gets an object of its own."""
        loaded = self._content.load()
        if self._is_loaded:  # both would use the memory of the file
            loaded = copy.deepcopy(loaded)
        self._is_loaded = True
        return loaded


class _Check(NamedTuple):
    """What the store had at a key when its change counter was at `changes`."""

    changes: Count
    version: int
    small: LWW | None = None
    """The value, if it is small. These values are kept in the process, not in files."""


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
        self._checks = BoundedDict[str, _Check](MAX_KEYS)
        self._prepared: dict[str, CachedValue] = {}
        """Files that are mapped already, for the next call."""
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
        copies: dict[str, CachedValue | None] = {}
        counts: dict[str, Count | None] = {}
        for key, may_be_cached in keys.items():
            count = counts[key] = self._changes.count(key)
            check = self._checks.get(key)
            if check is not None and check.small is not None and check.changes == count:
                found[key] = check.small
                continue
            cached = self._find(key, count) if may_be_cached else None
            if cached is not None and self._is_fresh(key, cached, count):
                found[key] = cached.as_found()
            else:
                copies[key] = cached
        if copies:
            for key, value in self._ask_store(copies, keys, are_inputs=are_inputs).items():
                found[key] = value
                self._note_check(key, counts[key], value)
        return found

    def _ask_store(
        self, copies: Mapping[str, CachedValue | None], may_be_cached: Mapping[str, bool], *, are_inputs: bool
    ) -> dict[str, Lattice | CachedValue | None]:
        """Return the current value of each key: its copy if that is still valid, or else a fetched one."""
        found: dict[str, Lattice | CachedValue | None] = {}
        fetched: dict[str, Lattice] = {}
        began = time.monotonic()
        versions = {key: cached.version if cached else 0 for key, cached in copies.items()}
        for key, answer in self._kvs.get_changed(versions, FETCHED_ONCE_BYTES).items():
            value: Lattice | CachedValue | None
            if not isinstance(answer, LeftOut):
                value = answer
            elif may_be_cached[key]:
                value = self._copy_or_fetch(key, answer, copies[key])
            else:
                value = self._kvs.get(key)
            if isinstance(value, CachedValue):
                mark_used(self._files.path_of(key))  # for `_is_fresh`
                found[key] = value.as_found()
                continue
            found[key] = value
            if value is not None and (are_inputs or size_of(value) >= shared_files.LARGE_BYTES):
                fetched[key] = value
        if fetched:
            self._split_read_time(fetched, time.monotonic() - began)
        return found

    def _copy_or_fetch(
        self, key: str, current: LeftOut, cached: CachedValue | None
    ) -> Lattice | CachedValue | None:
        """Return the machine's copy of the current version. If there is none, fetch the value for all."""
        if cached is not None and cached.version == current.version:
            return cached
        if not self._files.can_hold(key, current.size):
            return self._kvs.get(key)
        with contextlib.ExitStack() as lock:
            with contextlib.suppress(OSError):  # without shared memory, each executor fetches its own copy
                lock.enter_context(self._files.fetching(key))
            cached = self._open(key)
            if cached is not None and cached.version == current.version:
                return cached
            lattice = self._kvs.get(key)
            if isinstance(lattice, LWW):
                self._files.add(key, [memoryview(b""), memoryview(lattice.value)], lattice.version)
            return lattice

    def _note_check(self, key: str, count: Count | None, value: Lattice | CachedValue | None) -> None:
        """Remember a value's version. `count` must have been read before the store was asked."""
        if count is not None and isinstance(value, (LWW, CachedValue)):
            small = value if isinstance(value, LWW) and value.size < SMALL_BYTES else None
            self._checks[key] = _Check(count, value.version, small)
        else:
            self._checks.pop(key, None)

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
            self._prepared = {key: value for key in keys[:MAX_PREPARED] if (value := self._open(key))}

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
        if not self.can_keep(lattice, key):
            return False
        cached = self._open(key)
        if cached is not None and cached.version == lattice.version and not cached.is_raw:
            return True  # another executor was faster
        return self._files.add(key, shared_files.parts_of(obj, by_name=False), lattice.version)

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

    def _find(self, key: str, count: Count | None) -> CachedValue | None:
        prepared = self._prepared.pop(key, None)
        if prepared is not None and self._is_fresh(key, prepared, count):
            return prepared
        return self._open(key)

    def _open(self, key: str) -> CachedValue | None:
        path = self._files.path_of(key)
        for _ in range(MAX_OPENS):
            if not os.path.exists(path):
                break
            try:
                value = CachedValue(path)
                mark_used(path, keeps_age=True)  # `_is_fresh` reads the age
            except FileNotFoundError:  # another executor has just replaced or evicted the file
                continue
            except (OSError, ValueError):
                break
            return value
        return None

    def _is_fresh(self, key: str, cached: CachedValue, count: Count | None) -> bool:
        """Return whether a copy may be used without asking the store. `count` is the key's present one."""
        if count is None and key.startswith(SHARED_VALUES):
            return True
        if not self._max_age_s:
            return self._checks.get(key) == (count, cached.version, None)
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
