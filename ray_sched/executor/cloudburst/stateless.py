"""Finds out whether a function of a Cloudburst client certainly keeps no state.

Such a function gives the same answers on every executor, and in any order of its calls. The check is strict:
if in doubt, a function keeps state, and then runs only where it is pinned. A function is stateless if

1. it was pickled by value, so it has no module whose variables it could change,
2. it does not use the library, because calls that use the store may rely on running one after the other,
3. its variables and defaults hold only constants, modules of `PURE_MODULES`, and other such functions,
4. it assigns to no attribute and to no variable outside of its call,
5. it uses no name of `IMPURE_NAMES`, and none that begins with an underscore, and
6. it names no dictionary, list or set of a pure module.

This exists for speed: one executor can run a whole chain of such functions, which is about 4 times as fast.
"""

from __future__ import annotations

import builtins
import dis
import functools
import importlib
import inspect
import sys
from collections.abc import Iterator
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final

from ray_sched.code.bindings import parts_of
from ray_sched.code.byte_code import codes_in, uses_of

PURE_MODULES: Final = frozenset((
    "base64", "bisect", "cmath", "collections", "datetime", "fractions", "functools", "hashlib", "heapq",
    "itertools", "json", "math", "numpy", "re", "statistics", "string", "struct", "time", "zlib",
))  # fmt: skip
IMPURE_NAMES: Final = frozenset((
    # Python's ways to other variables, and to the machine
    "breakpoint", "compile", "delattr", "eval", "exec", "getattr", "globals", "input", "locals", "open",
    "setattr", "vars", "builtins", "os", "sys", "update_wrapper", "wraps", "tzset", "register",
    # NumPy's generator, settings and files
    "random", "matlib", "seterr", "seterrcall", "setbufsize", "set_printoptions", "ctypeslib", "lib",
    "dump", "fromfile", "fromregex", "genfromtxt", "load", "loadtxt", "memmap", "save", "savetxt", "savez",
    "savez_compressed", "tofile",
))  # fmt: skip
_CONSTANTS: Final = frozenset((type(None), bool, int, float, complex, str, bytes, range))
_OUTER_STORES: Final = ("STORE_GLOBAL", "DELETE_GLOBAL", "STORE_ATTR", "DELETE_ATTR")
_CELL_STORES: Final = ("STORE_DEREF", "DELETE_DEREF")
MAX_VALUES: Final = 10_000
"""A function that holds more values is not checked to the end."""


def is_stateless(function: Any) -> bool:
    """Return whether the rules of this module hold for a function whose first parameter is the library."""
    if type(function) is not FunctionType or _uses_library(function.__code__):
        return False
    seen: dict[int, Any] = {}
    unchecked: list[Any] = [function]
    while unchecked:
        value = unchecked.pop()
        if id(value) in seen or type(value) in _CONSTANTS or _is_pure_import(value):
            continue
        seen[id(value)] = value
        if type(value) in (tuple, frozenset):
            unchecked += value
        elif type(value) is FunctionType and _is_closed(value):
            unchecked += _values_of(value)
        else:
            return False
        if len(seen) > MAX_VALUES:
            return False
    return True


def _uses_library(code: CodeType) -> bool:
    if not code.co_argcount:  # the library is among its `*args`
        return True
    name = code.co_varnames[0]
    return name in code.co_cellvars or name in uses_of(code).local_paths


def _is_pure_import(value: Any) -> bool:
    """Return whether a value is a pure module, or a function or class of one."""
    if type(value) is ModuleType:
        return sys.modules.get(value.__name__) is value and _is_pure_path(value.__name__)
    if not callable(value):
        return False
    name = getattr(value, "__name__", None)
    if not isinstance(name, str) or name in IMPURE_NAMES or name.startswith("_"):
        return False
    if isinstance(value, (type, BuiltinFunctionType)) and getattr(builtins, name, None) is value:
        return True
    return any(getattr(sys.modules.get(module), "__dict__", {}).get(name) is value for module in PURE_MODULES)


@functools.cache  # each function that is loaded asks about all modules
def _is_pure_path(module: str) -> bool:
    package, *parts = module.split(".")
    return package in PURE_MODULES and _are_pure(parts)


def _are_pure(names: list[str] | tuple[str, ...]) -> bool:
    return IMPURE_NAMES.isdisjoint(names) and not any(name.startswith("_") for name in names)


def _is_closed(function: FunctionType) -> bool:
    """Return whether a function was pickled by value, and its code changes nothing outside of a call."""
    module = sys.modules.get(function.__globals__.get("__name__", ""))
    if function.__dict__ or function.__globals__ is getattr(module, "__dict__", None):
        return False
    outer = function.__code__
    if outer.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR):  # their calls interleave
        return False
    for code in codes_in(outer):
        if not _are_pure(code.co_names):
            return False
        for step in dis.get_instructions(code):
            if step.opname in _OUTER_STORES or (
                step.opname in _CELL_STORES and step.argval in outer.co_freevars
            ):
                return False
            if step.opname == "IMPORT_NAME" and not _import_if_pure(step.argval):
                return False
    return not _names_container({name for code in codes_in(outer) for name in code.co_names})


def _import_if_pure(module: str) -> bool:
    """Import a pure module, so that `_names_container` sees it. Return False for all others."""
    try:
        return _is_pure_path(module) and bool(importlib.import_module(module))
    except ImportError:
        return False


def _names_container(names: set[str]) -> bool:
    pure = [getattr(each, "__dict__", {}) for path, each in sys.modules.copy().items() if _is_pure_path(path)]
    return any(isinstance(variables.get(name), (dict, list, set)) for variables in pure for name in names)


def _values_of(function: FunctionType) -> Iterator[Any]:
    """Yield the objects that all calls of a function share."""
    yield from parts_of(function).values()
    variables = function.__globals__
    yield from (variables[name] for name in uses_of(function.__code__).global_paths if name in variables)
