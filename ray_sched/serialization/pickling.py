"""Pickles objects together with the code of the program's own functions and classes, or by their names.

Whoever reads a value from the key-value store may not have the program's modules, so stored values contain
the code. Between a program and its own functions, which have its modules, names are enough. They are faster,
and work for modules with locks, connections and other objects that cannot be pickled. For the definitions of
a script, start at `code/definitions.py`.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import importlib
import io
import pickle
import sys
import typing
from collections.abc import Callable, Iterable, Mapping
from contextvars import ContextVar
from operator import attrgetter, getitem, methodcaller
from types import CodeType, FunctionType, MappingProxyType, ModuleType
from typing import Any, Final, NamedTuple, NewType
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

import cloudpickle

from ray_sched.errors import OtherPythonError
from ray_sched.serialization import arrays, cloudpickle_internals, own_modules, pydantic_internals, reducers
from ray_sched.serialization.lazy_annotations import lazy_attributes
from ray_sched.serialization.pickler import REDUCERS, Pickler
from ray_sched.serialization.reference import CloudburstReference

OnBuffer = Callable[[pickle.PickleBuffer], Any]
References = Mapping[int, tuple[str, str]]
"""By id: the objects that are variables of the program's modules, each with its module and name."""
CACHED: Final = type(functools.cache(len))
_GENERIC: Final[Any] = functools.singledispatch(len)
_OF_MEMBERS: Final = frozenset(("_name_", "_value_", "_sort_order_", "_inverted_", "__objclass__"))
"""The attributes that Python gives to the members of an enum."""
_WRAPPED: Final = ("", ".__wrapped__", ".function", ".function.__wrapped__")
"""Where a decorated function is, below its own name."""

SCRIPT_MARK: Final = f"{cloudpickle_internals.MAKE_SKELETON}of_script "
"""The name prefix that marks a function of the main script in a pickle."""
IS_LOCAL: Final = "is_local"
"""A key in the spare argument of cloudpickle's class constructors: the class's name does not identify it."""
IS_RECEIVED: Final = "is_received"
"""Another key there: the sender has unpickled the class, so the reader may have the original."""
GENERIC_MODEL: Final = "generic_model"
"""Another key there: the class and the arguments from which pydantic has made a model such as `Box[int]`."""
ALIASES: Final = (NewType, getattr(typing, "TypeAliasType", NewType))
"""The classes of the names that a script gives to types."""
ENUM_MEMBERS: Final = "members"
"""A key in the part of a class's state that cloudpickle ignores: the attributes of each member of an enum."""
from_script: Final[WeakSet[Any]] = WeakSet()
"""On an executor: the functions that were unpickled with `SCRIPT_MARK`, and their copies."""
sent_classes: Final[WeakValueDictionary[str, type]] = WeakValueDictionary()
"""By identity: the classes that this process has defined, and then pickled."""
received_classes: Final[WeakKeyDictionary[type, str]] = WeakKeyDictionary()
"""On an executor: the identities of the classes that it has unpickled."""
named_classes: Final[WeakSet[type]] = WeakSet()
"""The unpickled classes that their sender's module had under their names."""
sentinels: Final[dict[str, object]] = {}
"""The script's `object()` values, by their variables. Pickles refer to this dictionary by its name."""
met_code: Final[ContextVar[list[Any] | None]] = ContextVar("met_code", default=None)
"""If set, this list gets the program's functions and classes that are pickled."""

executors_python: str | None = None
"""The executors' version of Python, if it differs from this one, and so their bytecode does too.

It comes from the last group to which this process has connected.
"""
made_by: Final[WeakKeyDictionary[Any, tuple[Callable[..., Any], Any]]] = WeakKeyDictionary()
"""For some functions of this package: the function that makes each, and its argument."""
dumps_argument: Callable[[Any, int, list[memoryview] | None], bytes] | None = None
"""Pickles an argument for a function of the same program. `code/definitions.py` provides this function."""
without_loaded_state: Callable[[Any, dict[str, Any], bool], dict[str, Any]] | None = None
"""On an executor: filters the variables of a script's definition in a result. See `script_module.py`."""


