"""Notices changes inside built-in containers, in a tenth of the time that pickling them takes."""

from __future__ import annotations

import operator
import sys
from collections.abc import Collection
from importlib.util import find_spec
from itertools import chain, filterfalse
from typing import Any, Final

CONSTANTS: Final = frozenset((int, float, complex, bool, str, bytes, type(None), type(...), range))
CONTAINERS: Final = frozenset((tuple, frozenset, list, dict, set))
_ITEM_BYTES: Final = 50
"""The usual memory of an item and the references to it, without the characters of a text."""
VERSIONED_ITEMS: Final = 10_000
"""A dictionary of this size is compared by its version, which takes constant time."""
_HAS_VERSIONS: Final = (
    sys.implementation.name == "cpython"
    and sys.version_info < (3, 14)
    and sys.maxsize > 2**32
    and not getattr(sys, "abiflags", "")  # debug and free-threaded builds have other layouts
    and find_spec("_ctypes") is not None
)
"""Whether the place of a dictionary's version is known. Python 3.14 has removed it."""


def _version_of(dictionary: dict[Any, Any]) -> int:
    """Return the number that CPython increases with each change of a dictionary (PEP 509)."""
    import ctypes

    offset = object.__basicsize__ + ctypes.sizeof(ctypes.c_ssize_t)  # it follows the length
    return ctypes.c_uint64.from_address(id(dictionary) + offset).value


def _is_versioned(container: Any) -> bool:
    return _HAS_VERSIONS and type(container) is dict and len(container) >= VERSIONED_ITEMS


def _parts_of(containers: list[Any]) -> list[Collection[Any]]:
    return [*containers, *[each.values() for each in containers if type(each) is dict]]


class PlainData:
    """A snapshot of containers, to detect changes.

    *Plain* data has only constants and built-in containers.
    """

    def __init__(self) -> None:
        self._collections: list[Collection[Any]] = []
        """The containers without a version. A dictionary is there twice, for its keys and for its values."""
        self._sizes: list[int] = []
        self._items: list[Any] = []
        self._versions: list[tuple[dict[Any, Any], int]] = []
        self._ids: set[int] = set()

    def __len__(self) -> int:
        """Return how many items `is_same` compares."""
        return len(self._items)

    def add(self, value: Any) -> bool:
        """Record a container with all that it contains. Return False, and do nothing, unless it is plain."""
        if type(value) not in CONTAINERS:
            return False
        collections: list[Collection[Any]] = []
        items: list[Any] = []
        ids: set[int] = set()
        versions: list[tuple[dict[Any, Any], int]] = []
        level = [value]
        while level:
            new = {id(each): each for each in level if id(each) not in ids and id(each) not in self._ids}
            versioned = [*filter(_is_versioned, new.values())]
            versions += [(each, _version_of(each)) for each in versioned]
            parts = _parts_of([*filterfalse(_is_versioned, new.values())] if versioned else [*new.values()])
            children = [*chain.from_iterable(parts)]
            items += children
            children += chain.from_iterable(_parts_of(versioned))
            others = {*map(type, children)} - CONSTANTS
            if not others <= CONTAINERS:
                return False
            ids.update(new)
            collections += parts
            level = [each for each in children if type(each) in others] if others else []
        self._ids |= ids
        self._versions += versions
        self._collections += collections
        self._sizes += map(len, collections)
        self._items += items
        return True

    def is_same(self) -> bool:
        """Return whether all containers still have the same objects, in the same order."""
        if [*map(len, self._collections)] != self._sizes:
            return False
        if self._versions and any(_version_of(each) != version for each, version in self._versions):
            return False
        try:
            return all(map(operator.is_, chain.from_iterable(self._collections), self._items))
        except RuntimeError:  # another thread is changing a container
            return False

    def estimated_bytes(self) -> int:
        items = [*chain(self._items, *_parts_of([each for each, _ in self._versions]))]
        texts = [each for each in items if type(each) in (str, bytes)]
        return _ITEM_BYTES * len(items) + sum(map(len, texts))
