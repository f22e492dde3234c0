"""Makes a call run the code that the program has loaded, although executors import its source files.

The two differ if a file is edited after its import, or if a tool such as `%autoreload` patches functions.

1. A function that its file does not have is sent as variables: its code together with its default values.
2. If there is such a function, or a file has changed since the program started, no definition is trusted.
   Each one is sent with a checksum (`definitions.py`), and an executor that has another one warns.

Correctness depends only on the second rule. The first one makes warnings rare.
"""

from __future__ import annotations

import ast
import copy
import io
import sys
import zipfile
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from importlib.machinery import SourceFileLoader
from types import CodeType, FunctionType
from typing import Any, Final

from ray_sched import pickling
from ray_sched.code import sources
from ray_sched.code.byte_code import codes_in
from ray_sched.code.captured import MISSING, Captured, Place
from ray_sched.code.definitions import behavior_of, checksum_of
from ray_sched.code.hashes import short_hash_of
from ray_sched.runtime.program_warnings import warn

CODE: Final = "__code__"
UNIT: Final = (CODE, "__defaults__", "__kwdefaults__")
"""The attributes of a function that only fit each other, and are therefore sent together."""


class _SourceFile:
    """A module as executors have it. Raises SyntaxError and ValueError."""

    def __init__(self, source: bytes) -> None:
        tree = ast.parse(source)
        module = compile(tree, "<source>", "exec", dont_inherit=True)
        self.names = module.co_names
        codes = {(code.co_name, code.co_firstlineno): code for code in codes_in(module)}
        self._codes = defaultdict[tuple[Any, ...], list[CodeType]](list)
        """By a function's qualified name, its number of defaults, and its keywords that have one."""
        for path, node in _functions_in(tree, ""):
            line = min(each.lineno for each in [node, *node.decorator_list])
            pairs = zip(node.args.kwonlyargs, node.args.kw_defaults, strict=True)
            keywords = [each.arg for each, default in pairs if default]
            if code := codes.get((node.name, line)):  # the compiler drops unreachable code
                self._codes[(path, len(node.args.defaults), *keywords)].append(code)

    def has(self, function: FunctionType) -> bool:
        """Return whether the file defines a function with this name, code and optional parameters."""
        key = function.__qualname__, len(function.__defaults__ or ()), *(function.__kwdefaults__ or ())
        codes = self._codes.get(key, [])
        return function.__code__ in codes or behavior_of(function.__code__) in map(behavior_of, codes)


def _functions_in(parent: ast.AST, prefix: str) -> Iterator[tuple[str, Any]]:
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield prefix + node.name, node
        elif isinstance(node, ast.ClassDef):
            yield from _functions_in(node, f"{prefix}{node.name}.")
        elif not isinstance(node, ast.expr):
            yield from _functions_in(node, prefix)


def with_changed_code(found: Captured) -> Captured:
    """Return a copy that has the variables and the checksums of both rules."""
    if not found.definitions:
        return found
    files = sources.current()
    changed = {place: owner for place, owner in found.owners.items() if _is_changed(owner, files)}
    if not changed and not files.edited:
        return found
    if pickling.executors_python:
        edited = [place for place, _ in found.definitions if _path_of(place.module) in files.edited]
        for module in {place.module for place in (*changed, *edited)}:
            warn(
                f"{sys.modules[module].__file__} has changed since the program started, and executors with "
                "another version of Python run the code in the file: reload the module and those that import "
                "from it, or restart the program"
            )
        return found
    captured = copy.copy(found)
    captured.variables = found.variables | {
        place._replace(name=name): getattr(function, name)
        for place, function in changed.items()
        for name in UNIT
    }
    captured.checksums = _checksums_of(captured, files)
    return captured


def _is_changed(owner: Any, files: sources.Sources) -> bool:
    if (
        type(owner) is not FunctionType
        or (source := _source_of(owner.__globals__.get("__name__"), files)) is None
    ):
        return False
    # A decorator makes its wrappers and its generated methods again on executors.
    is_generated = owner.__code__.co_filename.startswith("<") and owner.__name__.startswith("__")
    is_wrapper = owner.__closure__ and owner.__code__.co_name != owner.__name__
    return not (is_generated or is_wrapper or source.has(owner))


def _checksums_of(captured: Captured, files: sources.Sources) -> dict[Place, set[str]]:
    def is_sent(place: Place, value: Any) -> bool:
        sent = captured.variables.get(place, MISSING)
        return sent is not MISSING and (sent is value or short_hash_of(sent) == short_hash_of(value))

    checksums = defaultdict[Place, set[str]](set)
    classes = {place for place, value in captured.definitions if issubclass(type(value), type)}
    for place, value in captured.definitions:
        source = _source_of(place.module, files)
        if source is None and _path_of(place.module) not in files.edited:
            continue
        is_method = type(value) is FunctionType and place._replace(owner=_class_of(value)) in classes
        is_builtin = value is MISSING and (source is None or place.owner not in source.names)
        if not is_method and not is_builtin:  # these would only make each argument larger
            checksums[place].add(checksum_of(value, place, is_sent))
    return checksums


def _class_of(method: FunctionType) -> str:
    return method.__qualname__.rpartition(".")[0]


def _path_of(module: str) -> str:
    """Return the name of a module's file in the archive."""
    is_package = hasattr(sys.modules.get(module), "__path__")
    return module.replace(".", "/") + ("/__init__.py" if is_package else ".py")


def _source_of(module: Any, files: sources.Sources) -> _SourceFile | None:
    """Return a module's file; None if there is none, or an import hook such as pytest's has compiled it."""
    loader = getattr(sys.modules.get(module), "__loader__", None)
    if getattr(type(loader), "source_to_code", None) is not SourceFileLoader.source_to_code:
        return None
    return _read(files.archive, _path_of(module))


@lru_cache(maxsize=1024)
def _read(archive: bytes, path: str) -> _SourceFile | None:
    try:
        with zipfile.ZipFile(io.BytesIO(archive)) as files:
            return _SourceFile(files.read(path))
    except (KeyError, SyntaxError, ValueError, zipfile.BadZipFile):  # executors use a copy of the code
        return None
