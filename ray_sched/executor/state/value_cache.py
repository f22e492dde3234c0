"""Large values of the key-value store, in shared memory for all executors of a machine.

An executor that has read a value keeps it in a file that is named after the key. Later calls, also on other
executors, map that file instead of reading the value again (see `shared_files`).

How old may a cached value be? Values of the embedded store are never outdated: each read checks whether the
value has changed, on the store's machine without a message (see `change_counters`). The original Anna can
only answer with the whole value, so it is asked only once in `kvs.cache_age_s` seconds, by default 1.
"""

from __future__ import annotations

import contextlib
import copy
import fcntl
import os
import shutil
import time
import zlib
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, unquote

from ray_sched.blobs import shared_files
from ray_sched.blobs.shared_memory import address_path, shared_folder
from ray_sched.core.catalog.registry import FUNCTIONS
from ray_sched.errors import FunctionNotFoundError
from ray_sched.kvs.change_counters import ChangeCounters, Count
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Lattice
from ray_sched.kvs.timestamps import timestamp_of

SMALL_BYTES: Final = 1 << 12
SETTLED_S: Final = 1.0
"""No write with a timestamp arrives later than this after it."""
MAX_KEYS: Final = 10_000
"""Keys whose change counters each process remembers."""
MAX_PREPARED: Final = 8
"""Files that are mapped before a call needs them."""
CONSTANTS: Final = "ray_sched/constants/"
CONSTANT_S: Final = 10.0
MAX_NAME_LENGTH: Final = 250
"""Values of keys that need a longer file name are not cached."""


