"""The six types of values that Anna stores, and how two values of one type merge.

Anna's servers copy values to each other without agreeing on an order of writes. This works because its values
are lattices: the result of a merge depends neither on the order of the writes nor on how often one arrives.

Only a tie depends on the order, as in Anna. With an equal timestamp or an equal vector clock, the later write
wins. With an equal priority, the earlier write stays.

Lattices are immutable. They serialize as `anna.proto` says, always to the same bytes.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import ClassVar, Final, Self

from blake3 import blake3
from google.protobuf.message import Message

from ray_sched.errors import BadMessageError, LatticeMismatchError
from ray_sched.kvs.vector_clock import VectorClock
from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire.codec import parse


class Lattice:
    """An abstract class. It is no `ABC`, which would make the many `isinstance` of each request slow."""

    type: ClassVar[anna.LatticeType]

    def merge(self, other: Self) -> Self:
        """Return the value after a write of `other`. Raises LatticeMismatchError if the types differ."""
        if other.type != self.type:
            raise LatticeMismatchError(
                f"a {type_name(other.type)} lattice cannot be merged into a {type_name(self.type)} lattice"
            )
        return self._merge(other)

    @abstractmethod
    def _merge(self, other: Self) -> Self: ...

    @abstractmethod
    def serialize(self) -> bytes:
        """Return the payload of a `KeyTuple`."""


@dataclass(frozen=True)
class LWW(Lattice):
    """The last writer wins: the highest timestamp, then the later write."""

    timestamp: int
    value: bytes
    stored_version: int = field(default=0, compare=False, repr=False)
    """The version that the embedded store has given a large value; otherwise 0."""
    type: ClassVar[anna.LatticeType] = anna.LWW

    @cached_property
    def version(self) -> int:
        """A number of 64 bits that differs for different values of a key. It is never 0.

        A cached copy is valid if it has the current version. The timestamp cannot show that: two writes may
        have the same one, and a deleted or restored key does not remember the earlier ones.
        """
        return self.stored_version or int.from_bytes(blake3(self.value).digest(8), "little") | 1

    @property
    def size(self) -> int:
        """The length of the value."""
        return len(self.value)

    def at(self, timestamp: int) -> LWW:
        """Return the same value with another timestamp."""
        return LWW(timestamp, self.value)

    def _merge(self, other: LWW) -> LWW:
        return self if self.timestamp > other.timestamp else other

    def serialize(self) -> bytes:
        return _bytes(anna.LWWValue(timestamp=self.timestamp, value=self.value))

    @classmethod
    def parse(cls, payload: bytes) -> LWW:
        message = parse(anna.LWWValue, payload)
        return cls(message.timestamp, message.value)


@dataclass(frozen=True)
class SetLattice(Lattice):
    """A set. Merging returns the union."""

    values: frozenset[bytes]
    type: ClassVar[anna.LatticeType] = anna.SET

    def __post_init__(self) -> None:
        object.__setattr__(self, "values", frozenset(self.values))

    def _merge(self, other: Self) -> Self:
        return type(self)(self.values | other.values)

    def serialize(self) -> bytes:
        return _bytes(anna.SetValue(values=sorted(self.values)))

    @classmethod
    def parse(cls, payload: bytes) -> Self:
        return cls(frozenset(parse(anna.SetValue, payload).values))


class OrderedSetLattice(SetLattice):
    """A sorted set. On the wire it looks like a `SetLattice`, but Anna does not mix the two types."""

    type: ClassVar[anna.LatticeType] = anna.ORDERED_SET


Content = tuple[Mapping[str, VectorClock], frozenset[bytes]]
"""The dependencies and the values of a version."""


@dataclass(frozen=True)
class Causal(Lattice):
    """The concurrent versions of a key, by vector clock. A version that includes another one replaces it.

    Messages have one clock for all values. A merged value keeps the versions apart all the same: only with
    the clock of each is it known which values a later version replaces. Anna has only the merged clock. So
    after concurrent writes it keeps replaced values, and drops a write that repeats an earlier clock.
    """

    versions: Mapping[VectorClock, Content]

    @cached_property
    def vector_clock(self) -> VectorClock:
        counts: dict[str, int] = {}
        for clock in self.versions:
            for writer, count in clock.items():
                counts[writer] = max(count, counts.get(writer, 0))
        return VectorClock(counts)

    @cached_property
    def dependencies(self) -> Mapping[str, VectorClock]:
        return _merged_clocks(pair for clocks, _ in self.versions.values() for pair in clocks.items())

    @cached_property
    def values(self) -> frozenset[bytes]:
        """The values of all versions; more than one if there were concurrent writes."""
        return frozenset(value for _, values in self.versions.values() for value in values)

    def _merge(self, other: Self) -> Self:
        """Keep the versions of both that no other one replaces. Of equal clocks, the written one counts."""
        versions = {**self.versions, **other.versions}
        return self.of_versions(
            {
                clock: content
                for clock, content in versions.items()
                if not any(each.dominates(clock) for each in versions)
            }
        )

    @classmethod
    def of_versions(cls, versions: Mapping[VectorClock, Content]) -> Self:
        made = object.__new__(cls)
        Causal.__init__(made, versions)
        return made


class SingleCausal(Causal):
    """Versions that are causal for this key alone."""

    type: ClassVar[anna.LatticeType] = anna.SINGLE_CAUSAL

    def __init__(self, vector_clock: Mapping[str, int], values: frozenset[bytes]) -> None:
        super().__init__({VectorClock(vector_clock): ({}, frozenset(values))})

    def serialize(self) -> bytes:
        return _bytes(anna.SingleKeyCausalValue(vector_clock=self.vector_clock, values=sorted(self.values)))

    @classmethod
    def parse(cls, payload: bytes) -> SingleCausal:
        message = parse(anna.SingleKeyCausalValue, payload)
        return cls(message.vector_clock, frozenset(message.values))


class MultiCausal(Causal):
    """Versions that are causal across keys: `dependencies` are the versions of other keys that they need."""

    type: ClassVar[anna.LatticeType] = anna.MULTI_CAUSAL

    def __init__(
        self,
        vector_clock: Mapping[str, int],
        dependencies: Mapping[str, Mapping[str, int]],
        values: frozenset[bytes],
    ) -> None:
        clocks = {key: VectorClock(clock) for key, clock in dependencies.items()}
        super().__init__({VectorClock(vector_clock): (clocks, frozenset(values))})

    def serialize(self) -> bytes:
        message = anna.MultiKeyCausalValue(vector_clock=self.vector_clock, values=sorted(self.values))
        for key, clock in sorted(self.dependencies.items()):
            message.dependencies.add(key=key, vector_clock=clock)
        return _bytes(message)

    @classmethod
    def parse(cls, payload: bytes) -> MultiCausal:
        message = parse(anna.MultiKeyCausalValue, payload)
        dependencies = _merged_clocks(
            (each.key, VectorClock(each.vector_clock)) for each in message.dependencies
        )
        return cls(message.vector_clock, dependencies, frozenset(message.values))


@dataclass(frozen=True)
class Priority(Lattice):
    """The lowest priority wins, then the earlier write. NaN counts as infinity."""

    priority: float
    value: bytes
    type: ClassVar[anna.LatticeType] = anna.PRIORITY

    @property
    def size(self) -> int:
        return len(self.value)

    def __post_init__(self) -> None:
        # Adding 0.0 turns -0.0 into 0.0: the two are equal, but their bytes differ.
        priority = math.inf if math.isnan(self.priority) else float(self.priority) + 0.0
        object.__setattr__(self, "priority", priority)

    def _merge(self, other: Priority) -> Priority:
        return other if other.priority < self.priority else self

    def serialize(self) -> bytes:
        return _bytes(anna.PriorityValue(priority=self.priority, value=self.value))

    @classmethod
    def parse(cls, payload: bytes) -> Priority:
        message = parse(anna.PriorityValue, payload)
        return cls(message.priority, message.value)


_PARSERS: Final[dict[int, Callable[[bytes], Lattice]]] = {
    kind.type: kind.parse
    for kind in (LWW, SetLattice, OrderedSetLattice, SingleCausal, MultiCausal, Priority)
}


def parse_lattice(lattice_type: int, payload: bytes) -> Lattice:
    """Return the lattice in a `KeyTuple`. Raises BadMessageError for an unknown type or a bad payload."""
    parser = _PARSERS.get(lattice_type)
    if parser is None:
        raise BadMessageError(f"unknown lattice type {type_name(lattice_type)}")
    return parser(payload)


def type_name(lattice_type: int) -> str:
    """Return the name in `anna.proto`, or the number of an unknown type."""
    known = anna.LatticeType.DESCRIPTOR.values_by_number.get(lattice_type)
    return known.name if known else str(lattice_type)


def _merged_clocks(dependencies: Iterable[tuple[str, VectorClock]]) -> dict[str, VectorClock]:
    """Return one clock for each key, which includes all clocks of that key."""
    merged: dict[str, VectorClock] = {}
    for key, clock in dependencies:
        merged[key] = clock.merge(merged.get(key, clock))
    return merged


def _bytes(message: Message) -> bytes:
    return message.SerializeToString(deterministic=True)