def by_value(call: Callable[..., Any], make: Callable[[Any], Any], argument: Any) -> Callable[..., Any]:
    """Let a function of this package be pickled with its code: Cloudburst executors lack the package.

    Native executors pass its tuples on as one argument. If they cannot run its code, they recreate it, as
    `make(argument)`.
    """
    made_by[call] = make, argument
    call.__module__, call.__qualname__ = "__main__", call.__name__
    call.is_plain = True  # type: ignore[attr-defined]
    return call


def dumps(
    obj: Any, protocol: int, buffers: list[memoryview] | None = None, *, by_name: bool = False
) -> bytes:
    """Return an object's pickle. What cannot be pickled with its code is pickled by name.

    If `buffers` is given, this empty list gets the large buffers, and the pickle omits them. With protocol 4
    it has gaps for them, which `stored_form.py` fills.
    Raises what pickling the object raises.
    """
    own_modules.find()
    is_argument = arrays.in_arguments.get()
    if by_name and is_argument and dumps_argument is not None:
        return dumps_argument(obj, protocol, buffers)
    if not by_name:
        try:
            pickler = _WithCode(protocol, collecting(buffers), keeps_files=is_argument)
            pickler.is_result = not is_argument
            return pickler.dumps(obj)
        except Exception:
            if not own_modules.tops():
                raise
    pickler = ByName(protocol, collecting(buffers), keeps_files=is_argument)
    pickler.is_result = not is_argument
    return pickler.dumps(obj)


def collecting(buffers: list[memoryview] | None) -> OnBuffer | None:
    """Empty a list, and return the `buffer_callback` that adds the large buffers to it."""
    if buffers is None:
        return None
    buffers.clear()
    return functools.partial(take_if_large, buffers)


def take_if_large(taken: list[memoryview], buffer: pickle.PickleBuffer) -> bool:
    """Add a large buffer to `taken`. Return whether it stays in the pickle, as a `buffer_callback` does."""
    raw = buffer.raw()
    if raw.nbytes >= arrays.LARGE_BYTES:
        taken.append(raw)
    return raw.nbytes < arrays.LARGE_BYTES


def global_opcode(module: str, name: str) -> bytes:
    """Return the opcode that imports an object, and pushes it on the unpickler's stack."""
    return pickle.GLOBAL + f"{module}\n{name}\n".encode()


def optional_function(function: Callable[..., Any], fallback: Callable[..., Any]) -> PickledCall:
    """Return what loads as a function of this package; as `fallback` on a Cloudburst executor."""
    module = PickledCall(dict.get, Variable("sys", "modules"), function.__module__)
    return PickledCall(getattr, module, function.__name__, fallback)


def identity_of(cls: type) -> str:
    """Return an id that a class has in common with its unpickled copies, and with no other class."""
    if (identity := received_classes.get(cls)) is None:
        sent_classes[identity := cloudpickle_internals.tracked_id(cls)] = cls
    return identity


def is_script(variables: Mapping[str, Any]) -> bool:
    """Return whether these are the global variables of a script. Under `exec`, no module has them."""
    return bool(variables.get("__name__", "__main__") == "__main__")


def dumps_with_code(
    obj: Any, protocol: int, on_buffer: OnBuffer | None = None, *, keeps_files: bool = True
) -> bytes:
    """Return a pickle that needs none of the program's modules. Raises what pickling the object raises."""
    return _WithCode(protocol, on_buffer, keeps_files=keeps_files).dumps(obj)


def home_of(obj: Any) -> tuple[str, str] | None:
    """Return the program's module in which executors find a function or class, and its path there."""
    name, path = getattr(obj, "__module__", None), getattr(obj, "__qualname__", None)
    if is_detached(obj):
        return None
    if isinstance(name, str) and isinstance(path, str) and name != "__main__" and own_modules.is_own(name):
        for wrapped in _WRAPPED:
            if (module := sys.modules.get(name)) and find_in(module, path + wrapped) is obj:
                return name, path + wrapped
    return None


