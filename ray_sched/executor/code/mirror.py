"""A process mirrors its program: what the program changes arrives, and what a call has loaded stays.

A function's message has a stamp for each variable that it reaches (`code/variables.py`). The process assigns
a variable if its stamp differs from the one that it has got last, and touches nothing else. Calls may run in
any order, so that may be an earlier value. `derived_state.py` handles what calls have computed from it.

A nested call must not change its caller's variables. So each depth of nesting is a *layer* with its own
values, and a variable has one *slot* for each. Functions, classes and caches are the same in all layers.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from operator import attrgetter
from types import CodeType, FunctionType
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from ray_sched.code import identities
from ray_sched.code.bindings import DEFAULT, MISSING, OF_SCRIPT, UNIT, Binding, Place, VariableKey
from ray_sched.code.captured import is_data
from ray_sched.code.namespaces import (
    NOT_SENT,
    ORIGINAL,
    RENEWED,
    LoadedPart,
    Loader,
    Namespace,
    SentBinding,
    SentVariables,
    clock,
    reached_from,
    use_imported,
)
from ray_sched.executor.code.derived_state import DerivedState, Reach
from ray_sched.executor.code.import_checks import ImportChecks, owner_at
from ray_sched.executor.code.mirrored_variables import (
    Layer,
    MirroredVariable,
    Slot,
    VariableHolder,
    checksum,
    is_same,
)
from ray_sched.runtime import program_warnings
from ray_sched.serialization import unpickling


class Obstacle(Enum):
    """What keeps a call from running in this process."""

    FUNCTIONS = auto()
    TASKS = auto()


class CannotShareError(BaseException):
    """A call cannot start in this process now, because the process has calls that it would disturb.

    This is a BaseException, so that `except Exception` in imported or unpickled code does not catch it.
    """

    def __init__(self, obstacle: Obstacle) -> None:
        super().__init__("the variables in this value differ from those of other calls in the process")
        self.obstacle = obstacle


CheckChange = Callable[[bool], None]
"""Raises if the variables must not change now, because other calls are using them. The argument says whether
a nested call would clear a cache of the program's own calls. Such a call may be sent to another process."""


@dataclass(eq=False)
class FunctionVariables:
    """The variables of one loaded function."""

    mirror: Mirror
    sent: SentVariables
    namespace: Namespace
    reach: Reach = field(default_factory=Reach)
    applied: tuple[int, int] = (-1, -1)
    """The mirror's `changes` after the latest `apply`, and the depth of that call."""
    with_function: dict[str, LoadedPart] = field(default_factory=dict)
    """The values of `SentVariables.with_function`."""
    root: LoadedPart = field(default_factory=LoadedPart)
    """The function itself."""

    @property
    def has_defaults(self) -> bool:
        """Whether the function, or its copy for each call, may have the mutable object of a variable."""
        return bool(self.root.values) or any(
            each.binding.name.startswith(f"{DEFAULT} ") and each.active and each.active.checksum
            for each in self.reach.variables
        )

    def can_run_alone(self) -> bool:
        """Return whether a namespace of its own gives the same results, so that its calls can overlap."""
        if not self.sent.only_reads or not self.namespace.name:
            return False
        holders = [self.namespace.holders.get(identity) for identity in self.sent.definitions]
        return not _have_changed([each.variables for each in holders if each and each.variables])

    def has_changed(self, binding: Binding) -> bool:
        """Return whether calls have changed one of the function's variables."""
        variable = self.reach.by_key.get(binding.key)
        return variable is not None and variable.active is not None and variable.has_changed(variable.active)

    def slot_of(self, binding: Binding) -> Slot | None:
        """Return the active slot of a variable; None if the function does not reach it."""
        variable = self.reach.by_key.get(binding.key)
        return None if variable is None else variable.active


class SavedVariables(NamedTuple):
    """The variables of a function when it began to wait."""

    function: FunctionVariables
    depth: int
    slots: list[tuple[MirroredVariable, Slot]]


