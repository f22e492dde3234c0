"""Keeps apart the settings of the process that functions can change, such as `os.environ`.

Each program starts with the settings of a new executor. They are saved when the executor changes to another
program, and restored when it changes back. Between calls of one program nothing is saved.

An installed package is imported only once, for all programs. So all programs get the environment variables
that its import sets.
"""

from __future__ import annotations

import csv
import decimal
import functools
import gc
import locale
import logging
import os
import random
import socket
import sys
import tempfile
import threading
import time
import warnings
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from types import FrameType
from typing import Any, Final, NamedTuple

from ray_sched.serialization import own_modules

_from_imports: Final[dict[str, str]] = {}
"""The environment variables that installed packages have set while they were imported."""
_callers_log_level = logging.WARNING


class _Setting(NamedTuple):
    get: Callable[[], Any]
    set: Callable[[Any], object]


class ProgramSettings:
    """The settings of one program. Create the first of these objects before a function runs."""

    def __init__(self) -> None:
        self._of_process, self._of_context = _initial()

    def save(self) -> None:
        """Save the settings of the process, before another program gets it."""
        self._of_process = _get_all(_OF_PROCESS)

    def restore(self) -> None:
        """Give the process these settings."""
        _set_all(_OF_PROCESS, self._of_process)

    def restore_in_context(self) -> None:
        """Give the current thread or task the settings that each of them has for itself."""
        owner = _context_owner.get()
        if owner is not self:
            if owner is not None:
                owner._of_context = _get_all(_OF_CONTEXT)
            _set_all(_OF_CONTEXT, self._of_context)
            _context_owner.set(self)


_context_owner: Final[ContextVar[ProgramSettings | None]] = ContextVar("settings", default=None)


@functools.cache
def _initial() -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the settings with which each program starts. It gets new seeds, and its own folders."""
    os.environ.__class__ = _Environment
    of_process = _get_all(_OF_PROCESS) | {"random": None, "numpy.random": None}
    of_process.pop("working directory", None)
    del of_process["sys.path"]
    return of_process, _get_all(_OF_CONTEXT)


def _get_all(settings: dict[str, _Setting]) -> dict[str, Any]:
    values = {}
    for name, setting in settings.items():
        with suppress(Exception):  # for example, the working directory was removed
            values[name] = setting.get()
    return values


def _set_all(settings: dict[str, _Setting], values: dict[str, Any]) -> None:
    for name, value in values.items():
        with suppress(Exception):
            settings[name].set(value)


def set_callers_log_level(level: int) -> None:
    """Set the level of the root logger to that of the caller's program."""
    global _callers_log_level
    _callers_log_level = level
    logging.root.setLevel(level)


class _Environment(os._Environ):  # type: ignore[type-arg]
    def __setitem__(self, name: str, value: str) -> None:
        super().__setitem__(name, value)
        if _is_import_of_package(sys._getframe(1)):
            _from_imports[name] = value


def _is_import_of_package(frame: FrameType | None) -> bool:
    """Return whether the innermost code of a module on the stack is the import of an installed package."""
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    spec = None if frame is None else frame.f_globals.get("__spec__")
    return spec is not None and getattr(spec, "_initializing", False) and not own_modules.is_own(spec.name)


def _get_environment() -> tuple[dict[bytes, bytes], set[str]]:
    return os.environ._data.copy(), {*_from_imports}  # type: ignore[attr-defined]


def _set_environment(saved: tuple[dict[bytes, bytes], set[str]]) -> None:
    variables, known = saved
    newer = {os.fsencode(name): os.fsencode(_from_imports[name]) for name in _from_imports.keys() - known}
    wanted, present = variables | newer, _get_environment()[0]
    if wanted == present:
        return
    for name in present.keys() - wanted.keys():
        del os.environb[name]
    os.environb.update(wanted.items() - present.items())
    if wanted.get(b"TZ") != present.get(b"TZ"):
        time.tzset()


def _get_umask() -> int:
    mask = os.umask(0o077)  # there is no other way to read it
    os.umask(mask)
    return mask


def _set_warning_filters(filters: list[Any]) -> None:
    if warnings.filters != filters:
        warnings.resetwarnings()  # so that Python forgets which warnings it has ignored
        warnings.filters[:] = filters  # type: ignore[index]


def _get_logging() -> tuple[Any, ...]:
    root = logging.root
    level = None if root.level == _callers_log_level else root.level
    return level, root.manager.disable, root.handlers.copy(), root.filters.copy()


def _set_logging(saved: tuple[Any, ...]) -> None:
    if saved != _get_logging():
        level, disabled, handlers, filters = saved
        logging.root.handlers, logging.root.filters = handlers.copy(), filters.copy()
        logging.root.setLevel(_callers_log_level if level is None else level)
        logging.disable(disabled)


def _get_numpy_random() -> Any:
    numpy = sys.modules.get("numpy.random")
    return numpy and numpy.get_state(legacy=False)


def _set_numpy_random(state: Any) -> None:
    if numpy := sys.modules.get("numpy.random"):
        numpy.set_state(state) if state else numpy.seed()


def _set_numpy_errors(handling: dict[str, str] | None) -> None:
    if numpy := sys.modules.get("numpy"):
        numpy.seterr(**handling or {"all": "warn", "under": "ignore"})


def _set_path(path: list[str]) -> None:
    sys.path[:] = path


def _variable(module: object, name: str) -> _Setting:
    return _Setting(lambda: getattr(module, name), lambda value: setattr(module, name, value))


_OF_PROCESS: Final = {
    "environment": _Setting(_get_environment, _set_environment),
    "working directory": _Setting(os.getcwd, os.chdir),
    "sys.path": _Setting(lambda: [*sys.path], _set_path),
    "umask": _Setting(_get_umask, os.umask),
    "warnings": _Setting(lambda: [*warnings.filters], _set_warning_filters),
    "showwarning": _variable(warnings, "showwarning"),
    "logging": _Setting(_get_logging, _set_logging),
    "recursion limit": _Setting(sys.getrecursionlimit, sys.setrecursionlimit),
    "random": _Setting(random.getstate, lambda state: random.setstate(state) if state else random.seed()),
    "numpy.random": _Setting(_get_numpy_random, _set_numpy_random),
    "locale": _Setting(
        lambda: locale.setlocale(locale.LC_ALL), lambda name: locale.setlocale(locale.LC_ALL, name)
    ),
    "socket time-out": _Setting(socket.getdefaulttimeout, socket.setdefaulttimeout),
    "garbage collection": _Setting(gc.isenabled, lambda is_on: gc.enable() if is_on else gc.disable()),
    "csv field size": _Setting(csv.field_size_limit, csv.field_size_limit),
    "tempdir": _variable(tempfile, "tempdir"),
    "threading.excepthook": _variable(threading, "excepthook"),
    **{name: _variable(sys, name) for name in ("stdin", "stdout", "stderr", "excepthook")},
}
_OF_CONTEXT: Final = {
    "decimal": _Setting(lambda: decimal.getcontext().copy(), lambda saved: decimal.setcontext(saved.copy())),
    "numpy.seterr": _Setting(
        lambda: (numpy := sys.modules.get("numpy")) and numpy.geterr(), _set_numpy_errors
    ),
}
