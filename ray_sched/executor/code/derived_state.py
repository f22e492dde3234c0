"""Handles what calls have computed from a variable, when the program changes that variable.

A variable that only the program changes is a *setting*. A `functools` cache is cleared before a call whose
settings differ from those with which it was filled. A variable that calls change too, such as a counter,
clears nothing: a decorator that counts calls would otherwise have a model loaded again for each one.

Nothing else is reset. Where a call can then differ from a serial run, the program gets one warning.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

from ray_sched.code.bindings import Binding, VariableKey, parts_of
from ray_sched.code.byte_code import codes_in, uses_of
from ray_sched.code.captured import SMALL_BYTES, Captured, code_in_descriptor
from ray_sched.code.namespaces import LoadedPart, clock
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.executor.code.mirrored_variables import Layer, MirroredVariable, Slot

MAX_SEARCHES: Final = 100


@dataclass(eq=False)
class Reach:
    """What one function can use."""

    roots: tuple[Any, ...] = ()
    """The function, and the code in its arguments."""
    by_key: dict[VariableKey, MirroredVariable] = field(default_factory=dict)
    definitions: list[LoadedPart] = field(default_factory=list)

    @property
    def variables(self) -> Collection[MirroredVariable]:
        return self.by_key.values()

    def search(self, *roots: Any) -> Captured:
        """Return what some of its code refers to. A model that a call has loaded is not searched."""
        opaque = [
            value
            for each in self.variables
            if (slot := each.active) is not None
            and (
                (value := each.binding.get()) is not slot.initial
                or (slot.loaded and not slot.loaded.has_code)
            )
        ]
        return Captured(*roots, follows_words=False, opaque=opaque)

    def shape(self) -> Hashable:
        """Return a value that is equal for functions that reach the same code."""
        loaded = [each.active.loaded for each in self.variables if each.active is not None]
        return (
            frozenset(each.number for each in self.variables),
            frozenset(each.number for each in loaded if each is not None and each.has_code),
            frozenset((each.number, each.code) for each in self.definitions),
        )


class DerivedState:
    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._filled_with = WeakKeyDictionary[Any, tuple[Layer, dict[int, str]]]()
        """For each cache: the layer that has used it last, and the digests of what it has read there."""
        self._inputs = BoundedDict[Hashable, WeakKeyDictionary[Any, set[int]]](MAX_SEARCHES)
        """By a function's shape: for each cache, the numbers of the variables and classes that it reads."""
        self._warned = WeakSet[MirroredVariable]()
        self._compared = BoundedDict[tuple[int, int], None](MAX_SEARCHES**2)
        """The numbers of the variables that were found not to depend on a setting."""

    def on_replaced(self, variable: MirroredVariable, old: Slot, new: Slot) -> None:
        """Call this before a variable gets another value in the same layer."""
        if not old.stamp or (old.loaded is not None and not old.loaded.is_valid) or old.digest == new.digest:
            return
        if variable.is_setting and variable.has_changed(old):
            variable.is_setting = False
            if not new.layer.is_from_executor:
                self._warn(
                    f"both the program and its calls change {variable}, so the program's value has replaced "
                    "what calls had stored there, and clears no cache that reads it: use separate variables"
                )
        elif variable.is_setting and not new.layer.is_from_executor:
            variable.replaced_at = next(clock)

    def clear_caches(self, reach: Reach, layer: Layer, check: Callable[[bool], None]) -> None:
        """Clear a function's outdated caches, once it has its variables. For `check` see `CheckChange`."""
        if (shape := reach.shape()) not in self._inputs:
            self._inputs[shape] = _inputs_of_caches(reach)
        variables = {each.number: each for each in reach.variables}
        digests = {number: each.active.digest for number, each in variables.items() if each.active}
        digests |= {each.number: each.code for each in reach.definitions}
        for cache, numbers in [*self._inputs[shape].items()]:
            present = {number: digests.get(number, "") for number in numbers}
            earlier_layer, earlier = self._filled_with.get(cache, (layer, present))
            changed = [
                number for number in numbers if earlier.get(number, present[number]) != present[number]
            ]
            if earlier_layer == layer:
                is_outdated = any(
                    number not in variables or variables[number].is_setting for number in changed
                )
            else:  # the cache may say that a variable of the other layer is filled
                read = [variables[number] for number in numbers if number in variables]
                is_outdated = bool(changed) or any(each.was_changed_by_calls() for each in read)
            if is_outdated and cache.cache_info().currsize:
                check(earlier_layer.depth == 0 < layer.depth)
                cache.cache_clear()
            self._filled_with[cache] = layer, present

    def warn_of_outdated(self, reach: Reach) -> None:
        """Warn if calls have stored something in a variable whose code reads a setting that has changed."""
        settings = [each for each in reach.variables if each.replaced_at and each.is_setting]
        latest = max((each.replaced_at for each in settings), default=0)
        for variable in reach.variables:
            slot = variable.active
            if slot is None or slot.unchanged_at > latest or variable.is_kept or variable in self._warned:
                continue
            newer = [
                each
                for each in settings
                if each.replaced_at > slot.unchanged_at
                and each is not variable
                and (variable.number, each.number) not in self._compared
            ]
            is_large = slot.loaded is not None and slot.loaded.size_bytes > SMALL_BYTES
            if not newer or (is_large and variable.binding.get() is slot.initial):
                continue  # a memo starts small, and comparing a large table at each change would be slow
            if variable.has_changed(slot):
                self._warn_if_derived(reach, variable, newer)
            else:
                slot.unchanged_at = next(clock)

    def _warn_if_derived(
        self, reach: Reach, variable: MirroredVariable, settings: list[MirroredVariable]
    ) -> None:
        users = [each for each in reach.search(*reach.roots).functions if _names(each, variable.binding)]
        read = _keys_in(reach.search(*users))
        for setting in settings:
            self._compared[variable.number, setting.number] = None
            if setting.key in read and variable not in self._warned:
                self._warned.add(variable)
                self._warn(
                    f"calls have stored something in {variable}, and the program has changed {setting} "
                    "since. The stored value stays: if it depends on that, compute it in a function with "
                    "functools.cache, which is cleared by such a change"
                )


