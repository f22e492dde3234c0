"""Python objects in the lattices of the store."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ray_sched.errors import BadMessageError
from ray_sched.kvs.lattices import (
    LWW,
    Lattice,
    MultiCausal,
    OrderedSetLattice,
    Priority,
    SetLattice,
    SingleCausal,
)
from ray_sched.serialization.values import dumps, dumps_as_cloudburst, loads


def object_in(lattice: Lattice) -> Any:
    """Return the object that a key holds.

    A set becomes a list, because Cloudburst clients store lists as sets.

    Of several concurrent causal writes, return the first in byte order. Raises BadMessageError.
    """
    if isinstance(lattice, (SetLattice, OrderedSetLattice)):
        # Programs with other versions of Python may have written the same members as other bytes.
        members = {dumps(member): member for member in map(loads, lattice.values)}
        return [members[raw] for raw in sorted(members)]
    return loads(payload_of(lattice))


def payload_of(lattice: Lattice) -> bytes:
    """Return the value of a lattice that has one; of concurrent writes the first. Raises BadMessageError."""
    if isinstance(lattice, (LWW, Priority)):
        return lattice.value
    if isinstance(lattice, (SingleCausal, MultiCausal)) and lattice.values:
        return min(lattice.values)
    raise BadMessageError(
        f"a {type(lattice).__name__} is not a single value: read it with the key-value store's client"
    )


def set_lattice(members: Iterable[Any], as_cloudburst: bool = False) -> SetLattice:
    """Return a set for the store, where two members are equal if their bytes are. With `as_cloudburst`, these
    are the bytes that Cloudburst programs write."""
    return SetLattice(frozenset(map(dumps_as_cloudburst if as_cloudburst else dumps, members)))
