"""A client's methods for jobs, schedules and limits. `jobs.proto` has their messages."""

from __future__ import annotations

import builtins
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from ray_sched.client.future import Future
from ray_sched.client.stored_values import StoredValues
from ray_sched.client.transport.connection import READ_ATTEMPTS, Connection
from ray_sched.client.transport.replies import response_in
from ray_sched.errors import BadMessageError, RefusedError
from ray_sched.runtime import nesting
from ray_sched.runtime.current_call import Progress, progress_in
from ray_sched.runtime.remote_errors import title
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import jobs_pb2 as pb
from ray_sched.wire import message_types, ports
from ray_sched.wire.codec import check_name, parse

M = TypeVar("M", bound=Message)

STATES: Final = ("waiting", "running", "done", "failed", "cancelled")
WINDOWS_S: Final = {"s": 1.0, "min": 60.0, "h": 3600.0}


@dataclass(frozen=True)
class Job:
    """A job, as `Client.jobs` lists it. Its times are in UTC, and None until they are known."""

    id: str
    """For `Client.retry`, `Client.future` and `Client.cancel`."""
    function: str
    """The name of its function or DAG."""
    state: str
    """One of waiting, running, done, failed and cancelled."""
    attempts: int
    """How many attempts have begun."""
    accepted_at: datetime
    """When the scheduler accepted it."""
    due_at: datetime | None
    """When it may start, if it has a delay or pauses between attempts."""
    started_at: datetime | None
    """When its latest attempt began."""
    ended_at: datetime | None
    """When it ended."""
    error: str | None
    """The error of the latest attempt that has failed, unless the job is done."""
    traceback: str | None
    """The traceback of that error."""
    key: str | None
    """Its option `key`."""
    schedule: str | None
    """The name of the schedule that has made it."""
    progress: Progress | None = None
    """How far it is, while it runs: see `current_call`."""
    arguments: str | None = None
    """The start of a failed job's arguments, unless `web.arguments` hides them."""
    prints: tuple[str, ...] = ()
    """The last 50 lines that a failed job has printed in its last attempt."""


@dataclass(frozen=True)
class Schedule:
    """A schedule, as `Client.schedules` lists it. Its times are in UTC."""

    name: str
    """For `Client.unschedule`."""
    function: str
    """The name of its function or DAG."""
    cron: str
    """Its cron expression."""
    timezone: str
    """The time zone of that expression."""
    next_at: datetime | None
    """When it makes its next job; None if the expression has no further time."""
    last_at: datetime | None
    """The time for which it made its latest job."""
    last_job: str | None
    """The id of that job."""
    skipped: int
    """How many times were skipped, because the job before them had not ended."""
    skipped_at: datetime | None
    """The latest of them."""


class JobRequests:
    """Asks the scheduler. The methods raise TimedOutError, NotRunningError and RefusedError."""

    def __init__(self, connection: Connection, timeout_s: float) -> None:
        self._connection = connection
        self._timeout_s = timeout_s

    def page(self, wanted: pb.ListJobs) -> pb.JobPage:
        """Raises BadMessageError for a state that does not exist."""
        if wanted.state and wanted.state not in STATES:
            raise BadMessageError(f"there is no state {wanted.state[:100]!r}: use {', '.join(STATES)}")
        return self._ask(message_types.LIST_JOBS, wanted, pb.JobPage, "list jobs", READ_ATTEMPTS)

    def retry(self, id: str) -> None:
        retried = self._ask(message_types.RETRY, pb.Retry(ids=[id]), pb.Retried, f"retry job {id!r}")
        if id in retried.refused:
            raise RefusedError(f"job {id!r} cannot run again: {retried.refused[id]}")

    def schedule(self, schedule: pb.Schedule) -> None:
        self._ask(message_types.SCHEDULE, schedule, pb.Schedule, f"schedule {schedule.name!r}")

    def unschedule(self, name: str) -> bool:
        message, what = pb.Unschedule(name=name), f"remove schedule {name!r}"
        return self._ask(message_types.UNSCHEDULE, message, cb.GenericResponse, what).success

    def schedules(self) -> Sequence[pb.Schedule]:
        kind, message = message_types.LIST_SCHEDULES, pb.ListSchedules()
        return self._ask(kind, message, pb.ScheduleList, "list schedules", READ_ATTEMPTS).schedules

    def history(self, wanted: pb.ReadHistory) -> pb.History:
        return self._ask(message_types.READ_HISTORY, wanted, pb.History, "read the history", READ_ATTEMPTS)

    def limit(self, limit: pb.SetLimit) -> None:
        self._ask(
            message_types.SET_LIMIT, limit, cb.GenericResponse, f"set limit {limit.name!r}", READ_ATTEMPTS
        )

    def _ask(self, kind: bytes, message: Message, answer: type[M], what: str, attempts: int = 1) -> M:
        parts = [message.SerializeToString(), kind]
        reply = self._connection.request(ports.FUNCTION_CALL, parts, what, self._timeout_s, attempts=attempts)
        if any(reply[1:]):
            response_in(reply, what)
        return parse(answer, reply[0])


