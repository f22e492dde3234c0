"""Unpickles objects whose classes and functions were sent with their code.

A pickle never changes a class or a function that exists. It loads as the program's own one, and on an
executor as that of the running call's `Version`: see `code/definitions.py`. Only what neither has becomes a
copy. cloudpickle would write the sent attributes into the existing class, or make a second class, for which
`isinstance` and `except` fail.

Bytecode of another version of Python would end this process, so it is replaced: see `foreign_code.py`.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import importlib
import io
import pickle
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from operator import attrgetter
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final
from weakref import WeakValueDictionary

from ray_sched.errors import RaySchedError
from ray_sched.serialization import cloudpickle_internals as internals
from ray_sched.serialization import pickling, pydantic_internals, reducers
from ray_sched.serialization.bytecode_versions import other_python_in
from ray_sched.serialization.foreign_code import ForeignCode, imported

_may_have_code: Final = re.compile(b"cloudpickle").search
_METHOD_IN: Final[dict[type, Callable[[Any], Any]]] = {
    classmethod: attrgetter("__func__"),
    staticmethod: attrgetter("__func__"),
    property: attrgetter("fget"),
    functools.cached_property: attrgetter("func"),
}

program_modules: frozenset[str] | None = None
"""The top-level modules of the program whose function an executor runs; None if this process is no
executor."""


@dataclass(eq=False)
class Version:
    """The definitions that a function has on an executor. Other versions may have the same ones."""

    is_private: bool = False
    """Whether only the function's own program calls it, so that it is as recent as each call."""
    classes: dict[str, type] = field(default_factory=dict)
    """The classes by their identities: see `pickling.identity_of`."""
    named: dict[str, Any] = field(default_factory=dict)
    """The script's functions and classes by their qualified names."""
    namespaces: dict[CodeType, dict[str, Any]] = field(default_factory=dict)
    """The global variables for the code of each function, including inner functions."""
    definitions: list[Any] = field(default_factory=list)
    """The code that the arguments need."""
    arguments: list[Any] = field(default_factory=list)
    """The arguments that have an object in common with a variable."""
    module_values: Mapping[str, Any] = field(default_factory=dict)
    """Up to 0.8.0: the variables of modules that have an object in common with the script."""
    copies: WeakValueDictionary[str, Any] = field(default_factory=WeakValueDictionary)
    """What values have brought besides: classes by their identities, and the script's code by its names."""
    uses: int = 0
    """Grows whenever a value loads with one of the definitions."""
    is_spent: bool = False
    """Whether a call has taken the `arguments`, so that the next one needs a new load."""
    aliases: dict[tuple[str, str], Any] = field(default_factory=dict)
    """The script's type aliases, by their names and meanings."""
    object_at: Callable[[str, int], Any] | None = None
    """Returns an object in another pickle of the message, for a persistent id."""
    namespace: Any = None
    variables: Any = None
    """On an executor: the function's `Namespace`, and its `FunctionVariables`."""

    def include(self, other: Version) -> None:
        """Add the definitions of another pickle."""
        self.classes.update(other.classes)
        self.named.update(other.named)
        self.namespaces.update(other.namespaces)

    def add_code(self, code: CodeType, namespace: dict[str, Any]) -> None:
        self.namespaces[code] = namespace
        for inner in code.co_consts:
            if type(inner) is CodeType:
                self.add_code(inner, namespace)


running: Callable[[], Version | None] = lambda: None  # noqa: E731
"""Returns the version of the call for which this thread works. An executor replaces it."""
on_copy: Callable[[Version, str, Mapping[str, Any]], None] = lambda *_: None  # noqa: E731
"""Gets the name and the global variables of a script's function that a call loads beside its version."""
_loading: Final[ContextVar[Version | None]] = ContextVar("loading", default=None)


@contextlib.contextmanager
def loading(version: Version | None) -> Iterator[None]:
    """Collect the definitions that this thread unpickles within the block."""
    token = _loading.set(version)
    try:
        yield
    finally:
        _loading.reset(token)


def whole(parts: Mapping[str, Any], key: str) -> Any:
    """Return `parts[key]`, a function, and add the other parts to its version. Pickles refer to this."""
    if (version := _loading.get()) is not None:
        version.named.update(parts.get("named", {}))
        for each in parts.get("definitions", ()):
            if type(each := getattr(each, "__wrapped__", each)) is FunctionType:  # perhaps one of a module
                version.add_code(each.__code__, each.__globals__)
        version.definitions = parts.get("definitions", [])
        version.arguments = parts.get("arguments", [])
        version.module_values = parts.get("module_values", {})
    return parts[key]


def own_alias(sent: Mapping[str, Any], meaning: str) -> Any:
    """Return the script's type alias with the name and the meaning of a copy. Pickles refer to this."""
    copy = sent[meaning]
    if (new := _loading.get()) is not None:
        copy = new.aliases.setdefault((copy.__name__, meaning), copy)
        new.named.setdefault(copy.__name__, copy)
        return copy
    own = pickling.find_in(sys.modules["__main__"], copy.__name__)
    if (version := running()) is not None:
        own = version.named.get(copy.__name__)
    return own if type(own) is type(copy) and pickling.meaning_of(own) == meaning else copy


