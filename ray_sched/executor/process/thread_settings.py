"""Gives the run thread's settings to the other threads and the tasks that run functions.

Each gets its own copy, so that no call changes the settings of another one:

| the run thread has | the others get |
| --- | --- |
| a context variable | a deep copy of its data; the other objects in it as they are |
| an attribute of `threading.local` or of asgiref's `Local` | a deep copy if it has only data; else nothing |
| a mode of PyTorch | the same mode |

*Data* is an object that compares by value, such as a `Counter` or a dataclass: an equal copy can replace it.
An object that compares by identity, such as a lock or a pool, is copied only by its own `__copy__`.

Libraries keep objects such as connections in a local because these are meant for one thread. Each thread
creates its own.
"""

from __future__ import annotations

import contextvars
import copy
import gc
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import tzinfo
from enum import Enum
from functools import partial
from gettext import NullTranslations
from types import ModuleType
from typing import Any, Final

from ray_sched.code.plain_data import CONSTANTS
from ray_sched.executor.process.asgiref_internals import attributes_in, with_attributes
from ray_sched.runtime import nesting

READ_ONLY: Final = (type, Enum, tzinfo, NullTranslations, ModuleType)
"""A local may pass these on, too. The last three are Django's time zone, language and URLconf."""
Change = Callable[[], object]
Variables = Mapping[contextvars.ContextVar[Any], Any]


class ThreadSettings:
    """A snapshot of the settings of the thread that creates it."""

    def __init__(self) -> None:
        self.context = separate_context()
        self.context.run(nesting.caller.set, None)  # a call may have run the `setup`
        self._changes = [*_of_locals()]
        with suppress(Exception):  # an old version lacks some functions
            self._changes.extend(_of_torch(sys.modules["torch"]))

    def apply(self) -> None:
        """Give the present thread these settings."""
        set_copies(self.context)
        for change in self._changes:
            with suppress(Exception):  # a subclass of `threading.local` may refuse an attribute
                change()


def separate_context(original: Variables | None = None) -> contextvars.Context:
    """Return a context with copies of the values in another one, by default in the present one.

    Another thread must call `adopt_locals` in that context.
    """
    context = contextvars.Context()
    context.run(set_copies, contextvars.copy_context() if original is None else original)
    return context


def take_changes(task: contextvars.Context) -> None:
    """Set the variables that a task has changed in its copy of the present context."""
    set_copies(changes_between(contextvars.copy_context(), task))


def changes_between(old: contextvars.Context, new: contextvars.Context) -> Variables:
    """Return the values that are new or replaced."""
    changed = {each: value for each, value in new.items() if each not in old or old[each] is not value}
    changed.pop(nesting.caller, None)
    return changed


def set_copies(original: Variables) -> None:
    for variable, value in original.items():
        if (attributes := attributes_in(variable, value)) is None:
            variable.set(_copied(value))
        else:
            variable.set(with_attributes(value, _plain_copies(attributes)))


def _of_locals() -> Iterator[Change]:
    for local in [each for each in gc.get_objects() if issubclass(type(each), threading.local)]:
        with suppress(Exception):  # a subclass may run any code
            plain = _plain_copies(vars(local))
            yield from (partial(_set_copy, local, name, value) for name, value in plain.items())


def _set_copy(local: object, name: str, value: Any) -> None:
    setattr(local, name, _copied(value))


def _plain_copies(attributes: Mapping[str, Any]) -> dict[str, Any]:
    return {name: _copied(value) for name, value in attributes.items() if _is_plain(value)}


def _is_plain(value: Any) -> bool:
    return all(_is_data(part) or issubclass(type(part), READ_ONLY) for part in _parts_of(value))


def _is_data(value: Any) -> bool:
    """An object with a destructor is no data: its copy would close what the original still uses."""
    kind: Any = type(value)
    return kind.__eq__ is not object.__eq__ and not hasattr(kind, "__del__")


def _parts_of(value: Any) -> list[Any]:
    """Return a value and, if it is data, the objects in it. Each comes after its own parts."""
    parts: list[Any] = []
    seen: set[int] = set()
    unvisited = [(value, False)]
    while unvisited:
        part, is_expanded = unvisited.pop()
        if is_expanded:
            parts.append(part)
        elif type(part) not in CONSTANTS and id(part) not in seen:
            seen.add(id(part))
            unvisited.append((part, True))
            if _is_data(part):
                unvisited += [(each, False) for each in gc.get_referents(part)]
    return parts


def _copied(value: Any) -> Any:
    if type(value) in CONSTANTS:
        return value
    if not _is_data(value):
        return _own_copy(value)
    parts = _parts_of(value)
    copies = {id(part): _own_copy(part) for part in parts if not _is_data(part)}
    for part in filter(_is_data, parts):  # one at a time, so that a failure leaves only that part shared
        try:
            copies[id(part)] = copy.deepcopy(part, copies)
        except Exception:  # it may run any code, and another thread may change a container
            copies[id(part)] = part
    return copies[id(value)]


def _own_copy(value: Any) -> Any:
    if hasattr(type(value), "__copy__"):
        with suppress(Exception):
            return copy.copy(value)
    return value


def _of_torch(torch: Any) -> Iterator[Change]:
    if not torch.is_grad_enabled():
        yield partial(torch.set_grad_enabled, False)
    if torch.cuda.is_initialized():
        yield partial(torch.cuda.set_device, torch.cuda.current_device())
    if (device := torch.get_default_device()).type != "cpu":
        yield partial(torch.set_default_device, device)
    for kind in filter(torch.is_autocast_enabled, ("cpu", "cuda")):
        yield partial(torch.set_autocast_enabled, kind, True)
        yield partial(torch.set_autocast_dtype, kind, torch.get_autocast_dtype(kind))
