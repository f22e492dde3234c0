"""Gives the variables of a program's modules the values that the program has sent (see `code/variables.py`).

A variable keeps the object that the import has made if the program's value is equal to it. So sentinels keep
their identity, and so do objects that other objects refer to.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from operator import attrgetter
from types import CodeType, FunctionType
from typing import Any

from ray_sched.code.captured import MISSING, Place, caches_of, is_generic, parts_of
from ray_sched.code.changed_code import CODE
from ray_sched.code.hashes import hash_of
from ray_sched.code.variables import DEFINED, MEMBERS, NOT_SENT, SAME_AS, is_too_large
from ray_sched.serialization import unpickling


class ModuleVariables:
    """The variables of one program. Use it only while `sys.modules` has that program's modules."""

    def __init__(self) -> None:
        self.sent: dict[str, bytes] = {}
        """The latest value that was sent for each variable."""
        self._imported: dict[Place, Any] = {}
        """The original values of the variables that are replaced now."""
        self._checked: set[tuple[Place, bytes, int]] = set()

    def has(self, variables: Mapping[str, bytes]) -> bool:
        """Return whether `set` would leave the values that were sent before as they are."""
        return all(self.sent.get(name, value) == value for name, value in variables.items())

    def set(self, variables: Mapping[str, bytes], before_change: Callable[[], None] = lambda: None) -> None:
        """Set the variables whose values have changed. Raises what importing and unpickling raise.

        `before_change` is called if a value that was sent before is going to be replaced.
        """
        if variables.items() <= self.sent.items():
            return
        if not self.has(variables):
            before_change()
        for name, value in variables.items():
            if is_too_large(value):
                self._check_large(Place.parse(name), value)
            elif value[:1] != SAME_AS and self.sent.get(name) != value:
                self._set(Place.parse(name), value)
                self.sent[name] = value
        for name, value in variables.items():
            if value[:1] == SAME_AS:
                self._set(Place.parse(name), value)
                self.sent[name] = value

    def _set(self, place: Place, sent: bytes) -> None:
        mark, rest = sent[:1], sent[1:]
        if mark == MEMBERS:
            names = rest.decode().split(",")
            for other in [*self._imported]:
                if other[:2] == place[:2] and other.name not in names:
                    self._restore(other)
                    self.sent.pop(str(other), None)
        elif mark == SAME_AS:
            home = Place.parse(rest.decode())
            if (value := _get(home)) is not MISSING:
                self._replace(place, value)
        elif mark in (DEFINED, NOT_SENT):
            self._restore(place)
            for function in caches_of(_get(place)) if str(place) in self.sent else ():
                function.cache_clear()  # a variable that it reads has changed
            if mark == NOT_SENT and type(_get(place)).__name__ != rest.decode():
                _warn(place, "cannot be pickled")
        else:
            if place.name == CODE:
                _define_if_missing(place, unpickling.load(sent))
            value, imported = unpickling.load(sent), self._imported.get(place, _get(place))
            self._replace(place, imported if _is_equal(imported, value) else value)

    def _check_large(self, place: Place, sent: bytes) -> None:
        """Warn unless a value that was too large to be sent is here: from the import, or from a function."""
        known = place, sent, hash(self.sent.get(str(place)))
        if known in self._checked:
            return
        digest = sent.partition(b" ")[2].decode()
        if _hash(_get(place)) != digest:
            if place in self._imported and _hash(self._imported[place]) == digest:
                self._restore(place)
                self.sent.pop(str(place), None)
                return
            _warn(place, "is too large to be sent")
        self._checked.add(known)

    def _restore(self, place: Place) -> None:
        if place in self._imported:
            self._replace(place, self._imported[place])

    def _replace(self, place: Place, value: Any) -> None:
        if value is not (present := _get(place)):
            _put(place, value)
            if self._imported.setdefault(place, present) is value:
                del self._imported[place]
            alias = SAME_AS + str(place).encode()
            for name in [name for name, sent in self.sent.items() if sent == alias]:
                del self.sent[name]  # it still has the former object


def _warn(place: Place, reason: str) -> None:
    warnings.warn(
        f"the program's value of {place} {reason}, and the executor has a different value: pass it as an "
        "argument, or create it in a function with functools.cache",
        stacklevel=1,
    )


def _is_equal(present: Any, sent: Any) -> bool:
    if present is MISSING or type(present) is not type(sent):
        return False
    return present is sent or (_hash(present) or "unknown") == _hash(sent)


def _hash(value: Any) -> str:
    with suppress(Exception):  # it cannot be pickled
        return hash_of(value)
    return ""


def _define_if_missing(place: Place, code: CodeType) -> None:
    """Create a function that the program has, and the source file lacks."""
    outer, _, name = place.owner.rpartition(".")
    parent = _owner(place._replace(owner=outer))
    if name not in getattr(parent, "__dict__", (name,)) and name == code.co_name:
        function = FunctionType(code, vars(_owner(place._replace(owner=""))))
        function.__qualname__ = place.owner
        setattr(parent, name, function)


def _owner(place: Place) -> Any:
    module = unpickling.module_of(place.module)
    if module is None:
        raise ModuleNotFoundError(f"No module named {place.module!r}")
    return attrgetter(place.owner)(module) if place.owner else module


def _get(place: Place) -> Any:
    owner = _owner(place)
    if place.name == CODE:
        return owner.__code__
    return (parts_of(owner) if type(owner) is FunctionType else vars(owner)).get(place.name, MISSING)


def _put(place: Place, value: Any) -> None:
    owner = _owner(place)
    part, _, name = place.name.rpartition(" ")
    if part == "cell":
        owner.__closure__[owner.__code__.co_freevars.index(name)].cell_contents = value
    elif part == "default" and name.isdigit():
        before, new = owner.__defaults__ or (), () if value is MISSING else (value,)
        owner.__defaults__ = (*before[: int(name)], *new, *before[int(name) + 1 :])
    elif part == "default":
        defaults = {**(owner.__kwdefaults__ or {}), name: value}
        owner.__kwdefaults__ = {key: each for key, each in defaults.items() if each is not MISSING}
    elif place.name == "registry" and is_generic(owner):
        for cls, implementation in value.items():  # the attribute is only a view
            owner.register(cls, implementation)
    elif value is MISSING:
        delattr(owner, name)
    else:
        setattr(owner, name, value)
