"""Detects changes of the program's variables: in place, and by assignments.

Each variable has a count of its changes, which is sent with it. So a version never comes back, even if its
values do: calls may have modified their copy. For the same reason, an equal new object counts, too.
"""

from __future__ import annotations

import enum
import logging
import math
import os
import sys
import weakref
from collections.abc import Iterable, Mapping
from contextlib import suppress
from types import CellType, FunctionType, SimpleNamespace
from typing import Any, Final, NamedTuple

from blake3 import blake3

from ray_sched.code import identities, notebook, sources
from ray_sched.code.bindings import Binding, VariableKey, content_of
from ray_sched.code.captured import (
    CACHED,
    CONSTANTS,
    SMALL_BYTES,
    Captured,
    held_by,
    is_code,
    is_pickled_by_value,
)
from ray_sched.code.large_variables import LARGE_BYTES
from ray_sched.code.plain_data import PlainData
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.runtime import nesting
from ray_sched.serialization import arrays
from ray_sched.serialization.own_modules import is_own
from ray_sched.serialization.pickler import Pickler
from ray_sched.serialization.pickling import is_generic

MAX_VARIABLES: Final = 10_000


def has_identity(value: Any) -> bool:
    """Return whether code could tell an object from its copy. For a date or a path, it would not try."""
    kind: Any = type(value)
    if issubclass(kind, enum.Enum) or is_code(value):
        return False
    if kind.__hash__ is None or kind.__hash__ is object.__hash__ or is_own(module := str(kind.__module__)):
        return True
    if module.partition(".")[0] in sys.stdlib_module_names:
        return False
    try:  # a tensor of PyTorch and a parameter of cvxpy have a hash of their own, and are still mutable
        return bool(kind.__dictoffset__) or hash(value) == id(value)
    except Exception:
        return True


def has_state(obj: Any) -> bool:
    """Return whether a call can change one of `Walk.objects` itself. What a cache contains is never sent."""
    return type(obj) not in (object, FunctionType, CACHED)


class Contents:
    """A snapshot of what is inside some objects. Definitions in them count by their identity."""

    def __init__(self, values: Iterable[Any]) -> None:
        self._plain = PlainData()
        self._others = [value for value in values if not self._plain.add(value)]
        self._checksum = checksum_of(self._others)

    def is_same(self) -> bool:
        return self._plain.is_same() and (not self._others or checksum_of(self._others) == self._checksum)


def checksum_of(values: Iterable[Any], *, max_buffer_bytes: float = math.inf) -> bytes:
    """Return a hash of some objects. It is faster than `hash_of`, but only valid in this process.

    The content of arrays with more than `max_buffer_bytes` is left out.
    """
    return _Checksum(max_buffer_bytes).run(values)


class Walk:
    """The checksum of a value without its large arrays, and the mutable objects that its pickle contains."""

    def __init__(self, value: Any) -> None:
        self._value = value
        self._pickler = _Checksum(LARGE_BYTES, enters_classes=True)
        self.checksum = self._pickler.run([value])
        self.size_bytes = self._pickler.size_bytes[0]
        self._memo: dict[int, tuple[int, Any]] = self._pickler.memo.copy()
        samples = {type(obj): obj for _, obj in self._memo.values()}
        kinds = {kind for kind, sample in samples.items() if has_identity(sample) or is_code(sample)}
        found = sorted(each for each in self._memo.values() if type(each[1]) in kinds)
        self.objects = {id(obj): obj for _, obj in found if id(obj) not in self._pickler.ignored}
        """By id, in the order of the pickle. Some may be temporary, such as the result of `__getstate__`."""

    def lasting_objects(self) -> list[Any]:
        """Return the `objects` that are not temporary."""
        again = Walk(self._value).objects if self._pickler.has_reduced else self.objects
        return [obj for key, obj in self.objects.items() if key in again]

    def lasting_positions(self) -> dict[int, int]:
        """Return the position in the pickle for the id of each of the `lasting_objects`."""
        return {id(obj): self._memo[id(obj)][0] for obj in self.lasting_objects()}

    def has(self, positions: Mapping[int, int]) -> bool:
        """Return whether the objects of an earlier walk are still in their places."""
        return all(self._memo.get(key, (-1,))[0] == position for key, position in positions.items())


