"""What a scheduler knows of one executor, and the status that the executor sends."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from ray_sched.wire.kinds import CPU, GPU

Address = tuple[str, int]
"""IP address and thread number of an executor."""

MAX_FUNCTIONS = 10_000
"""Functions that one executor can hold, as far as a scheduler keeps track."""


class Status(NamedTuple):
    """The content of a `ThreadStatus`. A tuple, because thousands may arrive in a second."""

    ip: str
    tid: int
    functions: tuple[str, ...] = ()
    utilization: float = 0.0
    running: bool = True
    kind: str = CPU
    process: int = 0
    """A random number for each process of the executor; 0 for the first one, and always for original
    Cloudburst executors."""
    takes_runs: bool = False
    """As in `Executor`."""

    @property
    def address(self) -> Address:
        return (self.ip, self.tid)


@dataclass(slots=True, eq=False)
class Executor:
    """Only `ExecutorTable` changes it."""

    ip: str
    tid: int
    address: Address = field(init=False)
    kind: str = CPU
    process: int = 0
    """The process that sent the last status, as in `Status`."""
    last_seen: float = 0.0
    utilization: float = 0.0
    """Busy share of its last period, 0 to 1."""
    reported: bool = False
    """It has sent a status. Others are known only from a pin or from other schedulers."""
    is_ours: bool = False
    """It reported its load, or gave its name when it accepted a pin, as only executors of ray_sched do."""

    functions: set[str] = field(default_factory=set)
    """The functions that it holds."""
    setups: int = 0
    """How many of them have a `setup`."""
    set_up: frozenset[str] = frozenset()
    """The pins whose `setup` has succeeded, by its last status."""
    listed: list[str] | None = None
    """`functions` in the order of its last status, which is fast to compare; None if they differ."""
    unconfirmed: dict[str, float] = field(default_factory=dict)
    """When functions were pinned, or reported by other schedulers. For a while they count although a status
    lacks them, because it may be older. An original executor's status that lists them ends this. One of ours
    does not: it may be older, too, if the function was pinned there before."""
    peer_reported: set[str] = field(default_factory=set)
    """The unconfirmed functions that are known only from other schedulers."""
    awaiting_status: bool = False
    """The next status counts as a change, for instance because the executor was sent an unpin."""
    unpinned: tuple[str, float] | None = None
    """An original executor ends after an unpin. Its statuses that name this function are from before that,
    until this time."""

    free: bool = False
    """It is in the table's `free` pool."""
    has_room: bool = False
    """It is in the table's `room` pool."""
    is_reserved: bool = False
    """It is kept for short calls (see `reserve.py`), and so it is not in that pool."""
    overloaded: bool = False
    """It is in the overloaded part of its pools."""
    suspected: bool = False
    full: bool = False
    """Its send queue is full, so that a status does not end the suspicion."""
    recent: int = 0
    """Calls that it was sent within `policy.window_s`."""

    takes_runs: bool = False
    """It speaks our protocol for calls, and not only the original one."""
    reports: bool = False
    """Its present process has reported its load. The fields below are only used for such executors."""
    sent_at: float = 0.0
    """When it was sent the last run."""
    was_idle: bool = False
    """Whether it had no other run then."""
    round_trip_us: int = 0
    ahead_at: float = math.inf
    """When it needs the next run, so that this arrives just before the present ones end."""
    is_ahead: bool = False
    """That time has come, and many calls wait."""
    is_late: bool = False
    """A function there takes much longer than usual."""
    client: bytes | str = b""
    """Whose call that was."""
    runs: deque[int] = field(default_factory=deque)
    """Expected run times of its unfinished runs from here, in microseconds, oldest first."""
    left_us: int = 0
    batch_runs: int = 0
    """How many of `runs` have to end until it has no batch any more."""
    loading: str = ""
    """The pin whose `setup` it runs."""
    others: int = 0
    """Its unfinished runs from other schedulers."""
    least_depth: int = 0
    """It can only run calls of this depth or deeper, because a function there waits for another call."""
    takes_any: bool = False
    """In spite of `least_depth`, if no other executor has room: only paused generators wait there."""

    def __post_init__(self) -> None:
        self.address = (self.ip, self.tid)

    @property
    def name(self) -> str:
        return f"{self.ip}:{self.tid}"

    @property
    def gpu(self) -> bool:
        """For the policies of other packages."""
        return self.kind == GPU