class Mirror:
    """The variables of one program. Use it only while `sys.modules` has that program's modules."""

    def __init__(self) -> None:
        self.is_fixed = False
        """Whether no variable is ever replaced, because a `setup` may have assigned it."""
        self.changes = 0
        """Grows whenever a variable gets another slot."""
        self.values = WeakValueDictionary[Hashable, LoadedPart]()
        """The values that modules have, and that all namespaces therefore share."""
        self.imported = WeakValueDictionary[int, LoadedPart]()
        """By id: the objects from imports that have taken the place of sent ones."""
        self.warnings: list[str] = []
        """The warnings that wait for a call, through which they reach the program."""
        self.checks = ImportChecks(self.warnings.append)
        self.derived = DerivedState(self.warnings.append)
        self.of_initializer: dict[str, Any] = {}
        """The script's global variables that the initializer has given a value for good."""
        self._holders: dict[int, VariableHolder] = {}
        """Those in modules, by id. A script's holders belong to their `LoadedPart`."""
        self._namespaces = WeakValueDictionary[Hashable, Namespace]()
        self._latest: Namespace | None = None

    def variables_for(self, sent: SentVariables, *, is_alone: bool) -> FunctionVariables:
        """Return a new function's variables, in its program's namespace or in one of its own."""
        if is_alone:
            namespace = self._namespaces[next(clock)] = Namespace()
        else:
            namespace = self._latest = self._namespaces.setdefault(sent.run, Namespace(sent.run))
        return FunctionVariables(self, sent, namespace)

    def load(
        self, sent: SentVariables, body: bytes, version: unpickling.Version, depth: int, check: CheckChange
    ) -> Any:
        """Assign a new function's variables, and return the function. Raises as `apply` does."""
        function = self.variables_for(sent, is_alone=sent.is_alone)
        try:
            update = self.apply(function, depth, check)
        except CannotShareError:
            if not function.can_run_alone():
                raise
            update = self.apply(function := self.variables_for(sent, is_alone=True), depth, check)
        function.root = root = update.load_function(body, version)
        update.assign_from_function(version)
        function.reach.roots = getattr(root.obj, "function", root.obj), *version.definitions
        version.variables = function
        self.complete(update)
        return root.obj

    def is_applied(self, function: FunctionVariables, depth: int) -> bool:
        """Return whether a function can run without `apply`. Each of its calls runs this."""
        if self.warnings:
            self.send_warnings()
        return function.applied == (self.changes, depth) and not function.sent.renews

    def apply(
        self, function: FunctionVariables, depth: int, check: CheckChange, *, is_resumed: bool = False
    ) -> MirrorLoader:
        """Assign a function's variables. Raises what `check`, importing and unpickling raise.

        Call `complete` afterwards, once the function itself is loaded.
        """
        update = MirrorLoader(self, function, Layer(depth, function.sent.is_from_executor), check)
        update.is_resumed = is_resumed
        try:
            self._import_modules(function.sent)
            update.run()
        except BaseException:
            update.undo()
            raise
        finally:  # after an error, the function may still run from a copy, with the imported classes
            self.checks.verify_definitions(function.sent)
            self.send_warnings()
        return update

    def complete(self, update: MirrorLoader) -> None:
        """Handle what calls have computed from the variables. Raises what the update's `check` raises."""
        function = update.function
        function.reach.by_key = update.variables
        function.reach.definitions = [*update.holders.values()]
        if function.sent.has_caches and not self.is_fixed:
            self.derived.clear_caches(function.reach, update.layer, update.check)
        self.derived.warn_of_outdated(function.reach)
        function.applied = self.changes, update.layer.depth
        self.send_warnings()

    def send_warnings(self) -> None:
        while self.warnings and program_warnings.can_reach_program():
            program_warnings.warn(self.warnings.pop(0))

    def _import_modules(self, sent: SentVariables) -> None:
        """Import a function's modules. The program's values include the effects of these imports."""
        names = {place.module for place in sent.entries if not place.module.startswith(OF_SCRIPT)}
        if not (modules := sorted(names.difference(sys.modules))):
            return
        before = [(each, checksum(each.binding.get())) for each in self._of_modules() if not self.is_fixed]
        for module in modules:
            owner_at(Place(module, "", ""))
        for variable, earlier in before:
            if variable.active is not None and checksum(variable.binding.get()) != earlier:
                variable.active.stamp = b""
                self.changes += 1
                if variable.active.loaded and variable.active.checksum:
                    variable.active.loaded.is_discarded = True

    # --- variables ---

    def holder_in_module(self, obj: Any) -> VariableHolder:
        return self._holders.get(id(obj)) or self._holders.setdefault(id(obj), VariableHolder(obj))

    def variable_in_module(self, place: Place) -> MirroredVariable:
        """Raises AttributeError if the module lacks the variable's class or function."""
        owner = owner_at(place)
        binding = Binding.of(owner if place.owner else vars(owner), place.name)
        variables = self.holder_in_module(binding.holder).variables
        if binding.name not in variables:
            variables[binding.name] = MirroredVariable(binding, place, binding.get())
        return variables[binding.name]

    def _of_modules(self) -> Iterator[MirroredVariable]:
        return (each for holder in [*self._holders.values()] for each in holder.variables.values())

    def keep(self, of_script: Mapping[str, Any], of_modules: Mapping[Place, Any]) -> None:
        """Give global variables these values for good."""
        self.of_initializer.update(of_script)
        for place, value in of_modules.items():
            if place.module in sys.modules and not (variable := self.variable_in_module(place)).is_kept:
                variable.binding.set(value)
                variable.is_kept = True

    def module_values(self) -> dict[str, Any]:
        """Return the variables of modules whose sent values differ from those of the import."""
        return {
            str(each.place): each.active.initial
            for each in self._of_modules()
            if each.active is not None and not is_same(each.active.initial, each.original)
        }

    def would_split_state(self, sent: SentVariables) -> bool:
        """Return whether a function starts a namespace, and calls have changed both modules and another one.

        A flag in a module may say that the other namespace's table is loaded, so this one needs new modules.
        """
        if self.is_fixed or (not sent.is_alone and sent.run in self._namespaces) or not sent.has_script:
            return False
        loaded = [each for namespace in [*self._namespaces.values()] for each in namespace.holders.values()]
        of_scripts = [each.variables for each in loaded if each.variables is not None]
        return _have_changed([*self._holders.values()]) and _have_changed(of_scripts)

    # --- while a function waits ---

    def save(self, function: FunctionVariables, depth: int) -> SavedVariables:
        slots = [(each, each.active) for each in function.reach.variables if each.active is not None]
        return SavedVariables(function, depth, slots)

    def has(self, saved: SavedVariables) -> bool:
        """Return whether running calls would not notice `resume`."""
        is_unchanged = saved.function.applied == (self.changes, saved.depth)
        return is_unchanged or not any(variable.would_change(slot) for variable, slot in saved.slots)

    def resume(self, saved: SavedVariables) -> None:
        """Give a function's variables the objects that they had at `save`."""
        if saved.function.applied != (self.changes, saved.depth):
            self.changes += 1
            for variable, slot in saved.slots:
                variable.activate(slot)
            self.complete(self.apply(saved.function, saved.depth, lambda is_costly: None, is_resumed=True))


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
            _add_attributes_of_calls(holder, place)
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


def _add_attributes_of_calls(holder: VariableHolder, place: Place) -> None:
    """Give a slot to each attribute that calls have added, so that other layers do not see it."""
    for name in [*getattr(holder.obj, "__dict__", ())]:
        if name not in holder.variables and holder.layer is not None and is_data(holder.obj, name):
            variable = MirroredVariable(Binding(holder.obj, name), place._replace(name=name), MISSING)
            variable.active = variable.slots[holder.layer] = Slot(holder.layer, ORIGINAL, MISSING, MISSING)
            holder.variables[name] = variable


def _have_changed(holders: list[VariableHolder]) -> bool:
    for holder in holders:
        _add_attributes_of_calls(holder, Place(OF_SCRIPT, "", ""))
    return any(each.was_changed_by_calls() for holder in holders for each in holder.variables.values())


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


def set_in_new_process(values: Mapping[str, Any]) -> None:
    """Import the program's modules, and give them the result of `Mirror.module_values`."""
    places = [*map(Place.parse, values)]
    modules = [importlib.import_module(place.module) for place in places]
    for place, module, value in zip(places, modules, values.values(), strict=True):
        Binding.of(attrgetter(place.owner)(module) if place.owner else vars(module), place.name).set(value)
