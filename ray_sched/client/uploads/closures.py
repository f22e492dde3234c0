"""Closures that differ only in their values are one function, whose calls have these values as an argument.

That holds for `lambda: work(x)`, `lambda x=x: work(x)` and `partial(work, x)` in a loop. They are pickled and
loaded once, and the scheduler learns their run time. The values must be small and of built-in types. All
other closures are functions of their own, and so is one that is called again: it gets its own run time.

This exists for speed: a loop that submits such lambdas is about 8 times as fast.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from types import CellType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from ray_sched.client.functions import RemoteFunction, plain
from ray_sched.client.session import Session
from ray_sched.client.uploads.registration import Registration
from ray_sched.code.byte_code import assigned_cells
from ray_sched.code.captured import Captured
from ray_sched.code.function_code import is_async, is_generator
from ray_sched.serialization.pickling import by_value

MAX_TEMPLATES: Final = 200
MAX_ITEMS: Final = 200
MAX_TEXT: Final = 10_000
_NUMBERS: Final = frozenset((int, float, complex, bool, type(None)))
_CONTAINERS: Final = frozenset((tuple, list, dict, set, frozenset))


class _Template(NamedTuple):
    remote: Any
    captured: Captured


class Closures:
    """The closures of one client. A template is a closure without its values."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._seen: weakref.WeakSet[Any] = weakref.WeakSet()
        self._known: dict[Any, _Template | bool] = {}
        """For each template: True after its first closure; then its remote function, or False for none."""

    def split(self, function: Any) -> tuple[RemoteFunction[..., Any], list[Any]] | None:
        """Return the template to call instead of a function, and its first argument.

        Returns None if the function has to be sent as it is.
        """
        is_new = type(function) in (FunctionType, partial) and function not in self._seen
        parts = _parts_of(function) if is_new else None
        if parts is None or vars(function) or not _is_small(parts[1]):
            return None
        key, values = parts
        if len(self._known) >= MAX_TEMPLATES:
            self._known.clear()
        self._seen.add(function)
        known = self._known.get(key)
        if known is None:
            self._known[key] = True
        elif known is True or (known and not known.captured.is_same()):
            known = self._known[key] = self._remote(function, key, len(values)) or False
        return (known.remote, values) if isinstance(known, _Template) else None

    def _remote(self, function: Any, key: tuple[Any, ...], count: int) -> _Template | None:
        call: Callable[..., Any]
        if type(function) is partial:
            template, call = function.func, _call_partial
        else:
            is_value = tuple(each is None for each in key[-1])
            template, call = (
                _with_values(is_value, function, [None] * count),
                partial(_call_closure, is_value),
            )
        captured = Captured(template)
        if not captured.is_constant or is_async(function) or is_generator(function):
            return None
        if type(function) is FunctionType and _shares_variable(function, captured.functions):
            return None
        registration = Registration(
            self._session, template, None, lambda made: plain(partial(call, made)), captured
        )
        return _Template(RemoteFunction(self._session, registration), captured)


def _parts_of(function: Any) -> tuple[tuple[Any, ...], list[Any]] | None:
    """Split a closure into the cache key of its template and its values; None if that is not possible.

    The key contains object ids. They stay valid, because the template refers to these objects.
    """
    if type(function) is partial:
        return (id(function.func),), [function.args, function.keywords]
    if "<" not in function.__qualname__ or function.__kwdefaults__:
        return None
    try:
        contents = [cell.cell_contents for cell in function.__closure__ or ()]
    except ValueError:  # a variable has no value yet
        return None
    code = tuple([id(each) if callable(each) or type(each) is ModuleType else None for each in contents])
    values = [each for each, known in zip(contents, code, strict=True) if known is None]
    key = id(function.__code__), id(function.__globals__), function.__qualname__, code
    return key, [*values, *(function.__defaults__ or ())]


def _shares_variable(function: FunctionType, others: list[FunctionType]) -> bool:
    """Return whether other closures have a variable of this one, and any of them assigns to it."""
    shared = {id(cell) for each in others for cell in each.__closure__ or ()}
    shared.intersection_update(map(id, function.__closure__ or ()))
    return bool(shared and shared & assigned_cells([function, *others]))


def _is_small(values: list[Any]) -> bool:
    items, text = [*values], 0
    for item in items:
        kind = type(item)
        if kind is str or kind is bytes:
            text += len(item)
        elif kind in _CONTAINERS and len(items) + len(item) <= MAX_ITEMS:
            items += item.items() if kind is dict else item
        elif kind not in _NUMBERS:
            return False
    return text <= MAX_TEXT


def _with_values(is_value: tuple[bool, ...], template: FunctionType, values: list[Any]) -> FunctionType:
    given = iter(values)
    cells = [
        CellType(next(given) if is_given else cell.cell_contents)
        for is_given, cell in zip(is_value, template.__closure__ or (), strict=True)
    ]
    function = FunctionType(template.__code__, template.__globals__, None, tuple(given), tuple(cells))
    function.__qualname__, function.__module__ = template.__qualname__, template.__module__
    return function


def _call_closure(is_value: tuple[bool, ...], template: FunctionType, values: list[Any], *args: Any) -> Any:
    return _with_values(is_value, template, values)(*args)


def _call_partial(function: Callable[..., Any], values: list[Any], *args: Any) -> Any:
    return function(*values[0], *args, **values[1])


def _helper(name: str) -> Any:
    return globals()[name]


# A Cloudburst executor may join the group after this client.
for _each in (_with_values, _call_closure, _call_partial):
    by_value(_each, _helper, _each.__name__)
