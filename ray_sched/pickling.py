"""Pickles objects together with the code of the program's own functions and classes, or by their names.

Whoever reads a value from the key-value store may not have the program's modules, so stored values contain
the code. Between a program and its own functions, which have its modules, names are enough. They are faster,
and work for modules with locks, connections and other objects that cannot be pickled.
"""

from __future__ import annotations

import functools
import importlib
import io
import pathlib
import pickle
import sys
from collections.abc import Callable
from operator import attrgetter
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final
from weakref import WeakKeyDictionary

import cloudpickle

from ray_sched.errors import OtherPythonError
from ray_sched.reference import CloudburstReference
from ray_sched.serialization import own_modules

OnBuffer = Callable[[pickle.PickleBuffer], Any]
_CLOUDPICKLE: Final = cloudpickle.Pickler.__module__
_WRAPPED: Final = ("", ".__wrapped__", ".function")
"""Where a decorated function is, below its own name."""

executors_python: str | None = None
"""The version of Python on the executors, if it is not the one here: their byte code differs. It is that
of the last group to which this process has connected."""
made_by: Final[WeakKeyDictionary[Any, tuple[Callable[..., Any], Any]]] = WeakKeyDictionary()
"""How to make some functions of this package: a function, and its argument."""


def by_value(call: Callable[..., Any], make: Callable[[Any], Any], argument: Any) -> Callable[..., Any]:
    """Let a function of this package be pickled with its code: original executors do not have the package.

    Our executors pass its tuples on as one argument. If they cannot run its code, they make it anew, as
    `make(argument)`.
    """
    made_by[call] = make, argument
    call.__module__, call.__qualname__ = "__main__", call.__name__
    call.is_plain = True  # type: ignore[attr-defined]
    return call


def dumps(obj: Any, protocol: int, on_buffer: OnBuffer | None = None, *, by_name: bool = False) -> bytes:
    """Return an object's pickle. What cannot be pickled with its code is pickled by name.

    Raises what pickling the object raises.
    """
    own_modules.find()
    if not by_name:
        try:
            return dumps_with_code(obj, protocol, on_buffer)
        except Exception:
            if not own_modules.tops():
                raise
    return dumps_by_name(obj, protocol, on_buffer)[0]


def dumps_with_code(obj: Any, protocol: int, on_buffer: OnBuffer | None = None) -> bytes:
    """Return a pickle that needs none of the program's modules. Raises what pickling the object raises."""
    file = io.BytesIO()
    _WithCode(file, protocol, on_buffer).dump(obj)
    return file.getvalue()


def dumps_by_name(
    obj: Any, protocol: int, on_buffer: OnBuffer | None = None, file: Any = None
) -> tuple[bytes, bool]:
    """Return an object's pickle, and whether it needs the program's modules. `file` is like a `BytesIO`."""
    file = file or io.BytesIO()
    pickler = _ByName(file, protocol, on_buffer)
    pickler.dump(obj)
    return file.getvalue(), pickler.needs_modules


class _WithCode(cloudpickle.Pickler):  # type: ignore[misc]
    def reducer_override(self, obj: Any) -> Any:
        if self.proto >= 5 and _is_read_only_array(obj):
            return obj.copy("K").__reduce_ex__(self.proto)
        # All programs know references by their name, even if the package `cloudburst` is this one's own.
        if obj is CloudburstReference or not isinstance(obj, (type, FunctionType)):
            return NotImplemented
        return super().reducer_override(obj)


class _ByName(_WithCode):
    needs_modules = False

    def reducer_override(self, obj: Any) -> Any:
        if executors_python and type(obj) is FunctionType and obj in made_by:
            make, argument = made_by[obj]
            return make, (argument,)
        if obj is CloudburstReference:
            return NotImplemented
        name = getattr(obj, "__name__" if type(obj) is ModuleType else "__module__", None)
        if name == _CLOUDPICKLE and type(obj) is FunctionType:  # every function needs some of these
            return NotImplemented
        if not isinstance(name, str) or name == "__main__" or not own_modules.is_own(name):
            return super().reducer_override(obj)
        self.needs_modules = True
        if type(obj) is ModuleType:
            return importlib.import_module, (name,)
        path = getattr(obj, "__qualname__", None)
        module = sys.modules.get(name)
        if not isinstance(path, str) or module is None:
            return super().reducer_override(obj)
        for wrapped in _WRAPPED:
            if _find(module, path + wrapped) is obj:
                return (_named, (name, path + wrapped)) if wrapped else path
        reduced = super().reducer_override(obj)
        if type(obj) is FunctionType and obj.__globals__ is vars(module):  # a closure or a lambda
            return _within(module, reduced)
        return reduced


def _find(module: ModuleType, path: str) -> Any:
    try:
        return attrgetter(path)(module)
    except AttributeError:
        return None


def _named(module: str, path: str) -> Any:
    return attrgetter(path)(importlib.import_module(module))


class _Globals:
    """Stands for the variables of a module."""

    def __init__(self, module: ModuleType) -> None:
        self._module = module

    def __reduce__(self) -> Any:
        return vars, (self._module,)


def _within(module: ModuleType, reduced: Any) -> Any:
    """Let a function that cloudpickle has taken apart use the variables of its module, and not copies."""
    make, (code, _, *others), (attributes, state), *rest = reduced
    return make, (code, _Globals(module), *others), (attributes, {**state, "__globals__": {}}), *rest


def _is_read_only_array(obj: Any) -> bool:
    """Protocol 5, which large values use, would keep an array read-only. Other protocols make it writable."""
    return type(obj) is getattr(sys.modules.get("numpy"), "ndarray", None) and not obj.flags.writeable


def other_python(what: str) -> OtherPythonError:
    """Return the error for code that would cross the border between two versions of Python."""
    here = "{}.{}".format(*sys.version_info)
    return OtherPythonError(
        f"this program has Python {here} and the executors have {executors_python}, so {what}: define it in "
        f"a module of its own, or use Python {executors_python} here"
    )


def _reduce_code(code: CodeType) -> Any:
    if executors_python:
        raise other_python(f"they cannot run {code.co_name!r}")
    return _reduce_any_code(code)


_reduce_any_code: Final = cloudpickle.CloudPickler.dispatch_table[CodeType]
cloudpickle.CloudPickler.dispatch_table[CodeType] = _reduce_code


def _reduce_cached(function: Any) -> Any:
    """Pickle a function with `functools.lru_cache` as others: by its name, or with its code."""
    if not own_modules.is_own(function.__module__):
        return function.__qualname__
    return functools.lru_cache(**function.cache_parameters()), (function.__wrapped__,)


cloudpickle.CloudPickler.dispatch_table[type(functools.lru_cache(len))] = _reduce_cached

for _name in pathlib.__all__:  # Python 3.13 writes the name of a module that other versions do not have
    getattr(pathlib, _name).__module__ = "pathlib"
