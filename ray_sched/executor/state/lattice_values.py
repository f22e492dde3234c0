"""Turns lattices of the key-value store into objects."""

from __future__ import annotations

from typing import Any

from ray_sched.executor.state.value_cache import CachedValue
from ray_sched.kvs.lattices import Lattice, MultiCausal, SetLattice, SingleCausal
from ray_sched.kvs.objects import object_in, payload_of


def revealed(lattice: Lattice | CachedValue, deserialize: bool, as_original: bool = False) -> Any:
    """Return the object in a lattice, or its bytes. For a set, returns a sorted list.

    With `as_original`, the bytes of an unordered set are a Python set.
    Raises BadMessageError if a value does not load.
    """
    if isinstance(lattice, CachedValue):
        return lattice.load()
    if deserialize:
        return object_in(lattice)
    if as_original and type(lattice) is SetLattice:
        return set(lattice.values)
    return sorted(lattice.values) if isinstance(lattice, SetLattice) else payload_of(lattice)


def clock_of(lattice: Lattice | CachedValue) -> dict[str, int]:
    """Return the vector clock of a causal lattice; {} for other lattices."""
    return dict(lattice.vector_clock) if isinstance(lattice, (SingleCausal, MultiCausal)) else {}