def load(body: bytes | memoryview, buffers: Iterable[Any] = ()) -> Any:
    """Return the object in a pickle. Pickles refer to this function.

    Raises OtherPythonError if the object needs bytecode of another Python, and what unpickling raises.
    """
    if (len(body) < 32 or not _may_have_code(body)) and _loading.get() is None:
        return pickle.loads(body, buffers=buffers)
    if python := other_python_in([body]):
        unpickler: _Unpickler = _ForeignUnpickler(python, io.BytesIO(body), buffers=buffers)
    else:
        unpickler = _Unpickler(io.BytesIO(body), buffers=buffers)
    try:
        return unpickler.load()
    finally:  # the memo has the unpickler's methods, and that cycle would keep the objects alive
        unpickler.memo.clear()  # type: ignore[attr-defined]


def module_of(name: str) -> ModuleType | None:
    """Return a module of the program. An executor imports it if necessary."""
    if program_modules is None:
        return sys.modules.get(name)
    return importlib.import_module(name) if name.partition(".")[0] in program_modules else None


def _is_of_other(version: Version, value: Any, seen: set[type]) -> bool:
    """Return whether a class is, or refers to, one that was unpickled for another version."""
    if not issubclass(type(value), type):
        return False
    if (identity := pickling.received_classes.get(value)) is not None:
        return version.classes.get(identity, version.copies.get(identity)) is not value
    if value in seen or pickling.is_named(value):
        return False
    seen.add(value)
    _, arguments = pydantic_internals.made_from(value) or (None, ())
    annotations = vars(value).get("__annotations__")  # lazy ones are a function, like the methods below
    named = [*arguments, *annotations.values()] if type(annotations) is dict else arguments
    parts = [*value.__bases__, *pickling.types_in(named)]
    for attribute in [*vars(value).values()]:
        method = _METHOD_IN[type(attribute)](attribute) if type(attribute) in _METHOD_IN else attribute
        is_of_script = type(method) is FunctionType and pickling.is_script(method.__globals__)
        parts += [*method.__globals__.values()] if is_of_script else [attribute, type(attribute)]
        if type(attribute) is value and issubclass(value, enum.Enum):
            parts.append(type(attribute._value_))
    return any(_is_of_other(version, part, seen) for part in parts)


