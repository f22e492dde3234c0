"""Finds everything that a function refers to: the program's functions, classes, modules and variables.

A pickler walks through the objects, so it finds a function wherever it is: in a bound method, a partial
function, a list, or an attribute. The bytecode of each function then says which global variables it reads.
If code uses a module in another way than `module.name`, all variables of that module count. So does a word in
a function's string that names a global variable, because `df.query` and DuckDB look such names up.
"""

from __future__ import annotations

import abc
import builtins
import importlib.util
import logging
import operator
import re
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any, Final

from ray_sched.code import sources
from ray_sched.code.bindings import MISSING, Binding, Place, VariableKey, content_of, parts_of
from ray_sched.code.byte_code import Path, uses_of
from ray_sched.code.plain_data import CONSTANTS as CONSTANTS
from ray_sched.code.plain_data import CONTAINERS, PlainData
from ray_sched.runtime.placeholders import using
from ray_sched.runtime.served import Served
from ray_sched.serialization import arrays, own_modules, pickling, pydantic_internals
from ray_sched.serialization.own_modules import is_own
from ray_sched.serialization.pickler import Nowhere, Pickler
from ray_sched.serialization.reference import CloudburstReference

log = logging.getLogger(__name__)

CACHED: Final[Any] = pickling.CACHED
SMALL_ITEMS: Final = 4000
SMALL_BYTES: Final = 1 << 16
LARGE_ITEMS: Final = 100_000
LARGE_PICKLE_BYTES: Final = 500_000
MAX_VARIABLE_BYTES: Final = 100_000_000
"""The limit for the pickle of a variable, without its large arrays."""
BUFFER_SPEEDUP: Final = 40
"""Comparing an array is about this many times as fast as pickling other objects of its size."""
CHECKS_BEFORE_HINT: Final = 10
SLOW_CHECKS: Final = (
    "A function or its argument refers to %s, which is large, and each call checks all of it for changes. "
    "Use one client.map, or pass it as an argument after client.share(value, copy=False)."
)
_WHOLE: Final[Collection[Path]] = ((),)
_OF_PYTHON: Final = ("_abc_impl", "__annotate_func__")
"""Attributes that Python adds to classes. The second refers to the whole class, even its line number."""
ACCESSORS: Final = ("__func__", "fget", "fset", "fdel", "func")
"""The attributes in which descriptors, such as properties, keep their functions."""
_WORDS: Final = re.compile(r"(@?)\b([^\W\d]\w*)((?:\.\w+)*)(\(?)")
MAX_TEXT: Final = 100_000
"""A longer string is not searched for the names of variables."""


class HasFunction:
    """A base class for objects that stand for a Python function."""

    function: Any
    name: Any
    has_options: Any
    is_sent_by_name: Any


