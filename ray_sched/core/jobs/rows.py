"""What the disk has of jobs, of calls with keys, and of schedules.

A row has Unix times, because the monotonic clock begins anew with the machine.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from ray_sched.core.placement.rules import LimitSettings, Start
from ray_sched.core.stats.tallies import MinuteRow
from ray_sched.errors import BadMessageError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import jobs_pb2
from ray_sched.wire.codec import parse

WAITING, RUNNING, SUCCEEDED, FAILED, CANCELLED = STATES = "waiting", "running", "done", "failed", "cancelled"
STATE_AFTER: Final[dict[int, str]] = {pb.Outcome.DONE: SUCCEEDED, pb.Outcome.CANCELLED: CANCELLED}
"""By `Outcome.Kind`. After all other kinds a job has FAILED."""


class Row(NamedTuple):
    """A job, or a call with a key. If it replaces a row, the earlier `accepted_at` stays. So do that row's
    `due_at` and `started_at` in the place of a 0."""

    id: str
    is_job: bool
    function: str
    program: str
    schedule: str
    key: str
    key_scope: str
    """What the function does (see `keys.identity`). Empty unless the call has its key."""
    state: str
    attempts: int
    """How many have begun."""
    accepted_at: float
    due_at: float
    started_at: float
    ended_at: float
    expires_at: float
    is_shelved: bool
    """True while it is not nearly due: it need not be in memory."""
    error: str
    answer: bytes
    """The error value of a call that has ended with one. A result is here if it is a small one of a job, or
    if the store has not taken it. Between attempts, this only names the length of the pause."""
    inputs: bytes
    """See `kept_inputs.py`."""
    header: bytes
    arguments: bytes


class ScheduleRow(NamedTuple):
    """The fields are those of the message `Schedule`."""

    name: str
    cron: str
    timezone: str
    program: str
    header: bytes
    arguments: bytes
    next_at: float
    last_job: str = ""
    last_at: float = 0.0
    skipped: int = 0
    skipped_at: float = 0.0


@dataclass
class Commit:
    """One commit."""

    removed: set[str] = field(default_factory=set)
    """Ids whose rows are deleted before `rows` are written."""
    rows: list[Row] = field(default_factory=list)
    """New ones are in the order of their acceptance."""
    after_failures: dict[str, pb.FailureHandler] = field(default_factory=dict)
    """By the ids of failed jobs among `rows`. Each gets a `failure_job`, unless it had failed before."""
    schedules: dict[str, ScheduleRow | None] = field(default_factory=dict)
    """By name; None for one that is removed."""
    uses: dict[tuple[str, str], float] = field(default_factory=dict)
    """When a program has said that it needs a key of the store, by key and program."""
    given: dict[tuple[str, str], bool] = field(default_factory=dict)
    """Whether each of the `rows` still needs a large argument in the store, by the key and the row's id."""
    limits: dict[str, LimitSettings] = field(default_factory=dict)
    starts: list[Start] = field(default_factory=list)
    history: list[MinuteRow] = field(default_factory=list)

    def __bool__(self) -> bool:
        return any(vars(self).values())


class Rows(Protocol):
    """Reads what is committed. Each method uses an index."""

    def by_ids(self, ids: Sequence[str]) -> list[Row]: ...

    def by_key(self, key: str, scope: str | None) -> Row | None:
        """Return the latest row that has a key: in this scope, or in any."""

    def unshelved(self) -> Iterable[Row]:
        """Return the open rows that are not shelved, in the order of their acceptance."""

    def shelved(self, until: float, most: int) -> list[Row]:
        """Return the first of the shelved rows that are due by a time."""

    def shelved_of(self, program: str, after: str, most: int) -> list[str]:
        """Return the first ids of a program's shelved rows that follow an id."""

    def schedules(self) -> list[ScheduleRow]: ...

    def limits(self) -> dict[str, LimitSettings]: ...

    def starts(self) -> list[Start]:
        """Return those that may still count against a rate."""


def listed_job(row: Row) -> jobs_pb2.Job:
    try:
        error = parse(cb.Value, row.answer).error
    except BadMessageError:
        error = cb.RemoteError()
    fields = {
        name: getattr(row, name) for name in jobs_pb2.Job.DESCRIPTOR.fields_by_name if name in row._fields
    }
    return jobs_pb2.Job(
        **fields | {"traceback": error.traceback, "arguments": error.arguments, "prints": error.prints}
    )
