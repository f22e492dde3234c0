"""Schedules: each makes a job at the times of its cron expression.

- After an outage, the latest missed time makes one job.
- A time is skipped, and counted, while the job before it is open. That may be the job of a removed
  schedule with the same name.
- After a start or a step of the clock, the next time is computed again, unless one was missed. The clock may
  have been ahead, and the rules of the time zone may have changed.
- A job's id follows from its schedule and its time, so neither a restart nor a clock that is set back
  makes it twice. The job and the advance of its schedule are in one commit.
- `run_now` makes an additional job. It counts as the job before the next time, which does not change.
- A *declared* schedule is in the code of a serving release, and only a deployment changes it. It takes the
  place of another schedule with its name.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator
from typing import Final

from ray_sched.core.calls.call import header_of
from ray_sched.core.calls.programs import ID_LENGTH, detached, is_program
from ray_sched.core.jobs.cron import Cron
from ray_sched.core.jobs.ledger import Ledger
from ray_sched.core.jobs.rows import ScheduleRow
from ray_sched.core.lifecycle.options import check_options, limits_in, with_release
from ray_sched.core.values.arguments import given_in
from ray_sched.errors import BadMessageError, InvalidArgumentError, QueueFullError, RaySchedError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import jobs_pb2
from ray_sched.wire.codec import parse

MAX_SCHEDULES: Final = 10_000
_OF_CALLERS: Final = (
    "caller",
    "reply_to",
    "response_address",
    "prints",
    "traceparent",
    "origin",
    "depth",
    "outer",
)


class Schedules:
    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self.by_name: dict[str, ScheduleRow] = {}
        """The schedules, as they are committed or being committed."""

    def restore(self) -> None:
        self.by_name = {row.name: row for row in self._ledger.rows.schedules()}
        for call in self._ledger.owner.table.calls.values():  # the journal may have a job that the disk lacks
            row = self.by_name.get(call.header.fields.schedule) if call.header.is_job else None
            if row is not None and not call.has_ended and not self._ledger.rows.by_ids([call.id]):
                self.set(row.name, row._replace(last_job=call.id, last_at=_time_of(call.id)))

    def on_step(self, now: float) -> None:
        """Recompute the next times. Call this at the start, and after each step of the clock."""
        unix_s = self._ledger.unix_s(now)
        for row in [each for each in self.by_name.values() if not 0 < each.next_at <= unix_s]:
            with contextlib.suppress(BadMessageError):  # this machine lacks its time zone
                if (next_at := Cron(row.cron, row.timezone).after(unix_s)) != row.next_at:
                    self.set(row.name, row._replace(next_at=next_at))

    def follow_releases(self, now: float) -> Iterator[RaySchedError]:
        """Add, change and remove the declared schedules. Yield the error of each one that cannot be added."""
        declared = self._ledger.owner.known.releases.schedules
        for row in [*self.by_name.values()]:
            if row.name not in declared and row.program == _program_of_declared(row.name):
                self.set(row.name, None)
        for name, message in declared.items():
            try:
                row = self.row_of(message, now)._replace(program=_program_of_declared(name))
            except RaySchedError as error:
                yield error
            else:
                if row != self.by_name.get(name):
                    self.set(name, row)

    def check_not_declared(self, name: str) -> None:
        """Raise InvalidArgumentError if a request must not change or remove this schedule."""
        if (declared := self._ledger.owner.known.releases.schedules.get(name)) is not None:
            raise InvalidArgumentError(
                f"schedule {name!r} is declared in the code of {header_of(declared.header).name}: change it "
                "there and deploy again, or pause the function"
            )

    def row_of(self, message: jobs_pb2.Schedule, now: float) -> ScheduleRow:
        """Return the row for a new schedule, or for one that replaces another. Raises RaySchedError."""
        name, cron = message.name, " ".join(message.cron.split())
        header, before = parse(pb.CallHeader, message.header), self.by_name.get(name)
        timezone = message.timezone or self._ledger.owner.known.releases.time_zone_of(header.name) or "UTC"
        options = header.options
        if not name or not header.name:
            raise InvalidArgumentError("a schedule needs a name and a function")
        has_files = header.has_files and not _are_shared_values(message)
        if options.key or options.delay_s or options.at_unix_s or has_files or header.stream:
            raise InvalidArgumentError(
                "scheduled jobs cannot have an idempotency key, a delay, a stream or large arguments"
            )
        check_options(options)
        for limit in limits_in(options):
            self._ledger.owner.rules.limits.named(limit)
        if before is None and len(self.by_name) >= MAX_SCHEDULES:
            raise QueueFullError(f"the limit of {MAX_SCHEDULES} schedules is reached: remove some")
        next_at = Cron(cron, timezone).first_after(self._ledger.unix_s(now))
        for field in _OF_CALLERS:
            header.ClearField(field)
        options.detached, header.schedule = True, name
        program = detached(message.program if is_program(message.program) else _digest(name))
        row = ScheduleRow(
            name, cron, timezone, program, header.SerializeToString(), message.arguments, next_at
        )
        if before is None:
            return row
        if (before.cron, before.timezone) == (cron, timezone):  # programs register at each of their starts
            next_at = min(next_at, before.next_at)
        return ScheduleRow(*row[:6], next_at, *before[7:])

    def set(self, name: str, row: ScheduleRow | None) -> None:
        """Add, replace or remove a schedule."""
        if row is None:
            self.by_name.pop(name, None)
        else:
            self.by_name[name] = row
        self._ledger.changes.schedules[name] = row

    def tick(self, now: float) -> None:
        """Make the jobs that are due."""
        unix_s = self._ledger.unix_s(now)
        for row in [each for each in self.by_name.values() if 0 < each.next_at <= unix_s]:
            self.set(row.name, self._advanced(row, unix_s, now))

    def _advanced(self, row: ScheduleRow, unix_s: float, now: float) -> ScheduleRow:
        cron = Cron(row.cron, row.timezone)
        at = cron.latest(row.next_at, unix_s)
        id, row = f"{row.program}-{_digest(row.name)}-{at:.0f}", row._replace(next_at=cron.after(unix_s))
        if self._open_job(row, now) not in ("", id):
            return row._replace(skipped=row.skipped + 1, skipped_at=at)
        return self._with_job(row, id, at, now)

    def why_not_now(self, name: str, now: float) -> str:
        """Return why a schedule cannot make a job now; "" if it can."""
        if name not in self.by_name:
            return "no such schedule exists"
        before = self._open_job(self.by_name[name], now)
        return before and f"its job {before} has not ended yet"

    def run_now(self, name: str, now: float) -> str:
        """Make an additional job of a schedule that has passed `why_not_now`, and return its id."""
        row, unix_s = self.by_name[name], self._ledger.unix_s(now)
        unique = _digest(f"{name} {row.last_job} {unix_s!r}")
        id = f"{row.program}-{unique}-{unix_s:.0f}"
        self.set(name, self._with_job(row, id, unix_s, now))
        return id

    def _open_job(self, row: ScheduleRow, now: float) -> str:
        """Return the id of a schedule's job that has not ended; "" if there is none."""
        job = self._ledger.recall_id(row.last_job or self._ledger.rows.open_job_of(row.name), now)
        return job.id if job is not None and (not job.has_ended or job.is_provisional) else ""

    def _with_job(self, row: ScheduleRow, id: str, at: float, now: float) -> ScheduleRow:
        """Make a job unless it exists, and return the row that names it."""
        ledger = self._ledger
        if ledger.recall_id(id, now) is None:
            header = with_release(
                header_of(row.header), ledger.owner.deployed_options, ledger.owner.known.releases
            )
            [call] = ledger.owner.table.add(header, [id], [row.arguments], now)
            ledger.owner.admit(call, now)
        return row._replace(last_job=id, last_at=at)


def listed(row: ScheduleRow) -> jobs_pb2.Schedule:
    fields = row._replace(header=b"", arguments=b"")._asdict()
    return jobs_pb2.Schedule(**fields, function=header_of(row.header).name)


def _are_shared_values(message: jobs_pb2.Schedule) -> bool:
    """Return whether all large arguments of a schedule come from `Client.share`, and so can be reused."""
    given = given_in(header_of(message.header), message.arguments)
    return given is not None and not given.in_program and not given.keys


def _time_of(job_id: str) -> float:
    """Return the time for which a schedule has made a job; 0 for another id."""
    digits = job_id.rpartition("-")[2]
    return float(digits) if digits.isdecimal() else 0.0


def _program_of_declared(name: str) -> str:
    """Return the program to which the jobs of a declared schedule belong. No other schedule has it."""
    return detached(_digest(f"declared\0{name}"))


def _digest(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:ID_LENGTH]
