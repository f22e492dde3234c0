"""What the Ingress has to do for its calls, after it has written the table's records to the journal."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.destination import Destination
from ray_sched.core.placement.executor import Address, Executor

Sends = list[tuple[Executor, str, bytes]]
"""Messages of the original protocol: the executor, the name of its port in `Layout`, and the bytes."""


class Write(NamedTuple):
    """A value for the store. `Results.on_written` follows if it has a `call`."""

    key: str
    lattice_type: int
    """0 for a plain value, which replaces the one before it."""
    content: bytes
    expires: bool
    call: Call | None = None
    writer: str = ""
    """Makes a causal value of a plain one: the name in its vector clock."""
    early_answer: bytes | None = None
    """What the caller of an open call gets after this write: see `Results.deliver_sink`."""

    def ttl_s(self, usual_s: int) -> int:
        """Return for how long the store keeps it; 0 is for ever."""
        if not self.expires or not usual_s:
            return 0
        return usual_s if self.call is None else max(usual_s, math.ceil(self.call.header.least_kept_s))


@dataclass(slots=True)
class Effects:
    """Whoever carries them out empties the lists."""

    to_executors: list[tuple[Address, bytes, bytes]] = field(default_factory=list)
    """For the call ports of our executors: the message and its type. They may get lost."""
    to_originals: Sends = field(default_factory=list)
    to_callers: list[tuple[str, tuple[bytes, ...]]] = field(default_factory=list)
    """A ZeroMQ address and the parts of a message."""
    writes: list[Write] = field(default_factory=list)
    fallbacks: list[tuple[Destination, bytes]] = field(default_factory=list)
    """Error values to store for calls that may have a result after all (see `kvs/fallback_error.py`)."""
    removals: list[str] = field(default_factory=list)
    """Keys to remove from the store."""
    probes: list[Address] = field(default_factory=list)
    """Silent executors. If one greets a new connection, `Sessions.on_alive` follows."""
    closed: list[str] = field(default_factory=list)
    """Addresses of callers whose channels are no longer needed."""
