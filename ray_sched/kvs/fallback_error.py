"""The error value that is stored for a call whose result may never come.

The writer does not know whether the result was stored after all. So the error value is written such that any
other value of the key wins, whichever comes first.
"""

from __future__ import annotations

from typing import Final

from ray_sched.core.calls.destination import Destination
from ray_sched.kvs.lattices import LWW, Lattice, MultiCausal

LOWEST: Final = 1
"""A timestamp below all others."""
BELOW_RESULTS: Final = LOWEST + 1
"""The timestamp of an error with which a call has ended, although its executor may have stored a result."""


def fallback_error(to: Destination, value: bytes) -> Lattice:
    """Return the lattice to write at the result key for an error value."""
    return MultiCausal({}, {}, frozenset([value])) if to.causal else LWW(LOWEST, value)


def is_fallback_error(lattice: Lattice) -> bool:
    if isinstance(lattice, LWW):
        return lattice.timestamp == LOWEST
    return isinstance(lattice, MultiCausal) and not lattice.vector_clock