def is_detached(obj: Any) -> bool:
    """Return whether a function of a module runs with other global variables, so no import yields it.

    `%autoreload` makes such functions. Those that it adds have a copy of the module's variables. It also
    puts a method's code into the wrapper that an installed base class has made.
    """
    if type(obj) is not FunctionType:
        return False
    if (name := obj.__globals__.get("__name__")) != obj.__module__:
        is_wrapper = obj.__code__.co_name != obj.__name__ or "__wrapped__" in vars(obj)
        return not is_wrapper and not own_modules.is_own(name or "")
    return getattr(sys.modules.get(obj.__module__), "__dict__", obj.__globals__) is not obj.__globals__


def is_generic(value: Any) -> bool:
    """Return whether `functools.singledispatch` has made a value."""
    return type(value) is FunctionType and value.__code__ is _GENERIC.__code__


class Variable(NamedTuple):
    """Stands for a variable of a module. Its pickle loads as the value that the variable has there."""

    module: str
    name: str

    def __reduce__(self) -> Any:
        return getattr, (PickledCall(importlib.import_module, self.module), self.name)


class PickledCall:
    """Its pickle loads as the result of a call. Cloudburst executors can load it, too."""

    def __init__(self, function: Callable[..., Any], *arguments: Any, state: Any = None) -> None:
        self._reduced = function, arguments, state

    def __reduce__(self) -> Any:
        return self._reduced

    def __call__(self) -> None:
        """Exists because pickle accepts only a callable as the function of another call."""


def installed_variable(value: Any) -> Variable | None:
    """Return the public variable of an installed package that has this object, such as Django's settings."""
    module = type(value).__module__
    if module == "builtins" or not isinstance(module, str) or issubclass(type(value), type):
        return None
    package = module.partition(".")[0]
    if package == "ray_sched" or own_modules.is_own(package):
        return None
    found = _public_objects(package, len(sys.modules)).get(id(value))
    return found if found and getattr(sys.modules.get(found.module), found.name, None) is value else None


@functools.lru_cache(maxsize=100)
def _public_objects(package: str, module_count: int) -> dict[int, Variable]:
    """Return the public variables of a package by the ids of their values. The shortest name counts."""
    names = [name for name in [*sys.modules] if name.partition(".")[0] == package and "._" not in name]
    return {
        id(value): Variable(name, variable)
        for name in sorted(names, key=lambda name: (len(name), name), reverse=True)
        for variable, value in [*getattr(sys.modules.get(name), "__dict__", {}).items()]
        if not variable.startswith("_")
    }


