"""Gives the variables of a program's modules the values that the program has sent (see `code/variables.py`).

The modules exist once in a process, so they have one *epoch* at a time: values that the program had together,
and what calls have made of them. A function whose variables agree with the epoch adds those that are missing.
Any other function begins a new epoch: all variables are set anew, all caches are cleared, and the objects
that cannot be sent are reset. The functions of an earlier epoch are loaded again, because their scripts may
rely on its state.

The program's values include the effects of its imports. So a function's modules are imported before its
variables are set, and an import that changes a variable ends the epoch.

Versions of a script share the modules, but each has its own script variables. So a function also begins a new
epoch if calls have left a state that spans both: a module's flag may say that the script's table is loaded.
Async and threaded calls that overlap cannot get epochs of their own. If they leave such a state, the program
gets a warning.

While a call waits for nested calls, its epoch is *held*. A function that may change variables then runs in
another epoch, which has no mutable object in common with the held one.

A variable keeps the object that the import has made if the program's value is equal to it. So sentinels keep
their identity, and so do objects that other objects refer to. Afterwards, the definitions that have come with
checksums are verified (see `code/changed_code.py`).
"""

from __future__ import annotations

import importlib
import math
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from operator import attrgetter
from types import CodeType, FunctionType
from typing import Any, NamedTuple
from weakref import WeakSet

from ray_sched.code import contents, sources
from ray_sched.code import variables as marks
from ray_sched.code.captured import (
    CACHED,
    MISSING,
    Place,
    caches_of,
    is_code,
    is_setting,
    is_special,
    members_of,
    objects_in,
    parts_of,
)
from ray_sched.code.changed_code import CODE, UNIT, behavior_of, checksum_of
from ray_sched.code.hashes import hash_of, hash_of_parts, shortened
from ray_sched.code.large_variables import LARGE_BYTES
from ray_sched.executor.code.unsent_objects import Contents, UnsentObjects
from ray_sched.runtime import program_warnings
from ray_sched.serialization import unpickling
from ray_sched.serialization.own_modules import is_own
from ray_sched.serialization.pickling import is_generic, is_script

CheckChange = Callable[[bool], None]
"""Raises if the epoch must not end now. The argument says whether ending it is costly: a nested call and its
caller would take turns, and each turn clears the caches. Such a call may be sent to another process."""


class _Unit(NamedTuple):
    """Variables that are set together, because they have objects in common."""

    names: list[list[str]]
    """For each value, the variables that have it."""
    sent: bytes
    """The pickle of the value, or of a list of several; or a mark."""


class SentVariables:
    """The variables of one function."""

    def __init__(self, sent: Mapping[str, bytes]) -> None:
        self.sent = sent
        self.is_mutable = marks.MUTABLE in sent
        self.epoch: _Epoch | None = None
        """The epoch in which they were set."""
        self.stamps: dict[str, object] = {}
        self.checksums = {name: sent[name] for name in sent if name.endswith(f"{marks.CHECKSUM}/")}
        self.of_script = [Place.parse(name[:-1]) for name in sent if name.endswith(marks.OF_SCRIPT)]
        self.in_script = [Place.parse(name).name for name in sent if name.startswith(marks.IN_SCRIPT)]
        self.version = unpickling.Version()
        self.script_checksums: dict[str, bytes] = {}
        """What each of `in_script` had in the `version` before any call."""
        self.latest_since = -math.inf
        """When it last became `_Epoch.latest`, on the monotonic clock."""
        holders: dict[str, list[str]] = {}
        for name, value in sent.items():
            is_note = name.endswith(marks.OF_SCRIPT) or name.startswith((marks.IN_SCRIPT, marks.MUTABLE))
            if name not in self.checksums and not is_note and marks.GROUP not in name:
                home = value[1:].decode() if value[:1] == marks.SAME_AS else name
                holders.setdefault(home, []).append(name)
        for home, names in holders.items():
            stamp = object() if sent[home] == marks.WITH_SCRIPT else marks.stamp_of(sent[home])
            self.stamps.update(dict.fromkeys(names, stamp))
        self.with_script = {home: names for home, names in holders.items() if sent[home] == marks.WITH_SCRIPT}
        elsewhere = marks.GROUPED, marks.WITH_SCRIPT
        self.units = [
            _Unit([names], sent[home]) for home, names in holders.items() if sent[home][:1] not in elsewhere
        ]
        for group in [name for name in sent if marks.GROUP in name]:
            self.units.append(_Unit([holders[home] for home in group.split(marks.GROUP)], sent[group]))