class Captured:
    """What some objects refer to, directly and indirectly. Usually there is one, a function.

    Args:
        follows_words: Whether the words in strings count.
        opaque: Objects that are known to contain no code.
    """

    def __init__(self, *roots: Any, follows_words: bool = True, opaque: Iterable[Any] = ()) -> None:
        self.roots = roots
        self._follows_words = follows_words
        self.functions: list[FunctionType] = []
        self.remote: list[HasFunction] = []
        """The remote functions that are called."""
        self.values: list[tuple[str, Any]] = []
        """The values of all variables that are used, each with a description of its place."""
        self.variables: dict[Place, Any] = {}
        """The values that executors would otherwise get from importing the program's modules."""
        self.owners: dict[Place, Any] = {}
        """The classes and functions that executors import, and whose attributes are in `variables`."""
        self.definitions: list[tuple[Place, Any]] = []
        """What executors look up by its path, `Place.owner`. After a reload, a class may be there twice."""
        self.checksums: Mapping[Place, set[str]] = {}
        """The checksums of the definitions, if executors have to verify them: see `changed_code.py`."""
        self.imports: set[str] = set()
        """The modules that the functions import when they run."""
        self.is_constant = True
        """Whether no object can change in place. Then `is_same` notices every change."""
        self.data: PlainData | None = PlainData()
        """The objects that can change in place; None unless all of them are plain data."""
        self.small: list[Any] = []
        """The objects that can change in place, and are small enough to be checked before each call."""
        self.not_small: list[Any] = []
        """All other objects that can change in place."""
        self.large: list[Any] = []
        """Those of `not_small` that take so long to check that the program gets a hint."""
        self.classes: list[type] = []
        self.caches: list[Any] = []
        """The functions with `functools.cache`."""
        self.namespaces: dict[int, dict[str, Any]] = {}
        """By id: the dictionaries of global variables that are read."""
        self.words: dict[CodeType, set[str]] = {}
        """The global variables that a function names only in strings."""
        self.assigned: dict[VariableKey, Any] = {}
        """The values of global variables and class attributes."""
        self.largest_buffer_bytes = 0
        """The size of the largest array, which may be inside a data frame or any other object."""
        self.may_keep_state = False
        """Whether a call may leave something in a variable, a class or a cache."""
        self._look_ups: list[Callable[[], Any]] = []
        self._watched: list[Any] = []
        """What each of the `_look_ups` has returned."""
        self._namespaces: list[Mapping[str, Any]] = []
        self._sizes: list[int] = []
        self._seen: dict[Any, Any] = {id(each): each for each in opaque}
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
        self.lists_subclasses = any(uses_of(each.__code__).lists_subclasses for each in self.functions)
        for cls in self.classes if self.lists_subclasses else ():
            self._follow(partial(_latest_subclass, cls))

    def is_same(self) -> bool:
        """Return whether all variables still refer to the same objects. Each call runs this."""
        has_same_sizes = [*map(len, self._namespaces)] == self._sizes
        return has_same_sizes and all(map(operator.is_, map(operator.call, self._look_ups), self._watched))

    def has(self, value: Any) -> bool:
        """Return whether the walk has met an object."""
        return id(value) in self._seen

    def binding_at(self, place: Place) -> Binding:
        """Return the binding of one of the `variables`."""
        owner = self.owners[place._replace(name="")] if place.owner else vars(sys.modules[place.module])
        return Binding.of(owner, place.name)

    def count_checks(self, counts: Counter[str], large: Iterable[Any]) -> None:
        """Count a check of each large object for changes, and log one hint if it is checked often."""
        for what in map(self.describe, large):
            counts[what] += 1
            if counts[what] == CHECKS_BEFORE_HINT:
                log.warning(SLOW_CHECKS, what)

    def describe(self, value: Any) -> str:
        """Return how a message names one of the objects."""
        names = [Place.parse(place).name for place, each in self.values if each is value]
        return f"the variable {names[0].removeprefix('cell ')!r}" if names else f"a {type(value).__name__}"

    def _follow(self, look_up: Callable[[], Any]) -> None:
        """Watch a lookup: `is_same` becomes False when `look_up()` returns a different object than now."""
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
            self.caches.append(value)
            self._define(pickling.home_of(value), value)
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
            items = len(self.data) - items_before
            is_small, is_large = items <= SMALL_ITEMS, items >= LARGE_ITEMS
        else:
            self.data = None
            self._walker = self._walker or _Walker(self._left)
            pickle_bytes, buffer_bytes = self._walker.walk(value), sum(self._walker.buffer_sizes)
            is_small = pickle_bytes + buffer_bytes <= SMALL_BYTES
            is_large = pickle_bytes + buffer_bytes // BUFFER_SPEEDUP >= LARGE_PICKLE_BYTES
            self.largest_buffer_bytes = max([self.largest_buffer_bytes, *self._walker.buffer_sizes])
        (self.small if is_small else self.not_small).append(value)
        if is_large:
            self.large.append(value)

    def _visit_function(self, function: FunctionType) -> None:
        self.functions.append(function)
        uses, variables = uses_of(function.__code__), function.__globals__
        self.may_keep_state |= uses.stores
        home, is_programs = _home_of(function), is_own(variables.get("__name__") or "")
        if is_programs or home is None:  # otherwise an installed decorator has made it
            for name, paths in uses.global_paths.items():
                self._read(variables, name, paths)
            for name in sorted(uses.stored_globals):  # a process must know what a call replaces
                self._read(variables, name, ())
                if name not in variables and is_programs and is_module(variables):
                    self.variables[Place(variables["__name__"], "", name)] = MISSING
            if is_programs and self._follows_words:
                self._follow_words(function)
            reads_any = uses.finds_own_module or {"globals", "eval"} & uses.global_paths.keys()
            if is_programs and is_module(variables) and reads_any:
                self._read_all(variables)
            for name, paths in uses.imports:
                with suppress(ImportError):  # a relative import outside of a package
                    absolute = importlib.util.resolve_name(name, variables.get("__package__"))
                    self.imports.add(absolute)
                    self._import(absolute, paths)
        self._define(home, function)
        owner = self._owner(home, function) if is_programs else None
        if pickling.is_generic(function) and (generic := self._owner(home, function)):
            self.variables[generic._replace(name="registry")] = vars(function)["registry"]
        title = f"{function.__module__}:{function.__qualname__}"
        self._watch(vars(function), vars(function))
        if function.__kwdefaults__:
            self._watch(function.__kwdefaults__, function.__kwdefaults__)
        for name in ("__code__", "__defaults__", "__kwdefaults__", "__doc__"):
            self._follow(partial(getattr, function, name))
        for cell in function.__closure__ or ():
            self._follow(partial(content_of, cell))
        for name, value in parts_of(function).items():
            self._found(f"{title}/{name}", value, uses.local_paths.get(name.removeprefix("cell "), _WHOLE))
            is_fixed = is_code(value) and not name.startswith("default ")
            if owner and not is_fixed and not is_special(name):
                self.variables[owner._replace(name=name)] = value

    def _follow_words(self, function: FunctionType) -> None:
        """Read the variables that a function names in its strings, or after an `@` in a global string."""
        uses, variables = uses_of(function.__code__), function.__globals__
        words = [word for text in uses.texts if text is not function.__doc__ for word in _words_in(text)]
        for text in map(variables.get, uses.global_paths):
            if type(text) is str and len(text) <= MAX_TEXT and "@" in text:
                words += [word for word in _words_in(text) if word[0]]
        for at, name, path, bracket in words:
            if name in uses.local_paths or name in function.__code__.co_varnames:
                continue
            if name not in variables:  # the program may assign it before the next call
                if at:
                    self._follow(partial(variables.get, name, MISSING))
                continue
            value, attributes = variables[name], tuple(path.split(".")[1:])
            # Most words that are also the name of a function or a module are just text.
            is_meant = not is_code(value) or (attributes if type(value) is ModuleType else at or bracket)
            if is_meant and name not in uses.global_paths and not is_special(name) and _can_be_sent(value):
                self.words.setdefault(function.__code__, set()).add(name)
                self._read(variables, name, [attributes])

    def _import(self, name: str, paths: Collection[Path]) -> None:
        """Follow an import. A module that only the call loads may read from those that are loaded."""
        left = [(name, paths)]
        while left:
            name, paths = left.pop()
            if (module := sys.modules.get(name)) is not None:
                if not is_own(name):
                    continue
                self._read_from(module, paths)
            elif not sources.may_be_own(name):
                continue
            elif name not in self._seen:
                self._seen[name] = name
                self._follow(partial(sys.modules.get, name))
                left += [*sources.imports_of_unloaded(name), (name.rpartition(".")[0], ())]
            if module is None or "__path__" in getattr(module, "__dict__", ()):  # these may be submodules
                names = {path[0] for path in paths if path} - getattr(module, "__dict__", {}).keys()
                left += [(f"{name}.{each}", ()) for each in sorted(names)]

    def _visit_class(self, cls: type) -> None:
        self.may_keep_state = True
        self.classes.append(cls)
        pydantic_internals.complete(cls)
        owner, members = self._owner(pickling.home_of(cls), cls), vars(cls)
        if issubclass(type(pickling.find_in(sys.modules.get(cls.__module__), cls.__qualname__)), type):
            self._define((cls.__module__, cls.__qualname__), cls)  # even if a reload has replaced it
        self._left += *cls.__bases__, type(cls)
        self._watch(members, members)
        for name, member in members_of(cls).items():
            kind = type(member)
            place = Place(cls.__module__, cls.__qualname__, name)
            if owner and _is_patch(place, member):
                self._found(str(place), member, _WHOLE)
                self.variables[owner._replace(name=name)] = member
            if kind is not FunctionType and hasattr(kind, "__get__") and not issubclass(kind, HasFunction):
                is_pickled = not owner and is_own(str(kind.__module__))
                self._left += [kind, member] if is_pickled else [kind, *code_in_descriptor(member)]
                if kind not in (staticmethod, classmethod):
                    continue
            elif is_code(member) or is_setting(cls, name, member):
                self._found(str(place), member, _WHOLE)
                self.assigned[id(cls), name] = member
            else:
                continue
            # Decorators such as `dataclass` generate special methods, and do so again on executors.
            if owner and not is_special(name) and not is_defined_at(place, member):
                self.variables[owner._replace(name=name)] = member
        for name, attributes in pickling.member_attributes(cls).items():
            self._visit_member(cls, name, attributes, owner)

    def _visit_member(self, cls: Any, name: str, attributes: dict[str, Any], of_class: Place | None) -> None:
        """Follow the attributes of an enum's member. A pickle of the member has only its value."""
        member = cls[name]
        self._watch(vars(member), attributes)
        if not of_class:
            self._left.append(member._value_)
        if not attributes or member.name != name:
            return
        owner = self._owner(of_class and (of_class.module, f"{of_class.owner}.{name}"), member)
        for key, value in attributes.items():
            self._found(str(Place(cls.__module__, f"{cls.__qualname__}.{name}", key)), value, _WHOLE)
            if owner:
                self.variables[owner._replace(name=key)] = value

    def _owner(self, home: tuple[str, str] | None, value: Any) -> Place | None:
        if home is None:
            return None
        self.owners[owner := Place(*home, "")] = value
        return owner

    def _define(self, home: tuple[str, str] | None, value: Any) -> None:
        if home is not None and home[0] != "__main__" and (home, id(value)) not in self._seen:
            self._seen[home, id(value)] = value
            self.definitions.append((Place(*home, ""), value))

    def _watch(self, variables: Mapping[str, Any], names: Collection[str]) -> None:
        """Let `is_same` notice new values for these names, and new names."""
        self._namespaces.append(variables)
        self._sizes.append(len(variables))
        for name in [*names]:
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
        if is_special(name):
            return
        value = variables.get(name, MISSING)
        place = Place(variables.get("__name__") or "", "", name)
        if (id(variables), name) not in self._seen:
            self._seen[id(variables), name] = self.namespaces[id(variables)] = variables
            self._follow(partial(variables.get, name, MISSING))
            if value is not MISSING:
                self._found(str(place), value, ())
                self.assigned[id(variables), name] = value
            if is_own(place.module) and is_module(variables):
                if value is not MISSING:
                    self.variables[place] = value
                if is_defined_at(place, value) or (value is MISSING and hasattr(builtins, name)):
                    self._define((place.module, name), value)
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
        self._file = Nowhere()
        self.buffer_sizes = sizes = list[int]()
        """The bytes of each array in the latest walk."""
        super().__init__(self._file, 5, buffer_callback=lambda buffer: sizes.append(buffer.raw().nbytes))
        self._found = found

    def walk(self, value: Any) -> int:
        """Walk through an object, and return the size of its pickle without its arrays."""
        self.buffer_sizes.clear()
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
        elif kind.__module__ == "numpy" and arrays.is_array(obj):  # reducing a view would copy it
            self.buffer_sizes.append(obj.nbytes)
        elif not kind.__module__.startswith("ray_sched."):  # pickling a DAG would register it
            self._found.append(kind)
            with suppress(Exception):  # the walk continues after a lock or a connection
                reduce = self.dispatch_table.get(kind) or pydantic_internals.REDUCERS.get(kind.__module__)
                reduced = reduce(obj) if reduce else obj.__reduce_ex__(5)
                if not isinstance(reduced, str):
                    return int, (), (*reduced[:3], *[[*(items or ())] for items in reduced[3:5]])
            self._found += [*getattr(obj, "__dict__", {}).values()]
        return int, ()