class _WithCode(Pickler):
    """Pickles the program's functions and classes with their code.

    Args:
        file: What gets the pickle, if that is not a `BytesIO`.
        keeps_files: Whether a memmap stands for its file: see `serialization/arrays.py`.
    """

    is_result = False
    """Whether it writes a result or a stored value."""

    def __init__(
        self, protocol: int, on_buffer: OnBuffer | None = None, file: Any = None, *, keeps_files: bool = True
    ) -> None:
        self.file: Any = file or io.BytesIO()
        self.keeps_files = keeps_files
        self._on_gap = on_buffer if protocol < 5 else None
        super().__init__(self.file, protocol, None if protocol < 5 else on_buffer)

    def dumps(self, obj: Any) -> bytes:
        """Return an object's pickle. Raises what pickling the object raises."""
        self.dump(obj)
        pickled: bytes = self.file.getvalue()
        return pickled

    def reducer_override(self, obj: Any) -> Any:
        if type(obj).__module__ == "numpy" and type(obj) in arrays.classes():
            if self._on_gap is not None and arrays.is_large(obj):
                return arrays.reduce_to_gap(obj, self._on_gap)
            return arrays.reduce(obj, self.proto, self.keeps_files)
        if self.keeps_files and arrays.writes_to_file(obj):
            return arrays.reduce_view(obj)
        # All programs know references by their name, even if the package `cloudburst` is this one's own.
        if obj is CloudburstReference:
            return NotImplemented
        if type(obj) is ModuleType:
            make, (name, *variables) = self.dispatch_table[ModuleType](obj)
            return make, (name, *map(self._imported, variables))
        if type(obj) is object and (name := _name_of_sentinel(obj)):
            return _reduce_sentinel(name)
        if type(obj).__module__ in pydantic_internals.REDUCERS:
            return pydantic_internals.REDUCERS[type(obj).__module__](obj)
        if type(obj) in ALIASES and obj.__module__ == "__main__":
            return _reduce_to_own_alias(obj)
        if not isinstance(obj, (type, FunctionType)):
            return NotImplemented
        if obj.__module__ == "__main__" and is_generic(obj):
            note_code(obj)
            return _reduce_generic(obj)
        reduced = super().reducer_override(obj)
        if reduced is NotImplemented or len(reduced) < 3:
            return reduced
        note_code(obj)
        make, arguments, (attributes, state), *rest = reduced
        if isinstance(obj, type):
            attributes = self._imported(self._needed(obj, obj, _attributes_of(obj, attributes)))
            if members := member_attributes(obj):
                state = {ENUM_MEMBERS: members}
            arguments = _constructor_arguments(obj, arguments, by_name=isinstance(self, ByName))
            return make, arguments, (attributes, state), *rest
        of_classes = sorted(obj.__globals__.keys() & reducers.read_by_classes(obj.__code__))
        used = state["__globals__"] | {name: obj.__globals__[name] for name in of_classes}
        state = {
            **state,
            "__globals__": self._imported(self._needed(obj, obj.__globals__, used)),
            "__defaults__": obj.__defaults__ and tuple(map(self._stand_in, obj.__defaults__)),
            "__kwdefaults__": obj.__kwdefaults__ and self._imported(obj.__kwdefaults__),
        }
        return make, arguments, (attributes, state), *rest

    def _needed(self, definition: Any, holder: Any, variables: dict[str, Any]) -> dict[str, Any]:
        if without_loaded_state is None or not self.is_result or definition.__module__ != "__main__":
            return variables
        return without_loaded_state(holder, variables, isinstance(self, ByName) and is_named(definition))

    def _imported(self, variables: dict[str, Any]) -> dict[str, Any]:
        return {name: self._stand_in(value) for name, value in variables.items()}

    def _stand_in(self, value: Any) -> Any:
        """Return a reference by name if the value is a variable of an installed package; else the value."""
        return installed_variable(value) or value


class ByName(_WithCode):
    """Pickles the code of the program's modules by name, and all other code of the program by value."""

    needs_modules = False
    """Whether the reader of the pickle has to import one of the program's modules."""
    references: References = MappingProxyType({})

    def reducer_override(self, obj: Any) -> Any:
        if executors_python and type(obj) is FunctionType and obj in made_by:
            make, argument = made_by[obj]
            return make, (argument,)
        if obj is CloudburstReference:
            return NotImplemented
        name = getattr(obj, "__name__" if type(obj) is ModuleType else "__module__", None)
        # Every function needs some of cloudpickle's.
        if name == cloudpickle_internals.MODULE and type(obj) is FunctionType:
            return NotImplemented
        if not isinstance(name, str) or not own_modules.is_own(name):
            return super().reducer_override(obj)
        if name == "__main__":
            reduced = super().reducer_override(obj)
            return _named_in_script(obj, reduced) if type(obj) is FunctionType else reduced
        self.needs_modules = True
        if type(obj) is ModuleType:
            note_code(obj)
            return importlib.import_module, (name,)
        if home := home_of(obj):
            note_code(obj)
            return home[1] if home[1] == obj.__qualname__ else (_named, home)
        reduced = super().reducer_override(obj)
        module = sys.modules.get(name)
        if type(obj) is FunctionType and module and obj.__globals__ is vars(module):  # a closure or a lambda
            return with_globals(PickledCall(vars, module), reduced)
        return reduced

    def _stand_in(self, value: Any) -> Any:
        if id(value) not in self.references:
            return super()._stand_in(value)
        self.needs_modules = True
        return Variable(*self.references[id(value)])


def note_code(obj: Any) -> None:
    """Add a function or class of the program to `met_code`."""
    if (met := met_code.get()) is not None:
        met.append(obj)


