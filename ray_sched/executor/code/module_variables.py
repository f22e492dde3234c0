"""Gives the variables of a program's modules the values that the program has sent (see `code/variables.py`).

A variable keeps the object that the import has made if the program's value is equal to it. So sentinels keep
their identity, and so do objects that other objects refer to. Afterwards, the definitions that have come with
checksums are verified (see `code/changed_code.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from operator import attrgetter
from types import CodeType, FunctionType
from typing import Any
from weakref import WeakValueDictionary

from ray_sched.code import sources
from ray_sched.code.captured import MISSING, Place, caches_of, parts_of
from ray_sched.code.changed_code import CODE, UNIT, behavior_of, checksum_of
from ray_sched.code.hashes import hash_of, hash_of_parts, shortened
from ray_sched.code.variables import CHECKSUM, DEFINED, MEMBERS, NOT_SENT, PARTS, SAME_AS, is_too_large
from ray_sched.pickling import is_generic
from ray_sched.runtime import program_warnings
from ray_sched.serialization import unpickling


class SavedVariables(dict[str, bytes]):
    """What was sent for the variables when a function began to wait."""

    def __init__(self, sent: Mapping[str, bytes]) -> None:
        super().__init__(sent)
        self.objects: dict[Place, Any] = {}
        """What those variables had that other calls have set since. The function may have changed them."""


class ModuleVariables:
    """The variables of one program. Use it only while `sys.modules` has that program's modules."""

    def __init__(self) -> None:
        self.sent: dict[str, bytes] = {}
        """The latest value that was sent for each variable."""
        self._imported: dict[Place, Any] = {}
        """The original values of the variables that are replaced now."""
        self._imported_parts: dict[Place, str] = {}
        self._checked: set[tuple[Place, bytes, int]] = set()
        self._warnings: list[str] = []
        """The warnings that wait for a call, through which they reach the program."""
        self._saved = WeakValueDictionary[int, SavedVariables]()

    def save(self) -> SavedVariables:
        """Return the present state, for `resume`."""
        saved = SavedVariables(self.sent)
        self._saved[id(saved)] = saved
        return saved

    def resume(self, saved: SavedVariables) -> None:
        """Give the variables the objects that they had at `save`."""
        for place, value in reversed([*saved.objects.items()]):
            self._replace(place, value)
            self.sent[str(place)] = saved[str(place)]
        self.set(saved)
        saved.objects.clear()

    def has(self, variables: Mapping[str, bytes]) -> bool:
        """Return whether `set` would leave the values that were sent before as they are."""
        return all(self.sent.get(name, value) == value for name, value in variables.items())

    def set(self, variables: Mapping[str, bytes], before_change: Callable[[], None] = lambda: None) -> None:
        """Set the variables whose values have changed. Raises what importing and unpickling raise.

        `before_change` is called if a value that was sent before is going to be replaced.
        """
        if variables.items() <= self.sent.items() and not self._warnings:
            return
        if not self.has(variables):
            before_change()
        checksums = {name: value for name, value in variables.items() if name.endswith(f"{CHECKSUM}/")}
        try:
            self._set_all({name: value for name, value in variables.items() if name not in checksums})
        finally:  # after an error, the function may still run from a copy, with the imported classes
            for name, value in checksums.items():
                if self.sent.get(name) != value:
                    self._verify(Place.parse(name.replace(CHECKSUM, "")), value[1:].decode(), variables)
                    self.sent[name] = value
            while self._warnings and program_warnings.can_reach_program():
                program_warnings.warn(self._warnings.pop(0))

    def _verify(self, place: Place, checksums: str, variables: Mapping[str, bytes]) -> None:
        """Warn unless a definition is the one that the program has."""
        try:
            module = _owner(place._replace(owner=""))
        except (Exception, SystemExit):  # none of the file's code can run
            return
        present = MISSING
        with suppress(AttributeError):
            present = _owner(place)
        if checksum_of(present, place, lambda part, value: str(part) in variables) != checksums:
            # The client shows each text once, and the next edit needs its own warning.
            version = shortened(sources.current().digest + checksums)[:6]
            self._warnings.append(
                f"{place.owner} in {module.__file__} differs from what the program has loaded (version "
                f"{version}), so calls may return other results: reload the module and those that import "
                "from it, and create its objects again, or restart the program"
            )

    def _warn(self, place: Place, reason: str) -> None:
        self._warnings.append(
            f"the program's value of {place} {reason}, and the executor has a different value: pass it as an "
            "argument, or create it in a function with functools.cache"
        )

    def _set_all(self, variables: Mapping[str, bytes]) -> None:
        for name, value in variables.items():
            if self.sent.get(name) != value and (place := Place.parse(name)).name in ("", *UNIT):
                self._restore_members(place, variables)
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

    def _restore_members(self, owner: Place, variables: Mapping[str, bytes]) -> None:
        """Reset those attributes of a class or function for which the program no longer sends a value.

        Default values have their positions only for one version of the code. So they are restored with it.
        """
        listing = str(owner._replace(name=""))
        sent = variables.get(listing) or self.sent.get(listing, MEMBERS)
        names = sent[1:].decode().split(",")
        has_unit = CODE in names or listing + CODE in self.sent

        def is_outdated(name: str) -> bool:
            return name not in names or (has_unit and (name in UNIT or name.startswith("default ")))

        for place in reversed([*self._imported]):
            if place[:2] == owner[:2] and is_outdated(place.name):
                self._restore(place)
                self.sent.pop(str(place), None)
        for name in filter(is_outdated, (*names, *UNIT)):
            self.sent.pop(listing + name, None)

    def _set(self, place: Place, sent: bytes) -> None:
        mark, rest = sent[:1], sent[1:]
        if mark == MEMBERS:
            if place.name.endswith(PARTS):
                self._check_parts(place._replace(name=place.name.removesuffix(PARTS)), rest.decode())
            return
        if mark == SAME_AS:
            home = Place.parse(rest.decode())
            if (value := _get(home)) is not MISSING:
                self._replace(place, value)
        elif mark in (DEFINED, NOT_SENT):
            self._restore(place)
            for function in caches_of(_get(place)) if str(place) in self.sent else ():
                function.cache_clear()  # a variable that it reads has changed
            if mark == NOT_SENT and type(_get(place)).__name__ != rest.decode():
                self._warn(place, "cannot be pickled")
        else:
            if place.name == CODE:
                _define_if_missing(place, unpickling.load(sent))
            value, imported = unpickling.load(sent), self._imported.get(place, _get(place))
            self._replace(place, imported if _is_equal(imported, value) else value)

    def _check_parts(self, place: Place, parts: str) -> None:
        """Warn if a variable cannot be pickled, and its other parts differ from those of the import."""
        if place not in self._imported_parts:  # calls may modify the object later
            self._imported_parts[place] = hash_of_parts(_get(place))
        if self._imported_parts[place] not in (parts, ""):  # another type has its own warning
            self._warn(place, "cannot be pickled")

    def _check_large(self, place: Place, sent: bytes) -> None:
        """Warn if a variable was too large to be sent, and this process lacks an equal value."""
        known = place, sent, hash(self.sent.get(str(place)))
        if known in self._checked:
            return
        digest = sent.partition(b" ")[2].decode()
        if _hash(_get(place)) != digest:
            if place in self._imported and _hash(self._imported[place]) == digest:
                self._restore(place)
                self.sent.pop(str(place), None)
                return
            self._warn(place, "is too large to be sent")
        self._checked.add(known)

    def _restore(self, place: Place) -> None:
        if place in self._imported:
            self._replace(place, self._imported[place])

    def _replace(self, place: Place, value: Any) -> None:
        present = _get(place)
        for saved in self._saved.values():
            if str(place) in saved and place.name not in UNIT:
                saved.objects.setdefault(place, present)
        if value is not present:
            _put(place, value)
            if self._imported.setdefault(place, present) is value:
                del self._imported[place]
            alias = SAME_AS + str(place).encode()
            for name in [name for name, sent in self.sent.items() if sent == alias]:
                del self.sent[name]  # it still has the former object


def _is_equal(present: Any, sent: Any) -> bool:
    if present is MISSING or type(present) is not type(sent):
        return False
    if type(sent) is CodeType:  # the imported code has the file and the lines for tracebacks
        return behavior_of(present) == behavior_of(sent)
    if present is sent:
        return True
    code: list[Any] = []
    is_alike = (_hash(present) or "unknown") == _hash(sent, code.append)
    # A hash does not cover the variables of the script, and no import yields the script's code.
    return is_alike and not any(each.__module__ == "__main__" for each in code)


def _hash(value: Any, on_code: Callable[[Any], None] = lambda code: None) -> str:
    with suppress(Exception):  # it cannot be pickled
        return hash_of(value, on_code)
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
    if place.name in UNIT:
        return getattr(owner, place.name)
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
