"""All uses of cloudpickle's private names. A version without them is refused at import.

cloudpickle decides for the whole process which modules it pickles by value, and its public
`register_pickle_by_value` would change the program's own pickles, too. So this module replaces the function
that decides. It does that only while a `ByValuePickler` dumps, and with an effect only on the dumping thread.
A `reducer_override` is not enough: an object may call cloudpickle itself in its `__reduce__`, as the wrappers
of joblib do.
"""

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from itertools import repeat
from types import ModuleType
from typing import Any, Final

import cloudpickle

from ray_sched.serialization import own_modules

MODULE: Final = cloudpickle.Pickler.__module__
# Pickles name these functions of that module. They create an object, and then set its state.
MAKE_SKELETON: Final = "_make_skeleton_"
MAKE_CLASS: Final = "_make_skeleton_class"
MAKE_ENUM: Final = "_make_skeleton_enum"
MAKE_FUNCTION: Final = "_make_function"
SET_CLASS_STATE: Final = "_class_setstate"
SET_FUNCTION_STATE: Final = "_function_setstate"
BUILTIN_TYPE: Final = "_builtin_type"
_DECIDE: Final = "_is_registered_pickle_by_value"
_TRACK: Final = "_get_or_create_tracker_id"

_namespace: Final = vars(sys.modules[MODULE])
_needed = {MAKE_CLASS, MAKE_ENUM, MAKE_FUNCTION, SET_CLASS_STATE, SET_FUNCTION_STATE, BUILTIN_TYPE}
if not _namespace.keys() >= {*_needed, _DECIDE, _TRACK}:
    raise ImportError(
        f"ray_sched does not support cloudpickle {cloudpickle.__version__}: pip install 'cloudpickle==3.1.*'"
    )

_deciders: Final[list[Callable[[ModuleType], bool]]] = [_namespace[_DECIDE]]
"""cloudpickle's own function, and then `_is_by_value` for each dump in progress. The last one applies."""
# `map` is lazy, so the read and the write are one atomic step. A lock could be held during a fork.
_apply_last_decider: Final = map(
    _namespace.__setitem__, repeat(_DECIDE), map(_deciders.__getitem__, repeat(-1))
).__next__
_is_dumping: Final = ContextVar("is_dumping", default=False)
_is_executor = False


class ByValuePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles the functions and classes of the program's own modules by value."""

    def dump(self, obj: Any) -> None:
        if _is_executor:  # `use_in_executor` has done the rest
            super().dump(obj)
            return
        before = _is_dumping.set(True)
        _deciders.append(_is_by_value)
        try:
            _apply_last_decider()
            super().dump(obj)
        finally:
            _is_dumping.reset(before)
            _deciders.pop()
            _apply_last_decider()


def use_in_executor() -> None:
    """Let every use of cloudpickle in this process include the code of the program's modules.

    The processes that a function starts cannot import these modules: only the executor has them.
    """
    global _is_executor
    _is_executor = True
    _deciders.append(_is_by_value)
    _apply_last_decider()


def tracked_id(cls: type) -> str:
    """Return the random id that cloudpickle puts into all pickles of a class."""
    return str(_namespace[_TRACK](cls))


def _is_by_value(module: ModuleType) -> bool:
    is_active = _is_executor or _is_dumping.get()
    return (is_active and own_modules.is_own(module.__name__)) or _deciders[0](module)


def remove_globals(reduced: Any, objects: Mapping[str, Any]) -> None:
    """Remove the global variables that have these objects from the reduction of a function."""
    with suppress(IndexError, KeyError, TypeError):  # with another layout, they are sent as usual
        variables = reduced[2][1]["__globals__"]
        for name in [name for name in variables if name in objects and variables[name] is objects[name]]:
            del variables[name]
