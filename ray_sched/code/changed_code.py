"""Finds the functions whose code is not what executors get by importing the program's source files.

IPython's `%autoreload` and other tools replace the code of a function in place. A file may also be edited
after its import. What differs is sent as variables (see `variables.py`). Before a function is sent, the
source files are also collected again. For an argument it is too late: its call has its function already.
"""

from __future__ import annotations

import ast
import copy
import io
import sys
import warnings
import zipfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property, lru_cache
from importlib.machinery import SourceFileLoader
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from ray_sched import pickling
from ray_sched.code import sources
from ray_sched.code.byte_code import codes_in
from ray_sched.code.captured import ACCESSORS, CONSTANTS, Captured, Place, parts_of
from ray_sched.code.hashes import describe_code
from ray_sched.serialization import own_modules

CODE: Final = "__code__"
"""The name of the variable that has a function's code."""
_ever_changed: set[tuple[str, str]] = set()


class _SourceFile:
    """A module as executors have it. Raises SyntaxError and ValueError."""

    def __init__(self, source: bytes) -> None:
        self._source = source
        self.codes = defaultdict[str, list[CodeType]](list)
        """All pieces of code, by their names."""
        for code in codes_in(compile(source, "<source>", "exec", dont_inherit=True)):
            self.codes[code.co_name].append(code)

    def has(self, code: CodeType) -> bool:
        """Return whether the file has this code, in any of its lines."""
        namesakes = self.codes.get(code.co_name, [])
        return code in namesakes or describe_code(code) in map(describe_code, namesakes)

    @cached_property
    def defaults(self) -> frozenset[tuple[str, str, str]]:
        """For each literal default value: its function's name, its part (see `parts_of`), and its `repr`."""
        return frozenset(_defaults_in(ast.parse(self._source)))


def collect_if_changed(captured: Captured) -> None:
    """Have the source files collected again if the program has taken newer code from them."""
    if not all(_is_in_source(*each) for each in _from_modules(captured)):
        sources.collect_if_edited()


def with_changed_code(found: Captured) -> Captured:
    """Return a copy whose variables include the code and the default values that the source files lack."""
    captured = copy.copy(found)
    captured.variables, captured.owners = {**found.variables}, {*found.owners}
    for function, module in _from_modules(captured):
        home, source = _home_of(function, module), _source_of(module)
        if source is None:
            continue
        changed = dict(_other_defaults(function, source))
        is_sent = home is not None and not pickling.executors_python
        if not source.has(function.__code__):
            changed[CODE] = function.__code__
        if home is not None and (changed or home in _ever_changed):  # executors restore what is not listed
            _ever_changed.add(home)
            captured.owners.add(Place(*home, ""))
            captured.variables.update(
                {Place(*home, n): v for n, v in changed.items() if is_sent or n != CODE}
            )
        if CODE in changed and not is_sent and "<" not in function.__qualname__:  # or it has its code with it
            warnings.warn(
                f"{module.__file__} has changed since {function.__qualname__} was imported, and executors "
                "run the code in the file: reload the module and those that import from it, or restart the "
                "program",
                stacklevel=1,
            )
    return captured


def _from_modules(captured: Captured) -> list[tuple[FunctionType, ModuleType]]:
    return [(function, module) for function in captured.functions if (module := _module_of(function))]


def _home_of(function: FunctionType, module: ModuleType) -> tuple[str, str] | None:
    """Return what `pickling.home_of` does, also for the functions of properties and class methods."""
    for accessor in ACCESSORS:
        if pickling.find_in(module, path := f"{function.__qualname__}.{accessor}") is function:
            return module.__name__, path
    return pickling.home_of(function)


def _module_of(function: FunctionType) -> ModuleType | None:
    """Return the program's module from whose source file executors compile a function."""
    name, code = function.__globals__.get("__name__") or "__main__", function.__code__
    module = sys.modules.get(name) if name != "__main__" and own_modules.is_own(name) else None
    if module is None or getattr(module, "__dict__", None) is not function.__globals__:
        return None
    # Import hooks, such as pytest's, compile other code on purpose.
    compiler = getattr(type(getattr(module, "__loader__", None)), "source_to_code", None)
    return module if compiler is SourceFileLoader.source_to_code and not _is_generated(code, module) else None


def _is_generated(code: CodeType, module: ModuleType) -> bool:
    """Return whether a decorator such as `dataclass` has made the code, and does so again on executors."""
    if not (code.co_filename.startswith("<") and code.co_name.startswith("__")):
        return False
    source = _source_of(module)
    has_namesake = source is not None and code.co_name in source.codes
    return not has_namesake or "<locals>" in getattr(code, "co_qualname", "<locals>")


def _is_in_source(function: FunctionType, module: ModuleType) -> bool:
    source = _source_of(module)
    return source is None or source.has(function.__code__)


def _other_defaults(function: FunctionType, source: _SourceFile) -> Iterator[tuple[str, Any]]:
    """Yield the constant default values that the source file does not spell out."""
    for part, value in parts_of(function).items():
        is_constant = part.startswith("default ") and type(value) in CONSTANTS
        if is_constant and (function.__code__.co_name, part, repr(value)) not in source.defaults:
            yield part, value


def _source_of(module: ModuleType) -> _SourceFile | None:
    """Return what executors have as a module's source file; None if that is not known."""
    path = module.__name__.replace(".", "/") + ("/__init__.py" if hasattr(module, "__path__") else ".py")
    return _read(sources.current().archive, path)


@lru_cache(maxsize=1024)
def _read(archive: bytes, path: str) -> _SourceFile | None:
    try:
        with zipfile.ZipFile(io.BytesIO(archive)) as files:
            return _SourceFile(files.read(path))
    except (KeyError, SyntaxError, ValueError, zipfile.BadZipFile):  # executors use a copy of the code
        return None


def _defaults_in(tree: ast.AST) -> Iterator[tuple[str, str, str]]:
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            named = zip([each.arg for each in node.args.kwonlyargs], node.args.kw_defaults, strict=True)
            for place, default in (*enumerate(node.args.defaults), *named):
                with suppress(ValueError, TypeError):  # it is no literal
                    yield node.name, f"default {place}", repr(ast.literal_eval(default))  # type: ignore[arg-type]