class _Checksum(Pickler):
    """Writes a pickle that is only compared. It continues after objects that cannot be pickled."""

    def __init__(self, max_buffer_bytes: float, *, enters_classes: bool = False) -> None:
        self._enters_classes = enters_classes
        self._hash = checksum = blake3()
        self.size_bytes = size = [0]
        self.ignored = {id(int)}
        """The ids of the objects that are sent by name, and of the dictionaries with attributes."""
        self.has_reduced = False

        # These must not refer to the pickler: a cycle would keep the objects in its memo alive.
        def write(part: Any) -> None:
            checksum.update(view := memoryview(part).cast("B"))
            size[0] += len(view)

        def on_buffer(buffer: Any) -> None:
            if buffer.raw().nbytes > max_buffer_bytes:
                size[0] += buffer.raw().nbytes
            else:
                in_file = arrays.range_of(buffer.raw())
                write(buffer.raw() if in_file is None else repr(in_file).encode())

        super().__init__(SimpleNamespace(write=write), 5, buffer_callback=on_buffer)

    def run(self, values: Iterable[Any]) -> bytes:
        for value in values:
            with suppress(Exception):  # sending the value reports the error
                self.dump(value)
        return self._hash.digest()

    def reducer_override(self, obj: Any) -> Any:
        if obj is int:
            return NotImplemented
        with suppress(Exception):
            if (parts := self._parts(obj)) is not None:
                self.has_reduced = True
                return int, (), parts
        self.ignored.add(id(obj))
        return int, (id(obj),)

    def _parts(self, obj: Any) -> tuple[Any, ...] | None:
        """Return what an object's pickle contains; None if it is sent by name. Raises as `__reduce__`."""
        kind = type(obj)
        if kind is CellType:
            return None if identities.cell_identity(obj) else (content_of(obj),)
        if is_code(obj):
            if identities.is_definition(obj) or not is_pickled_by_value(obj):
                return None
            if issubclass(kind, type) and not self._enters_classes:
                return None
            if kind is not FunctionType or is_generic(obj):
                return id(obj), *held_by(obj)
            keywords = (obj.__kwdefaults__ or {}).items()
            return id(obj.__code__), obj.__closure__, obj.__defaults__, *keywords, *vars(obj).items()
        if kind.__module__.startswith("ray_sched.") or issubclass(kind, logging.Logger):
            return None  # pickling a DAG would register it
        parts: Any = arrays.reduce(obj, 5, True) if arrays.is_array(obj) else NotImplemented
        if parts is NotImplemented:
            reduce = self.dispatch_table.get(kind)
            try:
                parts = reduce(obj) if reduce else obj.__reduce_ex__(5)
            except Exception:  # for example, a lock
                return None
        if isinstance(parts, str):
            return None
        if len(parts) > 2 and type(parts[2]) is dict and parts[2] is getattr(obj, "__dict__", None):
            self.ignored.add(id(parts[2]))
        return id(kind), *parts[1:3], *[tuple(items or ()) for items in parts[3:5]]


# --- counting changes ---


class Identity:
    """Recognizes an object later, and keeps it alive only if it is small plain data."""

    def __init__(self, obj: Any, walk: Walk | None) -> None:
        self.id = id(obj)
        try:
            self._keep: Any = weakref.ref(obj)
        except TypeError:  # no other object gets the id of one that is alive
            is_small = walk is not None and walk.size_bytes <= SMALL_BYTES
            self._keep = obj if is_small and PlainData().add(obj) else None

    def is_of(self, obj: Any) -> bool:
        return self._keep() is obj if type(self._keep) is weakref.ref else self.id == id(obj)


class _State(NamedTuple):
    number: int
    checksum: object
    identity: Identity


_latest: Final = BoundedDict[tuple[int, VariableKey], _State](MAX_VARIABLES)
"""By the depth of the calls, because an executor has separate variables for each."""
_total = 0


def _count_assignments(names: list[str]) -> None:
    """Count a change of some of the script's variables. `model = None` may undo what only calls have done."""
    global _total
    for key in [(0, (id(vars(sys.modules["__main__"])), name)) for name in names]:
        if (latest := _latest.get(key)) is not None:
            _latest[key] = latest._replace(number=latest.number + 1)
            _total += 1


class ChangeCounts:
    """How often the program has changed each variable that some code uses, as far as submits have seen."""

    def __init__(self, captured: Captured) -> None:
        identities.note_sending(captured)
        notebook.on_constants(_count_assignments)
        function = nesting.current()
        self._depth = 0 if function is None else function.depth + 1
        self._walks: dict[int, Walk] = {}
        self.counts = {key: self._observe(key, value) for key, value in captured.assigned.items()}
        self._total = -1

    def walk(self, value: Any) -> Walk:
        if id(value) not in self._walks:
            self._walks[id(value)] = Walk(value)
        return self._walks[id(value)]

    def free_walks(self) -> None:
        self._walks.clear()

    def count(self, binding: Binding) -> int:
        """Return the count of any binding, and include it from now on."""
        if binding.key not in self.counts:
            self.counts[binding.key] = self._observe(binding.key, binding.get())
        return self.counts[binding.key]

    def was_counted(self, binding: Binding) -> bool:
        return (self._depth, binding.key) in _latest

    def is_same(self) -> bool:
        """Return False if the submit of other code has seen a change, even if it was undone since."""
        total = _total
        if self._total != total:
            for key, count in self.counts.items():
                if (state := _latest.get((self._depth, key))) and state.number != count:
                    return False
            self._total = total
        return True

    def _observe(self, key: VariableKey, value: Any) -> int:
        global _total
        latest, walk = _latest.get((self._depth, key)), None
        if type(value) in CONSTANTS:
            checksum: object = type(value), (hash(value) if type(value) in (str, bytes, int) else repr(value))
        else:  # the pickle has the hashes of large arrays, and a second pass would be slow
            walk = self.walk(value)
            checksum = walk.checksum
        if latest is None:
            number = 0
        elif latest.checksum == checksum and (walk is None or latest.identity.is_of(value)):
            with suppress(KeyError):  # another thread has removed it
                _latest.move_to_end((self._depth, key))
            return latest.number
        else:
            # The executors of a program count separately, so their counts must not coincide.
            number = latest.number + (1 if sources.given is None else 1 + int.from_bytes(os.urandom(3)))
            _total += 1
        _latest[self._depth, key] = _State(number, checksum, Identity(value, walk))
        return number