class Jobs(StoredValues):
    """Base class of `Client`."""

    _remote: Callable[[Any], Any]

    def jobs(
        self, *, state: str | None = None, function: Any = None, since: datetime | None = None
    ) -> builtins.list[Job]:
        """Return the jobs of all programs, in the order in which they were accepted.

        Failed jobs are listed for a week (`scheduler.failed_job_ttl_s`), and other ended ones for a day.

        Args:
            state: Only those that are "waiting", "running", "done", "failed" or "cancelled".
            function: Only those of this remote function or DAG, or of this name.
            since: Only those that were accepted, or have ended, at this time or later. It needs a time zone.

        Example:
            ```python
            for job in client.jobs(state="failed"):
                print(job.function, job.error)
                client.retry(job.id)
            ```
        """
        return [*self.iter_jobs(state=state, function=function, since=since)]

    def iter_jobs(
        self, *, state: str | None = None, function: Any = None, since: datetime | None = None
    ) -> Iterator[Job]:
        """As `jobs`, but read them as they are needed. Use it if there may be millions."""
        if since is not None and (not isinstance(since, datetime) or since.utcoffset() is None):
            raise BadMessageError(f"since = {since!r} is not allowed: give a datetime with a time zone")
        name = getattr(function, "title", None) if not isinstance(function, str) else function
        wanted = pb.ListJobs(
            state=None if state is None else check_name("a state", state),
            function=None if function is None else check_name("a function", name),
            since=None if since is None else since.timestamp(),
        )
        while True:
            page = self._job_requests().page(wanted)
            yield from map(_job, page.jobs)
            if not page.next_page:
                return
            wanted.page = page.next_page

    def retry(self, id: str) -> Future[Any]:
        """Run a failed job again, with the same id and all its retries. Return its future.

        Raises:
            RefusedError: There is no such job, or it has not failed.
        """
        self._job_requests().retry(check_name("a job", id))
        return self.calls.future_of_job(f"job {id!r}", id, self._timeout_s)

    def schedule(
        self,
        name: str,
        function: Any,
        cron: str,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *,
        timezone: str = "UTC",
    ) -> None:
        """Make a job at each time of a cron expression. This replaces the schedule of that name.

        Args:
            name: The name of the schedule.
            function: A function, a DAG with a name, or the name of a registered function. The jobs have its
                options, which must not include `key`, `delay_s` or `at`.
            cron: Minute, hour, day, month and day of the week, such as "30 2 * * *", or a name such as
                "@daily". With six fields, the first one is the second.
            args: The function's arguments.
            kwargs: Its keyword arguments.
            timezone: The time zone of the expression, such as "Europe/Berlin".

        Raises:
            BadMessageError: The options or arguments are not allowed.
            RefusedError: The expression or the time zone is wrong, or the disk is full.

        Example:
            ```python
            client.schedule("nightly", report, "30 2 * * *", timezone="Europe/Berlin")
            ```
        """
        schedule = pb.Schedule(
            name=check_name("a schedule", name),
            cron=check_name("a cron expression", cron),
            timezone=check_name("a time zone", timezone),
        )
        if not isinstance(args, (list, tuple)):
            raise BadMessageError(f"schedule {name!r}: give args as a tuple, not a {type(args).__name__}")
        if nesting.is_importing():  # an executor imports the module, perhaps an old one, that has this line
            return
        requests = self._job_requests()
        header, schedule.arguments = self._remote(function).for_schedule(self, args, {**(kwargs or {})})
        self.warn_unless_durable(stacklevel=3)
        schedule.header, schedule.program = header.SerializeToString(), self.calls.program_of_jobs()
        self.calls.needs.send(schedule.program, header.name)
        requests.schedule(schedule)

    def schedules(self) -> builtins.list[Schedule]:
        """Return all schedules, ordered by name."""
        return [*map(_schedule, self._job_requests().schedules())]

    def unschedule(self, name: str) -> bool:
        """Remove a schedule, and return whether it existed. The jobs that it has made go on."""
        return self._job_requests().unschedule(check_name("a schedule", name))

    def limit(self, name: str, *, concurrency: int | None = None, rate: str | None = None) -> None:
        """Create or change a [limit](limits.md) for the calls of all programs that have the option
        `limit=name`.

        Args:
            name: The name of the limit.
            concurrency: How many of these calls may run at once.
            rate: How many attempts may begin in any second, minute or hour: "5/s", "100/min" or "1000/h".

        Raises:
            BadMessageError: Neither is given, or a value is not allowed.

        Example:
            ```python
            client.limit("payments", concurrency=5, rate="100/min")
            assert square.options(limit="payments")(3).result() == 9
            ```
        """
        message = _limit(check_name("a limit", name), concurrency, rate)
        self._job_requests().limit(message)
        self.calls.renewals.limits[name] = message.SerializeToString()

    def _job_requests(self) -> JobRequests:
        self.check_has_jobs()
        return JobRequests(self._connection, self._timeout_s)


