"""Messages between the actors of a group. `core.catalog.updates` has those from the Scheduler to the Ingress.

`at` is a time in seconds of the node's monotonic clock.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from ray_sched.core.catalog.releases import ReleaseLoad
from ray_sched.core.executors.executor import Address, Pin, Status
from ray_sched.core.executors.executor_table import Growth, ToAdd
from ray_sched.core.scheduling.scaling import Needed

Known = tuple[list[tuple[Status, float]], dict[str, list[str]]]
"""Snapshot of the executors: their last statuses with times, and the cached store keys by IP address."""


# --- events from the Ingress to the Policy ---


class StatusReceived(NamedTuple):
    status: Status
    at: float


class ExecutorTimedOut(NamedTuple):
    """An executor has sent no status for `scheduler.executor_timeout_s`."""

    address: Address
    at: float


class ExecutorEnded(NamedTuple):
    """The process of a Cloudburst executor has exited. Usually a new one replaces it."""

    address: Address
    at: float


class ExecutorBusy(NamedTuple):
    """An executor that does not report its load runs a one-shot call. It answers no pin until that ends."""

    address: Address
    at: float
    function: str


class CallsWaiting(NamedTuple):
    """The current demand: how many executors the pending calls could keep busy."""

    needed: Needed


class SendsBlocked(NamedTuple):
    """An executor does not take its messages, so they pile up in the Ingress."""

    address: Address


class SendsResumed(NamedTuple):
    address: Address


class PinAnswered(NamedTuple):
    success: bool
    name: str
    """`response_id` of the answer."""
    reason: str = ""
    """Why the executor has rejected the pin, if it says so."""


Event = (
    StatusReceived
    | ExecutorTimedOut
    | ExecutorEnded
    | ExecutorBusy
    | CallsWaiting
    | SendsBlocked
    | SendsResumed
    | PinAnswered
)


# --- about executors ---


class SupplyOfKind(NamedTuple):
    """The executors of a kind."""

    wanted: int = 0
    there: int = 0
    starting: int = 0
    why: str = ""
    """Why the executors are wanted, and what delays them."""
    to_add: str = ""
    """What the user has to add to get more executors; empty if they start by themselves."""
    growth: Growth = Growth()

    def shown(self) -> dict[str, object]:
        """Return the fields that `ray-sched status` shows."""
        return {name: value for name, value in self._asdict().items() if name != "growth"}


Supply = dict[str, SupplyOfKind]
"""The supply of executors, by kind."""


def to_add_of(supply: Supply) -> ToAdd:
    return ToAdd({kind: of_kind.to_add for kind, of_kind in supply.items()})


class WantedRelease(NamedTuple):
    """The executors that a release needs."""

    kind: str
    """The kind in the settings that says what each of them needs."""
    least: int
    most: int | None
    """The most executors; None for as many as that kind may have."""
    timeout_s: float
    """Time that each has to load the release."""
    functions: tuple[str, ...] = ()
    """For a release of functions with `setup` outside apps: the functions to load."""
    is_spare: bool = False
    """The release does not exist yet. Its executor starts a process, and loads nothing until it does."""
    requirements: tuple[str, ...] = ()
    is_starting: bool = False
    """The release is not live yet. Its requirements are installed before its executor starts."""
    lock: bytes | None = None
    """The serialized `PackageLock` of the requirements; None until they are resolved."""
    is_draining: bool = False
    """The release is no longer live. It needs executors only until its running calls have ended."""


class ReleaseSupply(NamedTuple):
    """The executors that a release has."""

    ready: int = 0
    functions: tuple[bytes, ...] = ()
    """The release's functions, as in `ReleaseLoad`."""
    error: str = ""
    """Why the latest executor did not get ready."""
    lacks_capacity: bool = False
    idle_s: float = 0.0
    """The time since the release last had calls."""
    django: bytes | None = None
    """As in `ReleaseLoad`."""
    is_installing: bool = False
    lock: bytes | None = None
    """The serialized `PackageLock` to which the requirements were just resolved."""


# --- replies ---


class PinResult(NamedTuple):
    """All functions of a DAG are pinned, or none is, for a `reason`."""

    pins: tuple[Pin, ...]
    reason: str = ""
    waits_for_capacity: bool = False
    """True if nothing is pinned yet, because executors have to start."""


class GossipState(NamedTuple):
    """What the Scheduler has for the updates to other groups."""

    dags: dict[str, list[str]]
    """The functions of each DAG."""
    store_id: str
    catalog_version: int


class PeerLoad(Enum):
    """What the Cloudburst executors of a deleted DAG may do for other schedulers."""

    NONE = auto()
    """There is no such executor, or no other scheduler."""
    IDLE = auto()
    BUSY = auto()


class HandedOverResults(NamedTuple):
    """The latest calls of a DAG that were sent to Cloudburst executors, which do not report the end of a
    call.
    """

    keys: set[str]
    """The store keys of their results."""
    is_busy: bool
    """True if one of their executors runs a function now."""
    peer_load: PeerLoad


class Partner(NamedTuple):
    """An executor whose node and reserved resources another one shares (`core/scheduling/partners.py`)."""

    actor: str
    node: str
    ip: str
    gpus: str | None


class ExecutorInfo(NamedTuple):
    address: Address
    node: str
    pid: int
    kind: str
    idle_s: float
    release: ReleaseLoad | None = None
    """The state of the release, if the executor belongs to one."""
    gpus: str | None = None
    """The value of `CUDA_VISIBLE_DEVICES` with which the process has started."""
    partner: Partner | None = None
    cache_counts: dict[str, int] | None = None
    """The `CacheLog.counts` of this process; None until it has begun to work."""
