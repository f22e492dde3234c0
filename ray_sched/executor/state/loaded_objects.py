"""Keeps the objects of `copy=False` arguments loaded, so that later calls need not unpickle them.

Each call still reads its value through the `ValueCache`, which finds the current version. A loaded object
only replaces the unpickling of that version. It belongs to one program, as its modules do. If it has
definitions of a script, it belongs to the version of the function that has loaded it.
"""

from __future__ import annotations

import sys
import threading
import time
import weakref
from collections import OrderedDict
from collections.abc import Callable, Container
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from ray_sched.blobs.shared_files import MAX_MAPPED
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.calls.destination import is_shared_without_copy
from ray_sched.core.calls.programs import program_of
from ray_sched.errors import KeyMissingError
from ray_sched.executor.code.fresh_functions import HINT_AFTER_S
from ray_sched.executor.state.value_cache import CachedValue, ValueCache, load_object, size_of
from ray_sched.kvs.lattices import LWW, Lattice
from ray_sched.runtime import nesting
from ray_sched.serialization import unpickling

MAX_OBJECTS: Final = MAX_MAPPED // 2
"""An object with large arrays keeps its file mapped, and other arguments need mappings, too."""
IDLE_S: Final = 300.0
"""An object is freed after this time without use, because its value may have been deleted."""
SLOW_COPY_S: Final = 0.001
"""Faster copies, such as those of arrays, do not count for the hint."""
MAX_PROGRAMS: Final = 1000


@dataclass
class _LoadedObject:
    obj: Any
    version: object
    size_bytes: int
    used_at: float = 0.0


class LoadedObjects:
    """Returns the objects for references and shared values. Thread-safe.

    Args:
        max_bytes: The limit for the serialized size of all objects. The latest one is always kept.
        current_program: Returns the program whose modules the process has now, or None.
    """

    def __init__(self, cache: ValueCache, max_bytes: int, current_program: Callable[[], object]) -> None:
        self._cache = cache
        self._max_bytes = max_bytes
        self._current_program = current_program
        self._objects = OrderedDict[tuple[str, weakref.ref[Any] | None], _LoadedObject]()
        """By store key and program, with the least recently used one first."""
        self._copying_s = BoundedDict[str, float](MAX_PROGRAMS)
        """The time that copies have cost each calling program."""
        self._lock = threading.Lock()

    def read(self, key: str) -> Any:
        """Return a shared value whose handle is inside another object. Raises KeyMissingError."""
        # The key of a shared value has its hash, so a loaded object is never outdated.
        if is_shared_without_copy(key) and (loaded := self._objects.get(self._place_of(key))):
            loaded.used_at = time.monotonic()
            return loaded.obj
        stored = self._cache.get_many({key: True})[key]
        if stored is None:
            raise KeyMissingError(f"the key-value store has no key {key!r}")
        return self.get(key, stored, copy=not is_shared_without_copy(key))

    def get(self, key: str, stored: Lattice | CachedValue, *, copy: bool) -> Any:
        """Return the object in a value from `ValueCache.get_many`. Raises what unpickling raises."""
        load = self._copy if copy else partial(self._reuse, key)
        return self._cache.reveal(stored, deserialize=True, load=load)

    def expire(self, now: float) -> None:
        """Free idle objects, and those of unloaded programs. Executors call this periodically."""
        with self._lock:
            before = [*self._objects.items()]  # so that no destructor runs under the lock
            for (key, program), loaded in before:
                if now - loaded.used_at > IDLE_S or (program is not None and program() is None):
                    del self._objects[key, program]

    def store_keys(self) -> set[str]:
        return {key for key, _ in self._objects.copy()}

    def remove(self, keys: Container[str]) -> None:
        """Free the objects of values that the store no longer has."""
        with self._lock:
            places = [place for place in self._objects if place[0] in keys]
            removed = [*map(self._objects.pop, places)]
        del removed  # no destructor runs under the lock

    def _place_of(self, key: str) -> tuple[str, weakref.ref[Any] | None]:
        code = unpickling.running()
        if code is not None and (place := (key, weakref.ref(code.namespace or code))) in self._objects:
            return place
        program = self._current_program()
        return key, None if program is None else weakref.ref(program)

    def _reuse(self, key: str, stored: Lattice | CachedValue) -> Any:
        place = self._place_of(key)
        version = stored.version if isinstance(stored, (CachedValue, LWW)) else stored
        loaded = self._objects.get(place)
        is_new = False
        if loaded is None or loaded.version != version:
            code = unpickling.running()
            uses = 0 if code is None else code.uses
            loaded = _LoadedObject(load_object(stored), version, size_of(stored))
            if code is not None and code.uses != uses:
                place = key, weakref.ref(code.namespace or code)
            is_new = True
        loaded.used_at = time.monotonic()
        with self._lock:
            removed = [self._objects.pop(place, None)]  # so that no destructor runs under the lock
            self._objects[place] = loaded
            while is_new and self._is_over_limit():
                removed.append(self._objects.popitem(last=False)[1])
        return loaded.obj

    def _is_over_limit(self) -> bool:
        size_bytes = sum(each.size_bytes for each in self._objects.values())
        return len(self._objects) > (MAX_OBJECTS if size_bytes <= self._max_bytes else 1)

    def _copy(self, stored: Lattice | CachedValue) -> Any:
        if not isinstance(stored, CachedValue):  # `copy=False` would not save the first load
            return load_object(stored)
        began = time.thread_time()
        obj = stored.load()
        if (copy_s := time.thread_time() - began) >= SLOW_COPY_S:
            self._count_for_hint(type(obj), copy_s)
        return obj

    def _count_for_hint(self, kind: type, copy_s: float) -> None:
        request = nesting.current_request()
        program = "" if request is None else program_of(request.id)
        with self._lock:
            before_s = self._copying_s.get(program, 0.0)
            self._copying_s[program] = before_s + copy_s
        if before_s < HINT_AFTER_S <= before_s + copy_s:
            sys.stderr.write(
                f"ray_sched: each call gets a copy of a stored {kind.__name__}, which takes "
                f"{copy_s * 1000:.0f} ms. If calls only read it, pass copy=False to client.share or "
                "CloudburstReference. For Cloudburst clients, set executor.copy_references to false.\n"
            )
