"""The settings that a process takes over from its program: its environment, command line and log levels.

A setting in a context variable, such as the `decimal` context, belongs to one thread or task. So what imports
set there is recorded, and repeated for the other threads.
"""

from __future__ import annotations

import decimal
import logging
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, NamedTuple

from ray_sched.code import standard_settings
from ray_sched.code.surroundings import ProcessSurroundings
from ray_sched.executor.process import environment
from ray_sched.executor.process.thread_settings import changes_between, separate_context, set_copies
from ray_sched.runtime import program_warnings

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
    """The settings of the process's program."""

    def __init__(self) -> None:
        self._surroundings = ProcessSurroundings()
        self._imports: list[_Import] = []
        environment.watch()

    def adopt(self, surroundings: ProcessSurroundings) -> bool:
        """Give the process the surroundings of its program, unless it has them. Return whether it had not."""
        if surroundings == self._surroundings:
            return False
        self._surroundings = surroundings
        environment.adopt(dict(surroundings.env))
        if surroundings.argv:
            sys.argv = [*surroundings.argv]
        with self.importing():
            unsupported = standard_settings.apply(surroundings.settings)
        if unsupported:
            program_warnings.warn(
                f"an executor cannot use these settings of the program: {', '.join(unsupported)}"
            )
        return True

    def restore_in_context(self) -> None:
        """Repeat in the current thread or task what imports have set in others."""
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


def use_log_levels(levels: Mapping[str, int]) -> None:
    """Give the named loggers the levels that they have in the program."""
    global _programs_log_levels
    _programs_log_levels = dict(levels)
    for name in _replaced_levels.keys() - levels.keys():
        logging.getLogger(name).setLevel(_replaced_levels.pop(name))
    for name, level in levels.items():
        if (logger := logging.getLogger(name)).level != level:
            _replaced_levels.setdefault(name, logger.level)
            logger.setLevel(level)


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


_DECIMAL: Final = "prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps", "flags"
"""Each is a setting of its own, so that an import does not pass on the `localcontext` of a call."""
_OF_CONTEXT: Final = {
    "numpy.seterr": _Setting(_get_numpy_errors, _set_numpy_errors),
    **{name: _of_decimal(name) for name in _DECIMAL},
}
