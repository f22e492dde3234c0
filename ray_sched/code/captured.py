"""What a function refers to: whether that has changed, and which variables of modules it uses.

Executors import the program's own modules from their source files. So variables that the program has set
since, as in `settings.debug = True`, travel with the function.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Callable, Iterator
from functools import partial
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from ray_sched.serialization import own_modules
from ray_sched.serialization.own_modules import is_own

_CONSTANTS: Final = (int, float, complex, str, bytes, type(None))
_MISSING: Final = object()
_IMPORT: Final = dis.opmap["IMPORT_NAME"]


class HasFunction:
    """A base class for objects that stand for a Python function."""

    function: Any
    name: Any
    has_options: Any


class Captured:
    """The global names and the variables that a function uses, itself and through other functions."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._used: list[tuple[Callable[[], Any], Any]] = []
        """How to look a value up, and the value."""
        self.variables: dict[tuple[str, str], Any] = {}
        """By module and name: the values in the program's own modules, except for what these define."""
        self.imports: set[str] = set()
        """What the functions import when they run, among other names."""
        self.is_constant = True
        """Whether only another value for a name can change the function, but no change of an object."""
        self.functions: list[FunctionType] = []
        self.data: list[tuple[str, Any]] = []
        """Other values than functions, classes and modules, with the places of their names."""
        self.remote: list[HasFunction] = []
        """The remote functions that are called."""
        self._seen: set[int | tuple[int, str]] = set()
        self._left: list[Any] = [function]
        own_modules.find()
        while self._left:
            value = self._left.pop()
            if id(value) not in self._seen:
                self._seen.add(id(value))
                self._visit(value)

    def is_same(self) -> bool:
        """Return whether all names still have the same values."""
        for look_up, value in self._used:  # noqa: SIM110 - twice as fast, and each call needs it
            if look_up() is not value:
                return False
        return True

    def _visit(self, value: Any) -> None:
        if isinstance(value, _CONSTANTS) or is_imported(value):
            return
        if isinstance(value, (tuple, frozenset)):
            self._left += value
        elif isinstance(value, FunctionType):
            self.functions.append(value)
            names = set(_names_in(value.__code__))
            if _imports_any(value.__code__):
                self.imports |= names
                for name in names:
                    if is_own(name) and (module := sys.modules.get(name)) is not None:
                        self._use(vars(module), names)
            self._use(value.__globals__, names)
            for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
                self._look_up(f"{value.__qualname__}.{name}", partial(_content, cell))
            self._left += [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
        elif isinstance(value, HasFunction):
            self.remote.append(value)
            self._left.append(value.function)
        elif isinstance(value, type):
            self._left += [_function_in(member) for name, member in vars(value).items() if name[:2] != "__"]
            self._left += [member for member in vars(value).values() if isinstance(member, FunctionType)]
            self._left += value.__bases__
        elif not isinstance(value, ModuleType):
            self.is_constant = False
            self._left.append(type(value))

    def _use(self, variables: dict[str, Any], names: set[str]) -> None:
        """Note the values of these names in a module."""
        module = variables.get("__name__", "")
        for name in names:
            if name[:2] == "__" or (id(variables), name) in self._seen:
                continue
            self._seen.add((id(variables), name))
            value = self._look_up(f"{module}:{name}", partial(variables.get, name, _MISSING))
            if isinstance(value, ModuleType):
                if is_own(value.__name__):
                    self._use(vars(value), names)
            elif value is not _MISSING and module != "__main__" and is_own(module):
                defined = getattr(value, "__module__", None), getattr(value, "__qualname__", None)
                if defined != (module, name) and not is_imported(value):
                    self.variables[module, name] = value

    def _look_up(self, place: str, look_up: Callable[[], Any]) -> Any:
        value = look_up()
        self._used.append((look_up, value))
        if value is not _MISSING:
            self._left.append(value)
            if not isinstance(value, (FunctionType, HasFunction, ModuleType, type)):
                self.data.append((place, value))
        return value


def is_imported(value: Any) -> bool:
    """Return whether executors import this module, class or function, so that only its name is sent."""
    if isinstance(value, ModuleType):
        module = value.__name__
    elif isinstance(getattr(value, "__self__", None), (ModuleType, type, type(None))):
        name = getattr(value, "__qualname__", "<")  # other objects have none
        module = "" if "<" in name else getattr(value, "__module__", None) or ""
    else:  # the method of an object
        return False
    return not is_own(module)


def _function_in(member: Any) -> Any:
    """Return the function of a method or property, and other members of a class as they are."""
    return getattr(member, "__func__", None) or getattr(member, "fget", None) or member


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):  # a function in this one
            yield from _names_in(constant)


def _imports_any(code: CodeType) -> bool:
    return _IMPORT in code.co_code[::2] or any(
        isinstance(constant, CodeType) and _imports_any(constant) for constant in code.co_consts
    )


def _content(cell: Any) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # the variable has no value yet
        return _MISSING