class _Probe(pickling.ByName):
    """Pickles a value and keeps nothing. Raises for a future or a DAG, whose pickling has effects."""

    def __init__(self) -> None:
        super().__init__(5, lambda buffer: False, Nowhere())

    def reducer_override(self, obj: Any) -> Any:
        if str(type(obj).__module__).startswith("ray_sched.client."):
            raise TypeError
        return super().reducer_override(obj)


def _can_be_sent(value: Any) -> bool:
    if type(value) in CONSTANTS or type(value) is ModuleType:
        return True
    try:
        with using(pickling.met_code, None):
            (probe := _Probe()).dump(value)
    except Exception:
        return False
    return bool(probe.file.size <= MAX_VARIABLE_BYTES)


@lru_cache(maxsize=10_000)
def _words_in(text: str) -> list[tuple[str, str, str, str]]:
    """Return each word with the `@` before it, and with the attributes and the bracket after it."""
    return _WORDS.findall(text) if len(text) <= MAX_TEXT else []


def is_pickled_by_value(code: Any) -> bool:
    """Return whether a function or class cannot be imported by its name."""
    return not (issubclass(type(code), ModuleType) or is_imported(code) or pickling.home_of(code))


def held_by(code: Any) -> list[Any]:
    """Return what is pickled with a class, a generic function, or an object that stands for a function."""
    if issubclass(type(code), type):
        members = members_of(code).items()
        return [*code.__bases__, *[each for name, each in members if is_code(each) or not is_special(name)]]
    if pickling.is_generic(code):
        return [*code.registry.items()]
    return [code.function if issubclass(type(code), HasFunction) else code.__wrapped__]


