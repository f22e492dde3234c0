"""Finds the arguments of a call that have an object in common, such as a model and its optimizer.

These need one pickle, or the function would get two copies of the object. All other arguments keep pickles of
their own: the scheduler finds references in those, and other machines cache the large ones.
"""

from __future__ import annotations

import contextlib
import copyreg
import enum
import pickle
import sys
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from ray_sched.client.calls.job_calls import JobFuture
from ray_sched.client.future import Future
from ray_sched.client.shared_values import Shared
from ray_sched.code.captured import CONSTANTS, is_imported
from ray_sched.serialization import arrays, own_modules
from ray_sched.serialization.pickler import Nowhere, Pickler
from ray_sched.serialization.reference import CloudburstReference

SMALL_BYTES: Final = 4096
_ALONE: Final = CONSTANTS | {Future, JobFuture, Shared, CloudburstReference}
"""Arguments that cannot change, or that stand for another value."""
_DATA: Final = CONSTANTS | {list, tuple, dict, set, frozenset}
_WITHOUT_STATE: Final = (str, bytes, tuple, frozenset, type, ModuleType, CodeType, enum.Enum, Future)
"""Types whose identity does not matter. The mutable items of a tuple are checked separately."""


class Aliases(NamedTuple):
    """The positions of the arguments that share an object, and of those that are known to be small."""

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
            if not joined.issuperset((place, owners[key])) and has_state(objects[key][1]):
                joined.update((place, owners[key]))
        if place != places[-1]:
            owners.update(dict.fromkeys(objects, place))
    return Aliases(sorted(joined), small)


class CallableObjects:
    """The objects of a callable, such as a bound method. A map finds them once, for all its items."""

    def __init__(self, function: Any) -> None:
        self._function = function

    @cached_property
    def _objects(self) -> Mapping[int, tuple[int, Any]]:
        return {} if is_imported(self._function) else _objects_in(self._function)[0]

    def are_in(self, arguments: Sequence[Any]) -> bool:
        """Return whether the callable and these arguments have an object in common, and so need one pickle.

        An example is `submit(model.step, model.weights)`.
        """
        for argument in arguments:
            if type(argument) not in _ALONE and (own := self._objects):
                objects = _objects_in(argument)[0]
                if any(has_state(objects[key][1]) for key in own.keys() & objects.keys()):
                    return True
        return False


def _objects_in(argument: Any) -> tuple[Mapping[int, tuple[int, Any]], bool]:
    """Return a pickler's memo for the argument, and whether it is small and only has built-in types."""
    kind, itself = type(argument), {id(argument): (0, argument)}
    if (kind in (list, tuple) and CONSTANTS.issuperset(map(type, argument))) or arrays.is_array(argument):
        return itself, False
    for make in (_plain_pickler, _AnyPickler):  # the first is faster, but refuses lambdas
        with contextlib.suppress(Exception):  # sending the argument reports the error
            pickler = make(file := Nowhere(), 5, buffer_callback=_leave_out)
            pickler.dump(argument)
            memo = pickler.memo.copy()
            return memo, file.size < SMALL_BYTES and all([type(each) in _DATA for _, each in memo.values()])
    return itself, False


def _plain_pickler(*args: Any, **keywords: Any) -> pickle.Pickler:
    pickler = pickle.Pickler(*args, **keywords)
    if kinds := arrays.classes():
        pickler.dispatch_table = copyreg.dispatch_table | dict.fromkeys(kinds, _without_values)
    return pickler


class _AnyPickler(Pickler):
    def reducer_override(self, obj: Any) -> Any:
        return _without_values(obj) if arrays.is_array(obj) else super().reducer_override(obj)


def _without_values(array: Any) -> Any:
    """Reduce an array without reading it: NumPy would copy a memmap, and an array with gaps."""
    return (int, ()) if arrays.is_array(array) else array.__reduce_ex__(5)


def _leave_out(buffer: pickle.PickleBuffer) -> bool:
    return False


def has_state(obj: Any) -> bool:
    """Return whether a function could tell one object in two arguments from two copies."""
    kind = type(obj)
    if kind is FunctionType or kind is BuiltinFunctionType:
        own_modules.find()
        return not is_imported(obj)
    return not issubclass(kind, (_WITHOUT_STATE, getattr(sys.modules.get("numpy"), "dtype", ())))
