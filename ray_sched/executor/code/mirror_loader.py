"""Loads one function's message into a process, and assigns the variables that differ: see `mirror.py`."""

from __future__ import annotations

import sys
from collections.abc import Hashable
from contextlib import suppress
from types import CodeType, FunctionType
from typing import TYPE_CHECKING

from ray_sched.code import identities
from ray_sched.code.bindings import DEFAULT, MISSING, OF_SCRIPT, UNIT, Place, VariableKey
from ray_sched.code.namespaces import (
    NOT_SENT,
    ORIGINAL,
    RENEWED,
    LoadedPart,
    Loader,
    SentBinding,
    reached_from,
    use_imported,
)
from ray_sched.executor.code.import_checks import owner_at
from ray_sched.executor.code.mirrored_variables import (
    Layer,
    MirroredVariable,
    Slot,
    VariableHolder,
    add_attributes_of_calls,
    checksum,
    is_same,
)
from ray_sched.serialization import unpickling

if TYPE_CHECKING:
    from ray_sched.executor.code.mirror import CheckChange, FunctionVariables, Mirror


class MirrorLoader(Loader):
    """Assigns the variables of one function, in one layer."""

    def __init__(self, mirror: Mirror, function: FunctionVariables, layer: Layer, check: CheckChange) -> None:
        super().__init__(function.sent, function.namespace)
        self.function = function
        self.layer = layer
        self.variables: dict[VariableKey, MirroredVariable] = {}
        self.is_resumed = False
        """Whether the call has begun, so that what it has changed must stay."""
        self.has_replaced = False
        """Whether an object was replaced that earlier calls have used."""
        self.values.update(function.with_function)
        self._mirror = mirror
        self.check = check
        self._switched: list[tuple[MirroredVariable, Slot]] = []
        """The slots that were active before."""
        self._new: list[Slot] = []

    def run(self) -> None:
        for key, sent in self.sent.values.items():
            loaded = self.find_value(key) if sent.is_renewed and not self.is_resumed else None
            if loaded is not None and loaded.checksum and loaded.checksum != checksum(loaded.obj):
                loaded.is_discarded = True
        for place, entries in self.sent.entries.items():
            if place.owner:
                with suppress(AttributeError):  # the file lacks it, and the checksums report that
                    self._assign_unlisted(self._mirror.holder_in_module(owner_at(place)), place, entries)
        try:
            self.load_variables()
        finally:
            for slot in self._new:  # only now are the objects complete
                if slot.loaded is not None and slot.loaded.has_state:
                    slot.checksum = slot.loaded.checksum = slot.loaded.checksum or checksum(slot.initial)

    def assign_from_function(self, version: unpickling.Version) -> None:
        """Assign the variables that a release up to 0.8.0 has put into the function's pickle."""
        for key, name in self.sent.with_function.items():
            self.values[key] = self.function.with_function[key] = LoadedPart(version.module_values[name])
        for entries in self.sent.entries.values() if self.sent.with_function else ():
            for entry in [each for each in entries if each.key in self.sent.with_function]:
                self.assign(entry)

    def undo(self) -> None:
        for variable, slot in self._switched:
            variable.activate(slot)

    def before_change(self) -> None:
        if not self.has_replaced:
            self.check(False)
            self.has_replaced = True
        self._mirror.changes += 1

    # --- values ---

    def _table_key(self, key: str) -> Hashable:
        return self.layer if self.sent.values[key].has_state else None, key

    def find_value(self, key: str) -> LoadedPart | None:
        in_table = self._table_key(key)
        loaded = self._mirror.values.get(in_table) or self.namespace.values.get(in_table)
        return loaded if loaded is not None and loaded.is_valid else None

    def add_value(self, key: str, loaded: LoadedPart) -> None:
        sent, imported = self.sent.values[key], self._mirror.imported
        loaded.key = self._table_key(key)
        self._mirror.values.pop(loaded.key, None)
        self.namespace.values[loaded.key] = loaded
        if (home := Place.parse(sent.home)).module in sys.modules:
            with suppress(AttributeError):
                if use_imported(loaded, self._mirror.variable_in_module(home).original, imported):
                    imported.update(dict.fromkeys(map(id, loaded.objects), loaded))

    # --- variables ---

    def assign_all(self, holder: LoadedPart, entries: list[SentBinding]) -> None:
        holder.variables = holder.variables or VariableHolder(holder.obj)
        self._assign_unlisted(holder.variables, Place(OF_SCRIPT, "", ""), entries)
        super().assign_all(holder, entries)

    def _assign_unlisted(self, holder: VariableHolder, place: Place, entries: list[SentBinding]) -> None:
        """Handle the attributes of a class or function that the program does not have."""
        if holder.layer not in (None, self.layer):
            add_attributes_of_calls(holder, place)
        holder.layer = self.layer
        for name in holder.variables.keys() - {entry.place.name for entry in entries}:
            if variable := holder.variables.get(name):
                self._assign(variable, SentBinding(variable.place, ORIGINAL))

    def assign(self, entry: SentBinding) -> None:
        place = entry.place
        if place.module.startswith(OF_SCRIPT):
            if (variable := self._script_variable(entry)) is not None:
                self._assign(variable, entry)
            return
        if place.name == "__code__":
            _define_if_missing(place, self.value(entry.key).obj)
        try:
            variable = self._mirror.variable_in_module(place)
        except AttributeError:  # the file lacks its class or function
            if entry.key:
                raise
            return
        self._assign(variable, entry)
        if entry.stamp[:1] == NOT_SENT:
            self._mirror.checks.check_unsent(variable, entry.stamp, self.sent)

    def _script_variable(self, entry: SentBinding) -> MirroredVariable | None:
        if (binding := self.script_binding(entry)) is None:
            return None
        identity = entry.place.module.removeprefix(OF_SCRIPT)
        if identity == identities.SCRIPT and binding.name in self._mirror.of_initializer:
            binding.holder.setdefault(binding.name, self._mirror.of_initializer[binding.name])
            return None
        loaded = self.holders[identity]
        loaded.variables = holder = loaded.variables or VariableHolder(binding.holder)
        if binding.name not in holder.variables:
            holder.variables[binding.name] = MirroredVariable(binding, entry.place, MISSING)
        return holder.variables[binding.name]  # type: ignore[no-any-return]

    def _assign(self, variable: MirroredVariable, entry: SentBinding) -> None:
        self.variables[variable.key] = variable
        if variable.is_kept or (self._mirror.is_fixed and variable.active is not None):
            return
        loaded = self.value(entry.key) if entry.key else None
        slot = earlier = variable.slots.get(self.layer)
        if slot is None or not self._is_current(variable, slot, entry, loaded):
            slot = self._new_slot(variable, entry, loaded)
        if slot is variable.active:
            return
        if variable.would_change(slot):
            self.before_change()
            if variable.binding.name in UNIT:  # each code has its own default values
                _forget_defaults(self._mirror.holder_in_module(variable.binding.holder))
        if earlier is not None and earlier is not slot:
            self._mirror.derived.on_replaced(variable, earlier, slot)
        if variable.active is not None and not self.has_replaced:
            self._switched.append((variable, variable.active))
        variable.activate(slot)
        if slot is not earlier:
            slot.initial = variable.binding.get()  # a class or a function may convert what it gets
        self._mirror.changes += 1

    def _is_current(
        self, variable: MirroredVariable, slot: Slot, entry: SentBinding, loaded: LoadedPart | None
    ) -> bool:
        if slot.stamp != entry.stamp or not _is_same_value(slot.loaded, loaded):
            return False
        return entry.stamp[:1] != RENEWED or self.is_resumed or is_same(variable.value_in(slot), slot.initial)

    def _new_slot(self, variable: MirroredVariable, entry: SentBinding, loaded: LoadedPart | None) -> Slot:
        value = variable.original if loaded is None else loaded.obj
        self._new.append(
            slot := Slot(self.layer, entry.stamp, value, value, loaded, entry.key.partition("-")[0])
        )
        if entry.stamp[:1] == NOT_SENT:
            slot.checksum = self._mirror.checks.first_checksum(variable)
        if loaded is not None and not variable.place.module.startswith(OF_SCRIPT):
            shared = [each for each in reached_from([loaded]) if each.namespace is None]
            self._mirror.values.update({each.key: each for each in shared})
        return slot


def _is_same_value(present: LoadedPart | None, new: LoadedPart | None) -> bool:
    """Compare two values with the same key. Each namespace has its own definitions and mutable objects."""
    if present is None or new is None or present is new:
        return True
    return not new.has_state and present.namespace is new.namespace and present.is_valid


def _forget_defaults(holder: VariableHolder) -> None:
    for name in [name for name in holder.variables if name.startswith(f"{DEFAULT} ")]:
        del holder.variables[name]


def _define_if_missing(place: Place, code: CodeType) -> None:
    """Create a function that the program has, and the source file lacks."""
    outer, _, name = place.owner.rpartition(".")
    parent = owner_at(place._replace(owner=outer))
    if name not in getattr(parent, "__dict__", (name,)) and name == code.co_name:
        function = FunctionType(code, vars(owner_at(place._replace(owner=""))))
        function.__qualname__ = place.owner
        setattr(parent, name, function)
