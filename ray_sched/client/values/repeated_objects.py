"""Objects that many items of a map share. The map's function carries them, so they are sent once.

Each item still gets its own copy. Objects with large arrays stay in the items, because executors map their
files copy-on-write. For those, see `own_files.unchanged`.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from operator import length_hint, methodcaller
from typing import Any, Final, NamedTuple

from ray_sched.blobs import shared_files
from ray_sched.client.values.aliases import CallableObjects
from ray_sched.code.captured import CONSTANTS, is_code
from ray_sched.code.definitions import Definitions, Namer
from ray_sched.core.values.references import names_stored_value
from ray_sched.pickling import PickledCall, reference_to
from ray_sched.runtime.placeholders import using
from ray_sched.serialization import arrays
from ray_sched.serialization.unpickling import load
from ray_sched.serialization.values import NUMBERS

SAMPLE_ITEMS: Final = 1000
LEAST_ITEMS: Final = 16
MOST_OBJECTS: Final = 8
LEAST_BYTES: Final = 2000
MOST_BYTES: Final = 1 << 24
"""Executors keep a function loaded after its map. So larger objects stay in the items, as files."""
_PASSIVE: Final = (list, tuple, range, itertools.repeat)


def are_passive(iterables: Iterable[Any]) -> bool:
    """Return whether reading the iterables runs no code of the program, which could modify an item."""
    return all(type(each) in _PASSIVE for each in iterables)


class _Repeated(NamedTuple):
    original: Any
    objects: CallableObjects
    stand_in: PickledCall
    """Loads as a copy of the object."""
    definitions: Definitions
    """What the function has to carry for the `stand_in`."""


class RepeatedObjects:
    """The large objects that are in many items, as an argument or within a tuple."""

    def __init__(self, iterables: Sequence[Iterable[Any]]) -> None:
        common = _most_common(iterables) if are_passive(iterables) else []
        found = [*filter(None, map(_repeated, common))]
        self._by_id = {
            id(each.original): each
            for each in found
            if not each.objects.are_in([other.original for other in found if other is not each])
        }
        self.definitions = {
            key: definition for each in self._by_id.values() for key, definition in each.definitions.items()
        }
        """What the function has to carry."""

    def replaced(self, item: Sequence[Any]) -> Sequence[Any]:
        """Return an item with stand-ins for its repeated objects."""
        if not self._by_id:
            return item
        leaves = _leaves_of(item)
        others = [each for each in leaves if id(each) not in self._by_id]
        stand_ins = {
            id(each): repeated.stand_in
            for each in leaves
            if (repeated := self._by_id.get(id(each)))
            and not repeated.objects.are_in(others)  # they need one pickle
        }

        def replace(argument: Any) -> Any:
            if type(argument) is tuple:
                return tuple(stand_ins.get(id(each), each) for each in argument)
            return stand_ins.get(id(argument), argument)

        return [*map(replace, item)] if stand_ins else item


def _leaves_of(arguments: Iterable[Any]) -> list[Any]:
    return [leaf for each in arguments for leaf in (each if type(each) is tuple else (each,))]


def _most_common(iterables: Sequence[Any]) -> list[Any]:
    """Return the objects that are in at least `LEAST_ITEMS` of the first items."""
    sequences = [each[:SAMPLE_ITEMS] for each in iterables if type(each) is not itertools.repeat]
    count = min(map(len, sequences), default=SAMPLE_ITEMS)
    if count < LEAST_ITEMS:
        return []
    endless = [each for each in iterables if type(each) is itertools.repeat and length_hint(each, -1) < 0]
    columns = [*sequences, *[[next(each)] * count for each in endless]]
    objects = [
        leaf
        for column in columns
        if not NUMBERS.issuperset(map(type, column))
        for leaf in _leaves_of(column[:count])
        if type(leaf) not in CONSTANTS or (type(leaf) in (str, bytes) and len(leaf) >= LEAST_BYTES)
    ]
    by_id = {id(each): each for each in objects}
    common = Counter(map(id, objects)).most_common(MOST_OBJECTS)
    return [by_id[key] for key, items in common if items >= LEAST_ITEMS]


class _Copies(partial[Any]):
    """Returns a new copy of an object. `Captured` does not look into the classes of this package."""

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self.func, *self.args)


def _repeated(original: Any) -> _Repeated | None:
    """Prepare an object for the function; return None if it has to stay in the items."""
    if is_code(original):
        return None
    namer = Namer()
    try:
        with namer.active(), using(arrays.in_arguments, True):
            body, *buffers = shared_files.parts_of(original, by_name=True)
    except Exception:  # it has a future, or its item reports the error
        return None
    if buffers or not LEAST_BYTES <= len(body) <= MOST_BYTES:
        return None
    if names_stored_value(pickled := bytes(body)):
        return None  # the scheduler places a call where its values are
    copies = _Copies(type(original), original.copy()) if _is_flat(original) else _Copies(load, pickled)
    key = namer.add(f"data{shared_files.digest(pickled)}", copies)
    stand_in = PickledCall(methodcaller("__call__"), reference_to(key))
    return _Repeated(original, CallableObjects(original), stand_in, namer.found)


def _is_flat(obj: Any) -> bool:
    """Return whether a shallow copy is a whole one. It takes a twentieth of the time of unpickling."""
    if type(obj) not in (dict, list, set):
        return False
    return CONSTANTS.issuperset(map(type, [*obj, *obj.values()] if type(obj) is dict else obj))
