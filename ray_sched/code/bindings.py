"""A *binding* is a place that has a value: a global variable, an attribute, a default value, or a cell."""

from __future__ import annotations

import sys
from types import CellType, FunctionType
from typing import Any, Final, NamedTuple

from ray_sched.serialization.pickling import find_in, is_generic

MISSING: Final = object()
UNIT: Final = ("__code__", "__defaults__", "__kwdefaults__")
"""The attributes of a function that only fit each other, and are therefore sent together."""
CELL: Final = "cell"
DEFAULT: Final = "default"
OF_SCRIPT: Final = "#"
"""Precedes an identity (see `identities.py`) that takes the place of a module's name."""

VariableKey = tuple[int, str]
"""The id of a binding's holder, and its name."""


class Place(NamedTuple):
    """How a message names a binding."""

    module: str
    owner: str
    """The path of a class or function in the module; "" for a variable of the module itself."""
    name: str
    """An attribute, or a part of a function: see `parts_of`."""

    def __str__(self) -> str:
        return f"{self.module}:{self.owner}/{self.name}" if self.owner else f"{self.module}:{self.name}"

    @classmethod
    def parse(cls, text: str) -> Place:
        module, _, rest = text.partition(":")
        owner, _, name = rest.rpartition("/")
        return cls(module, owner, name)


class Binding(NamedTuple):
    holder: Any
    """A dictionary of global variables, a class, a function, a cell, or a member of an enum."""
    name: str

    @classmethod
    def of(cls, owner: Any, name: str) -> Binding:
        """Return the binding for a name of a `Place`. Functions that share a cell get the same binding."""
        if name.startswith(f"{CELL} "):
            return cls(owner.__closure__[owner.__code__.co_freevars.index(name.partition(" ")[2])], CELL)
        return cls(owner, name)

    @property
    def key(self) -> VariableKey:
        return id(self.holder), self.name

    def get(self) -> Any:
        """Return the value, or `MISSING`."""
        holder, name = self
        if type(holder) is dict:
            return holder.get(name, MISSING)
        if type(holder) is CellType:
            return content_of(holder)
        if name in UNIT:
            return getattr(holder, name)
        return (parts_of(holder) if name.startswith(f"{DEFAULT} ") else vars(holder)).get(name, MISSING)

    def set(self, value: Any) -> None:
        """Assign a value. `MISSING` deletes the present one, which must exist."""
        holder, name = self
        if type(holder) is dict:
            if value is MISSING:
                del holder[name]
            else:
                holder[name] = value
        elif name.startswith(f"{DEFAULT} "):
            _set_default(holder, name.partition(" ")[2], value)
        elif name == "registry" and is_generic(holder):
            for cls, implementation in value.items():  # the attribute is only a view
                holder.register(cls, implementation)
        elif value is MISSING:
            delattr(holder, "cell_contents" if type(holder) is CellType else name)
        else:
            setattr(holder, "cell_contents" if type(holder) is CellType else name, value)


def look_up(place: Place) -> Any:
    """Return the value of a binding without importing its module; `MISSING` if it cannot be found."""
    module = sys.modules.get(place.module)
    try:
        return Binding.of(find_in(module, place.owner) if place.owner else vars(module), place.name).get()
    except (AttributeError, TypeError, ValueError):
        return MISSING


def _set_default(function: FunctionType, name: str, value: Any) -> None:
    if name.isdigit():
        before, position = function.__defaults__ or (), int(name)
        new = () if value is MISSING else (value,)
        function.__defaults__ = (*before[:position], *new, *before[position + 1 :])
    else:
        defaults = {**(function.__kwdefaults__ or {}), name: value}
        function.__kwdefaults__ = {key: each for key, each in defaults.items() if each is not MISSING}


def parts_of(function: FunctionType) -> dict[str, Any]:
    """Return a function's attributes, default values, and the variables of enclosing functions."""
    cells = zip(function.__code__.co_freevars, map(content_of, function.__closure__ or ()), strict=True)
    defaults = [*enumerate(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).items()]
    return {
        **vars(function),
        **{f"{DEFAULT} {name}": value for name, value in defaults},
        **{f"{CELL} {name}": value for name, value in cells if value is not MISSING},
    }


def content_of(cell: CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # the variable has no value yet
        return MISSING
