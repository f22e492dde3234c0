"""Keeps an object shared between variables that are pickled separately, and at different times.

Each mutable object has one *owner*: the first value that was sent with it. The pickles of other values refer
to the object in the owner's pickle. An object that is itself the value of a variable owns itself, so that a
change of its container does not replace it.

A value is *outdated* when the program has changed one of its objects, or an owner that it refers to. Its
objects then get new owners. Only ids are remembered, so the program can free its objects.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final

from ray_sched.basics.locks import new_reentrant_lock
from ray_sched.code.bindings import Binding, Place, VariableKey, look_up
from ray_sched.code.captured import Captured
from ray_sched.code.contents import MAX_VARIABLES, ChangeCounts, Identity, Walk, has_state
from ray_sched.core.bounded_dict import BoundedDict


@dataclass(eq=False)
class OwnerValue:
    """A variable's value, as it was when it was first sent."""

    home: Place
    """The variable through which it was found."""
    label: str
    """Distinguishes it from equal values."""
    root: Identity
    checksum: bytes
    positions: dict[int, int]
    """By id: where each of its mutable objects is in its `Walk`."""
    owned: list[int]
    """The ids of those that no other value owns."""
    uses: list[OwnerValue]
    """The owners of the others."""
    has_state: bool
    serial: int
    """How many values with the same root have come before it."""
    is_outdated: bool = field(default=False, init=False)


_lock: Final = new_reentrant_lock()
_of_variable: Final = BoundedDict[VariableKey, OwnerValue](MAX_VARIABLES)
"""Only this dictionary and `OwnerValue.uses` keep values alive."""
_by_root: Final = weakref.WeakValueDictionary[int, OwnerValue]()
_owners: Final = dict[int, weakref.ref[OwnerValue]]()


class ObjectOwners:
    """The values in one message."""

    def __init__(self, captured: Captured, changes: ChangeCounts) -> None:
        self.roots: dict[OwnerValue, Any] = {}
        """The values that are known to be up to date, each with its object."""
        self._captured = captured
        self._changes = changes
        self._objects: dict[int, Any] = {}
        """By id: the mutable objects in the walks so far."""

    def find(self, binding: Binding, place: Place, root: Any) -> OwnerValue | None:
        """Return the value of a variable whose object is `root`; None if it contains no mutable object."""
        if not (walk := self._walk(root)).objects:
            return None
        with _lock:
            value = _by_root.get(id(root))
            if value is None or not self._is_current(value):
                value = self._add(binding, place, root, walk)
            _of_variable[binding.key] = value
        return value

    def owner(self, obj: Any) -> OwnerValue | None:
        """Return the value of this message that owns an object."""
        if (reference := _owners.get(id(obj))) is None:
            return None
        value = reference()
        return value if value in self.roots else None

    def _walk(self, root: Any) -> Walk:
        walk = self._changes.walk(root)
        if id(root) not in self._objects:
            self._objects.update(walk.objects)
        self._objects[id(root)] = root
        return walk

    def _is_current(self, value: OwnerValue) -> bool:
        if value in self.roots or value.is_outdated:
            return not value.is_outdated
        root = self._objects[value.root.id] if value.root.id in self._objects else look_up(value.home)
        walk = self._walk(root) if value.root.is_of(root) else None
        is_same = walk is not None and walk.checksum == value.checksum and walk.has(value.positions)
        if is_same and all(map(self._is_current, value.uses)):
            self.roots[value] = root
            return True
        value.is_outdated = True
        return False

    def _add(self, binding: Binding, place: Place, root: Any, walk: Walk) -> OwnerValue:
        positions = walk.lasting_positions()
        for key in sorted(positions.keys() & self._variables.keys(), key=positions.__getitem__):
            inner = walk.objects[key]
            # Objects that contain each other stay in one pickle.
            if (
                inner is not root
                and not self._current_owners([key])
                and id(root) not in self._walk(inner).objects
            ):
                self.find(*self._variables[key], inner)
        uses = self._current_owners(positions)
        foreign = {key for each in uses for key in each.owned}
        owned = [key for key in positions if key not in foreign]
        is_mutable = any(has_state(walk.objects[key]) for key in owned) or any(e.has_state for e in uses)
        earlier = _by_root.get(id(root))
        serial = 0 if earlier is None else earlier.serial + 1
        label = f"{place} {self._changes.count(binding)} {serial}" if is_mutable else str(place)
        value = OwnerValue(
            place, label, Identity(root, walk), walk.checksum, positions, owned, uses, is_mutable, serial
        )
        reference = weakref.ref(value)
        _owners.update(dict.fromkeys(owned, reference))
        weakref.finalize(value, _release, owned, reference).atexit = False
        _by_root[id(root)] = value
        self.roots[value] = root
        return value

    def _current_owners(self, keys: Iterable[int]) -> list[OwnerValue]:
        references = dict.fromkeys(filter(None, map(_owners.get, keys)))
        values = [each() for each in references]
        return [each for each in values if each is not None and self._is_current(each)]

    @cached_property
    def _variables(self) -> dict[int, tuple[Binding, Place]]:
        """By the id of its object: each global variable in the script and modules that the call reaches."""
        return {
            id(value): (Binding(variables, name), Place(str(variables.get("__name__")), "", name))
            for variables in self._captured.namespaces.values()
            for name, value in reversed([*variables.items()])
        }


def _release(owned: list[int], reference: weakref.ref[OwnerValue]) -> None:
    for key in owned:
        if _owners.get(key) is reference:
            _owners.pop(key, None)
