"""Watches what functions do with `os.environ`.

The program hears which variables its own code reads, so that it can warn (see `code/surroundings.py`).
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Final

from ray_sched.runtime import nesting
from ray_sched.serialization import own_modules

_MAPPING_MODULES: Final = ("os", "posixpath", "collections.abc", "_collections_abc")
_chosen: Final[set[str]] = set()
"""The environment variables that the program has sent, or that its functions have set."""
on_write: Callable[[str, str | None], None] = lambda name, former: None  # noqa: E731  # it is replaced
"""Gets each variable that was set or removed through `os.environ`, with its former value."""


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


def adopt(variables: Mapping[str, str | None]) -> None:
    """Set the variables that the program has sent. None removes one."""
    swap(variables)
    _chosen.update(variables)
    if "TZ" in variables:
        time.tzset()


def _is_own_code(frame: FrameType | None) -> bool:
    """Return whether the program's own code reads a single variable. `copy` and `items` read all."""
    while frame is not None and frame.f_globals.get("__name__") in _MAPPING_MODULES:
        if frame.f_code.co_name in ("copy", "__iter__"):
            return False
        frame = frame.f_back
    return frame is not None and own_modules.is_own(frame.f_globals.get("__name__") or "builtins")