def _reduce_sentinel(name: str) -> Any:
    """Reduce an `object()` to its entry in `sentinels`. A Cloudburst executor uses each copy instead."""
    module = PickledCall(dict.get, Variable("sys", "modules"), __name__)
    table = PickledCall(getattr, module, "sentinels", {})
    return PickledCall(getattr, table, "setdefault"), (name, PickledCall(object))


def _name_of_sentinel(sentinel: object) -> str:
    """Return the variable or the class attribute of the script that has an `object()`; "" if none has."""
    variables = vars(sys.modules["__main__"]).copy()
    for name, cls in [*variables.items()]:
        if issubclass(type(cls), type) and cls.__module__ == "__main__":
            variables.update({f"{name}.{key}": value for key, value in vars(cls).items()})
    name = next((name for name, value in [*sentinels.items(), *variables.items()] if value is sentinel), "")
    if name:
        sentinels[name] = sentinel
    return name


def _reduce_to_own_alias(alias: Any) -> Any:
    """Reduce a script's `NewType` or `type` statement to the reader's own: see `unpickling.own_alias`."""
    make, arguments, *rest = REDUCERS[type(alias)](alias)
    copy = PickledCall(make, *arguments, state=rest.pop() if type(alias) is NewType else None)
    module = PickledCall(dict.get, Variable("sys", "modules"), "ray_sched.serialization.unpickling")
    own = PickledCall(getattr, module, "own_alias", getitem)
    return own, ({(key := meaning_of(alias)): copy}, key), *rest


def meaning_of(alias: Any) -> str:
    """Return the text of the type for which an alias stands."""
    return repr(alias.__supertype__ if type(alias) is NewType else alias.__value__)


def _constructor_arguments(cls: type, arguments: tuple[Any, ...], *, by_name: bool) -> tuple[Any, ...]:
    """Complete the arguments with which cloudpickle creates a class or an enum."""
    *first, _, _ = arguments
    marks: dict[str, Any] = {IS_LOCAL: not is_named(cls), IS_RECEIVED: cls in received_classes}
    if isinstance(cls, enum.EnumMeta):  # cloudpickle leaves out the aliases
        first[3] = {name: member._value_ for name, member in _members_of(cls).items()}
        marks[reducers.MEMBER_DATA] = reducers.member_data(cls)
    else:
        if generic := pydantic_internals.made_from(cls):
            has_code = not (by_name and all(map(_is_importable, types_in(generic[1]))))
            # The code of arguments that lead back to it would load before it exists, and bring it along.
            if not (has_code and pydantic_internals.may_be_in_arguments(cls, generic[1])):
                marks[GENERIC_MODEL] = generic
        first[2] = reducers.bases_of(cls, first[2])
        if cls.__qualname__ != cls.__name__:
            first[3]["__qualname__"] = cls.__qualname__  # its module may have a class of this name
        if not cls.__dictoffset__:
            # cloudpickle's copy would have a `__dict__`, so its objects would not load as this class.
            first[3]["__slots__"] = vars(cls).get("__slots__", ())
    return *first, identity_of(cls), {key: value for key, value in marks.items() if value} or None


def types_in(annotations: Iterable[Any]) -> list[Any]:
    """Return `[str, Item]` for `[dict[str, list[Item]]]`."""
    return [leaf for each in annotations for leaf in types_in(typing.get_args(each)) or [each]]


def _is_importable(value: Any) -> bool:
    is_of_script = getattr(value, "__module__", None) == "__main__"
    return not is_of_script and (not isinstance(value, type) or is_named(value))


def is_named(code: Any) -> bool:
    """Return whether the program's script or module has a class or function under its own name."""
    if code in (named_classes if isinstance(code, type) else from_script):
        return True
    return find_in(sys.modules.get(code.__module__), getattr(code, "__qualname__", "")) is code


def _members_of(cls: Any) -> Mapping[str, enum.Enum]:
    return cls.__members__ if isinstance(cls, enum.EnumMeta) else {}


