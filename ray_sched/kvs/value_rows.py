"""The values of the store's keys, which change in place.

A write costs what it adds, however large the value is. So the store's file has rows that merge to a key's
value, and a write changes only some of them: a set has a row for each write, and a causal value for each of
its versions.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

from ray_sched.kvs.lattices import LWW, Causal, Content, Lattice, Priority, SetLattice
from ray_sched.kvs.timestamps import timestamp_of
from ray_sched.kvs.value_parts import LargeLWW
from ray_sched.kvs.vector_clock import VectorClock

VALUE_OVERHEAD_BYTES: Final = 100
"""Bytes that each value of a set or a version takes in memory beside its bytes."""


class RowChange(NamedTuple):
    """The changes that a write has made."""

    rows: dict[int, Lattice | None]
    """The rows that are new, or None for those that are gone."""
    added_bytes: int
    undo: Callable[[], None]


class StoredValue(ABC):
    """The value of a key, of one lattice type."""

    def __init__(self, kind: type[Lattice]) -> None:
        self.kind = kind
        self.bytes = 0
        """How much the value counts against the store's limit: about the memory that it takes."""

    @property
    def size(self) -> int:
        """About how large the value is, in memory or in the file."""
        return self.bytes

    @property
    @abstractmethod
    def lattice(self) -> Lattice | None:
        """The whole value. None before the first write."""

    def merge(self, written: Lattice, *, replaces: bool = False) -> RowChange | None:
        """Merge a lattice of the same type. Returns None if that changes nothing.

        With `replaces`, a last-writer-wins value wins whatever its timestamp.
        """
        change = self._merge(written, replaces)
        return None if change is None else self._counted(change)

    def _counted(self, change: RowChange) -> RowChange:
        self.bytes += change.added_bytes

        def undo() -> None:
            self.bytes -= change.added_bytes
            change.undo()

        return RowChange(change.rows, change.added_bytes, undo)

    @abstractmethod
    def _merge(self, written: Lattice, replaces: bool) -> RowChange | None: ...

    @abstractmethod
    def load(self, row: int, lattice: Lattice) -> None:
        """Add a row of the file."""


class Single(StoredValue):
    """A value of which one write wins. Of two with the same timestamp that is the later one, as in Anna.

    The stored timestamp never decreases, so it may be ahead of the clock. That is why writes compete with the
    time of the last write, and not with the stored timestamp.
    """

    lattice: Lattice | None = None
    _written_at = 0
    """The timestamp that a write needs to win."""
    _is_own_time = False
    """True if `_written_at` was not ahead of our clock when set. If it is now, the clock was set back."""

    @property
    def size(self) -> int:
        return self.lattice.size if isinstance(self.lattice, LargeLWW) else self.bytes

    def move(self, large: LargeLWW) -> RowChange:
        """Replace the value by its copy in parts. This is no write: the same writes win as before."""
        before, self.lattice = self.lattice, large
        undo = partial(setattr, self, "lattice", before)
        return self._counted(RowChange({0: large}, _length(large) - _length(before), undo))

    def _merge(self, written: Lattice, replaces: bool) -> RowChange | None:
        before, written_before, was_own_time = self.lattice, self._written_at, self._is_own_time
        merged = written
        if isinstance(written, LWW):
            if not replaces and written.timestamp < written_before and not self._was_clock_set_back():
                return None
            own_time = _not_ahead(written.timestamp)
            self._written_at = own_time if replaces else written.timestamp
            self._is_own_time = self._written_at == own_time
            if isinstance(before, LWW):
                merged = written.at(max(written.timestamp, before.timestamp))
        elif before is not None:
            merged = before.merge(written)
        if merged == before:
            return None

        def undo() -> None:
            self.lattice, self._written_at, self._is_own_time = before, written_before, was_own_time

        self.lattice = merged
        return RowChange({0: merged}, _length(merged) - _length(before), undo)

    def load(self, row: int, lattice: Lattice) -> None:
        self.lattice = lattice
        self.bytes = _length(lattice)
        if isinstance(lattice, LWW):
            self._written_at, self._is_own_time = _not_ahead(lattice.timestamp), True

    def _was_clock_set_back(self) -> bool:
        return self._is_own_time and _not_ahead(self._written_at) < self._written_at


def _not_ahead(timestamp: int) -> int:
    return min(timestamp, timestamp_of(time.time()))


def _length(lattice: Lattice | None) -> int:
    if isinstance(lattice, LargeLWW):
        return lattice.stored.counted_bytes
    assert lattice is None or isinstance(lattice, (LWW, Priority))
    return 0 if lattice is None else lattice.size


