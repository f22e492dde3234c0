"""A program's *initializer*: a function that runs once in each of its processes on the executors.

A script does not run again there. So what its top level has configured in an installed package is missing,
unlike in a pool with the start method `spawn`. The program gets one warning that names such lines.
"""

from __future__ import annotations

import ast
import functools
import importlib.util
import inspect
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from ray_sched.code import sources
from ray_sched.code.captured import Captured
from ray_sched.code.contents import ChangeCounts
from ray_sched.code.variables import VersionPickler
from ray_sched.errors import InvalidArgumentError
from ray_sched.runtime import program_warnings
from ray_sched.serialization import own_modules

MAX_BYTES: Final = 1_000_000
"""The limit for an initializer with its arguments, because each function of the program contains them."""
MOST_LINES: Final = 3
_is_configuring: Final = re.compile(
    r"(set|enable|disable)_\w+|configure|config\.update|config\.set"
).fullmatch
_NOT_FOR_CALLS: Final = frozenset({"ray", "ray_sched"})


def pickled(initializer: Callable[..., object] | None, initargs: Iterable[Any]) -> bytes:
    """Return the initializer as a `Value`; b"" without one. Raises InvalidArgumentError."""
    if initializer is None:
        if initargs:
            raise InvalidArgumentError("initargs needs an initializer")
        return b""
    if not callable(initializer):
        raise InvalidArgumentError(f"initializer must be callable, got {type(initializer).__name__}")
    if inspect.iscoroutinefunction(initializer):
        raise InvalidArgumentError("initializer must not be async: use `setup` for that")
    try:
        call = functools.partial(initializer, *initargs)
        captured = Captured(call)
        sources.need(captured.imports)
        captured.variables, captured.owners = {}, {}  # it gets those of modules from the first function
        version = VersionPickler(captured, ChangeCounts(captured), may_split=False)
        message = version.pickle(call, keeps_state=True, has_arguments=False)
        body = message.SerializeToString(deterministic=True)
    except Exception as error:
        raise InvalidArgumentError(
            f"the initializer or its initargs cannot be pickled: {type(error).__name__}: {error}"
        ) from error
    if len(body) > MAX_BYTES:
        raise InvalidArgumentError(
            f"the initializer, its variables and initargs take {len(body):,} bytes, and the limit is "
            f"{MAX_BYTES:,}: pass a path or a store key, and load the data in the initializer"
        )
    return body


@functools.cache
def warn_of_lost_settings() -> None:
    """Warn once if the top level of the script configures an installed package."""
    script = sys.modules.get("__main__")
    if script is None or (tree := _tree_of(script)) is None or not _is_users(script):
        return
    places = [*_configuring_lines(script, tree)]
    for module in _imported_for_effect(tree):
        if (of_module := _tree_of(module)) is not None:
            places += _configuring_lines(module, of_module)
    if places:
        program_warnings.warn(
            f"calls do not see what the program configures at {', '.join(places[:MOST_LINES])}, because "
            "executors do not run the script: move that into a function, and pass it as `initializer` to "
            "connect() or start()"
        )


def _is_users(script: ModuleType) -> bool:
    return not own_modules.is_installed(Path(script.__file__ or ""))


def _tree_of(module: ModuleType) -> ast.Module | None:
    with suppress(AttributeError, OSError, SyntaxError, TypeError, ValueError):  # it has no source file
        return ast.parse(importlib.util.decode_source(Path(module.__file__).read_bytes()))  # type: ignore[arg-type]
    return None


def _imported_for_effect(tree: ast.Module) -> Iterator[ModuleType]:
    """Yield the own modules that a script imports and never names. Executors do not import them."""
    used = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
    for statement in tree.body:
        for alias in statement.names if isinstance(statement, ast.Import | ast.ImportFrom) else ():
            package = f"{statement.module}." if isinstance(statement, ast.ImportFrom) else ""
            name = package + alias.name
            is_unused = (alias.asname or alias.name.partition(".")[0]) not in used
            if is_unused and name in sys.modules and own_modules.is_own(name):
                yield sys.modules[name]


def _configuring_lines(module: ModuleType, tree: ast.Module) -> Iterator[str]:
    """Yield the top-level lines that assign to an attribute of an installed package, or call its setter."""
    imported = dict(_installed_names(tree))
    for statement in tree.body:
        if isinstance(statement, ast.Assign):
            paths = [_path_of(target) for target in statement.targets if not isinstance(target, ast.Name)]
        elif isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call):
            path = _path_of(statement.value.func)
            names = [imported.get(path[0], ""), *path[1:]] if path else []
            is_setter = any(_is_configuring(".".join(names[-count:])) for count in (1, 2))
            paths = [path] if is_setter else []
        else:
            continue
        if any(path and path[0] in imported for path in paths):
            yield f"{Path(module.__file__ or '').name}:{statement.lineno}"


def _installed_names(tree: ast.Module) -> Iterator[tuple[str, str]]:
    """Yield the names that top-level imports take from installed packages, each with its original name."""
    for statement in tree.body:
        for alias in statement.names if isinstance(statement, ast.Import | ast.ImportFrom) else ():
            origin = statement.module or "" if isinstance(statement, ast.ImportFrom) else alias.name
            top = origin.partition(".")[0]
            is_other = top in sys.stdlib_module_names or top in _NOT_FOR_CALLS or own_modules.is_own(top)
            if top in sys.modules and not is_other:
                yield alias.asname or alias.name.partition(".")[0], alias.name.rpartition(".")[2]


def _path_of(node: ast.expr) -> list[str]:
    """Return the names in an expression such as `a.b["c"].d`; [] if it begins with anything but a name."""
    if isinstance(node, ast.Name):
        return [node.id]
    if isinstance(node, ast.Subscript):
        return _path_of(node.value)
    if isinstance(node, ast.Attribute) and (start := _path_of(node.value)):
        return [*start, node.attr]
    return []