def _limit(name: str, concurrency: Any, rate: Any) -> pb.SetLimit:
    if concurrency is None and rate is None:
        raise BadMessageError(f"limit {name!r} limits nothing: give concurrency, rate, or both")
    if concurrency is not None and (type(concurrency) is not int or not 0 < concurrency < 2**31):
        raise BadMessageError(f"concurrency = {concurrency!r} is not allowed: give a whole number from 1 on")
    if rate is None:
        return pb.SetLimit(name=name, concurrency=concurrency)
    parts = re.fullmatch(r" *([1-9][0-9]{0,8}) */ *(s|min|h) *", rate) if isinstance(rate, str) else None
    if parts is None:
        raise BadMessageError(
            f'rate = {rate!r} is not allowed: give a whole number per s, min or h, such as "100/min"'
        )
    return pb.SetLimit(name=name, concurrency=concurrency, rate=int(parts[1]), window_s=WINDOWS_S[parts[2]])


def _job(job: pb.Job) -> Job:
    return Job(
        id=job.id,
        function=title(job.function),
        state=job.state,
        attempts=job.attempts,
        accepted_at=datetime.fromtimestamp(job.accepted_at, timezone.utc),
        due_at=_time(job.due_at),
        started_at=_time(job.started_at),
        ended_at=_time(job.ended_at),
        error=job.error or None,
        traceback=job.traceback or None,
        key=job.key or None,
        schedule=job.schedule or None,
        progress=progress_in(job.work) if job.HasField("work") else None,
        arguments=job.arguments or None,
        prints=tuple(job.prints),
    )


def _schedule(schedule: pb.Schedule) -> Schedule:
    return Schedule(
        name=schedule.name,
        function=title(schedule.function),
        cron=schedule.cron,
        timezone=schedule.timezone or "UTC",
        next_at=_time(schedule.next_at),
        last_at=_time(schedule.last_at),
        last_job=schedule.last_job or None,
        skipped=schedule.skipped,
        skipped_at=_time(schedule.skipped_at),
    )


def _time(unix_s: float) -> datetime | None:
    return datetime.fromtimestamp(unix_s, timezone.utc) if unix_s else None
