"""Records when and in which working directory this process imports each module."""

from __future__ import annotations

import ctypes
import os
from functools import lru_cache, partial
from time import time_ns
from typing import Final, NamedTuple

_getcwd: Final = (
    partial(
        ctypes.PYFUNCTYPE(ctypes.c_char_p, ctypes.c_char_p, ctypes.c_size_t)(("getcwd", ctypes.pythonapi)),
        ctypes.create_string_buffer(4096),
        4096,
    )
    if os.name == "posix"
    else os.getcwd
)
"""The C library's `getcwd`, called with the GIL held. It returns None after an error."""
_decoded: Final = lru_cache(1)(os.fsdecode)


class ModuleImport(NamedTuple):
    folder: str
    time_ns: int
    reloads: int = 0


def working_directory() -> str:
    """Return the working directory; "" if it was removed or cannot be read.

    Each call of a client runs this. `os.getcwd` releases the GIL, so a loop of calls would wait for all other
    threads at each call. It is only the fallback, for Windows and for very long paths.
    """
    try:
        return _decoded(_getcwd() or os.getcwd())
    except OSError:
        return ""


_UNSEEN: Final = ModuleImport(working_directory(), 0)
"""The best guess for a module that was imported before `ray_sched`, or by an earlier finder."""
_imports: Final[dict[str, ModuleImport]] = {}


class ImportLog:
    """A finder for `sys.meta_path` that finds nothing."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        reloads = import_of(name).reloads + (target is not None)
        _imports[name] = ModuleImport(working_directory(), time_ns(), reloads)


def import_of(module: str) -> ModuleImport:
    """Return the latest import or reload of a loaded module."""
    return _imports.get(module, _UNSEEN)
