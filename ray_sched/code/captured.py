"""Finds everything that a function refers to: the program's functions, classes, modules and variables.

A pickler walks through the objects, so it finds a function wherever it is: in a bound method, a partial
function, a list, or an attribute. The bytecode of each function then says which global variables it reads.
If code uses a module in another way than `module.name`, all variables of that module count.
"""

from __future__ import annotations

import abc
import importlib.util
import operator
import sys
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import cache, partial, singledispatch
from types import (
    BuiltinFunctionType,
    CellType,
    FunctionType,
    GetSetDescriptorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any, Final, NamedTuple

from ray_sched import pickling
from ray_sched.code.byte_code import Path, uses_of
from ray_sched.code.plain_data import CONSTANTS as CONSTANTS
from ray_sched.code.plain_data import CONTAINERS, PlainData
from ray_sched.code.served import Served
from ray_sched.reference import CloudburstReference
from ray_sched.serialization import own_modules
from ray_sched.serialization.own_modules import is_own
from ray_sched.serialization.pickler import Pickler

MISSING: Final = object()
CACHED: Final[Any] = type(cache(len))
_GENERIC: Final[Any] = singledispatch(len)
LARGE_ITEMS: Final = 100_000
LARGE_PICKLE_BYTES: Final = 500_000
_WHOLE: Final[Collection[Path]] = ((),)
_OF_PYTHON: Final = ("_abc_impl", "__annotate_func__")
"""Attributes that Python adds to classes. The second refers to the whole class, even its line number."""
ACCESSORS: Final = ("__func__", "fget", "fset", "fdel", "func")
"""The attributes in which descriptors, such as properties, keep their functions."""


class HasFunction:
    """A base class for objects that stand for a Python function."""

    function: Any
    name: Any
    has_options: Any


_WRAPPERS: Final = (FunctionType, CACHED, classmethod, staticmethod, property, HasFunction, Served)


class Place(NamedTuple):
    """Where executors find a variable after they have imported its module."""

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


_call: Final = getattr(operator, "call", operator.methodcaller("__call__"))  # the former needs Python 3.11


class Captured:
    """What some objects refer to, directly and indirectly. Usually there is one, a function."""

    def __init__(self, *roots: Any) -> None:
        self.roots = roots
        self.functions: list[FunctionType] = []
        self.remote: list[HasFunction] = []
        """The remote functions that are called."""
        self.cached: list[Any] = []
        """The functions with `functools.cache`, and the classes that have such methods."""
        self.values: list[tuple[str, Any]] = []
        """The values of all variables that are used, each with a description of its place."""
        self.variables: dict[Place, Any] = {}
        """The values that executors would otherwise get from importing the program's modules."""
        self.owners: set[Place] = set()
        """The classes and functions that executors import, and whose attributes are in `variables`."""
        self.imports: set[str] = set()
        """The modules that the functions import when they run."""
        self.is_constant = True
        """Whether no object can change in place. Then `is_same` notices every change."""
        self.data: PlainData | None = PlainData()
        """The objects that can change in place; None unless all of them are plain data."""
        self.large: list[Any] = []
        """The objects that can change in place, and take long to pickle."""
        self.may_keep_state = False
        """Whether a call may leave something in a variable, a class or a cache."""
        self._look_ups: list[Callable[[], Any]] = []
        self._watched: list[Any] = []
        """What each of the `_look_ups` has returned."""
        self._namespaces: list[Mapping[str, Any]] = []
        self._sizes: list[int] = []
        self._seen: dict[Any, Any] = {}
        self._left = [*roots]
        own_modules.find()
        self._walker: _Walker | None = None
        while self._left:
            value = self._left.pop()
            if type(value) in CONSTANTS or id(value) in self._seen:
                continue
            self._seen[id(value)] = value  # so that no other object gets its id
            if not self._visit(value):
                self._visit_mutable(value)
        self._walker = None

    def is_same(self) -> bool:
        """Return whether all variables still refer to the same objects. Each call runs this."""
        has_same_sizes = [*map(len, self._namespaces)] == self._sizes
        return has_same_sizes and all(map(operator.is_, map(_call, self._look_ups), self._watched))

    def _follow(self, look_up: Callable[[], Any]) -> None:
        """Let `is_same` notice if this function returns another object than now."""
        self._look_ups.append(look_up)
        self._watched.append(look_up())

    def _visit(self, value: Any) -> bool:
        """Follow the references of code or of an immutable container. Return False for other objects."""
        kind = type(value)
        if kind is tuple or kind is frozenset:
            self._left += value
        elif issubclass(kind, ModuleType):
            self._read_from(value, _WHOLE)
        elif kind is Served:
            self.may_keep_state |= value.setup is not None
            self._left += value.__wrapped__, value.setup
        elif is_imported(value):
            pass
        elif kind is FunctionType:
            self._visit_function(value)
        elif issubclass(kind, type):
            self._visit_class(value)
        elif issubclass(kind, HasFunction):
            self.remote.append(value)
            self._left.append(value.function)
        elif kind is CACHED:
            self.may_keep_state = True
            self.cached.append(value)
            self._left.append(value.__wrapped__)
        elif kind is MethodType:
            self._left += value.__func__, value.__self__
        else:
            return kind is object
        return True

    def _visit_mutable(self, value: Any) -> None:
        self.is_constant, self.may_keep_state = False, True
        items_before = len(self.data or ())
        if self.data is not None and self.data.add(value):
            is_large = len(self.data) - items_before >= LARGE_ITEMS
        else:
            self.data = None
            self._walker = self._walker or _Walker(self._left)
            is_large = self._walker.walk(value) >= LARGE_PICKLE_BYTES
        if is_large:
            self.large.append(value)

    def _visit_function(self, function: FunctionType) -> None:
        self.functions.append(function)
        uses, variables = uses_of(function.__code__), function.__globals__
        self.may_keep_state |= uses.stores
        home, is_programs = pickling.home_of(function), is_own(variables.get("__name__") or "")
        if is_programs or home is None:  # otherwise an installed decorator has made it
            for name, paths in uses.global_paths.items():
                self._read(variables, name, paths)
            if is_programs and _is_module(variables) and {"globals", "eval"} & uses.global_paths.keys():
                self._read_all(variables)
            for name, paths in uses.imports:
                with suppress(ImportError):  # a relative import outside of a package
                    absolute = importlib.util.resolve_name(name, variables.get("__package__"))
                    self.imports.add(absolute)
                    if is_own(absolute) and (module := sys.modules.get(absolute)) is not None:
                        self._read_from(module, paths)
        owner = self._owner(home) if is_programs else None
        if is_generic(function) and (generic := self._owner(home)):
            self.variables[generic._replace(name="registry")] = vars(function)["registry"]
        title = f"{function.__module__}:{function.__qualname__}"
        self._watch(vars(function), vars(function))
        for name in ("__code__", "__defaults__", "__kwdefaults__"):
            self._follow(partial(getattr, function, name))
        for cell in function.__closure__ or ():
            self._follow(partial(_content, cell))
        for name, value in parts_of(function).items():
            self._found(f"{title}/{name}", value, uses.local_paths.get(name.removeprefix("cell "), _WHOLE))
            is_fixed = is_code(value) or (name.startswith("default ") and type(value) in CONSTANTS)
            if owner and not is_fixed and not _is_special(name):
                self.variables[owner._replace(name=name)] = value

    def _visit_class(self, cls: type) -> None:
        self.may_keep_state = True
        owner, members = self._owner(pickling.home_of(cls)), vars(cls)
        self._left += *cls.__bases__, type(cls)
        if owner and caches_of(cls):
            self.cached.append(cls)
        self._watch(members, members)
        for name, member in [*members.items()]:
            kind = type(member)
            place = Place(cls.__module__, cls.__qualname__, name)
            if kind in (MemberDescriptorType, GetSetDescriptorType) or name in _OF_PYTHON:
                continue
            if kind is not FunctionType and hasattr(kind, "__get__") and not issubclass(kind, HasFunction):
                inner = [_attribute(member, accessor) for accessor in ACCESSORS]
                self._left += [kind, *filter(is_code, inner)]
                if kind not in (staticmethod, classmethod):
                    continue
            elif is_code(member) or (not _is_special(name) and _is_setting(cls, name, member)):
                self._found(str(place), member, _WHOLE)
            else:
                continue
            # Decorators such as `dataclass` generate special methods, and do so again on executors.
            if owner and not _is_special(name) and not is_defined_at(place, member):
                self.variables[owner._replace(name=name)] = member

    def _owner(self, home: tuple[str, str] | None) -> Place | None:
        if home is None:
            return None
        self.owners.add(owner := Place(*home, ""))
        return owner

    def _watch(self, variables: Mapping[str, Any], names: Collection[str]) -> None:
        """Let `is_same` notice new values for these names, and new names."""
        self._namespaces.append(variables)
        self._sizes.append(len(variables))
        for name in [*names]:
            if not _is_special(name):
                self._follow(partial(variables.get, name, MISSING))

    def _read_from(self, module: ModuleType, paths: Collection[Path]) -> None:
        if not is_own(getattr(module, "__name__", "")) or module.__name__ == "__main__":
            return
        variables = vars(module)
        if any(not path or path[0] == "__dict__" for path in paths):
            self._read_all(variables)
        for path in filter(None, paths):
            self._read(variables, path[0], [path[1:]])
            if path[0] not in variables and "__getattr__" in variables:
                self._left.append(variables["__getattr__"])

    def _read_all(self, variables: dict[str, Any]) -> None:
        if (id(variables), None) not in self._seen:
            self._seen[id(variables), None] = variables
            self._watch(variables, ())
            for name in [*variables]:
                self._read(variables, name, _WHOLE)

    def _read(self, variables: dict[str, Any], name: str, paths: Collection[Path]) -> None:
        """Note that code reads a global variable, and these attributes of its value."""
        if _is_special(name):
            return
        value = variables.get(name, MISSING)
        place = Place(variables.get("__name__") or "", "", name)
        if (id(variables), name) not in self._seen:
            self._seen[id(variables), name] = variables
            self._follow(partial(variables.get, name, MISSING))
            if value is not MISSING:
                self._found(str(place), value, ())
                if is_own(place.module) and _is_module(variables):
                    self.variables[place] = value
        if issubclass(type(value), ModuleType):
            self._read_from(value, paths)

    def _found(self, place: str, value: Any, paths: Collection[Path]) -> None:
        if issubclass(type(value), ModuleType):
            self._read_from(value, paths)
        elif installed := pickling.installed_variable(value):
            value = installed
        else:
            self._left.append(value)
        self.values.append((place, value))


class _Walker(Pickler):
    """Walks through objects as pickling does, and adds the code in them to a list. It writes nothing."""

    def __init__(self, found: list[Any]) -> None:
        self._file = _Nowhere()
        super().__init__(self._file, 5, buffer_callback=lambda buffer: False)
        self._found = found

    def walk(self, value: Any) -> int:
        """Walk through an object, and return the size of its pickle without arrays."""
        self._file.size = 0
        with suppress(Exception):  # sending the value reports the error
            self.dump(value)
        return self._file.size

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if obj is int:
            return NotImplemented
        if is_code(obj):
            self._found.append(obj)
        elif not kind.__module__.startswith("ray_sched."):  # pickling a DAG would register it
            self._found.append(kind)
            with suppress(Exception):  # the walk continues after a lock or a connection
                reduce = self.dispatch_table.get(kind)
                reduced = reduce(obj) if reduce else obj.__reduce_ex__(5)
                if not isinstance(reduced, str):
                    return int, (), (*reduced[:3], *[[*(items or ())] for items in reduced[3:5]])
            self._found += [*getattr(obj, "__dict__", {}).values()]
        return int, ()


class _Nowhere:
    size = 0

    def write(self, content: Any) -> None:
        self.size += len(content)


def parts_of(function: FunctionType) -> dict[str, Any]:
    """Return a function's attributes, default values, and the variables of enclosing functions."""
    cells = zip(function.__code__.co_freevars, map(_content, function.__closure__ or ()), strict=True)
    defaults = [*enumerate(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).items()]
    return {
        **vars(function),
        **{f"default {name}": value for name, value in defaults},
        **{f"cell {name}": value for name, value in cells if value is not MISSING},
    }


def caches_of(value: Any) -> list[Any]:
    """Return the functions with `functools.cache` below a function's decorators, or in a class."""
    left = [value]
    if issubclass(type(value), type):
        left = [each for cls in value.__mro__ if is_own(str(cls.__module__)) for each in vars(cls).values()]
    seen: dict[int, Any] = {}
    while left:
        each = left.pop()
        if id(each) not in seen and issubclass(type(each), _WRAPPERS):
            seen[id(each)] = each
            left += [_attribute(each, name) for name in ("__wrapped__", "function", *ACCESSORS)]
    return [each for each in seen.values() if type(each) is CACHED]


def is_generic(value: Any) -> bool:
    """Return whether `functools.singledispatch` has made a value."""
    return type(value) is FunctionType and value.__code__ is _GENERIC.__code__


def is_code(value: Any) -> bool:
    """Return whether a value is a function, a class or a module."""
    return issubclass(type(value), (FunctionType, type, ModuleType, HasFunction, CACHED, Served))


def is_imported(value: Any) -> bool:
    """Return whether a value is a function or class of an installed package: only its name is sent."""
    if type(value) in CONTAINERS:
        return False
    if type(value) is FunctionType and is_own(value.__globals__.get("__name__") or "builtins"):
        return False  # `functools.wraps` may have given it the name of an installed function
    if not isinstance(_attribute(value, "__self__"), (ModuleType, type, type(None))):
        return False  # the method of an object
    name, module = _attribute(value, "__qualname__"), _attribute(value, "__module__")
    if module is None and type(value) is not FunctionType:  # a method of a built-in type
        return isinstance(name, str) and (
            type(value) is BuiltinFunctionType or hasattr(value, "__objclass__")
        )
    if type(value) is MethodType and not is_imported(value.__self__):
        return False  # a class method that the program's class has inherited
    is_named = isinstance(name, str) and "<" not in name and isinstance(module, str)
    return value is CloudburstReference or (is_named and not is_own(module))


def is_defined_at(place: Place, value: Any) -> bool:
    """Return whether a value is the function or class that the source file defines at this place."""
    if issubclass(type(value), HasFunction) and not value.has_options:
        value = value.function
    elif type(value) in (staticmethod, classmethod):
        value = value.__func__
    path = f"{place.owner}.{place.name}" if place.owner else place.name
    has_name = (_attribute(value, "__module__"), _attribute(value, "__qualname__")) == (place.module, path)
    return has_name and not pickling.is_detached(value)


def _is_setting(cls: type, name: str, member: Any) -> bool:
    """Return False for what a framework's metaclass keeps in a class, such as the table of a model."""
    is_builtin = type(member) in CONSTANTS or type(member) in CONTAINERS
    metaclass = type(cls)
    return metaclass in (type, abc.ABCMeta) or is_own(metaclass.__module__) or (is_builtin and name[0] != "_")


def _is_module(variables: dict[str, Any]) -> bool:
    """Return whether these are the variables of a module that executors can import."""
    name = variables.get("__name__")
    return name != "__main__" and getattr(sys.modules.get(name or ""), "__dict__", None) is variables


def _is_special(name: str) -> bool:
    return name[:2] == "__" == name[-2:]


def _attribute(value: Any, name: str) -> Any:
    try:
        return getattr(value, name, None)
    except Exception:  # a proxy may raise anything
        return None


def _content(cell: CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # the variable has no value yet
        return MISSING
