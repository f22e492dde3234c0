"""Watches what functions do with `os.environ`.

- The program hears which variables its own code reads, so that it can warn (see `code/surroundings.py`).
- An installed package is imported only once, for all programs. So all programs get the variables that its
  import sets.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from types import FrameType
from typing import Final, NamedTuple

from ray_sched.runtime import nesting
from ray_sched.serialization import own_modules

_MAPPING_MODULES: Final = ("os", "posixpath", "collections.abc", "_collections_abc")
_from_imports: Final[dict[str, str]] = {}
"""The variables that installed packages have set while they were imported."""
_chosen: set[str] = set()
"""The environment variables that the active program has sent, or that its functions have set."""
on_write: Callable[[str, str | None], None] = lambda name, former: None  # noqa: E731  # it is replaced
"""Gets each variable that was set or removed through `os.environ`, with its former value."""


class SavedEnvironment(NamedTuple):
    variables: dict[bytes, bytes]
    known: set[str]
    """The names that are up to date in `variables`. Restoring adds only the others that imports have set."""
    chosen: set[str]

    def with_variables(self, sent: Iterable[tuple[str, str | None]]) -> SavedEnvironment:
        """Return this environment with the variables that a program has sent. None removes one."""
        values: Mapping[str, str | None] = dict(sent)
        variables = {name: value for name, value in self.variables.items() if os.fsdecode(name) not in values}
        variables |= {os.fsencode(n): os.fsencode(value) for n, value in values.items() if value is not None}
        return SavedEnvironment(variables, {*self.known, *values}, {*values})


class _Watched(os._Environ):  # type: ignore[type-arg]
    def __getitem__(self, name: str) -> str:
        is_reported = _is_own_code(sys._getframe(1)) and isinstance(name, str) and name not in _chosen
        if is_reported and nesting.on_variable_read is not None:
            nesting.on_variable_read(name)
        return super().__getitem__(name)  # type: ignore[no-any-return]

    def __setitem__(self, name: str, value: str) -> None:
        former = value_of(name)
        super().__setitem__(name, value)
        on_write(name, former)
        _chosen.add(name)
        if _is_import_of_package(sys._getframe(1)):
            _from_imports[name] = value

    def __delitem__(self, name: str) -> None:
        former = value_of(name)
        super().__delitem__(name)
        on_write(name, former)
        _chosen.add(name)


def watch() -> None:
    os.environ.__class__ = _Watched


def value_of(name: str) -> str | None:
    """Return a variable without counting that as a read."""
    value = os.environb.get(os.fsencode(name))
    return None if value is None else os.fsdecode(value)


def swap(variables: Mapping[str, str | None]) -> dict[str, str | None]:
    """Set variables without counting them as the program's, and return their former values. None removes."""
    former = {name: value_of(name) for name in variables}
    for name, value in variables.items():
        if value is None:
            os.environb.pop(os.fsencode(name), None)
        else:
            os.environb[os.fsencode(name)] = os.fsencode(value)
    return former


def save() -> SavedEnvironment:
    return SavedEnvironment(_variables(), {*_from_imports}, {*_chosen})


def restore(saved: SavedEnvironment) -> None:
    global _chosen
    _chosen = {*saved.chosen}
    newer = _from_imports.keys() - saved.known - saved.chosen
    wanted = saved.variables | {os.fsencode(name): os.fsencode(_from_imports[name]) for name in newer}
    if wanted == (present := _variables()):
        return
    for name in present.keys() - wanted.keys():
        del os.environb[name]
    os.environb.update(wanted.items() - present.items())
    if wanted.get(b"TZ") != present.get(b"TZ"):
        time.tzset()


def _variables() -> dict[bytes, bytes]:
    return os.environ._data.copy()  # type: ignore[attr-defined, no-any-return]


def _is_own_code(frame: FrameType | None) -> bool:
    """Return whether the program's own code reads a single variable. `copy` and `items` read all."""
    while frame is not None and frame.f_globals.get("__name__") in _MAPPING_MODULES:
        if frame.f_code.co_name in ("copy", "__iter__"):
            return False
        frame = frame.f_back
    return frame is not None and own_modules.is_own(frame.f_globals.get("__name__") or "builtins")


def _is_import_of_package(frame: FrameType | None) -> bool:
    """Return whether the innermost code of a module on the stack is the import of an installed package."""
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    spec = None if frame is None else frame.f_globals.get("__spec__")
    return spec is not None and getattr(spec, "_initializing", False) and not own_modules.is_own(spec.name)
