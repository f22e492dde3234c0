"""The rows on the disk: of jobs, of calls with idempotency keys, and of schedules.

A row has Unix times, because the monotonic clock begins anew with the machine.

A *shelved* job is not due soon, and exists only as a row, not in memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from ray_sched.core.limits.limits import LimitSettings, Start
from ray_sched.core.stats.tallies import MinuteRow
from ray_sched.serialization.values import remote_error
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import jobs_pb2

WAITING, RUNNING, SUCCEEDED, FAILED, CANCELLED = STATES = "waiting", "running", "done", "failed", "cancelled"
STATE_AFTER: Final[dict[int, str]] = {pb.Outcome.DONE: SUCCEEDED, pb.Outcome.CANCELLED: CANCELLED}
"""A job's state by its `Outcome.Kind`. After all other kinds, the job has FAILED."""


class Row(NamedTuple):
    """A job, or a call with an idempotency key.

    If this replaces a row, the earlier `accepted_at` stays. The earlier `due_at` and `started_at` stay if the
    new ones are 0.
    """

    id: str
    is_job: bool
    function: str
    program: str
    schedule: str
    key: str
    key_scope: str
    """What identifies the function (see `keys.identity`). Empty unless the call has its idempotency key."""
    state: str
    attempts: int
    """How many attempts have begun."""
    accepted_at: float
    due_at: float
    started_at: float
    ended_at: float
    expires_at: float
    is_shelved: bool
    """True while the job is not nearly due, so that it need not be in memory."""
    error: str
    answer: bytes
    """The error value of a call that has ended with one. It may also be a result: a job's small one, or one
    that the store has not taken. A pending job has the details of its last failure, and its backoff.
    """
    inputs: bytes
    """See `kept_inputs.py`."""
    header: bytes
    arguments: bytes


class ScheduleRow(NamedTuple):
    """A schedule. The fields are those of the message `Schedule`."""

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
    """The changes that are written in one transaction."""

    removed: set[str] = field(default_factory=set)
    """Ids whose rows are deleted before `rows` are written."""
    promoted: set[str] = field(default_factory=set)
    """Ids of calls that have become jobs. Their rows keep their places in the order of acceptance."""
    rows: list[Row] = field(default_factory=list)
    """The rows to write. New ones are in the order of their acceptance."""
    after_failures: dict[str, pb.FailureHandler] = field(default_factory=dict)
    """The `on_failure` of the failed jobs among `rows`, by id.

    Each job gets a `failure_job`, unless its row had failed before.
    """
    schedules: dict[str, ScheduleRow | None] = field(default_factory=dict)
    """The changed schedules by name; None for one that is removed."""
    uses: list[tuple[str, str]] = field(default_factory=list)
    """The store keys that `rows` need, each after the row's id. A row's end releases them."""
    limits: dict[str, LimitSettings | None] = field(default_factory=dict)
    """The changed limits and pauses by name; None for a pause that has ended."""
    starts: list[Start] = field(default_factory=list)
    history: list[MinuteRow] = field(default_factory=list)

    def __bool__(self) -> bool:
        return any(vars(self).values())

    def include_failed(self, earlier: Commit) -> None:
        """Add the changes of a failed commit, except its rows and its history. Later changes win."""
        self.removed |= earlier.removed
        self.promoted |= earlier.promoted
        self.starts[:0] = earlier.starts
        self.limits = earlier.limits | self.limits
        self.schedules = earlier.schedules | self.schedules


class Rows(Protocol):
    """Reads what is committed. Each method uses an index."""

    def by_ids(self, ids: Sequence[str]) -> list[Row]: ...

    def by_key(self, key: str, scope: str | None) -> Row | None:
        """Return the latest row with an idempotency key: in this scope, or in any if `scope` is None."""

    def unshelved(self) -> Iterable[Row]:
        """Return the open rows that are not shelved, in the order of their acceptance."""

    def shelved(self, until: float, most: int) -> list[Row]:
        """Return the first `most` shelved rows that are due by the time `until`."""

    def shelved_of(self, program: str, after: str, most: int) -> list[str]:
        """Return the first `most` ids of a program's shelved rows that follow the id `after`."""

    def waiting(self, after: int, most: int) -> list[tuple[int, str, str, bytes]]:
        """Return the number, id, function and header of the first `most` waiting rows after a number."""

    def open_job_of(self, schedule: str) -> str:
        """Return the id of a schedule's latest job that has not ended; "" if there is none."""

    def schedules(self) -> list[ScheduleRow]: ...

    def limits(self) -> dict[str, LimitSettings]: ...

    def starts(self) -> list[Start]:
        """Return the starts of attempts that may still count against a rate."""


def listed_job(row: Row) -> jobs_pb2.Job:
    error = remote_error(row.answer)
    fields = {
        name: getattr(row, name) for name in jobs_pb2.Job.DESCRIPTOR.fields_by_name if name in row._fields
    }
    fields.update(traceback=error.traceback, arguments=error.arguments, prints=error.prints)
    return jobs_pb2.Job(**fields)