class _Set(NamedTuple):
    value: Any
    is_imported: bool
    objects: Mapping[int, object]
    """By id: the mutable objects in an imported value, or one token for all values from one pickle."""


@dataclass(eq=False)
class _Epoch:
    stamps: dict[str, object] = field(default_factory=dict)
    values: dict[str, _Set] = field(default_factory=dict)
    checksums: dict[Place, bytes] = field(default_factory=dict)
    """What the variables in `SentVariables.of_script` had before any call of a script."""
    initial: dict[str, bytes | None] = field(default_factory=dict)
    """The checksum of each variable when it was set; None once calls have changed it."""
    changed_by: dict[str, SentVariables] = field(default_factory=dict)
    """For variables of the script: the last function that has changed its copy, and the modules, too."""
    latest: SentVariables | None = None
    """The function that has run last."""
    functions: WeakSet[SentVariables] = field(default_factory=WeakSet)
    """Those with variables of the script. The set is emptied by a warning about them."""
    of_nested_calls: SavedVariables | None = None
    """The epoch that was used while this one was held. It is used again, with what its calls have loaded."""
    is_outdated: bool = False
    """Whether an import has changed a variable after it was set."""


@dataclass(eq=False)
class SavedVariables:
    """The state of the variables when a function began to wait."""

    epoch: _Epoch | None = None
    is_of_caller: bool = False
    """Whether the function waits for nested calls, and so holds the epoch."""
    objects: dict[Place, Any] = field(default_factory=dict)
    """What they had at the end of that epoch. The function may have changed them."""
    unsent: Contents = field(default_factory=dict)


