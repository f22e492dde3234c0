"""Records when and in which working directory this process imports each module."""

from __future__ import annotations

import os
from time import time_ns
from typing import Final, NamedTuple


class ModuleImport(NamedTuple):
    folder: str
    time_ns: int


def working_directory() -> str:
    """Return the working directory; "" if it was removed or cannot be read."""
    try:
        return os.getcwd()
    except OSError:
        return ""


_UNSEEN: Final = ModuleImport(working_directory(), 0)
"""The best guess for a module that was imported before `ray_sched`, or by an earlier finder."""
_imports: Final[dict[str, ModuleImport]] = {}


class ImportLog:
    """A finder for `sys.meta_path` that finds nothing."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        _imports[name] = ModuleImport(working_directory(), time_ns())


def import_of(module: str) -> ModuleImport:
    """Return the latest import or reload of a loaded module."""
    return _imports.get(module, _UNSEEN)
