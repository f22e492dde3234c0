"""What the Ingress has to do for its calls, after it has written the table's records to the journal."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.destination import Destination
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.wire.answer_forms import is_result

Sends = list[tuple[Executor, str, bytes]]
"""Messages of the Cloudburst protocol: the executor, the name of its port in `Layout`, and the bytes."""


class Write(NamedTuple):
    """A value for the store. `Results.on_written` is called afterwards, if `call` is set."""

    key: str
    lattice_type: int
    """0 for a value that is no lattice. Such a value replaces the one before it."""
    content: bytes
    expires: bool
    call: Call | None = None
    writer: str = ""
    """If set, the value is stored as a causal value, with this name in its vector clock."""
    early_answer: bytes | None = None
    """What the caller of a pending call gets after this write: see `Results.deliver_sink`."""
    yields: bool = False
    """True for an error value that never overwrites a result, and that a later result overwrites."""
    own_key: str = ""
    """If set, the store key at which a kept call also retains its result, besides the result key `key`."""

    def parts(self) -> tuple[Write, ...]:
        """Return a write for each store key. The result key is last, so whoever sees it can read both."""
        if not self.own_key:
            return (self,)
        assert self.call is not None
        result = self.call.result
        own = self._replace(key=self.own_key, expires=True)
        # Of several sinks, the result key gets the last, and the call keeps the first.
        if is_result(result.answer) and not self.lattice_type:
            own = own._replace(content=result.answer)
        return own, self

    def ttl_s(self, usual_s: int) -> int:
        """Return for how many seconds the store keeps the value; 0 is for ever."""
        if not self.expires or not usual_s:
            return 0
        return usual_s if self.call is None else max(usual_s, math.ceil(self.call.header.least_kept_s))


@dataclass(slots=True)
class Effects:
    """The messages and writes that the core asks for. Whoever carries them out empties the lists.

    The lists are never replaced, so other objects may keep references to them.
    """

    to_executors: list[tuple[Address, bytes, bytes]] = field(default_factory=list)
    """Messages for the call ports of native executors: address, bytes and type. They may get lost."""
    to_cloudburst: Sends = field(default_factory=list)
    to_callers: list[tuple[str, tuple[bytes, ...]]] = field(default_factory=list)
    """A ZeroMQ address and the parts of a message."""
    writes: list[Write] = field(default_factory=list)
    fallbacks: list[tuple[Destination, bytes]] = field(default_factory=list)
    """Error values to store for calls that may have a result after all (see `kvs/fallback_error.py`)."""
    removals: list[str] = field(default_factory=list)
    """The store keys to remove."""
    probes: list[Address] = field(default_factory=list)
    """Silent executors to connect to. If one greets the new connection, `Sessions.on_alive` is called."""
    watches: list[str] = field(default_factory=list)
    """Store keys to watch for a while. `CallOwner.on_stored` is called when they exist."""
    closed: list[str] = field(default_factory=list)
    """Addresses of callers whose channels are no longer needed."""
