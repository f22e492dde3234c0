"""The error value that is stored for a call whose result may never come.

The writer does not know whether the result was stored after all. So the error value is written such that any
other value of the key wins, whichever comes first.
"""

from __future__ import annotations

from typing import Final

from ray_sched.core.calls.destination import Destination
from ray_sched.kvs.lattices import LWW, Lattice, MultiCausal
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb

LOWEST: Final = 1
"""A timestamp below all others."""


def fallback_errors(
    to: Destination,
    reason: str,
    code: cb.CloudburstError = cb.EXECUTION_ERROR,
    cause: cb.RemoteError.Cause = cb.RemoteError.RAISED,
    traceback: str = "",
) -> dict[str, Lattice]:
    """Return the error values to write, by key: also the call's id, which a caller that waits for a reply
    polls."""
    value = failure(reason, code, cause=cause, traceback=traceback)
    errors: dict[str, Lattice] = {to.call_id: LWW(LOWEST, value)} if to.reply_to else {}
    errors[to.key] = MultiCausal({}, {}, frozenset([value])) if to.causal else LWW(LOWEST, value)
    return errors


def is_fallback_error(lattice: Lattice) -> bool:
    if isinstance(lattice, LWW):
        return lattice.timestamp == LOWEST
    return isinstance(lattice, MultiCausal) and not lattice.vector_clock