def _inputs_of_caches(reach: Reach) -> WeakKeyDictionary[Any, set[int]]:
    inputs, everything = WeakKeyDictionary[Any, set[int]](), reach.search(*reach.roots)
    for cache in everything.caches:
        # The arguments, such as `self`, may lead to any class. So their attributes count by name.
        members: dict[VariableKey, Any] = {}
        while True:
            captured = reach.search(cache, *members.values())
            names = {name for each in captured.functions for name in _read_from_arguments(each)}
            found = _members_named(names, everything.classes)
            if found.keys() <= members.keys():
                break
            members |= found
        keys = _keys_in(captured).union(members)
        inputs[cache] = {each.number for each in reach.variables if each.key in keys}
        inputs[cache].update(each.number for each in reach.definitions if captured.has(each.obj))
    return inputs


def _read_from_arguments(function: FunctionType) -> set[str]:
    """Return the attributes that a function reads from its positional parameters."""
    code, paths = function.__code__, uses_of(function.__code__).local_paths
    return {
        name for each in code.co_varnames[: code.co_argcount] for path in paths.get(each, ()) for name in path
    }


def _members_named(names: set[str], classes: list[type]) -> dict[VariableKey, Any]:
    """Return the attributes with these names. A descriptor stands for its functions."""
    members = {(id(cls), name): vars(cls)[name] for cls in classes for name in names & vars(cls).keys()}
    return {key: tuple(code_in_descriptor(member)) or member for key, member in members.items()}


def _keys_in(captured: Captured) -> set[VariableKey]:
    parts = {Binding.of(function, name).key for function in captured.functions for name in parts_of(function)}
    return {*captured.assigned, *parts, *[captured.binding_at(place).key for place in captured.variables]}


def _names(function: FunctionType, binding: Binding) -> bool:
    """Return whether a function's own code names a variable."""
    if binding.holder is function or any(cell is binding.holder for cell in function.__closure__ or ()):
        return True
    return any(binding.name in code.co_names for code in codes_in(function.__code__))
