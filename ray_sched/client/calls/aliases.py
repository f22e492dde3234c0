"""Finds the arguments of a call that have an object in common, such as a model and its optimizer.

These need one pickle, or the function would get two copies of the object. All other arguments keep pickles of
their own: the scheduler finds references in those, and other machines cache the large ones.
"""

from __future__ import annotations

import contextlib
import enum
import pickle
import sys
from collections.abc import Collection, Mapping, Sequence
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

import cloudpickle

from ray_sched.client.calls.job_calls import JobFuture
from ray_sched.client.future import Future
from ray_sched.client.shared_values import Shared
from ray_sched.code.captured import CONSTANTS, is_imported
from ray_sched.reference import CloudburstReference
from ray_sched.serialization import own_modules

SMALL_BYTES: Final = 4096
_ALONE: Final = CONSTANTS | {Future, JobFuture, Shared, CloudburstReference}
"""Arguments that cannot change, or that stand for another value."""
_DATA: Final = CONSTANTS | {list, tuple, dict, set, frozenset}
_WITHOUT_STATE: Final = (str, bytes, tuple, frozenset, type, ModuleType, CodeType, enum.Enum, Future)
"""Whatever can change within a tuple is an object of its own."""


class Aliases(NamedTuple):
    """Positions of arguments."""

    joined: Sequence[int] = ()
    """Those that have an object in common with another one, in ascending order."""
    small: Collection[int] = ()
    """Some that are known to be too small for a file, which saves the attempt."""


_NONE: Final = Aliases()


def aliases_in(arguments: Sequence[Any]) -> Aliases:
    places = [place for place, argument in enumerate(arguments) if type(argument) not in _ALONE]
    if len(places) < 2:
        return _NONE
    found: dict[int, Mapping[int, tuple[int, Any]]] = {}
    joined, small = set[int](), []
    for place in places:
        objects, is_small = _objects_in(arguments[place])
        if is_small:
            small.append(place)
        found[place] = objects
    # The largest one is only searched. `found` keeps all objects, so that their ids stay unique.
    places.sort(key=lambda place: len(found[place]))
    owners: dict[int, int] = {}
    for place in places:
        objects = found[place]
        for key in owners.keys() & objects.keys():
            if not joined.issuperset((place, owners[key])) and _has_state(objects[key][1]):
                joined.update((place, owners[key]))
        if place != places[-1]:
            owners.update(dict.fromkeys(objects, place))
    return Aliases(sorted(joined), small)


class _Counter:
    """A file that only counts."""

    size = 0

    def write(self, content: Any) -> None:
        self.size += len(content)


def _objects_in(argument: Any) -> tuple[Mapping[int, tuple[int, Any]], bool]:
    """Return a pickler's memo for the argument, and whether it is small and only has built-in types."""
    kind, itself = type(argument), {id(argument): (0, argument)}
    if kind in (list, tuple) and CONSTANTS.issuperset(map(type, argument)):
        return itself, False
    if kind is getattr(sys.modules.get("numpy"), "ndarray", None) and not argument.dtype.hasobject:
        return itself, False
    for make in (pickle.Pickler, cloudpickle.Pickler):  # the first is faster, but refuses lambdas
        with contextlib.suppress(Exception):  # sending the argument reports the error
            pickler = make(file := _Counter(), 5, buffer_callback=_leave_out)
            pickler.dump(argument)
            memo = pickler.memo.copy()
            return memo, file.size < SMALL_BYTES and all([type(each) in _DATA for _, each in memo.values()])
    return itself, False


def _leave_out(buffer: pickle.PickleBuffer) -> bool:
    return False


def _has_state(obj: Any) -> bool:
    kind = type(obj)
    if kind is FunctionType or kind is BuiltinFunctionType:
        own_modules.find()
        return not is_imported(obj)
    return not issubclass(kind, (_WITHOUT_STATE, getattr(sys.modules.get("numpy"), "dtype", ())))
