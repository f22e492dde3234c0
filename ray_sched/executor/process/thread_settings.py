"""Gives the run thread's settings to the other threads and the tasks that run functions.

Each gets its own copy, so that no call changes the settings of another one:

| the run thread has | the others get |
| --- | --- |
| a context variable | a copy of containers and of objects with `__copy__`; any other object as it is |
| an attribute of `threading.local` or of asgiref's `Local` | a copy of plain data; no other object |
| a mode of PyTorch | the same mode |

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
from decimal import Decimal
from enum import Enum
from functools import partial
from gettext import NullTranslations
from types import ModuleType
from typing import Any, Final

from ray_sched.code.plain_data import CONSTANTS, CONTAINERS
from ray_sched.executor.process.asgiref_internals import attributes_in, with_attributes
from ray_sched.runtime import nesting

MAX_DEPTH: Final = 4
READ_ONLY: Final = (Decimal, Enum, tzinfo, NullTranslations, ModuleType)
"""These count as plain data, too. The last three are Django's time zone, language and URLconf."""
Change = Callable[[], object]


class ThreadSettings:
    def __init__(self, local_home: nesting.Home | None = None) -> None:
        """`local_home` is set in local mode. It tells each thread which group its nested calls go to."""
        self._local_home = local_home
        self._context: contextvars.Context | None = None
        self._changes: list[Change] = []

    def capture(self) -> None:
        """Remember the settings of the present thread."""
        self._context = separate_context()
        self._context.run(nesting.caller.set, None)  # a call may have run the `setup`
        self._changes = [*_of_locals()]
        with suppress(Exception):  # an old version lacks some functions
            self._changes.extend(_of_torch(sys.modules["torch"]))

    def apply(self) -> None:
        """Give the present thread these settings."""
        if self._context is not None:
            _set_copies(self._context)
        nesting.set_thread_home(self._local_home)
        for change in self._changes:
            with suppress(Exception):  # a subclass of `threading.local` may refuse an attribute
                change()

    def new_context(self) -> contextvars.Context:
        """Return the `separate_context` of the captured settings; without any, of the present thread."""
        return separate_context(self._context)


def separate_context(original: contextvars.Context | None = None) -> contextvars.Context:
    """Return a context with copies of the values in another one, by default in the present one.

    Another thread must call `adopt_locals` in that context.
    """
    context = contextvars.Context()
    context.run(_set_copies, contextvars.copy_context() if original is None else original)
    return context


def take_changes(task: contextvars.Context) -> None:
    """Set the variables that a task has changed in its copy of the present context."""
    present = contextvars.copy_context()
    changed = {
        each: value for each, value in task.items() if each not in present or present[each] is not value
    }
    changed.pop(nesting.caller, None)
    _set_copies(changed)


def _set_copies(original: Mapping[contextvars.ContextVar[Any], Any]) -> None:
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
    return {name: _copied(value) for name, value in attributes.items() if _is_plain(value, MAX_DEPTH)}


def _is_plain(value: Any, depth: int) -> bool:
    if type(value) not in CONTAINERS:
        return type(value) in CONSTANTS or issubclass(type(value), READ_ONLY)
    items = value.items() if type(value) is dict else value
    return depth > 0 and all(_is_plain(item, depth - 1) for item in items)


def _copied(value: Any, depth: int = MAX_DEPTH) -> Any:
    kind = type(value)
    if kind in CONSTANTS or not depth:
        return value
    with suppress(Exception):  # `__copy__` may run any code, and another thread may change a container
        if kind is dict:
            return {key: _copied(item, depth - 1) for key, item in value.items()}
        if kind in CONTAINERS:
            return kind(_copied(item, depth - 1) for item in value)
        if hasattr(kind, "__copy__") and not hasattr(kind, "__array__"):  # an array may take gigabytes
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