class CachedValue:
    """A cached value. `timestamp` is when it was written to the store."""

    def __init__(self, path: str) -> None:
        """Raises FileNotFoundError."""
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
    """Reads keys for functions. Thread-safe.

    Args:
        ip: The address of the executors on this machine.
        max_bytes: How large all files together may be; 0: nothing is cached.
        max_age_s: How old a value may be; 0 if the store can say whether a value has changed.
        changes: That store's counters of changes.
    """

    def __init__(
        self, kvs: KvsClient, ip: str, max_bytes: int, max_age_s: float, changes: ChangeCounters
    ) -> None:
        self._kvs = kvs
        self._changes = changes
        self._current: OrderedDict[str, tuple[Count | None, int]] = OrderedDict()
        """The store's counter and the timestamp of each key's value when it was read or checked last."""
        self._prepared: dict[str, CachedValue] = {}
        """Files that are mapped already, for the next call."""
        self._small: dict[str, LWW] = {}
        """Small values are kept in the process, not in files."""
        self._max_bytes = max_bytes
        self._max_age_s = max_age_s
        self._has_constants = False
        self._folder = address_path("cache", ip) if max_bytes and shared_files.folder() else ""

    def get_many(self, keys: Mapping[str, bool]) -> dict[str, Lattice | CachedValue | None]:
        """Read keys. Those with True may come from the cache.

        Raises as `KvsClient.get_many` does.
        """
        found: dict[str, Lattice | CachedValue | None] = {}
        known: dict[str, CachedValue] = {}
        wanted = []
        for key, may_be_cached in keys.items():
            small = self._small.get(key)
            if small is not None and self._is_fresh(key, small.timestamp):
                found[key] = small
                continue
            value = self._find(key) if may_be_cached and small is None else None
            if value is not None and self._is_fresh(key, value.timestamp):
                found[key] = value
                continue
            wanted.append(key)
            if value is not None:
                known[key] = value
        if not wanted:
            return found
        timestamps = {key: value.timestamp for key, value in known.items()}
        counts = {key: self._changes.count(key) for key in wanted}
        for key, lattice in self._kvs.get_many(wanted, timestamps).items():
            value = known.get(key)
            if value is not None and self._is_same(key, value, lattice):
                self._current[key] = counts[key], value.timestamp
                with contextlib.suppress(FileNotFoundError):
                    os.utime(self._path(key))  # for `_is_fresh`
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
        """Map the files of these keys now, so that the next call with them need not wait for that."""
        if not self._max_age_s:
            self._prepared = {}
            self._prepared = {key: value for key in keys[:MAX_PREPARED] if (value := self._find(key))}

    def forget_prepared(self) -> None:
        """Free the memory of prepared files that were removed. Executors call this periodically."""
        self._prepared = {}

    def keep(self, key: str, lattice: Lattice | CachedValue | None, obj: Any) -> None:
        """Cache the object that was read from a lattice, if it is large."""
        if not isinstance(lattice, LWW) or len(lattice.value) < shared_files.LARGE_BYTES:
            return
        path = self._path(key)
        if path and self._has_folder() and shared_files.write_to(path, obj, lattice.timestamp):
            self._make_room()

    def constant(
        self,
        name: str,
        write: Callable[[int], None],
        ending: Callable[[], str] = str,
        unused: Sequence[str] = (),
    ) -> shared_files.Content:
        """Return a file whose name has the hash of its content. If it is missing, one executor of this
        machine calls `write` with a descriptor. Raises OSError if there is no room.

        `ending` waits for the rest of the name. If no name begins like this, the file is written meanwhile.
        It may take the place of one whose name begins with one of `unused`: used memory is written faster.
        """
        beginning = self._path(CONSTANTS + name)
        if not beginning or not self._has_folder():
            raise FileNotFoundError(name)
        with open(f"{self._folder}/.lock-{zlib.crc32(name.encode()) % 64}", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            paths = [file.path for file in os.scandir(self._folder)]
            may_exist = any(each.startswith(beginning) for each in paths)
            path = beginning + quote(ending(), safe="") if may_exist else beginning
            if not os.path.exists(path) and not shared_files.take_offer(name.removeprefix(FUNCTIONS), path):
                spare = tuple(filter(None, [self._path(CONSTANTS + each) for each in unused]))
                reuses = [each for each in paths if each.startswith(spare)]
                with shared_files.new_file(path, reuses=reuses) as (file, _):
                    write(file)
            if not may_exist:
                path = beginning + quote(ending(), safe="")
                os.rename(beginning, path)
            os.utime(path)
            content = shared_files.Content(path)
        self._make_room()
        self._has_constants = True
        return content

    def remove_constants(self) -> None:
        """Remove those that were not used for a while. Executors call this periodically."""
        if self._has_constants:
            paths = [self._path(key) for key in self.keys() if key.startswith(CONSTANTS)]
            self._has_constants = bool(paths)
            for path in paths:
                with contextlib.suppress(FileNotFoundError):
                    if time.time() - os.stat(path).st_mtime > CONSTANT_S:
                        os.unlink(path)

    def piece(self, key: str) -> bytes | memoryview:
        """Return a large variable of functions. Raises FunctionNotFoundError."""

        def read() -> bytes:
            content = self._kvs.get_bytes(key)
            if content is None:
                raise FunctionNotFoundError("a large variable of the function has expired")
            return content

        try:
            return self.constant(
                key, lambda file: shared_files.write_parts(file, [memoryview(read())])
            ).parts[0]
        except OSError:
            return read()

    def function(self, key: str) -> Lattice | None:
        """Read a function. Pins load the same ones again and again, and calls wait meanwhile."""
        found = self.get_many({key: False})[key]
        assert not isinstance(found, CachedValue)
        return found

    def keys(self) -> list[str]:
        """Return the keys whose values are in files."""
        try:
            names = os.listdir(self._folder) if self._folder else []
        except FileNotFoundError:
            return []
        return sorted(unquote(name) for name in names if not name.startswith("."))

    def clear(self) -> None:
        """Remove all files. Objects that were read from them stay valid."""
        if self._folder:
            shutil.rmtree(self._folder, ignore_errors=True)

    def _has_folder(self) -> bool:
        """Create the folder if it is missing; return False if memory is full."""
        with contextlib.suppress(OSError):
            if shared_folder() is not None:
                Path(self._folder).mkdir(0o700, exist_ok=True)
                return True
        return False

    def _path(self, key: str) -> str:
        """Return the path of a key's file; "" if the key cannot have one."""
        name = quote(key, safe="")
        if not self._folder or len(name) > MAX_NAME_LENGTH or name.startswith("."):
            return ""
        return f"{self._folder}/{name}"

    def _find(self, key: str) -> CachedValue | None:
        prepared = self._prepared.pop(key, None)
        if prepared is not None and self._is_fresh(key, prepared.timestamp):
            return prepared
        path = self._path(key)
        try:
            value = CachedValue(path) if path else None
            if value is not None and not self._max_age_s:
                os.utime(path, ns=(time.time_ns(),) * 2)  # `_make_room` removes those that were not used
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
            return timestamp_of(os.stat(self._path(key)).st_mtime - SETTLED_S) > read.timestamp
        except FileNotFoundError:
            return False

    def _is_fresh(self, key: str, timestamp: int) -> bool:
        """Return whether the cached value with this timestamp may be used without asking the store."""
        if not self._max_age_s:
            count = self._changes.count(key)
            return count is not None and self._current.get(key) == (count, timestamp)
        path = self._path(key)
        try:
            return time.time() - os.stat(path).st_mtime < self._max_age_s
        except FileNotFoundError:
            return False

    def _make_room(self) -> None:
        """Remove the least recently used values until the others fit."""
        with contextlib.suppress(FileNotFoundError):
            files = [
                (file.stat().st_mtime, file.stat().st_size, file.path) for file in os.scandir(self._folder)
            ]
            total = sum(size for _, size, _ in files)
            for _, size, path in sorted(files):
                if total <= self._max_bytes:
                    return
                total -= size
                os.unlink(path)