class _Unpickler(pickle.Unpickler):
    def __init__(self, *args: Any, **keywords: Any) -> None:
        super().__init__(*args, **keywords)
        self._new = _loading.get()
        """The version that this pickle defines."""
        self._running = None if self._new else running()
        self._made: dict[str, type] = {}
        """By identity. A pickle creates a class twice if its base refers to it."""
        self._existing: set[Any] = set()
        """The classes and functions whose sent state is ignored."""
        self._joined: set[FunctionType] = set()
        """The functions that use the variables of the running version."""

    def persistent_load(self, reference: Any) -> Any:
        if self._new is None or self._new.object_at is None:
            raise pickle.UnpicklingError("a persistent id is not supported")
        return self._new.object_at(*reference)

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if module.partition(".")[0] != "cloudpickle":
            return found
        if name == internals.MAKE_CLASS:
            return lambda *args: self._class(
                args[3].get("__module__"),
                args[3].get("__qualname__", args[1]),
                functools.partial(reducers.make_class, found),
                *args,
            )
        if name == internals.MAKE_ENUM:
            return lambda *args: self._class(
                args[4], args[2], functools.partial(reducers.make_enum, found), *args
            )
        if name == internals.SET_CLASS_STATE:
            return functools.partial(self._set_class_state, found)
        if name == internals.MAKE_FUNCTION:
            return functools.partial(self._function, found)
        if name == internals.SET_FUNCTION_STATE:
            return functools.partial(self._set_function_state, found)
        return found

    # --- functions ---

    def _function(
        self, make: Callable[..., FunctionType], code: CodeType, variables: Any, name: str | None, *rest: Any
    ) -> FunctionType:
        """Return the script's own function, or make the one that was sent: see `pickling.SCRIPT_MARK`."""
        new, version = self._new, self._running
        path = (name or "").partition(pickling.SCRIPT_MARK)[2]
        if path and new is None:
            own = version.named.get(path) if version else pickling.find_in(module_of("__main__"), path)
            if type(own) is FunctionType and own.__code__ == code:
                self._existing.add(own)
                self._count_use()
                return own
        if version is not None and version.is_private and code in version.namespaces:
            self._joined.add(function := make(code, version.namespaces[code], name, *rest))
            self._count_use()
            return function
        function = make(code, variables, name, *rest)
        if new is not None and pickling.is_script(variables):
            new.add_code(code, variables)
        if path and (new or version):
            pickling.from_script.add(function)
            self._add_name(path, function)
        return function

    def _set_function_state(self, set_state: Callable[..., None], function: FunctionType, state: Any) -> None:
        if function in self._existing:
            return
        version, slots = self._running, state[1]
        if function in self._joined:
            slots["__globals__"] = {}
        elif (
            version
            and pickling.is_script(function.__globals__)
            and function.__code__ not in version.namespaces
        ):
            on_copy(version, slots["__qualname__"], slots["__globals__"])
        set_state(function, state)

    def _count_use(self) -> None:
        if self._running is not None:
            self._running.uses += 1

    def _add_name(self, path: str, definition: Any) -> None:
        if self._new is not None:
            self._new.named[path] = definition
        elif self._running is not None:
            self._running.copies[path] = definition

    # --- classes ---

    def _class(self, module: str, name: str, make: Callable[..., type], *args: Any) -> type:
        """Return the class that exists here, or make the one that was sent."""
        *first, identity, spare = args
        marks = spare or {}
        if identity in self._made:
            return self._made[identity]
        cls = self._existing_class(module, name, identity, marks)
        generic = marks.get(pickling.GENERIC_MODEL)
        if cls is None and generic:
            cls = pydantic_internals.registered(*generic)
        if cls is not None:
            self._existing.add(cls)
        elif (version := self._new or self._running) is None:
            cls = make(*args)
        else:
            cls = version.copies.get(identity) or make(*first, None, spare)  # cloudpickle does not track it
            pickling.received_classes[cls] = identity
            version.copies[identity] = cls
            self._count_use()
        if self._new is not None:
            self._new.classes[identity] = cls
        if not marks.get(pickling.IS_LOCAL) and (cls not in self._existing or self._new):
            if cls not in self._existing:
                pickling.named_classes.add(cls)
            if module == "__main__":
                self._add_name(name, cls)
        self._made[identity] = cls
        return cls

    def _existing_class(self, module: str, name: str, identity: str, marks: Mapping[str, Any]) -> type | None:
        if self._running is not None and identity in self._running.classes:
            self._count_use()
            return self._running.classes[identity]
        # A class may be inside another one, as `Order.DoesNotExist` is.
        named = None if marks.get(pickling.IS_LOCAL) else pickling.find_in(module_of(module), name)
        if not isinstance(named, type) or (named.__module__, named.__qualname__) != (module, name):
            named = None
        if self._new is not None and program_modules is not None:
            return named
        original = pickling.sent_classes.get(identity)
        if self._running is not None and _is_of_other(self._running, original, set()):
            original = None  # this call gets a copy, as it would on another executor
        is_sent_back = module == "__main__" and marks.get(pickling.IS_RECEIVED)
        return original if named is None or (is_sent_back and original is not None) else named

    def _set_class_state(self, set_state: Callable[[type, Any], type], cls: Any, state: Any) -> None:
        if cls not in self._existing:
            for name, attributes in state[1].get(pickling.ENUM_MEMBERS, {}).items():
                vars(cls[name]).update(attributes)
            set_state(cls, state)
            pydantic_internals.register(cls)


class _ForeignUnpickler(_Unpickler):
    """Loads a pickle that has bytecode of another version of Python."""

    def __init__(self, python: str, *args: Any, **keywords: Any) -> None:
        super().__init__(*args, **keywords)
        self._code = ForeignCode(python)
        self._functions: list[FunctionType] = []

    def load(self) -> Any:
        try:
            loaded = super().load()
        except RaySchedError:
            raise
        except Exception:  # the state of a script's class may not fit this Python either
            self._code.check_all_replaced()
            raise
        # A program whose executors have another Python can use their results, apart from the methods.
        if not pickling.executors_python:
            made = {
                id(each) for each in (*self._functions, *self._made.values()) if each not in self._existing
            }
            named = [*self._new.named.values()] if self._new else []
            self._code.check_unused([loaded, named], made)
        return loaded

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if name == internals.BUILTIN_TYPE and "cloudpickle" in module:  # other packages have copies of it
            return lambda kind: self._code.make_code if kind == "CodeType" else found(kind)
        return found

    def _function(
        self, make: Callable[..., FunctionType], code: CodeType, variables: Any, name: str | None, *rest: Any
    ) -> FunctionType:
        function = super()._function(make, self._code.from_source(code, variables), variables, name, *rest)
        self._functions.append(function)
        return function

    def _existing_class(self, module: str, name: str, identity: str, marks: Mapping[str, Any]) -> type | None:
        if (cls := super()._existing_class(module, name, identity, marks)) is not None:
            return cls
        if marks.get(pickling.IS_LOCAL):
            return None
        if module == "__main__" and self._running is not None:  # its function was registered again
            named = self._running.named.get(name)
            self._count_use()
        else:
            named = pickling.find_in(imported(module), name)
        return named if isinstance(named, type) else None
