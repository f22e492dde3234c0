"""The versions of the functions and DAGs in the store, by which groups notice each other's changes.

The store has the truth, and decides between concurrent writes. A version only says that an *item*, a function
or a DAG, has to be read again. Each group counts its own changes, and writes the counts as entries of vector
clocks. A store merges these by their maximum, so no group overwrites the count of another one.

| store key | entries |
| --- | --- |
| `ray_sched/catalog/versions/NUMBER` | "GROUP KIND NAME": the group's latest change of that item |
| `ray_sched/catalog/versions` | "GROUP NUMBER": the group's latest change in that part |

A change makes the item's version odd before it writes anything, and even afterwards. While a version is odd,
readers read the item again each time. So they also notice the write of a group that dies before it can say
so. A deleted item keeps its version.

An idle group reads one small key in each period.
"""

from __future__ import annotations

import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from ray_sched.errors import LatticeMismatchError, RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import Lattice, SingleCausal

VERSIONS: Final = "ray_sched/catalog/versions"
PARTS: Final = 64
FUNCTION, DAG = "function", "dag"
ABANDONED_S: Final = 120.0
"""A reader marks a change as finished if its version has been odd for this time.

By then no write of the changing group can still be in flight.
"""
_VALUE: Final = frozenset([b"versions"])
"""Anna counts a causal key without a value as missing."""


class Item(NamedTuple):
    kind: str
    name: str

    @property
    def part(self) -> int:
        return zlib.crc32(self.name.encode()) % PARTS


class CatalogVersions:
    """Reads and writes the versions. Methods raise the store's errors.

    Thread-safe, except that only one thread at a time may `read`. Call `read` before the first change.
    `address` is that of this group.
    """

    def __init__(self, kvs: KvsClient, address: str) -> None:
        self.latest = 0
        """The highest number that this group has used."""
        self.on_changed: Callable[[], None] = lambda: None
        self._kvs = kvs
        self._address = address
        self._condition = threading.Condition()
        self._seen: dict[str, int] = {}
        """The highest version seen for each entry. The module's docstring lists both forms of entries."""
        self._open: dict[str, float] = {}
        """When each odd entry was first seen. Own changes in progress are left out."""
        self._outdated: set[Item] = set()
        self._reserved: set[Item] = set()
        """The items that a thread changes or reads. Otherwise an older read could replace a newer write."""

    # --- own changes ---

    @contextmanager
    def changing(self, item: Item) -> Iterator[None]:
        """Return a context in which to write an item to the store, and to apply the change in this group.

        After an error, it is not known what the store has. The item then counts as outdated here, too.
        """
        entry = f"{self._address} {item.kind} {item.name}"
        with self._condition:
            self._condition.wait_for(lambda: item not in self._reserved)
            self._reserved.add(item)
            self._open.pop(entry, None)
        number = self._take_number(entry)
        try:
            self._write(_key_of(item.part), entry, number)
            head = f"{self._address} {item.part}"
            self._write(VERSIONS, head, self._take_number(head))
            yield
        except BaseException as error:
            with self._condition:
                self._seen[entry] = number
                self._open[entry] = time.monotonic()
            if isinstance(error, LatticeMismatchError):  # the store has answered
                self._end(item, entry, number)
            raise
        else:
            self._end(item, entry, number)
        finally:
            self._free([item])
            self.on_changed()

    def _take_number(self, entry: str) -> int:
        """Return the odd version that begins a change.

        The even one that ends it is marked as already seen.
        """
        with self._condition:
            self.latest += 2 + self.latest % 2
            self._seen[entry] = self.latest
            return self.latest - 1

    def _end(self, item: Item, entry: str, number: int) -> None:
        with suppress(RaySchedError):  # readers end it after `ABANDONED_S`
            self._write(_key_of(item.part), entry, number + 1)

    def _write(self, key: str, entry: str, number: int) -> None:
        self._kvs.put(key, SingleCausal({entry: number}, _VALUE))

    def _free(self, items: Iterable[Item]) -> None:
        with self._condition:
            self._reserved.difference_update(items)
            self._condition.notify_all()

    # --- the changes of others ---

    def read(self) -> None:
        """Find the items that have changed since the last call."""
        head = _clock_in(self._kvs.get(VERSIONS))
        with self._condition:
            changed = {entry: number for entry, number in head.items() if number > self._seen.get(entry, 0)}
            parts = {_item_in(entry).part for entry in self._open}
        keys = {*map(_key_of, parts), *(f"{VERSIONS}/{entry.partition(' ')[2]}" for entry in changed)}
        if self.latest == 0 and head:  # an earlier process may have died before it wrote `VERSIONS`
            keys.update(map(_key_of, range(PARTS)))
        clocks = [*map(_clock_in, self._kvs.get_many(keys).values())] if keys else []
        now = time.monotonic()
        with self._condition:
            for clock in clocks:
                self._note(clock, now)
            for entry, number in changed.items():
                self._see(entry, number)
            self._outdated.update(map(_item_in, self._open))
            abandoned = {key: self._seen[key] for key, at in self._open.items() if now - at >= ABANDONED_S}
        for entry, number in abandoned.items():
            self._end(_item_in(entry), entry, number)

    def _note(self, clock: Mapping[str, int], now: float) -> None:
        for entry, number in clock.items():
            if number > self._seen.get(entry, 0):
                self._see(entry, number)
                self._outdated.add(_item_in(entry))
                self._open.pop(entry, None)
                if number % 2:
                    self._open[entry] = now

    def _see(self, entry: str, number: int) -> None:
        self._seen[entry] = max(number, self._seen.get(entry, 0))
        if entry.startswith(f"{self._address} "):
            self.latest = max(self.latest, number)

    def names(self, kind: str) -> list[str]:
        """Return the names of all known items of a kind, including deleted ones."""
        with self._condition:
            return sorted({item.name for item in map(_item_in, self._seen) if item.kind == kind})

    def mark_outdated(self, items: Iterable[Item]) -> None:
        """Have items read again, although their versions have not changed."""
        with self._condition:
            self._outdated.update(items)

    @contextmanager
    def outdated(self) -> Iterator[set[Item]]:
        """Return a context in which to read the outdated items. After an error, they stay outdated."""
        with self._condition:
            self._condition.wait_for(lambda: self._reserved.isdisjoint(self._outdated))
            items, self._outdated = self._outdated, set()
            self._reserved |= items
        try:
            yield items
        except BaseException:
            self.mark_outdated(items)
            raise
        finally:
            self._free(items)

    def forget(self) -> None:
        """Forget the versions of a store that has lost its content."""
        with self._condition:
            self._seen.clear()
            self._open.clear()


def _key_of(part: int) -> str:
    return f"{VERSIONS}/{part}"


def _item_in(entry: str) -> Item:
    kind, _, name = entry.partition(" ")[2].partition(" ")
    return Item(kind, name)


def _clock_in(stored: Lattice | None) -> Mapping[str, int]:
    return stored.vector_clock if isinstance(stored, SingleCausal) else {}
