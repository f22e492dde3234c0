"""Notices changes inside built-in containers, in a tenth of the time that pickling them takes."""

from __future__ import annotations

import operator
from collections.abc import Collection
from itertools import chain
from typing import Any, Final

CONSTANTS: Final = frozenset((int, float, complex, bool, str, bytes, type(None), type(...), range))
CONTAINERS: Final = frozenset((tuple, frozenset, list, dict, set))
_ITEM_BYTES: Final = 50
"""The usual memory of an item and the references to it, without the characters of a text."""


def _parts_of(containers: list[Any]) -> list[Collection[Any]]:
    return [*containers, *[each.values() for each in containers if type(each) is dict]]


class PlainData:
    """A snapshot of containers, to detect changes.

    *Plain* data has only constants and built-in containers.
    """

    def __init__(self) -> None:
        self._collections: list[Collection[Any]] = []
        """The containers. A dictionary is there twice, for its keys and for its values."""
        self._sizes: list[int] = []
        self._items: list[Any] = []
        self._ids: set[int] = set()
        self._has_texts = False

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
        level = [value]
        while level:
            new = {id(each): each for each in level if id(each) not in ids and id(each) not in self._ids}
            parts = _parts_of([*new.values()])
            children = [*chain.from_iterable(parts)]
            items += children
            kinds = {*map(type, children)}
            others = kinds - CONSTANTS
            if not others <= CONTAINERS:
                return False
            self._has_texts |= str in kinds or bytes in kinds
            ids.update(new)
            collections += parts
            level = [each for each in children if type(each) in others] if others else []
        self._ids |= ids
        self._collections += collections
        self._sizes += map(len, collections)
        self._items += items
        return True

    def is_same(self) -> bool:
        """Return whether all containers still have the same objects, in the same order."""
        if [*map(len, self._collections)] != self._sizes:
            return False
        try:
            return all(map(operator.is_, chain.from_iterable(self._collections), self._items))
        except RuntimeError:  # another thread is changing a container
            return False

    def estimated_bytes(self) -> int:
        texts = [each for each in self._items if type(each) in (str, bytes)] if self._has_texts else []
        return _ITEM_BYTES * len(self._items) + sum(map(len, texts))
