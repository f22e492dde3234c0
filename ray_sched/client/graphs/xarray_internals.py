"""All uses of xarray's private names. Nothing here imports xarray.

A file manager has no public attributes. If a private one is missing, its task cannot be pickled:
a guess could let two processes write one file.
"""

import sys
from typing import Any, Final

LOCKS_MODULE: Final = "xarray.backends.locks"


def is_for_writing(manager: Any) -> bool:
    """Return whether a file manager opens its file for writing."""
    return isinstance(manager._mode, str) and not {*manager._mode}.isdisjoint("wax+")


def path_of_manager(manager: Any) -> str:
    """Return the path of a `CachingFileManager`'s file, or another text that identifies it."""
    return str(manager._args[0]) if manager._args else repr(manager)


def is_own_lock(obj: Any) -> bool:
    """Return whether an object is what newer versions use in place of `threading.RLock`."""
    return type(obj) is getattr(sys.modules.get(LOCKS_MODULE), "_ReentrantLock", None)


def path_of_lock(lock: Any) -> str | None:
    """Return the path of the file that xarray writes under a lock of `threading`. Fallback: None."""
    by_path = getattr(sys.modules.get(LOCKS_MODULE), "_FILE_LOCKS", {})
    return next((str(path) for path, each in [*by_path.items()] if each is lock), None)
