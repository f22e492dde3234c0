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
from dataclasses import dataclass, field
from enum import Enum, auto
from operator import attrgetter
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from ray_sched.code.bindings import DEFAULT, OF_SCRIPT, Binding, Place
from ray_sched.code.namespaces import (
    LoadedPart,
    Namespace,
    SentVariables,
    clock,
)
from ray_sched.executor.code.derived_state import DerivedState, Reach
from ray_sched.executor.code.import_checks import ImportChecks, owner_at
from ray_sched.executor.code.mirror_loader import MirrorLoader
from ray_sched.executor.code.mirrored_variables import (
    Layer,
    MirroredVariable,
    Slot,
    VariableHolder,
    checksum,
    have_changed,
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
        return not have_changed([each.variables for each in holders if each and each.variables])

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
        return have_changed([*self._holders.values()]) and have_changed(of_scripts)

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


def set_in_new_process(values: Mapping[str, Any]) -> None:
    """Import the program's modules, and give them the result of `Mirror.module_values`."""
    places = [*map(Place.parse, values)]
    modules = [importlib.import_module(place.module) for place in places]
    for place, module, value in zip(places, modules, values.values(), strict=True):
        Binding.of(attrgetter(place.owner)(module) if place.owner else vars(module), place.name).set(value)
