"""Detects changes of the program's variables: in place, and by assignments.

Each variable has a count of its changes, which is sent with it. So a version never comes back, even if its
values do: calls may have modified their copy. For the same reason, an equal new object counts, too.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from blake3 import blake3

from ray_sched.code.captured import CONSTANTS, Captured, VariableKey, is_code
from ray_sched.code.large_variables import LARGE_BYTES
from ray_sched.code.plain_data import PlainData
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.serialization import arrays
from ray_sched.serialization.pickler import Pickler

MAX_VARIABLES: Final = 10_000


class Contents:
    """A snapshot of what is inside some objects. Functions and classes in them count by their identity."""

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
    checksum = blake3()
    pickler = _Checksum(lambda part: checksum.update(memoryview(part).cast("B")), max_buffer_bytes)
    for value in values:
        with suppress(Exception):  # sending the value reports the error
            pickler.dump(value)
    return checksum.digest()


class _Checksum(Pickler):
    """Writes a pickle that is only compared. It continues after objects that cannot be pickled."""

    def __init__(self, write: Callable[[Any], object], max_buffer_bytes: float) -> None:
        self._write = write
        self._max_buffer_bytes = max_buffer_bytes
        super().__init__(SimpleNamespace(write=write), 5, buffer_callback=self._on_buffer)

    def _on_buffer(self, buffer: Any) -> None:
        if buffer.raw().nbytes > self._max_buffer_bytes:
            return
        if (in_file := arrays.range_of(buffer.raw())) is None:
            self._write(buffer.raw())
        else:
            self._write(repr(in_file).encode())

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if obj is int:
            return NotImplemented
        if is_code(obj) or kind.__module__.startswith("ray_sched."):  # pickling a DAG would register it
            return int, (id(obj),)
        with suppress(Exception):
            if arrays.is_array(obj) and (reduced := arrays.reduce(obj, 5, True)) is not NotImplemented:
                parts = reduced
            else:
                reduce = self.dispatch_table.get(kind)
                parts = reduce(obj) if reduce else obj.__reduce_ex__(5)
            if not isinstance(parts, str):
                return int, (), (id(kind), *parts[1:3], *[[*(items or ())] for items in parts[3:5]])
        return int, (id(obj),)


# --- counting changes ---


class _State(NamedTuple):
    number: int
    identity: int
    checksum: object
    keep: Any
    """A weak reference to the object, or small plain data itself, so that no other object passes for it."""

    def is_of(self, value: Any) -> bool:
        if type(value) in CONSTANTS:
            return True
        return self.keep() is value if type(self.keep) is weakref.ref else self.identity == id(value)


_latest: Final = BoundedDict[VariableKey, _State](MAX_VARIABLES)
_total = 0


class ChangeCounts:
    """How often the program has changed each variable that some code uses, as far as submits have seen."""

    def __init__(self, captured: Captured) -> None:
        small = {*map(id, captured.small)}
        self.counts: Mapping[VariableKey, int] = {
            variable: _count(variable, value, is_small=id(value) in small)
            for variable, value in captured.assigned.items()
        }
        self._total = -1

    def is_same(self) -> bool:
        """Return False if the submit of other code has seen a change, even if it was undone since."""
        total = _total
        if self._total != total:
            if any((state := _latest.get(key)) and state.number != n for key, n in self.counts.items()):
                return False
            self._total = total
        return True


def _count(variable: VariableKey, value: Any, *, is_small: bool) -> int:
    global _total
    checksum: object = None
    if type(value) in CONSTANTS:
        checksum = type(value), (hash(value) if type(value) in (str, bytes, int) else repr(value))
    elif not is_code(value):  # the pickle has the hashes of large arrays, and a second pass would be slow
        checksum = checksum_of([value], max_buffer_bytes=LARGE_BYTES)
    if (latest := _latest.get(variable)) is None or latest.checksum != checksum or not latest.is_of(value):
        try:
            keep: Any = weakref.ref(value)
        except TypeError:  # a built-in object
            keep = value if is_small and PlainData().add(value) else None
        latest = _latest[variable] = _State(latest.number + 1 if latest else 0, id(value), checksum, keep)
        _total += bool(latest.number)
    return latest.number
