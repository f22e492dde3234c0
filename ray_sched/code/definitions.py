"""Makes the functions and classes of a script work like those of a module. Start reading here.

A module is sent once, and values only name its classes. A script has no file that executors could import. So
the function of a call takes its place: it *carries* the definitions that the call's values need.

1. The client pickles the arguments with a `Namer`. That writes a key for each of the program's classes and
   functions, and collects them. Futures and shared values add the classes that they may contain.
2. The client sends the function together with these definitions, once for each version
   (`client/uploads/registration.py`). They are one pickle, so they share their global variables. The
   variables that they use in modules are sent along (`variables.py`).
3. An executor finds each key in the function of the running call. Futures and stored values do not change
   that function's classes (`serialization/unpickling.py`).
4. The results of a map name the same keys, and the client finds its own classes by them.

All other values contain their code, because other programs or other functions may read them: other results,
stored values, and the arguments of jobs, DAGs and named functions.

Executors of version 0.6 can load these pickles. For them, the *carrier* is a function of the script that has
the definitions as attributes.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from types import CellType, FunctionType
from typing import Any, Final
from weakref import WeakValueDictionary

from ray_sched import pickling
from ray_sched.code.captured import CACHED
from ray_sched.errors import BadMessageError
from ray_sched.pickling import CARRIER, PickledCall, reference_to
from ray_sched.runtime import nesting, placeholders, program_warnings
from ray_sched.serialization import unpickling

Definitions = Mapping[str, Any]
"""Functions, classes and sentinels, by their keys."""

_PREFIX: Final = os.urandom(4).hex()
"""Tells the keys of this program from those of its caller, if it is an executor that makes nested calls."""
_named: Final[WeakValueDictionary[str, Any]] = WeakValueDictionary()
"""The definitions to which this process has given keys."""
_sentinels: Final[dict[str, object]] = {}
"""The part of `_named` that allows no weak references."""


def key_of(definition: Any) -> str:
    """Return the key of an object. It is unique while the object exists."""
    return f"{_PREFIX}{id(definition):x}"


def carrier_of(definitions: Definitions) -> FunctionType:
    """Return the object in which a function carries definitions."""
    carrier = FunctionType(_nothing.__code__, {"__name__": __name__})
    carrier.__module__, carrier.__qualname__ = "__main__", CARRIER
    vars(carrier).update(sorted(definitions.items()))
    pickling.from_script.add(carrier)
    return carrier


def _nothing() -> None:
    pass


# --- pickling ---


class Namer:
    """Names the program's definitions in pickles, and collects them in `found`.

    If `keys` is given, the function is chosen already. Then this names only what that function carries, by
    the ids of the objects. Other definitions are pickled with their code.
    """

    def __init__(self, keys: Mapping[int, str] | None = None) -> None:
        self.found: dict[str, Any] = {}
        self._keys = keys

    def active(self) -> AbstractContextManager[None]:
        """Return a context in which the pickles of arguments and results use this namer."""
        return placeholders.using(pickling.namer, self)

    def carries(self, definition: Any) -> bool:
        """Let the function carry a definition if that is possible. Return whether it does."""
        return self._key_for(definition) is not None

    def add(self, key: str, definition: Any) -> str:
        """Collect a definition under a key that its content determines. An earlier one stays."""
        self.found[key] = _named.setdefault(key, definition)
        return key

    def reduce(self, obj: Any, by_value: Callable[[Any], Any]) -> Any:
        """Return the reduce tuple for an object of the program that no import yields; None if it has none."""
        if isinstance(obj, type) or _is_variable_of_script(obj):
            return (key := self._key_for(obj)) and reference_to(key).__reduce__()
        if type(obj) is FunctionType and obj.__globals__.get("__name__") == "__main__":
            return self._reduce_closure(obj, by_value)
        return None

    def _key_for(self, definition: Any) -> str | None:
        if self._keys is not None:
            return self._keys.get(id(definition))
        if (key := key_of(definition)) not in self.found:
            self.found[key] = definition
            (_sentinels if type(definition) is object else _named)[key] = definition
        return key

    def _reduce_closure(self, function: FunctionType, by_value: Callable[[Any], Any]) -> Any:
        """Reduce a closure or a lambda. It keeps its own values, and gets the global variables of the call.

        A loop makes many closures from the same code. So the function carries only one, with empty cells.
        """
        code, variables = function.__code__, function.__globals__
        key = f"{key_of(variables)}{hash(code):x}"
        if (template := _named.get(key)) is None:
            cells = tuple(CellType() for _ in code.co_freevars)
            template = _named.setdefault(key, FunctionType(code, variables, None, None, cells))
        if self._keys is None:
            self.found[key] = template
        elif id(template) not in self._keys:
            return None
        return pickling.with_globals(
            PickledCall(getattr, reference_to(key), "__globals__"), by_value(function)
        )


def _is_variable_of_script(obj: Any) -> bool:
    """Return whether an object is a function or a sentinel that the script has under a name."""
    script = sys.modules["__main__"]
    if type(obj) is object:
        return id(obj) in map(id, [*vars(script).values()])
    return type(obj) in (FunctionType, CACHED) and pickling.find_in(script, obj.__qualname__) is obj


def add_to_call(classes: Definitions) -> None:
    """Let the call whose arguments are being pickled carry the classes of a value that it gets by name."""
    if (namer := pickling.namer.get()) is not None:
        for cls in classes.values():
            namer.carries(cls)


def warn_of_own_copies(error: Exception) -> None:
    """Warn that a function cannot carry the definitions for its arguments."""
    program_warnings.warn(
        "the functions and classes in a call's arguments keep their own copies of global variables, which "
        f"may be outdated: {error}"
    )


# --- unpickling ---


def of_running_call() -> unpickling.SentCode | None:
    """Return what was pickled with the private function for which this thread works."""
    home, request = nesting.thread_home(), nesting.current_request()
    return None if request is None or home is None or home.code_of is None else home.code_of(request.function)


def _find(key: str) -> Any:
    """Return a definition of the running call's function, or else of this program."""
    code = of_running_call()
    for definitions in ({} if code is None else code.carried, _named, _sentinels):
        if (found := definitions.get(key)) is not None:
            return found
    raise BadMessageError("a value names a class or function of another program: only that one can read it")


pickling.find_carried = _find
unpickling.code_of_call = of_running_call