class ModuleVariables:
    """The variables of one program. Use it only while `sys.modules` has that program's modules."""

    def __init__(self) -> None:
        self.is_fixed = False
        """Whether the epoch never ends, because a `setup` may have assigned variables."""
        self.unsent = UnsentObjects()
        self._epoch = _Epoch()
        self._inner_caches: set[Any] = set()
        """The cached functions within the objects that imports have made."""
        self._imported: dict[Place, Any] = {}
        """The original values of the variables that were set."""
        self._names: dict[Place, set[str]] = {}
        """The attributes that each module, class and function had before any call."""
        self._imported_parts: dict[Place, str] = {}
        self._checked: set[tuple[Place, bytes]] = set()
        """The values that were compared with those of the import."""
        self._warnings: list[str] = []
        """The warnings that wait for a call, through which they reach the program."""
        self._kept: set[Place] = set()
        self._saved = WeakSet[SavedVariables]()
        self._has_caches = False
        """Whether the end of an epoch has found something in a cache."""

    def keep(self, values: Mapping[Place, Any]) -> None:
        """Give the variables of imported modules these values for good."""
        for place, value in values.items():
            if place not in self._kept and place.module in sys.modules:
                _put(place, value)
                self._kept.add(place)

    def save(self, *, is_of_caller: bool) -> SavedVariables:
        """Return the present state, for `resume`."""
        self._saved.add(saved := SavedVariables(self._epoch, is_of_caller))
        return saved

    def has(self, saved: SavedVariables) -> bool:
        """Return whether `resume` would change nothing."""
        return saved.epoch is self._epoch

    def resume(self, saved: SavedVariables) -> None:
        """Return to the epoch of `save`, with the objects that the variables had at its end."""
        if saved.epoch is not None and not self.has(saved):
            if saved.is_of_caller and not self._is_held(self._epoch):
                saved.epoch.of_nested_calls = self.save(is_of_caller=False)
            self._end_epoch()
            self._epoch = saved.epoch
            for place, value in saved.objects.items():
                self._replace(place, value)
            self.unsent.refill(saved.unsent)

    def are_set(self, variables: SentVariables, before_change: CheckChange) -> bool:
        """Return whether a function can run without `set`. Each of its calls runs this."""
        if self._warnings:
            self._send_warnings()
        if variables.is_mutable:
            self._leave_held_epoch(before_change)
        epoch = self._epoch
        if variables.epoch is not epoch or epoch.is_outdated:
            return False
        if epoch.latest is not variables:
            if self._has_state_of_script(variables):
                return False
            epoch.latest, variables.latest_since = variables, time.monotonic()
        return True

    def set(self, variables: SentVariables, before_change: CheckChange) -> None:
        """Set a function's variables, except `with_script`. Raises what importing and unpickling raise.

        `before_change` is called if the epoch is going to end.
        """
        if variables.is_mutable:
            self._leave_held_epoch(before_change)
        try:
            self._import_modules(variables)
            if not self.is_fixed and not self._agrees(variables):
                before_change(False)
                self._end_epoch()
            taken = self._objects_of_other_epochs()
            for unit in sorted(variables.units, key=lambda unit: not any(self._known(unit))):
                self._add(unit, variables, taken)
                for each in chain(*self._known(unit)):
                    taken.update(each.objects)
        finally:  # after an error, the function may still run from a copy, with the imported classes
            for name, value in variables.checksums.items():
                if self._is_unchecked(place := Place.parse(name.replace(marks.CHECKSUM, "")), value):
                    self._verify(place, value[1:].decode(), variables.sent)
            self._send_warnings()

    def complete(self, variables: SentVariables, version: unpickling.Version) -> None:
        """Set the variables that have come in the function's pickle, and note the state before any call."""
        epoch = self._epoch
        for home, names in variables.with_script.items():
            for name in filter(lambda name: name not in epoch.stamps, names):
                self._replace(Place.parse(name), version.module_values[home])
                epoch.stamps[name] = variables.stamps[name]
        for place in variables.of_script:
            epoch.checksums.setdefault(place, contents.checksum_of([_get(place)]))
        if not self.is_fixed:
            epoch.initial |= {name: _checksum_at(name) for name in variables.stamps.keys() - epoch.initial}
            variables.script_checksums = _checksums_in(version, variables.in_script)
        if variables.script_checksums:
            epoch.functions.add(variables)
            version.after_overlap = partial(self._after_overlap, variables)
        version.values_of_modules = partial(self._sent_values, variables.with_script)
        variables.version, variables.latest_since = version, time.monotonic()
        variables.epoch, epoch.latest = epoch, variables

    def _sent_values(self, with_script: Mapping[str, list[str]]) -> dict[str, Any]:
        values = {name: each.value for name, each in self._epoch.values.items() if not each.is_imported}
        return values | {name: _get(Place.parse(name)) for name in chain(*with_script.values())}

    def add_to_latest(self, sent: Mapping[str, bytes], before_change: CheckChange) -> None:
        """Set the variables of an old job's argument, beside those of its function."""
        latest = self._epoch.latest
        own = latest.sent if latest is not None and not latest.with_script else {}
        merged = {
            **own,
            **{name: sent[name] for name in sent if not (marks.is_too_large(sent[name]) and name in own)},
        }
        self.set(SentVariables(merged), before_change)

    def _send_warnings(self) -> None:
        while self._warnings and program_warnings.can_reach_program():
            program_warnings.warn(self._warnings.pop(0))

    # --- epochs ---

    def _import_modules(self, variables: SentVariables) -> None:
        modules = sorted({Place.parse(name).module for name in variables.stamps}.difference(sys.modules))
        names = self._epoch.stamps if modules and not self.is_fixed else ()
        before = {name: _checksum_at(name) for name in names}
        for module in modules:
            _owner(Place(module, "", ""))
        self._epoch.is_outdated |= any(_checksum_at(name) != before[name] for name in before)

    def _is_held(self, epoch: _Epoch | None) -> bool:
        return any(each.is_of_caller and each.epoch is epoch for each in self._saved)

    def _leave_held_epoch(self, before_change: CheckChange) -> None:
        if not self._saved or self.is_fixed or not self._is_held(self._epoch):
            return
        before_change(self._has_caches)
        former, self._epoch.of_nested_calls = self._epoch.of_nested_calls, None
        if former is None or self._is_held(former.epoch):
            self._end_epoch()
        else:
            self.resume(former)

    def _objects_of_other_epochs(self) -> dict[int, object]:
        """Return the imported objects of the epochs that will be resumed, except for sentinels."""
        epochs = {each.epoch for each in self._saved if each.epoch and each.epoch is not self._epoch}
        values = [each for epoch in epochs for each in epoch.values.values() if each.is_imported]
        return {key: obj for each in values for key, obj in each.objects.items() if type(obj) is not object}

    def _agrees(self, variables: SentVariables) -> bool:
        """Return whether the epoch is a state of the program that has sent these variables."""
        stamps = self._epoch.stamps
        return (
            not self._epoch.is_outdated
            and all(stamps.get(name, stamp) == stamp for name, stamp in variables.stamps.items())
            and not self._has_state_of_script(variables)
            and self._has_same_sharing(variables.units)
        )

    def _has_state_of_script(self, variables: SentVariables) -> bool:
        """Return whether another version of the script has left state in a module, such as a flag."""
        checksums = self._epoch.checksums
        changed = (
            place in checksums and checksums[place] != contents.checksum_of([_get(place)])
            for place in variables.of_script
        )
        return not self.is_fixed and (any(changed) or self._lacks_changes_in_script(variables))

    def _lacks_changes_in_script(self, variables: SentVariables) -> bool:
        """Return whether calls have changed a function's modules, and another version's script."""
        changed_by = self._epoch.changed_by
        if self._epoch.latest is not None:
            self._note_changes(self._epoch.latest)
        is_outdated = any(changed_by.get(name, variables) is not variables for name in variables.in_script)
        return is_outdated and self._have_changed(variables.stamps)

    def _note_changes(self, variables: SentVariables) -> None:
        """Add a function to `_Epoch.changed_by`."""
        changed_by = self._epoch.changed_by
        if variables.in_script and self._have_changed(variables.stamps):
            names = [name for name in variables.script_checksums if changed_by.get(name) is not variables]
            for name, checksum in _checksums_in(variables.version, names).items():
                if checksum != variables.script_checksums[name]:
                    changed_by[name] = variables

    def _after_overlap(self, own: SentVariables, since: float) -> None:
        """Warn if a call, or one that has started beside it, may have missed a change in the script."""
        epoch = self._epoch
        if own.epoch is not epoch or epoch.latest is None or epoch.latest.latest_since <= since:
            return
        self._note_changes(own)
        for other in [each for each in epoch.functions if each is not own and each.latest_since > since]:
            names = sorted(own.script_checksums.keys() & other.script_checksums.keys())
            if not names or not self._have_changed(own.stamps.keys() & other.stamps.keys()):
                continue
            here, there = _checksums_in(own.version, names), _checksums_in(other.version, names)
            for name in names:
                before = own.script_checksums[name], other.script_checksums[name]
                if here[name] != there[name] and (here[name], there[name]) != before:
                    epoch.functions.clear()
                    program_warnings.warn(
                        f"calls that overlap in a process have changed the script's {name!r}, of which each "
                        "function and version has its own copy, and variables of a module, which they share: "
                        f"if these depend on each other, move {name!r} into the module"
                    )
                    return

    def _have_changed(self, names: Iterable[str]) -> bool:
        """Return whether calls have changed any of these variables in this epoch."""
        initial = self._epoch.initial
        for name in initial.keys() & names:
            if initial[name] is None or initial[name] != _checksum_at(name):
                initial[name] = None
                return True
        return False

    def _has_same_sharing(self, units: list[_Unit]) -> bool:
        """Return whether the variables that are set have objects in common exactly as these units say."""
        taken: dict[int, object] = {}
        for unit in units:
            known = self._known(unit)
            present = [*chain(*known)]
            objects = {key: obj for each in present for key, obj in each.objects.items()}
            if any(each.value is not of_value[0].value for of_value in known for each in of_value):
                return False
            if present and len(known) > 1:
                if all(each.is_imported for each in present):
                    if not _is_equal(originals := self._originals(unit), unpickling.load(unit.sent)):
                        return False
                    objects = self._search(originals)
                elif not all(known) or len(objects) > 1:
                    return False
            if not taken.keys().isdisjoint(objects):
                return False
            taken.update(objects)
        return True

    def _known(self, unit: _Unit) -> list[list[_Set]]:
        """For each value of a unit, return what the epoch has given to its variables."""
        return [[*filter(None, map(self._epoch.values.get, names))] for names in unit.names]

    def _end_epoch(self) -> None:
        """Give the variables their original objects, and remove what calls have added or cached."""
        caches = {*self._inner_caches}
        for owner, names in self._names.items():
            holder = _owner(owner)
            for name, value in [*vars(holder).items()]:
                if name not in names and _is_data(holder, name, value):
                    self._imported.setdefault(owner._replace(name=name), MISSING)
                caches.update(() if owner.owner else caches_of(value))
        for cached in caches:
            if is_own(cached.__module__):
                self._has_caches |= cached.cache_info().currsize > 0
                cached.cache_clear()
        for saved in self._saved:
            if saved.epoch is self._epoch:
                saved.objects = {place: _get(place) for place in self._imported}
                saved.unsent = self.unsent.contents()
        self.unsent.refill(self.unsent.imported)
        for place, value in reversed([*self._imported.items()]):
            self._replace(place, value)
            if place.name in UNIT or place.name.startswith("default "):  # each code has its own positions
                del self._imported[place]
        self._epoch = _Epoch()

    # --- setting ---

    def _add(self, unit: _Unit, variables: SentVariables, taken: Mapping[int, object]) -> None:
        epoch, every = self._epoch, [name for names in unit.names for name in names]
        if all(name in epoch.stamps for name in every):
            return
        first = Place.parse(every[0])
        if first.name == CODE:
            _define_if_missing(first, unpickling.load(unit.sent))
        for place in map(Place.parse, every):
            for owner in {place._replace(name=""), Place(place.module, "", "")} - self._names.keys():
                with suppress(AttributeError):  # the file lacks it, and the checksums report that
                    self._names[owner] = {*vars(_owner(owner))}
        if unit.sent[:1] in (marks.MEMBERS, marks.DEFINED, marks.NOT_SENT):
            self._check(first, unit.sent)
            if unit.sent[:1] != marks.MEMBERS and not marks.is_too_large(unit.sent):
                self._add_unsent(first)
        else:
            for names, each in zip(unit.names, self._values_of(unit, taken), strict=True):
                for name in filter(lambda name: name not in epoch.stamps, names):
                    self._replace(Place.parse(name), each.value)
                    epoch.values[name] = each
        epoch.stamps.update({name: variables.stamps[name] for name in every})

    def _add_unsent(self, place: Place) -> None:
        with suppress(AttributeError):  # the file lacks it
            if not is_code(value := _get(place)):
                self.unsent.add(value)
                self._search(value)

    def _search(self, imported: Any) -> dict[int, object]:
        """Note the caches in a value of an import, and return its mutable objects."""
        objects = objects_in(imported)
        self._inner_caches.update(each for each in objects if type(each) is CACHED)
        return {id(each): each for each in objects if marks.has_identity(each)}

    def _values_of(self, unit: _Unit, taken: Mapping[int, object]) -> list[_Set]:
        """Return the values for a unit's variables. They have none of the objects that are `taken`."""
        if all(known := self._known(unit)):
            return [each[0] for each in known]
        loaded, originals = unpickling.load(unit.sent), self._originals(unit)
        is_alone = len(originals) == 1
        if _is_equal(originals[0] if is_alone else originals, loaded):
            imported = [_Set(each, is_imported=True, objects=self._search(each)) for each in originals]
            # The program may have replaced an object by an equal one, in only one of its places.
            if all(taken.keys().isdisjoint(each.objects) for each in imported):
                return imported
        token = {id(marker := object()): marker}
        return [_Set(each, is_imported=False, objects=token) for each in ([loaded] if is_alone else loaded)]

    def _originals(self, unit: _Unit) -> list[Any]:
        """Return the values that the import has made, except where the epoch has given one."""
        places = [Place.parse(names[0]) for names in unit.names]
        return [
            known[0].value if known else self._imported.get(place, _get(place))
            for place, known in zip(places, self._known(unit), strict=True)
        ]

    def _replace(self, place: Place, value: Any) -> None:
        if place in self._kept:
            return
        present = _get(place)
        self._imported.setdefault(place, present)
        if value is not present:
            _put(place, value)

    # --- values that are not sent ---

    def _is_unchecked(self, place: Place, sent: bytes) -> bool:
        is_new = (place, sent) not in self._checked
        self._checked.add((place, sent))
        return is_new

    def _check(self, place: Place, sent: bytes) -> None:
        """Warn if a variable's value was not sent, and differs from that of the import."""
        if not place.name or sent[:1] == marks.DEFINED or not self._is_unchecked(place, sent):
            return
        text = sent[1:].decode()
        if sent[:1] == marks.MEMBERS:
            place = place._replace(name=place.name.removesuffix(marks.PARTS))
            if place not in self._imported_parts:  # calls may modify the object later
                self._imported_parts[place] = hash_of_parts(_get(place))
            if self._imported_parts[place] not in (text, ""):  # another type has its own warning
                self._warn(place, "cannot be pickled")
        elif not marks.is_too_large(sent):
            if type(_get(place)).__name__ != text:
                self._warn(place, "cannot be pickled")
        elif _hash(_get(place)) != text.partition(" ")[2]:
            self._warn(place, "is too large to be sent")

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