class Members(StoredValue):
    """A set."""

    def __init__(self, kind: type[Lattice]) -> None:
        super().__init__(kind)
        self._members: set[bytes] = set()
        self._rows = 0

    @property
    def lattice(self) -> SetLattice:
        return self.kind(frozenset(self._members))  # type: ignore[call-arg, return-value]

    def _merge(self, written: Lattice, replaces: bool) -> RowChange | None:
        assert isinstance(written, SetLattice)
        added = written.values - self._members
        if not added and self._rows:
            return None
        row = self._rows

        def undo() -> None:
            self._members -= added
            self._rows = row

        self._members |= added
        self._rows += 1
        return RowChange({row: type(written)(added)}, _size(added), undo)

    def load(self, row: int, lattice: Lattice) -> None:
        assert isinstance(lattice, SetLattice)
        self.bytes += _size(lattice.values - self._members)
        self._members |= lattice.values
        self._rows = max(self._rows, row + 1)


class CausalVersions(StoredValue):
    """The concurrent versions of a causal value."""

    def __init__(self, kind: type[Lattice]) -> None:
        super().__init__(kind)
        self._versions: dict[VectorClock, tuple[int, Content]] = {}
        """The row and the content of each version."""
        self._clocks: dict[str, dict[VectorClock, None]] = {}
        """For each writer, the versions that include one of its writes."""
        self._rows = 0

    @property
    def lattice(self) -> Causal:
        return self._of({clock: content for clock, (_, content) in self._versions.items()})

    def _of(self, versions: dict[VectorClock, Content]) -> Causal:
        assert issubclass(self.kind, Causal)
        return self.kind.of_versions(versions)

    def _merge(self, written: Lattice, replaces: bool) -> RowChange | None:
        assert isinstance(written, Causal)
        before: list[tuple[VectorClock, tuple[int, Content] | None]] = []
        rows: dict[int, Lattice | None] = {}
        added_bytes = 0

        def replace(clock: VectorClock, version: tuple[int, Content] | None) -> None:
            nonlocal added_bytes
            known = self._versions.get(clock)
            before.append((clock, known))
            self._set(clock, version)
            if known is not None:
                rows[known[0]] = None
                added_bytes -= _size(known[1][1])
            if version is not None:
                rows[version[0]] = self._of({clock: version[1]})
                added_bytes += _size(version[1][1])

        for clock, content in written.versions.items():
            known = self._versions.get(clock)
            if known is not None:
                if content != known[1]:
                    replace(clock, (known[0], content))
                continue
            comparable = list(self._comparable(clock))
            if any(other.dominates(clock) for other in comparable):
                continue
            row = self._rows
            for other in comparable:
                if clock.dominates(other):
                    row = self._versions[other][0]
                    replace(other, None)
            replace(clock, (row, content))
            self._rows = max(self._rows, row + 1)

        def undo() -> None:
            for clock, version in reversed(before):
                self._set(clock, version)

        return RowChange(rows, added_bytes, undo) if before else None

    def _comparable(self, clock: VectorClock) -> Iterator[VectorClock]:
        """Return the versions that may include this one, or the other way round.

        They have a writer in common. The empty clock is below all others.
        """
        if not clock:
            yield from self._versions
            return
        seen = {other for writer in clock for other in self._clocks.get(writer, ())}
        yield from seen
        if (empty := VectorClock({})) in self._versions:
            yield empty

    def _set(self, clock: VectorClock, version: tuple[int, Content] | None) -> None:
        if version is not None:
            self._versions[clock] = version
            for writer in clock:
                self._clocks.setdefault(writer, {})[clock] = None
        elif self._versions.pop(clock, None) is not None:
            for writer in clock:
                del self._clocks[writer][clock]
                if not self._clocks[writer]:
                    del self._clocks[writer]

    def load(self, row: int, lattice: Lattice) -> None:
        assert isinstance(lattice, Causal)
        for clock, content in lattice.versions.items():
            self._set(clock, (row, content))
            self.bytes += _size(content[1])
        self._rows = max(self._rows, row + 1)


def _size(values: frozenset[bytes]) -> int:
    return sum(VALUE_OVERHEAD_BYTES + len(value) for value in values)


def empty_value(kind: type[Lattice]) -> StoredValue:
    if issubclass(kind, SetLattice):
        return Members(kind)
    return CausalVersions(kind) if issubclass(kind, Causal) else Single(kind)
