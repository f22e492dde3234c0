"""What a scheduler knows of one executor, and the status that the executor sends.

A call's *depth* is its level of nesting: 0 if a program made it, 1 if a function of depth 0 did, and so on.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from ray_sched.wire.kinds import CPU, GPU

Address = tuple[str, int]
"""IP address and thread number of an executor."""
SharingKey = tuple[str, bool, bool, int]
"""A call's name, `is_dag`, whether there is a time limit, and the depth: see `program_processes.py`."""

MAX_FUNCTIONS = 10_000
"""The most functions that a scheduler tracks for one executor."""
MAX_NAME = 1024
"""The longest name of a function, in characters, for which a scheduler keeps statistics."""
NO_CALLS = 2**31
"""The `least_depth` of a process that ends after its present calls."""


class Pin(NamedTuple):
    """A function of a DAG that an executor keeps loaded."""

    dag: str
    function: str
    address: Address


class Status(NamedTuple):
    """The content of a `ThreadStatus`. A tuple, because thousands may arrive in a second."""

    ip: str
    tid: int
    functions: tuple[str, ...] = ()
    utilization: float = 0.0
    running: bool = True
    kind: str = CPU
    process: int = 0
    """A random number for each process of the executor; 0 for the first one, and for Cloudburst executors."""
    takes_runs: bool = False
    """True if the executor speaks the native protocol for calls, and not only the Cloudburst one."""
    labels: tuple[tuple[str, str], ...] = ()
    """The names and values of the Ray node's labels."""

    @property
    def address(self) -> Address:
        return (self.ip, self.tid)


@dataclass(slots=True, eq=False)
class Executor:
    """What a scheduler knows of one executor. Only `ExecutorTable` changes it."""

    ip: str
    tid: int
    address: Address = field(init=False)
    kind: str = CPU
    process: int = 0
    """The process that sent the last status, as in `Status`."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """The labels of the executor's Ray node."""
    last_seen: float = 0.0
    alive_at: float = -math.inf
    """When a Cloudburst executor has last answered a probe. It sends no status while a function runs."""
    utilization: float = 0.0
    """The busy share of the executor's last period, 0 to 1."""
    reported: bool = False
    """True if the executor has sent a status. Others are known only from a pin or from other schedulers."""
    is_native: bool = False
    """True if the executor has reported its load, or named itself in a pin's answer. Only native ones do."""

    functions: set[str] = field(default_factory=set)
    """The functions that the executor holds."""
    listed: list[str] | None = None
    """`functions` in the order of the last status, which is fast to compare; None if they differ."""
    unconfirmed: dict[str, float] = field(default_factory=dict)
    """When each function was pinned.

    For a while, these functions count even if a status lacks them, because that status may be older. A status
    of a Cloudburst executor that lists a function confirms it. A native executor's status does not: it may be
    older, too, if the function was pinned there before.
    """
    peer_reported: dict[str, set[str]] = field(default_factory=dict)
    """The functions that each other scheduler lists here, as long as the executor has not reported."""
    awaiting_status: bool = False
    """True if the next status counts as a change, for instance because the executor was sent an unpin."""
    unpinned: tuple[str, float] | None = None
    """The function that a Cloudburst executor was told to unpin, and a deadline for the resulting restart.

    Until the deadline, a status that lists the function is treated as coming from the old process.
    """
    is_draining: bool = False
    """True from the decision to unpin a function of a Cloudburst executor until the unpin is sent."""
    kept_for_pin_until: float = 0.0
    """Until when a Cloudburst executor that restarts for a pin gets no one-shot call; 0 if it gets them."""
    is_cut_off: bool = False
    """True if the connection to a Cloudburst executor has broken, and it is not known yet why."""

    is_booked: bool = False
    """True from a one-shot call until the next status."""
    booked_for: str = ""
    """The function of the latest such call to the present process, if it is known."""
    free: bool = False
    """True if the executor is in the table's `free` pool."""
    has_capacity: bool = False
    """True if the executor is in the table's `with_capacity` pool."""
    can_run: bool = False
    """True if the executor has the capacity for a further call, although it may take only some."""
    is_reserved: bool = False
    """True if the executor is kept for short calls (see `reserve.py`). Then it is not in `with_capacity`."""
    overloaded: bool = False
    """True if the executor is in the overloaded part of its pools."""
    suspected: bool = False
    full: bool = False
    """True if the send queue is full. Then a status does not clear `suspected`."""
    recent: int = 0
    """The number of calls that the executor was sent within `policy.window_s`."""

    takes_runs: bool = False
    """True if the executor speaks the native protocol for calls, and not only the Cloudburst one."""
    reports: bool = False
    """True if the present process has reported its load. The fields below are only used in that case."""
    sent_at: float = 0.0
    """When the executor was sent its last run, or a Cloudburst one its last one-shot call."""
    was_idle: bool = False
    """True if the executor had no other run at `sent_at`."""
    round_trip_us: int = 0
    memory_bytes: int = 0
    """What the calls on its node may state together."""
    ahead_at: float = math.inf
    """When to send the next run, so that it arrives just before the present ones end."""
    is_ahead: bool = False
    """True if `ahead_at` has come, and many calls wait."""
    is_late: bool = False
    """True if a function on the executor takes much longer than usual."""
    client: bytes | str = b""
    """The client whose call the executor was sent last."""
    runs: deque[int] = field(default_factory=deque)
    """The expected run times of the unfinished runs from this scheduler, in microseconds, oldest first."""
    left_us: int = 0
    batch_runs: int = 0
    """How many of `runs` have to end until the executor has no batch any more."""
    others: int = 0
    """The number of unfinished runs that `runs` lacks, such as those from before a restart."""
    foreign_runs: int = 0
    """The number of unfinished runs from other schedulers.

    They do not count against its capacity: see `core/runs/sharing.py`.
    """
    least_depth: int = 0
    """The executor runs only calls of this depth or deeper, because a function there waits for a call."""
    reported_depth: int = 0
    """The `least_depth` of its status. The two differ while the executor yields to another kind."""
    takes_any: bool = False
    """True if only blocked generators wait there.

    Then any call may go there if no other executor has capacity.
    """

    def __post_init__(self) -> None:
        self.address = (self.ip, self.tid)

    @property
    def name(self) -> str:
        return f"{self.ip}:{self.tid}"

    @property
    def may_exit(self) -> object:
        """True if a Cloudburst executor is about to exit for an unpin, or may have exited."""
        return self.unpinned or self.is_draining or self.is_cut_off

    @property
    def gpu(self) -> bool:
        """True for a GPU executor. The policies of other packages use this."""
        return self.kind == GPU