def code_in_descriptor(descriptor: Any) -> list[Any]:
    """Return the functions that a descriptor keeps under any name, also within other descriptors."""
    left, seen = [descriptor], dict[int, Any]()
    while left:
        if id(each := left.pop()) not in seen and hasattr(type(each), "__get__"):
            seen[id(each)] = each
            if not is_code(each):
                left += (attribute_of(each, "__dict__") or {}).values()
                left += [attribute_of(each, accessor) for accessor in ACCESSORS]
    held = [attribute_of(descriptor, accessor) for accessor in ACCESSORS]
    return [*filter(is_code, [*held, *seen.values()])]


def _is_patch(place: Place, member: Any) -> bool:
    """Return whether a special method or a property is a mock, or has the program's code from elsewhere."""
    if type(member).__module__ == "unittest.mock":
        return True
    if type(member) is not property and not is_special(place.name):
        return False
    functions = [member.fget, member.fset, member.fdel] if type(member) is property else [member]
    return any(
        type(each) is FunctionType
        and is_own(each.__globals__.get("__name__") or "builtins")
        and not is_defined_at(place, each)
        for each in functions
    )


def _home_of(function: FunctionType) -> tuple[str, str] | None:
    """Return what `pickling.home_of` does, also for the functions of properties and class methods."""
    if (home := pickling.home_of(function)) or "." not in function.__qualname__:
        return home
    module = function.__module__
    if is_module(function.__globals__) and is_own(module or "builtins") and module != "__main__":
        member = pickling.find_in(sys.modules.get(module), function.__qualname__)
        for accessor in ACCESSORS:
            if attribute_of(member, accessor) is function:
                return module, f"{function.__qualname__}.{accessor}"
    return None


