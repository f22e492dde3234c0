"""Detects the changes that the identity of a variable's value does not show, and those that only it shows.

A function is sent again if an object that it refers to was modified in place. It is also sent again if the
program assigns a new object that equals the old one: calls may have modified their copy of the old one.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from blake3 import blake3

from ray_sched.code.byte_code import uses_of
from ray_sched.code.captured import CONSTANTS, Captured, VariableKey, is_code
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


def checksum_of(values: Iterable[Any]) -> bytes:
    """Return a hash of some objects. It is faster than `hash_of`, but only valid in this process."""
    checksum = blake3()
    pickler = _Checksum(lambda part: checksum.update(memoryview(part).cast("B")))
    for value in values:
        with suppress(Exception):  # sending the value reports the error
            pickler.dump(value)
    return checksum.digest()


class _Checksum(Pickler):
    """Writes a pickle that is only compared. It continues after objects that cannot be pickled."""

    def __init__(self, write: Callable[[Any], object]) -> None:
        self._write = write
        super().__init__(SimpleNamespace(write=write), 5, buffer_callback=self._on_buffer)

    def _on_buffer(self, buffer: Any) -> None:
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


# --- assignments ---


class _Assignment(NamedTuple):
    number: int
    identity: int
    keep: Any
    """A weak reference to the object, or small plain data itself, so that no other object passes for it."""

    def is_of(self, value: Any) -> bool:
        return self.keep() is value if type(self.keep) is weakref.ref else self.identity == id(value)


_latest: Final = BoundedDict[VariableKey, _Assignment](MAX_VARIABLES)
_stored_by_calls: Final[set[str]] = set()
"""The global variables that any of the program's code was seen to assign."""


def count_assignments(captured: Captured) -> dict[VariableKey, int]:
    """Return how often each variable has got a new value that calls may change."""
    _stored_by_calls.update(*[uses_of(each.__code__).stored_globals for each in captured.functions])
    small, others = {*map(id, captured.small)}, {*map(id, captured.not_small)}
    counts: dict[VariableKey, int] = {}
    for variable, value in captured.assigned.items():
        identity = id(value)
        is_stored = variable[1] in _stored_by_calls and type(value) in CONSTANTS
        if not (identity in small or identity in others or is_stored):
            continue
        if (latest := _latest.get(variable)) is None or not latest.is_of(value):
            try:
                keep: Any = weakref.ref(value)
            except TypeError:  # a built-in object
                keep = value if is_stored or (identity in small and PlainData().add(value)) else None
            latest = _latest[variable] = _Assignment(latest.number + 1 if latest else 0, identity, keep)
        counts[variable] = latest.number
    return counts
