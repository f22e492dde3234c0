"""The settings of the standard library that a program passes on to its processes on the executors.

They are read once, when the program sends its first function, as a pool's workers inherit them once. Only
those that differ from Python's defaults are sent. Each process draws its own random numbers.
"""

from __future__ import annotations

import functools
import json
import logging
import os
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

DECIMAL_FIELDS: Final = "prec", "rounding", "Emin", "Emax", "capitals", "clamp"


class _Setting(NamedTuple):
    module: str
    """A program that has not imported this module has the default."""
    get: Callable[[Any], Any]
    set: Callable[[Any, Any], object]
    default: Any


def _get_decimal(decimal: Any) -> dict[str, Any]:
    context = decimal.getcontext()
    traps = sorted(signal.__name__ for signal, is_on in context.traps.items() if is_on)
    return {name: getattr(context, name) for name in DECIMAL_FIELDS} | {"traps": traps}


def _set_decimal(decimal: Any, fields: dict[str, Any]) -> None:
    traps = [getattr(decimal, name) for name in fields["traps"]]
    context = decimal.Context(**{**fields, "traps": traps})
    decimal.setcontext(context)
    for name in (*DECIMAL_FIELDS, "traps"):  # further threads start with these
        setattr(decimal.DefaultContext, name, getattr(context, name))


def _get_umask(_: Any) -> int:
    mask = os.umask(0o077)  # there is no other way to read it
    os.umask(mask)
    return mask


def _get_locale(locale: Any) -> dict[str, str]:
    """Return the categories that the program has set. Python itself sets only LC_CTYPE."""
    categories = "LC_COLLATE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME"
    names = {category: locale.setlocale(getattr(locale, category)) for category in categories}
    return {category: name for category, name in names.items() if name != "C"}


def _set_locale(locale: Any, names: dict[str, str]) -> None:
    for category, name in names.items():
        locale.setlocale(getattr(locale, category), name)


_DEFAULT_DECIMAL: Final = {
    "prec": 28, "rounding": "ROUND_HALF_EVEN", "Emin": -999_999, "Emax": 999_999, "capitals": 1, "clamp": 0,
    "traps": ["DivisionByZero", "InvalidOperation", "Overflow"],
}  # fmt: skip
_DEFAULT_NUMPY: Final = {"divide": "warn", "over": "warn", "under": "ignore", "invalid": "warn"}
_SETTINGS: Final = {
    "decimal": _Setting("decimal", _get_decimal, _set_decimal, _DEFAULT_DECIMAL),
    "umask": _Setting("os", _get_umask, lambda _, mask: os.umask(mask), 0o022),
    "locale": _Setting("locale", _get_locale, _set_locale, {}),
    "recursion limit": _Setting(
        "sys", lambda _: sys.getrecursionlimit(), lambda _, limit: sys.setrecursionlimit(limit), 1000
    ),
    "int digits": _Setting(
        "sys", lambda _: sys.get_int_max_str_digits(), lambda _, most: sys.set_int_max_str_digits(most), 4300
    ),
    "socket time-out": _Setting(
        "socket", lambda _: socket.getdefaulttimeout(), lambda _, s: socket.setdefaulttimeout(s), None
    ),
    "csv field size": _Setting(
        "csv", lambda csv: csv.field_size_limit(), lambda csv, size: csv.field_size_limit(size), 131_072
    ),
    "logging.disable": _Setting(
        "logging", lambda _: logging.root.manager.disable, lambda _, level: logging.disable(level), 0
    ),
    "numpy.seterr": _Setting(
        "numpy", lambda numpy: numpy.geterr(), lambda numpy, how: numpy.seterr(**how), _DEFAULT_NUMPY
    ),
}


def of_program() -> str:
    """Return the settings of this process as JSON; "" if it has the defaults. A fork has its own."""
    return _of_process(os.getpid())


@functools.cache
def _of_process(pid: int) -> str:
    values = {}
    for name, setting in _SETTINGS.items():
        if (module := sys.modules.get(setting.module)) is not None:
            with suppress(AttributeError):  # another thread is still importing it
                values[name] = setting.get(module)
    changed = {name: value for name, value in values.items() if value != _SETTINGS[name].default}
    return json.dumps(changed) if changed else ""


def apply(settings: str) -> list[str]:
    """Give this process the result of `of_program`. Return the settings that this machine lacks."""
    failed = []
    for name, value in json.loads(settings or "{}").items():
        try:
            _SETTINGS[name].set(__import__(_SETTINGS[name].module), value)
        except Exception:  # such as a locale that is not installed
            failed.append(name)
    return failed