def members_of(cls: type) -> dict[str, Any]:
    """Return a class's own attributes, without those that Python uses to implement it."""
    return {
        name: member
        for name, member in [*vars(cls).items()]
        if type(member) not in (MemberDescriptorType, GetSetDescriptorType) and name not in _OF_PYTHON
    }


def is_code(value: Any) -> bool:
    """Return whether a value is a function, a class or a module."""
    return issubclass(type(value), (FunctionType, type, ModuleType, HasFunction, CACHED, Served))


def is_imported(value: Any) -> bool:
    """Return whether a value is a function or class of an installed package: only its name is sent."""
    if type(value) in CONTAINERS:
        return False
    if type(value) is FunctionType and is_own(value.__globals__.get("__name__") or "builtins"):
        return False  # `functools.wraps` may have given it the name of an installed function
    if not isinstance(attribute_of(value, "__self__"), (ModuleType, type, type(None))):
        return False  # the method of an object
    name, module = attribute_of(value, "__qualname__"), attribute_of(value, "__module__")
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
    has_name = (attribute_of(value, "__module__"), attribute_of(value, "__qualname__")) == (
        place.module,
        path,
    )
    return has_name and not pickling.is_detached(value)


def is_setting(cls: type, name: str, member: Any) -> bool:
    """Return whether a class attribute is the program's own data.

    Attributes that Python or a framework's metaclass maintains are not, such as the table of an ORM model.
    """
    if is_special(name):
        return False
    is_builtin = type(member) in CONSTANTS or type(member) in CONTAINERS
    metaclass = type(cls)
    return metaclass in (type, abc.ABCMeta) or is_own(metaclass.__module__) or (is_builtin and name[0] != "_")


def is_data(holder: Any, name: str) -> bool:
    """Return whether an attribute may be a call's state, and not the work of an import or a framework."""
    value = vars(holder).get(name, MISSING)
    if value is MISSING or is_special(name) or is_code(value) or hasattr(type(value), "__get__"):
        return False
    return not issubclass(type(holder), type) or (name not in _OF_PYTHON and is_setting(holder, name, value))


def is_module(variables: dict[str, Any]) -> bool:
    """Return whether these are the variables of a module that executors can import."""
    name = variables.get("__name__")
    return name != "__main__" and getattr(sys.modules.get(name or ""), "__dict__", None) is variables


def is_special(name: str) -> bool:
    return name[:2] == "__" == name[-2:]


def attribute_of(value: Any, name: str) -> Any:
    try:
        return getattr(value, name, None)
    except Exception:  # a proxy may raise anything
        return None


def _latest_subclass(cls: type) -> type | None:
    return next(reversed(type.__subclasses__(cls)), None)