def _attributes_of(cls: type, sent: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes of a class in their order.

    `sent` are those that cloudpickle has chosen. It sorts them, and omits overrides with a base's value.
    """

    def is_override(name: str, value: Any) -> bool:
        is_of_python = name[:1] == "_" == name[-1:]
        return not is_of_python and any(vars(base).get(name, cls) is value for base in cls.__bases__)

    own = {name: value for name, value in [*vars(cls).items()] if name in sent or is_override(name, value)}
    members = _members_of(cls)
    return {name: value for name, value in (own | sent | lazy_attributes(cls)).items() if name not in members}


def member_attributes(cls: type) -> dict[str, dict[str, Any]]:
    """Return what the members of an enum have besides their names and values."""
    return {
        name: {key: value for key, value in vars(member).items() if key not in _OF_MEMBERS}
        for name, member in _members_of(cls).items()
    }


def _named_in_script(function: FunctionType, reduced: Any) -> Any:
    """Mark a function of the main script, so that unpickling there returns the script's own function.

    `reduced` is cloudpickle's reduce tuple for the function.

    The mark takes the place of the name with which the function is created. Its state has the real name.
    """
    if reduced is NotImplemented or function in made_by or is_generic(function) or not is_named(function):
        return reduced
    make, (code, variables, _, *others), *rest = reduced
    return make, (code, variables, SCRIPT_MARK + function.__qualname__, *others), *rest


def find_in(module: ModuleType | None, path: str) -> Any:
    """Return the object at a dotted path in a module; None if there is none."""
    try:
        return attrgetter(path)(module)
    except AttributeError:
        return None


def _named(module: str, path: str) -> Any:
    return attrgetter(path)(importlib.import_module(module))


def with_globals(variables: PickledCall, reduced: Any) -> Any:
    """Let a function that cloudpickle has taken apart use these global variables, and not copies."""
    make, (code, _, *others), (attributes, state), *rest = reduced
    return make, (code, variables, *others), (attributes, {**state, "__globals__": {}}), *rest


def other_python(what: str) -> OtherPythonError:
    """Return the error for code that cannot be sent to another version of Python."""
    here = "{}.{}".format(*sys.version_info)
    return OtherPythonError(
        f"this program has Python {here} and the executors have {executors_python}, so {what}: define it in "
        f"a module of its own, or use Python {executors_python} here"
    )


def _reduce_code(code: CodeType) -> Any:
    if executors_python:
        raise other_python(f"they cannot run {code.co_name!r}")
    return cloudpickle.Pickler.dispatch_table[CodeType](code)


def _reduce_cached(function: Any) -> Any:
    """Pickle a function with `functools.lru_cache` as others: by its name, or with its code."""
    name = getattr(function, "__qualname__", "")  # that of a partial function has none
    if (
        not own_modules.is_own(function.__module__)
        and find_in(sys.modules.get(function.__module__), name) is function
    ):
        return name
    note_code(function)
    return functools.lru_cache(**function.cache_parameters()), (function.__wrapped__,)


def _reduce_generic(function: Any) -> Any:
    """Pickle a function with `functools.singledispatch` without its cache, which has weak references."""
    attributes = {name: value for name, value in vars(function).items() if name not in vars(_GENERIC)}
    calls = [PickledCall(methodcaller("register", *each), function) for each in function.registry.items()]
    return functools.singledispatch, (function.__wrapped__,), attributes | {"_registered": calls}


def _reduce_cached_property(member: functools.cached_property[Any]) -> Any:
    """Pickle a `cached_property` without the lock that it has before Python 3.12."""
    return functools.cached_property, (member.func,), {"attrname": member.attrname}


def _reduce_new_type(new: Any) -> Any:
    """Pickle a script's `NewType` by value. It has no code or state that could change."""
    return (
        (NewType, (new.__name__, new.__supertype__), vars(new))
        if new.__module__ == "__main__"
        else new.__qualname__
    )


def _reduce_missing(missing: object) -> Any:
    """Pickle `dataclasses.MISSING` by name. It means "no default", and a copy would count as a default."""
    return Variable("dataclasses", "MISSING").__reduce__()


REDUCERS.update(
    {
        CodeType: _reduce_code,
        CACHED: _reduce_cached,
        NewType: _reduce_new_type,
        functools.cached_property: _reduce_cached_property,
        type(dataclasses.MISSING): _reduce_missing,
    }
)
