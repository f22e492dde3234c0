"""Keeps apart the settings of the process that functions can change, such as `os.environ`.

Each program starts with the settings of a new executor. They are saved when the executor changes to another
program, and restored when it changes back. Between calls of one program nothing is saved.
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
import traceback
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, NamedTuple

from ray_sched.code.surroundings import ProcessSurroundings
from ray_sched.executor.process import call_changes, environment
from ray_sched.executor.process.thread_counts import ThreadCounts
from ray_sched.executor.process.thread_settings import changes_between, separate_context, set_copies

_replaced_levels: Final[dict[str, int]] = {}
"""The levels that named loggers had before they got those of the present program."""
_programs_log_levels: Mapping[str, int] = {}
_callers_log_level = logging.WARNING


class _Setting(NamedTuple):
    get: Callable[[], Any]
    set: Callable[[Any], object]


class _Import(NamedTuple):
    """What the import of a program's module has set in the context in which it ran."""

    variables: Context
    settings: dict[str, Any]
    is_applied: ContextVar[bool]


class ProgramSettings:
    """The settings of one program. Create the first of these objects before a function runs."""

    def __init__(self, surroundings: ProcessSurroundings, counts: ThreadCounts | None = None) -> None:
        self.counts = counts or ThreadCounts()
        initial, self._of_context = _initial()
        self._of_process = initial | {"environment": initial["environment"].with_variables(surroundings.env)}
        if surroundings.argv:
            self._of_process["sys.argv"] = [*surroundings.argv]
        self._log_levels: Mapping[str, int] = {}
        self._imports: list[_Import] = []

    def use_log_levels(self, levels: Mapping[str, int]) -> None:
        """Give the named loggers the levels that they have in the program, which must be the active one."""
        self._log_levels = dict(levels)
        _set_log_levels(self._log_levels)

    def inherit(self, other: ProgramSettings) -> None:
        """Take over the settings of a program whose modules this one uses. Imports may have changed them."""
        own = "sys.path", "working directory"
        self.counts, self._imports = other.counts, other._imports
        self._of_process = {name: value for name, value in other._of_process.items() if name not in own}
        self._of_context = _get_all(_OF_CONTEXT) if _context_owner.get() is other else other._of_context

    def save(self) -> None:
        """Save the settings of the process, before another program gets it."""
        self._of_process = _get_all(_OF_PROCESS)

    def restore(self) -> None:
        """Give the process these settings."""
        _set_all(_OF_PROCESS, self._of_process)
        _set_log_levels(self._log_levels)

    def restore_in_context(self) -> None:
        """Restore the settings that are local to each thread or task, in the current one."""
        owner = _context_owner.get()
        if owner is not self:
            if owner is not None:
                owner._of_context = _get_all(_OF_CONTEXT)
            _set_all(_OF_CONTEXT, self._of_context)
            _context_owner.set(self)
        for each in self._imports:
            if not each.is_applied.get():
                set_copies(each.variables)
                _set_all(_OF_CONTEXT, each.settings)
                each.is_applied.set(True)

    @contextmanager
    def importing(self) -> Iterator[None]:
        """Record what an import sets in the present context. It runs only once, but calls have many."""
        former, context = _get_all(_OF_CONTEXT), copy_context()
        yield
        changed = {name: value for name, value in _get_all(_OF_CONTEXT).items() if value != former.get(name)}
        variables = changes_between(context, copy_context())
        if changed or variables:
            is_applied = ContextVar("import", default=False)
            is_applied.set(True)
            self._imports.append(_Import(separate_context(variables), changed, is_applied))


_context_owner: Final[ContextVar[ProgramSettings | None]] = ContextVar("settings", default=None)


@functools.cache
def _initial() -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the settings with which each program starts. It gets new seeds, and its own folders."""
    environment.watch()
    of_process = _get_all(_OF_PROCESS) | {"random": None, "numpy.random": None}
    of_process.pop("working directory", None)
    del of_process["sys.path"]
    return of_process, _get_all(_OF_CONTEXT)


def _get_all(settings: dict[str, _Setting]) -> dict[str, Any]:
    values = {}
    for name, setting in settings.items():
        with suppress(Exception):  # a function may have replaced any part of a library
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


def has_own_log_level(logger: logging.Logger) -> bool:
    """Return whether a function has set the level that applies to a logger."""
    while not logger.level and logger.parent is not None:
        logger = logger.parent
    return logger.level != (_programs_log_levels.get(logger.name) if logger.parent else _callers_log_level)


def keep_log_levels_in_imports() -> None:
    """Keep imports from overwriting the program's log levels, which the program has set after its imports."""
    set_level = logging.Logger.setLevel

    def set_unless_importing(logger: logging.Logger, level: int | str) -> None:
        set_level(logger, level)
        if programs_level := _programs_log_levels.get(logger.name):
            files = (frame.f_code.co_filename for frame, _ in traceback.walk_stack(sys._getframe()))
            if any(file.startswith("<frozen importlib") for file in files):
                _replaced_levels[logger.name] = logger.level
                set_level(logger, programs_level)

    logging.Logger.setLevel = set_unless_importing  # type: ignore[method-assign, assignment]


def _set_log_levels(levels: Mapping[str, int]) -> None:
    global _programs_log_levels
    _programs_log_levels = levels
    for name in _replaced_levels.keys() - levels.keys():
        logging.getLogger(name).setLevel(_replaced_levels.pop(name))
    for name, level in levels.items():
        if (logger := logging.getLogger(name)).level != level:
            _replaced_levels.setdefault(name, logger.level)
            logger.setLevel(level)


def _get_umask() -> int:
    mask = os.umask(0o077)  # there is no other way to read it
    os.umask(mask)
    return mask


def _set_warning_filters(filters: list[Any]) -> None:
    warnings.resetwarnings()  # so that Python forgets which warnings another program has had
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


def _get_numpy_errors() -> Any:
    numpy = sys.modules.get("numpy")
    return (
        numpy.geterr() if numpy else {"divide": "warn", "over": "warn", "under": "ignore", "invalid": "warn"}
    )


def _set_numpy_errors(handling: dict[str, str]) -> None:
    if numpy := sys.modules.get("numpy"):
        numpy.seterr(**handling)


def _of_decimal(name: str) -> _Setting:
    def get() -> Any:
        value = getattr(decimal.getcontext(), name)
        return dict(value) if isinstance(value, Mapping) else value

    return _Setting(get, lambda value: setattr(decimal.getcontext(), name, value))


def _set_path(path: list[str]) -> None:
    sys.path[:] = path


def _variable(module: object, name: str) -> _Setting:
    return _Setting(lambda: getattr(module, name), lambda value: setattr(module, name, value))


_OF_PROCESS: Final = {
    "environment": _Setting(environment.save, environment.restore),
    "sys.argv": _Setting(lambda: [*sys.argv], lambda argv: setattr(sys, "argv", [*argv])),
    "working directory": _Setting(lambda: call_changes.folder, call_changes.enter_folder),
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
_DECIMAL: Final = "prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps", "flags"
"""Each is a setting of its own, so that an import does not pass on the `localcontext` of a call."""
_OF_CONTEXT: Final = {
    "numpy.seterr": _Setting(_get_numpy_errors, _set_numpy_errors),
    **{name: _of_decimal(name) for name in _DECIMAL},
}
