"""Resets the objects that a program cannot send, such as a loader with a lock, or a decorator's object.

A call may leave a result in one. That must not outlive the variables from which it was computed: see
`module_variables.py`. The objects of installed packages are left as they are.
"""

from __future__ import annotations

import threading
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from operator import is_
from types import SimpleNamespace
from typing import Any, Final

from ray_sched.code.captured import is_code
from ray_sched.serialization.own_modules import is_own

Contents = dict[int, list[Any]]
"""The items of containers, by their ids. A dictionary has its keys and values in turns."""
_MUTABLE: Final = (dict, OrderedDict, defaultdict, list, set, deque)
_WITHOUT_STATE: Final = ("builtins", "abc", "typing")
"""The modules of base classes that add nothing to an object's attributes."""


class UnsentObjects:
    """The containers in these objects, including the dictionaries of their attributes."""

    def __init__(self) -> None:
        self._containers: dict[int, Any] = {}
        self.imported: Final[Contents] = {}
        """What they had before any call."""

    def add(self, value: Any) -> None:
        """Note the parts of an object that no call has used yet."""
        left = [value]
        while left:
            part = left.pop()
            if type(part) is tuple:
                left += part
            elif (container := _container_of(part)) is not None and id(container) not in self._containers:
                self._containers[id(container)] = container
                self.imported[id(container)] = items = _items_of(container)
                left += items

    def contents(self) -> Contents:
        return {key: _items_of(container) for key, container in self._containers.copy().items()}

    def refill(self, contents: Contents) -> None:
        for key, items in contents.copy().items():
            container = self._containers[key]
            if not _are_same(items, _items_of(container)):
                container.clear()
                if isinstance(container, dict):
                    container.update(zip(items[::2], items[1::2], strict=True))
                else:
                    (container.update if isinstance(container, set) else container.extend)(items)

    @contextmanager
    def importing(self) -> Iterator[None]:
        """Keep what an import changes, as in a registry. It does not run again."""
        before = self.contents()
        yield
        after = self.contents()
        self.imported.update({key: after[key] for key in before if not _are_same(before[key], after[key])})


def _container_of(value: Any) -> Any:
    """Return a container itself, or the attributes of the program's own object; else None."""
    kind = type(value)
    if kind in _MUTABLE:
        return value
    modules = {str(each.__module__) for each in kind.__mro__}.difference(_WITHOUT_STATE)
    is_programs = modules and all(map(is_own, modules)) and not is_code(value)
    return (
        getattr(value, "__dict__", None)
        if is_programs or kind in (SimpleNamespace, threading.local)
        else None
    )


def _items_of(container: Any) -> list[Any]:
    copy = container.copy()  # another thread may change it
    return [*chain.from_iterable(copy.items())] if isinstance(copy, dict) else [*copy]


def _are_same(items: list[Any], others: list[Any]) -> bool:
    return len(items) == len(others) and all(map(is_, items, others))
