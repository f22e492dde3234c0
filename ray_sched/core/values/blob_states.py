"""The state machine of a *blob*: a large result that stays on the machine that has made it.

Only `Blobs` (`blobs.py`) performs transitions.

A state says how far the blob is on its way to the store. In any state, machines may get or lose the blob.
A blob is *lost* while neither a machine nor the store has it, also not at its call's result key. It comes
back if its machine does.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.effects import Write
from ray_sched.core.calls.sessions import ExecutorSession
from ray_sched.wire import cloudburst_pb2 as cb


@dataclass(slots=True)
class Order:
    """The latest order to send a blob to the store. It is repeated until an executor answers."""

    executor: ExecutorSession | None = None
    sent_at: float = -math.inf


@dataclass(frozen=True, slots=True)
class Local:
    """Only machines have the blob, and nobody has needed it in the store."""


@dataclass(frozen=True, slots=True)
class Uploading:
    """A machine has to send the blob to the store."""

    order: Order
    error: str = ""
    """Why the store has refused the upload before this one."""


@dataclass(frozen=True, slots=True)
class UploadFailed:
    """The store has refused or lost the blob, or the machine has not confirmed the upload."""

    error: str = ""
    """The store's refusal, until a client has got it."""
    at: float = -math.inf


@dataclass(frozen=True, slots=True)
class Uploaded:
    """The store has the blob, so it outlives its machines."""

    key: str


@dataclass(frozen=True, slots=True)
class Writing:
    """The blob is the copy of a kept result, which a machine has to write to the result's store key."""

    order: Order
    write: Write
    key: str
    """Where the store has the copy itself, if the machine's folders had no space for it."""


@dataclass(frozen=True, slots=True)
class Cached:
    """The result is at a store key of its own. The blob remains only as a cache for readers."""

    key: str
    may_be_in_store: bool


@dataclass(frozen=True, slots=True)
class Removed:
    """Nobody needs the blob."""


BlobState = Local | Uploading | UploadFailed | Uploaded | Writing | Cached | Removed

UPLOAD, CONFIRM, REFUSE, REPORT, MISS = "upload", "confirm", "refuse", "report", "miss"
WRITE, CACHE, REMOVE = "write", "cache", "remove"


class BlobMove(NamedTuple):
    """The states in which an event changes a blob, and the state that follows."""

    before: tuple[type[BlobState], ...]
    after: type[BlobState]


ONLY_ON_MACHINES: Final = Local, Uploading, UploadFailed
TRANSITIONS: Final = {
    UPLOAD: BlobMove((Local, UploadFailed), Uploading),
    # A machine may answer late, or answer the order of an earlier Ingress.
    CONFIRM: BlobMove(ONLY_ON_MACHINES, Uploaded),
    REFUSE: BlobMove(ONLY_ON_MACHINES, UploadFailed),
    REPORT: BlobMove((UploadFailed,), UploadFailed),  # a client gets the refusal, and may try again
    MISS: BlobMove((Uploading, Uploaded), UploadFailed),  # the last machine, or the store, has lost the blob
    WRITE: BlobMove((Local, Uploaded), Writing),
    CACHE: BlobMove((*ONLY_ON_MACHINES, Uploaded, Cached), Cached),  # the store has the kept result
    REMOVE: BlobMove((*ONLY_ON_MACHINES, Uploaded, Writing, Cached), Removed),
}


class Blob:
    __slots__ = ("call", "digest", "machines", "name", "result_key", "size", "state")

    def __init__(self, call: Call, ref: cb.BlobRef) -> None:
        self.call, self.name, self.size = call, ref.name, ref.size
        self.state: BlobState = Uploaded(ref.key) if ref.key else Local()
        self.machines: dict[str, None] = {}
        """The machines that have the blob, or that were sent a call for which they fetch it."""
        self.digest = ref.digest
        self.result_key = ref.result_key
        """The call's result key, until a reader has missed the result there."""

    def ref(self) -> cb.BlobRef:
        """Return a reference with the blob's places in the store."""
        return cb.BlobRef(
            name=self.name, size=self.size, key=self.key, result_key=self.result_key, digest=self.digest
        )

    def allows(self, event: str) -> bool:
        return isinstance(self.state, TRANSITIONS[event].before)

    @property
    def key(self) -> str:
        """The store key at which readers find the blob; "" if there is none."""
        return self.state.key if isinstance(self.state, (Uploaded, Writing, Cached)) else ""

    @property
    def error(self) -> str:
        """Why the store has last refused the blob."""
        return self.state.error if isinstance(self.state, (Uploading, UploadFailed)) else ""

    @property
    def may_be_in_store(self) -> bool:
        """True also after an upload without a confirmation, because that message may be lost."""
        if isinstance(self.state, Cached):
            return self.state.may_be_in_store
        return bool(self.key) or isinstance(self.state, (Uploading, UploadFailed))

    @property
    def is_uploading(self) -> bool:
        return isinstance(self.state, Uploading)

    @property
    def is_cached(self) -> bool:
        return isinstance(self.state, Cached)

    @property
    def is_lost(self) -> bool:
        return not (self.machines or self.key or self.result_key)
