"""Records the environment variables and the working directory that calls change, so that they can be undone.

What an import or a `setup` changes is not recorded, because it does not run again for the next call.
The record is made when Python code makes the change, so other calls pay nothing.
"""

from __future__ import annotations

import functools
import os
import posix
import sys
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from types import FrameType
from typing import Any, Final

from ray_sched.code.import_log import working_directory
from ray_sched.executor.process import environment
from ray_sched.runtime import nesting

Changes = Mapping[str, str | None]
"""Values by the names of variables, or by `_FOLDER`. None stands for a variable that is not set."""
_FOLDER: Final = "="
"""No variable can have this name."""

replaced: Final[dict[str, str | None]] = {}
"""The values that calls have replaced."""
ignored: Collection[str] = ()
"""The variables that the layer of the cores saves and restores."""
folder = ""
"""The path that the working directory had when it was entered; "" if that is not known."""
_chdir: Final = os.chdir


@functools.cache
def watch() -> None:
    enter_folder(working_directory())
    environment.on_write = _on_write
    for name in ("chdir", "fchdir"):
        watched = _watched(getattr(os, name))
        setattr(os, name, watched)
        setattr(posix, name, watched)  # pickles name this module
    os.supports_fd.add(os.chdir)


def follow_folder() -> None:
    """If the working directory was removed or renamed, enter the one that has its path now."""
    if working_directory() != folder and folder:
        with suppress(OSError):
            _chdir(folder)


def enter_folder(path: str) -> None:
    """Change the working directory without recording that. If it is missing, `follow_folder` tries again."""
    global folder
    folder = path
    follow_folder()


def present() -> Changes:
    """Return the values that calls have set."""
    return {name: _value_of(name) for name in replaced.copy()}


def undo() -> Changes:
    """Restore the replaced values, and return those that calls had set."""
    changes, former = present(), replaced.copy()
    replaced.clear()
    _set(former)
    return changes


def redo(changes: Changes) -> None:
    """Set the values that `undo` has returned."""
    for name in changes:
        replaced.setdefault(name, _value_of(name))
    _set(changes)


def _value_of(name: str) -> str | None:
    return folder if name == _FOLDER else environment.value_of(name)


def _set(values: Changes) -> None:
    environment.swap({name: value for name, value in values.items() if name != _FOLDER})
    if "TZ" in values:
        time.tzset()
    if path := values.get(_FOLDER):
        enter_folder(path)


def _watched(change_folder: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(change_folder)
    def watched(*args: Any, **keywords: Any) -> None:
        global folder
        former, folder = folder, ""  # so that no other thread returns to it meanwhile
        try:
            change_folder(*args, **keywords)
        except BaseException:
            folder = former
            raise
        folder = working_directory()
        if former and _is_of_call():
            _record(_FOLDER, former)

    return watched


def _on_write(name: str, former: str | None) -> None:
    if name in ignored:
        return
    if _is_of_call():
        _record(name, former)
    else:
        replaced.pop(name, None)


def _record(name: str, former: str | None) -> None:
    if replaced.setdefault(name, former) == _value_of(name):
        replaced.pop(name, None)


def _is_of_call() -> bool:
    """Return whether the present thread works for a call, and neither for an import nor for a `setup`."""
    if nesting.setups or nesting.current() is None:
        return False
    frame: FrameType | None = sys._getframe()
    while frame is not None and not frame.f_code.co_filename.startswith("<frozen importlib"):
        frame = frame.f_back
    return frame is None