def set_in_new_process(values: Mapping[str, Any]) -> None:
    """Import the program's modules, and give them the result of `Version.values_of_modules`."""
    places = [*map(Place.parse, values)]
    for place in places:
        importlib.import_module(place.module)
    for place, value in zip(places, values.values(), strict=True):
        _put(place, value)


def _is_data(holder: Any, name: str, value: Any) -> bool:
    """Return whether an attribute may be a call's state, and not the work of an import or a framework."""
    if is_special(name) or is_code(value) or hasattr(type(value), "__get__"):
        return False
    return not isinstance(holder, type) or is_setting(holder, name, value)


def _checksum_at(name: str) -> bytes:
    """Return the checksum of a module's variable; for a class or function, that of its attributes' names."""
    place = Place.parse(name)
    with suppress(AttributeError):  # the file lacks it
        if place.name:  # no flag is in a large array
            return contents.checksum_of([_get(place)], max_buffer_bytes=LARGE_BYTES)
        holder = _owner(place)
        return repr([key for key, value in [*vars(holder).items()] if _is_data(holder, key, value)]).encode()
    return b""


def _checksums_in(version: unpickling.Version, names: list[str]) -> dict[str, bytes]:
    """Return the checksums of some of the script's variables, with what their classes or functions hold."""
    found = {**version.named}
    for namespace in {id(each): each for each in version.namespaces.values() if is_script(each)}.values():
        found.update(namespace)
    return {name: contents.checksum_of([_state_of(found.get(name))]) for name in names}


def _state_of(value: Any) -> Any:
    if issubclass(type(value), type):
        return {name: member for name, member in members_of(value).items() if _is_data(value, name, member)}
    return parts_of(value) if type(value) is FunctionType else value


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
