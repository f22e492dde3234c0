"""Reads values from the store, and decides whether the machine's copy of a value is still current.

An executor that has read a large value leaves it in the `MachineCache`, under its store key. Later calls,
also on other executors, map that file instead of reading the value again.

A copy is valid only while the store has its version (`LWW.version`). Each read checks that, on the embedded
store's machine without a message (see `change_counters`). Anna can only answer with the whole value. So
shared values, which never change, are not checked there, and with `kvs.cache_age_s` other values are checked
only once in that time.

The embedded store only names the version of a large value. The `Reader` finds that at the nearest place.
"""

from __future__ import annotations

import contextlib
import copy
import os
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from ray_sched.blobs import shared_files
from ray_sched.blobs.copies import Copy, Source
from ray_sched.blobs.machine_cache import MachineCache, mark_used
from ray_sched.blobs.reader import NowhereError, Reader, Ref
from ray_sched.blobs.shared_files import LARGE_BYTES, Content
from ray_sched.blobs.transfers import Fetcher
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.calls.destination import SHARED_VALUES
from ray_sched.core.runs.load import CacheLog
from ray_sched.kvs.change_counters import ChangeCounters, Count
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.exchange import LeftOut
from ray_sched.kvs.lattices import LWW, Causal, Lattice, MultiCausal, Priority, SetLattice, SingleCausal
from ray_sched.kvs.objects import object_in, open_left_out, payload_of
from ray_sched.kvs.value_parts import PART_BYTES
from ray_sched.serialization.values import from_stored_parts, stored_parts

SMALL_BYTES: Final = 1 << 12
FETCHED_ONCE_BYTES: Final = PART_BYTES
"""Only one executor of a machine fetches a larger value. For smaller ones, that would save too little."""
MAX_KEYS: Final = 10_000
"""For how many store keys each process remembers change counters."""
AVOID_S: Final = 60.0
"""A server that could not be reached is not tried again for this time. The store has each value, too."""


class CachedValue:
    """A large value in the form of a file: see `Kind.STORED`."""

    def __init__(self, content: Content, *, was_fetched: bool = False) -> None:
        self._parts = content.parts
        self._is_loaded = False
        self.was_fetched = was_fetched
        self.version: int = content.note
        self.size_bytes = sum(map(len, content.parts))

    def load(self) -> Any:
        """Return the object. The caller may change it, so each one gets an object of its own."""
        loaded = from_stored_parts(self._parts)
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
        offer: See `Reader`.
    """

    def __init__(
        self,
        kvs: KvsClient,
        files: MachineCache,
        max_age_s: float,
        changes: ChangeCounters,
        log: CacheLog | None = None,
        fetcher: Fetcher | None = None,
        offer: Callable[[Copy], Source | None] = lambda copy: None,
    ) -> None:
        self._reader = Reader(fetcher or Fetcher(None), tuple, self._make_copy, AVOID_S, offer)
        self._log = log or CacheLog()
        self._kvs = kvs
        self._files = files
        self._changes = changes
        self._checks = BoundedDict[str, _Check](MAX_KEYS)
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
            cached = self._open(key) if may_be_cached else None
            if cached is not None and self._is_fresh(key, cached, count):
                found[key] = cached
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
        began = time.monotonic()
        versions = {key: cached.version if cached else 0 for key, cached in copies.items()}
        answers = self._kvs.get_changed(versions, FETCHED_ONCE_BYTES)
        sent_bytes = sum(size_of(each) for each in answers.values() if isinstance(each, Lattice))
        byte_s = (time.monotonic() - began) / max(1, sent_bytes)
        for key, answer in answers.items():
            began, cached = time.monotonic(), copies[key]
            if not isinstance(answer, LeftOut):
                value: Lattice | CachedValue | None = answer
                began -= 0.0 if answer is None else byte_s * size_of(answer)
            elif cached is not None and cached.version == answer.version:
                mark_used(self._files.path_of(key))  # for `_is_fresh`
                value = cached
            else:
                value = self._fetch(key, answer) if may_be_cached[key] else self._kvs.get(key)
            if may_be_cached[key] and isinstance(value, LWW) and value.size >= LARGE_BYTES:
                value = self._keep(key, value)
            if value is not None and (are_inputs or may_be_cached[key]):  # a function's code is no input
                self._log_fetch(key, value, time.monotonic() - began, is_input=are_inputs)
            found[key] = value
        return found

    def _log_fetch(self, key: str, value: Lattice | CachedValue, fetch_s: float, *, is_input: bool) -> None:
        if isinstance(value, CachedValue) and not value.was_fetched:
            return
        size = size_of(value)
        if is_input or size >= LARGE_BYTES:
            is_cached = isinstance(value, CachedValue) and os.path.exists(self._files.path_of(key))
            self._log.fetched(key, fetch_s, is_cached=is_cached, size=size)
        if size >= LARGE_BYTES:
            self._log.count_miss(size)

    def _fetch(self, key: str, current: LeftOut) -> Lattice | CachedValue | None:
        """Return the version that the store has named, or a later one."""
        try:
            opened = open_left_out(self._kvs, key, current, self._reader)
        except NowhereError:
            return self._kvs.get(key)
        path = opened.content.path
        if path and path != self._files.path_of(key) and self._files.can_hold(key, current.size):
            with contextlib.suppress(OSError):  # the store has just removed its file
                self._files.link(key, path)
        return CachedValue(opened.content, was_fetched=opened.was_fetched)

    def _make_copy(self, ref: Ref, write: Callable[[int], None]) -> Content | None:
        """Let one executor of this machine fetch a value, while the others wait."""
        if not self._files.can_hold(ref.key, ref.size):
            return None
        with self._files.fetching(ref.key):
            with contextlib.suppress(FileNotFoundError):
                if (content := Content(self._files.path_of(ref.key))).note == ref.version:
                    return content
            return self._files.add(ref.key, write)

    def _keep(self, key: str, lattice: LWW) -> LWW | CachedValue:
        """Cache a value that the store has sent with its answer, if there is space."""
        if self._files.can_hold(key, lattice.size):
            write = partial(shared_files.write_parts, parts=stored_parts(lattice.value), note=lattice.version)
            with contextlib.suppress(OSError):
                return CachedValue(self._files.add(key, write), was_fetched=True)
        return lattice

    def _note_check(self, key: str, count: Count | None, value: Lattice | CachedValue | None) -> None:
        """Remember a value's version. `count` must have been read before the store was asked."""
        if count is not None and isinstance(value, (LWW, CachedValue)):
            small = value if isinstance(value, LWW) and value.size < SMALL_BYTES else None
            self._checks[key] = _Check(count, value.version, small)
        else:
            self._checks.pop(key, None)

    def reveal(
        self,
        lattice: Lattice | CachedValue,
        deserialize: bool,
        as_cloudburst: bool = False,
        load: Callable[[Lattice | CachedValue], Any] = load_object,
    ) -> Any:
        """Return the object in a key's lattice, or its bytes. A set is a sorted list.

        With `as_cloudburst`, the bytes of an unordered set are a Python set.
        Raises BadMessageError if a value does not load.
        """
        if not isinstance(lattice, CachedValue):
            return load(lattice) if deserialize else _bytes_in(lattice, as_cloudburst)
        if not lattice.was_fetched:
            self._log.count_hit()
        return load(lattice)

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

    def _open(self, key: str) -> CachedValue | None:
        path = self._files.path_of(key)
        try:
            value = CachedValue(Content(path))
        except (OSError, ValueError):
            return None
        mark_used(path, keeps_age=True)  # `_is_fresh` reads the age
        return value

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
