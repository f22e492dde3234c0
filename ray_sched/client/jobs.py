"""A client's methods for jobs, schedules, limits and pauses. `jobs.proto` has their messages."""

from __future__ import annotations

import builtins
import copy
import difflib
import math
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final, TypeVar, Unpack, overload

from google.protobuf.message import Message

from ray_sched.basics.plain_numbers import plain_number
from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.client.calls.job_filters import JobFilters, Selection, has_filters, is_django_task
from ray_sched.client.future import Future
from ray_sched.client.peers.capabilities import Feature
from ray_sched.client.stored_values import StoredValues
from ray_sched.client.transport.connection import READ_ATTEMPTS, Connection
from ray_sched.client.transport.replies import body_in
from ray_sched.client.values.arguments import parse_given, store_large_values
from ray_sched.core.slices import in_slices
from ray_sched.errors import InvalidArgumentError, RefusedError
from ray_sched.runtime import nesting
from ray_sched.runtime.current_call import Progress, progress_in
from ray_sched.runtime.needs import collecting, note
from ray_sched.runtime.remote_errors import title
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import jobs_pb2 as pb
from ray_sched.wire import message_types, ports
from ray_sched.wire.apps_pb2 import AppRelease, AppReleases, AppRequest
from ray_sched.wire.calls_pb2 import CallHeader, Cancellation
from ray_sched.wire.codec import WANTS_REASON, check_name, parse
from ray_sched.wire.shared_pb2 import StringSet
from ray_sched.wire.sizes import MAX_NAME_BYTES

M = TypeVar("M", bound=Message)

STATES: Final = ("waiting", "running", "done", "failed", "cancelled")
IDS_AT_ONCE: Final = 500
"""The most ids in one request. The scheduler answers other requests in between."""
WINDOWS_S: Final = {"s": 1.0, "min": 60.0, "h": 3600.0, "d": 86_400.0, "day": 86_400.0}

before_lookups: Final[dict[int, Callable[[float], None]]] = {}
"""By process id: waits for the jobs that Django's outbox is sending, so that their process can find them."""


@dataclass(frozen=True)
class Job:
    """A job, as returned by `Client.jobs`. Timestamps are in UTC, and None until they are known."""

    id: str
    """The job's id, for `Client.retry`, `Client.future` and `Client.cancel`."""
    function: str
    """The name of its function or DAG."""
    state: str
    """One of waiting, running, done, failed and cancelled."""
    attempts: int
    """The number of attempts that have started."""
    accepted_at: datetime
    """When the scheduler accepted it."""
    due_at: datetime | None
    """The earliest start time, if the job is delayed or in backoff before a retry."""
    started_at: datetime | None
    """When the latest attempt started."""
    ended_at: datetime | None
    """When the job finished."""
    error: str | None
    """The error of the latest failed attempt. None if the job is done."""
    traceback: str | None
    """The traceback of that error."""
    key: str | None
    """The job's idempotency key, the option `key`."""
    schedule: str | None
    """The name of the schedule that enqueued it."""
    progress: Progress | None = None
    """The latest progress report of a running job. See `current_call`."""
    arguments: str | None = None
    """A truncated preview of the arguments if an attempt has failed, unless `web.arguments` hides them."""
    prints: tuple[str, ...] = ()
    """The last 50 lines of output from the latest failed attempt."""


@dataclass(frozen=True)
class Failures:
    """The failed jobs of one function with one type of error, as returned by `Client.failures`."""

    function: str
    """The name of their function or DAG."""
    error_type: str
    """The value for the filter `error_type`: the name of the exception, or the start of another error."""
    count: int
    """The number of these jobs."""
    last_at: datetime
    """When the latest one failed, in UTC."""
    last_error: str
    """The error of the latest one."""


@dataclass(frozen=True)
class Schedule:
    """A schedule, as returned by `Client.schedules`. Timestamps are in UTC."""

    name: str
    """The schedule's name, for `Client.unschedule`."""
    function: str
    """The name of its function or DAG."""
    cron: str
    """The schedule's cron expression."""
    timezone: str
    """The time zone of that expression."""
    next_at: datetime | None
    """The next run time. None if the expression never matches again."""
    last_at: datetime | None
    """The scheduled time of the latest job."""
    last_job: str | None
    """The id of its latest job."""
    skipped: int
    """The number of runs that were skipped because the previous job had not finished."""
    skipped_at: datetime | None
    """The time of the latest skipped run."""


class JobRequests:
    """Requests about jobs to the scheduler.

    `connection` returns the connection to that scheduler. The methods raise TimedOutError, NotRunningError,
    RefusedError.
    """

    def __init__(self, connection: Callable[[], Connection], timeout_s: float) -> None:
        self._connection = connection
        self._timeout_s = timeout_s

    def page(self, wanted: pb.ListJobs) -> pb.JobPage:
        """Return one page of jobs. Raises BadMessageError for an invalid filter."""
        if wanted.state and wanted.state not in STATES:
            raise InvalidArgumentError(
                f"state must be one of {', '.join(STATES)}, got {wanted.state[:100]!r}"
            )
        return self._ask(message_types.LIST_JOBS, wanted, pb.JobPage, "list jobs", READ_ATTEMPTS)

    def summary(self, wanted: pb.ListJobs) -> pb.JobPage:
        """Return the counts and the groups of failures. This changes `wanted`."""
        wanted.is_summary = True
        return self.page(wanted)

    def listed(self, wanted: pb.ListJobs) -> Iterator[pb.Job]:
        """Yield the jobs of all pages. This changes `wanted`."""
        while True:
            page = self.page(wanted)
            yield from page.jobs
            if not page.next_page:
                return
            wanted.page = page.next_page

    def cancel(self, names: Sequence[str], *, is_forced: bool) -> cb.GenericResponse:
        message = Cancellation(ids=names, scope=Cancellation.RUNNING if is_forced else Cancellation.WAITING)
        return self._ask(message_types.CANCELLATION, message, cb.GenericResponse, f"cancel {names[0]!r}")

    def cancel_all(
        self, wanted: pb.ListJobs, *, force: bool, check_count: Callable[[int], None] | None = None
    ) -> list[pb.Job]:
        """Cancel the selected jobs, and return those that are cancelled or being terminated.

        The last job is cancelled first. Otherwise later jobs would take the executors of earlier ones.
        `check_count` gets the number of selected jobs. If it raises, none is cancelled.
        """
        # A job may begin or end an attempt between the lists, so the short one is read twice.
        ids = self._ids_of(wanted, "running", "waiting", "running")
        if check_count is not None:
            check_count(len(ids))
        is_forced = force and wanted.state != "waiting"
        for some in in_slices(ids[::-1], IDS_AT_ONCE):
            self.cancel(some, is_forced=is_forced)
        reached = ("cancelled", "running") if is_forced else ("cancelled",)
        jobs = (job for some in in_slices(ids, IDS_AT_ONCE) for job in self.listed(pb.ListJobs(ids=some)))
        return [job for job in jobs if job.state in reached]

    def retry_all(self, wanted: pb.ListJobs) -> list[str]:
        """Retry the selected failed jobs, and return the ids of those that this request has restarted.

        All jobs are listed before the first retry. So a job that fails again at once is not retried twice.
        """
        retried: list[str] = []
        for some in in_slices(self._ids_of(wanted, "failed"), IDS_AT_ONCE):
            retried += self._ask(message_types.RETRY, pb.Retry(ids=some), pb.Retried, "retry jobs").ids
        return retried

    def _ids_of(self, wanted: pb.ListJobs, *states: str) -> list[str]:
        """Return the selected jobs in these states, the oldest first. Raises InvalidArgumentError."""
        if wanted.state not in ("", *states):
            allowed = " or ".join(sorted({*states}))
            raise InvalidArgumentError(f"state must be {allowed} for this operation, got {wanted.state!r}")
        # Without a state, a job that has started since `until` already matched while it waited.
        started_by = wanted.until if wanted.until and wanted.state == "running" else math.inf
        found: dict[str, float] = {}
        for state in [wanted.state] if wanted.state else states:
            in_state = copy.copy(wanted)
            in_state.state = state
            in_state.is_brief = True
            found.update(
                {job.id: job.accepted_at for job in self.listed(in_state) if job.started_at <= started_by}
            )
        return sorted(found, key=found.__getitem__)

    def retry(self, id: str) -> None:
        retried = self._ask(message_types.RETRY, pb.Retry(ids=[id]), pb.Retried, f"retry job {id!r}")
        if id in retried.refused:
            raise RefusedError(f"cannot retry job {id!r}: {retried.refused[id]}")

    def run_now(self, name: str, *, is_schedule: bool = False) -> str:
        """Make a job due, or make a job of a schedule. Return the job's id."""
        message = pb.RunNow(schedules=[name]) if is_schedule else pb.RunNow(ids=[name])
        what = f"run {'schedule' if is_schedule else 'job'} {name!r} now"
        reply = self._ask(message_types.RUN_NOW, message, pb.Retried, what)
        if not reply.ids:
            raise RefusedError(f"cannot {what}: {reply.refused[name]}")
        return reply.ids[0]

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

    def pause(self, name: str) -> None:
        """Pause a name. Raises RefusedError for an unknown name, which catches typos."""
        message, what = pb.SetPause(name=name, is_paused=True), f"pause {name!r}"
        if self._ask(message_types.SET_PAUSE, message, cb.GenericResponse, what, READ_ATTEMPTS).success:
            return
        if name not in (known := self._names_in_catalog(name)):
            close = difflib.get_close_matches(name, known) or [each for each in known if name in each][:3]
            hint = f"did you mean {' or '.join(close)}?" if close else "`ray-sched status` lists some of them"
            raise RefusedError(f"no app, function, DAG, limit or queue has the name {name!r}: {hint}")
        message.is_known = True
        self._ask(message_types.SET_PAUSE, message, cb.GenericResponse, what, READ_ATTEMPTS)

    def _names_in_catalog(self, prefix: str) -> list[str]:
        """Return the apps with their functions and queues, and the other functions with a prefix."""
        parts, what = [prefix.encode(), WANTS_REASON], "list functions"
        reply = self._connection().request(ports.LIST, parts, what, self._timeout_s, attempts=READ_ATTEMPTS)
        names = {*map(title, parse(StringSet, body_in(reply, what)).keys)}
        for release in self.releases():
            names.update([release.app, *release.django.queues], (each.name for each in release.functions))
        return sorted(names)

    def apps(self, request: AppRequest, attempts: int = 1) -> AppReleases:
        """Send a request about apps. An empty one lists all releases."""
        what = f"{AppRequest.Action.Name(request.action).lower()} {request.name or 'apps'}"
        return self._ask(message_types.APPS, request, AppReleases, what, attempts)

    def releases(self) -> list[AppRelease]:
        """Return the releases of all apps that are not removed."""
        found = self.apps(AppRequest(), READ_ATTEMPTS)
        return [each for each in found.releases if not each.is_removed]

    def resume(self, name: str) -> bool:
        message = pb.SetPause(name=name)
        return self._ask(message_types.SET_PAUSE, message, cb.GenericResponse, f"resume {name!r}").success

    def pauses(self) -> dict[str, int]:
        kind, message = message_types.LIST_PAUSES, pb.ListPauses()
        return dict(sorted(self._ask(kind, message, pb.PauseList, "list pauses", READ_ATTEMPTS).held.items()))

    def _ask(self, kind: bytes, message: Message, answer: type[M], what: str, attempts: int = 1) -> M:
        parts = [message.SerializeToString(), kind]
        reply = self._connection().request(
            ports.FUNCTION_CALL, parts, what, self._timeout_s, attempts=attempts
        )
        return parse(answer, body_in(reply, what))


class Jobs(StoredValues):
    """The base class of `Client` with the methods for jobs, schedules, limits and pauses."""

    _remote: Callable[..., Any]

    def jobs(self, **filters: Unpack[JobFilters]) -> builtins.list[Job]:
        """Return the jobs of all programs, in the order in which they were accepted.

        Failed jobs are retained for a week (`scheduler.failed_job_ttl_s`), and other finished jobs for a day.

        Args:
            **filters: Return only the jobs that match all of these [filters](jobs.md#bulk-operations):
                `state`, `function`, `error_type`, `search`, `since` and `older_than`.

        Example:
            ```python
            for job in client.jobs(state="failed"):
                print(job.function, job.error)
                client.retry(job.id)
            ```
        """
        return [*self.iter_jobs(**filters)]

    def iter_jobs(self, **filters: Unpack[JobFilters]) -> Iterator[Job]:
        """Like `jobs`, but fetch the jobs lazily, page by page. Use it if there may be millions."""
        selection = Selection(**filters)
        yield from map(job_in, self._job_requests().listed(selection.message))

    def failures(self, **filters: Unpack[JobFilters]) -> builtins.list[Failures]:
        """Count the failed jobs by function and type of error. Return up to 1,000 groups, the largest first.

        Args:
            **filters: Count only the jobs that match these filters. See `jobs`.
        """
        wanted = Selection(**filters).message
        wanted.state = wanted.state or "failed"
        return [*map(_failures, self._job_requests().summary(wanted).failures)]

    @overload
    def retry(self, id: str) -> Future[Any]: ...

    @overload
    def retry(self, **filters: Unpack[JobFilters]) -> builtins.list[Future[Any]]: ...

    def retry(self, id: str | None = None, **filters: Any) -> Any:
        """Retry a failed job, with the same id and a reset retry count. Return its future.

        With the filters of `jobs` instead of an id, retry all matching failed jobs, and return a list of
        their futures.

        Raises:
            RefusedError: There is no such job, or it has not failed.
        """
        if not has_filters(id, filters):
            job = check_name("a job", id)
            self._job_requests().retry(job)
            return self._future_of_job(job)
        selection, requests = Selection(**filters), self._job_requests()
        ids = requests.retry_all(selection.message)
        if not ids:
            raise selection.no_match("has failed")
        return [*map(self._future_of_job, ids)]

    def run_now(self, id: str | None = None, *, schedule: str | None = None) -> Future[Any]:
        """End a job's delay or backoff, or enqueue an additional job of a schedule. Return the job's future.

        Pauses, limits and locks still apply. A schedule's next run time does not change.

        Args:
            id: The id of a delayed job, or of one that waits for a retry.
            schedule: The name of a schedule, instead of an id.

        Raises:
            RefusedError: There is no such job or schedule, the job is already due, or the schedule's
                previous job has not finished.

        Example:
            ```python
            job = square.options(delay_s=3600).enqueue(3)
            assert client.run_now(job.id).result() == 9
            ```
        """
        if (id is None) == (schedule is None):
            raise InvalidArgumentError("run_now takes either the id of a job, or schedule=NAME")
        name = check_name("a job", id) if schedule is None else check_name("a schedule", schedule)
        return self._future_of_job(self._job_requests().run_now(name, is_schedule=schedule is not None))

    def _cancel_jobs(self, selection: Selection, force: bool) -> builtins.list[Job]:
        jobs = [*map(job_in, self._job_requests().cancel_all(selection.message, force=force))]
        if not jobs:
            raise selection.no_match("can be cancelled")
        return jobs

    def cancel_open(self, name: str) -> bool:
        """Internal: cancel a call by its name. Raises RefusedError if no such call is pending."""
        if not self.peer.has(Feature.JOBS):  # such a scheduler does not report it
            return self.calls.futures.cancel(check_name("a call", name), True, self._timeout_s)

        def cancel_at(connection: Connection) -> cb.GenericResponse:
            return JobRequests(lambda: connection, self._timeout_s).cancel([name], is_forced=True)

        holders = self.router.holders_of(check_name("a call", name), self._timeout_s)
        replies = [cancel_at(holder.connection) for holder in holders]
        if all(reply.response_id == message_types.NONE_OPEN for reply in replies):
            raise RefusedError(
                f"no pending call has the id, idempotency key or program {name!r}: to cancel the jobs of a "
                "function, use --function NAME"
            )
        return any(reply.success for reply in replies)

    def _future_of_job(self, id: str) -> Future[Any]:
        return self.router.primary().futures.future_of_job(f"job {id!r}", id, self._timeout_s)

    def job_with_note(self, id: str) -> tuple[Job | None, bytes]:
        """Internal: return a listed job and its `CallHeader.note`."""
        wanted = pb.ListJobs(ids=[id[:MAX_NAME_BYTES].encode(errors="replace").decode()], with_notes=True)
        with self.router.unless_primary_down():
            found = self._job_requests().page(wanted).jobs
        return (job_in(found[0]), found[0].note) if found else (None, b"")

    def schedule(
        self,
        name: str,
        function: Any,
        cron: str,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *,
        timezone: str | None = None,
    ) -> None:
        """Enqueue a periodic job whenever a cron expression matches. Replaces the schedule with that name.

        Args:
            name: The name of the schedule.
            function: A function, a [Django task](django.md), a named DAG, or the name of a registered
                function. The jobs inherit its options, which must not include `key`, `delay_s` or `at`.
            cron: A cron expression (minute, hour, day of month, month, day of week) such as "30 2 * * *", or
                an alias such as "@daily". With six fields, the first is the second.
            args: Positional arguments for the function.
            kwargs: Keyword arguments for the function.
            timezone: The time zone of the expression, such as "Europe/Berlin". Default: `TIME_ZONE` for a
                Django task, and otherwise UTC.

        Raises:
            InvalidArgumentError: An option or an argument is invalid.
            RefusedError: The expression or the time zone is invalid, an app declares a schedule with this
                name, or the disk is full.

        Example:
            ```python
            client.schedule("nightly", report, "30 2 * * *", timezone="Europe/Berlin")
            ```
        """
        schedule = pb.Schedule(
            name=check_name("a schedule", name),
            cron=check_name("a cron expression", cron),
            timezone=None if timezone is None else check_name("a time zone", timezone),
        )
        if not isinstance(args, (list, tuple)):
            raise InvalidArgumentError(f"schedule {name!r}: args must be a tuple, got {type(args).__name__}")
        if nesting.is_importing():  # an executor imports the module, perhaps an old one, that has this line
            return
        requests = self._job_requests()
        keywords = {**(kwargs or {})}
        if is_django_task(function):
            function = self._function_of_task(function, args, keywords)
        remote = self._remote(function, for_jobs=True)
        with collecting() as needs:
            header, schedule.arguments = remote.for_schedule(self, args, keywords)
            self.warn_unless_durable(stacklevel=3)
            self._share_large_arguments(header, schedule)
        header.needs.extend(sorted(needs))
        schedule.header = header.SerializeToString()
        schedule.program = self.router.primary().maker.program_of_jobs()
        requests.schedule(schedule)

    def _share_large_arguments(self, header: CallHeader, schedule: pb.Schedule) -> None:
        """Move a schedule's large arguments to shared values, which take no memory. Raises KvsError."""
        peer = self.router.primary().peer
        if len(schedule.arguments) < LARGE_BYTES or not (peer.is_durable and peer.takes_parts):
            return

        def put(content: bytes) -> str:
            hold = self._shared.add_file(content)
            note(hold.key, hold)
            header.has_files = True
            return hold.key

        given = parse_given(header.SerializeToString(), schedule.arguments)
        store_large_values(given, LARGE_BYTES, put)
        schedule.arguments = given.SerializeToString()

    def _function_of_task(self, task: Any, args: Sequence[Any], keywords: Mapping[str, Any]) -> Any:
        backend = task.get_backend()
        if not hasattr(backend, "remote_function"):
            raise InvalidArgumentError(
                f"the task {task.module_path} has the backend {task.backend!r}, which is not "
                "ray_sched.django.Backend: pass task.using(backend=...)"
            )
        return backend.remote_function(task, self, args, keywords)

    def schedules(self) -> builtins.list[Schedule]:
        """Return all schedules, ordered by name."""
        return [*map(_schedule, self._job_requests().schedules())]

    def unschedule(self, name: str) -> bool:
        """Remove a schedule, and return whether it existed. Jobs that it has enqueued are not affected."""
        return self._job_requests().unschedule(check_name("a schedule", name))

    def limit(self, name: str, *, concurrency: int | None = None, rate: str | None = None) -> None:
        """Create or update a concurrency or rate [limit](limits.md).

        It applies to the calls of all programs that have the option `limit=name`.

        Args:
            name: The name of the limit.
            concurrency: The maximum number of these calls that run concurrently.
            rate: The maximum number of attempts that start in any second, minute, hour or 24 hours: "5/s",
                "100/min", "1000/h" or "10000/day".

        Raises:
            InvalidArgumentError: Neither `concurrency` nor `rate` is set, or a value is invalid.

        Example:
            ```python
            client.limit("payments", concurrency=5, rate="100/min")
            assert square.options(limit="payments")(3).result() == 9
            ```
        """
        message = limit_message(check_name("a limit", name), concurrency, rate)
        self._job_requests().limit(message)
        self.router.renewals.limits[name] = message.SerializeToString()

    def pause(self, name: str) -> None:
        """[Pause](limits.md#pause-and-resume) jobs and calls. When this returns, no further job starts.

        Running jobs finish, and new ones are accepted. The pause lasts until `resume`.

        Args:
            name: An app, a function, a DAG, a limit, or a Django queue such as "django/default/mail". "*"
                pauses all jobs.

        Raises:
            RefusedError: The name is unknown.
        """
        self._job_requests().pause(check_name("a pause", name))

    def resume(self, name: str) -> bool:
        """Resume a paused name, and return whether it was paused."""
        return self._job_requests().resume(check_name("a pause", name))

    def pauses(self) -> dict[str, int]:
        """Return a mapping from each paused name to the number of calls that it holds back."""
        return self._job_requests().pauses()

    def _wait_for_own_jobs(self, timeout_s: float) -> None:
        if (wait := before_lookups.get(os.getpid())) is not None:
            # A callback may block the thread that receives the sender's reply.
            wait(0.0 if self._connection.is_in_callback() else timeout_s)

    def _job_requests(self) -> JobRequests:
        self.peer.require(Feature.JOBS)
        self._wait_for_own_jobs(self._timeout_s)
        return JobRequests(lambda: self.router.primary().connection, self._timeout_s)


def limit_message(name: str, concurrency: Any, rate: Any) -> pb.SetLimit:
    """Return the message that sets a limit. Raises InvalidArgumentError."""
    if concurrency is None and rate is None:
        raise InvalidArgumentError(f"limit {name!r} requires concurrency, rate, or both")
    concurrency = plain_number(concurrency)
    if concurrency is not None and (type(concurrency) is not int or not 0 < concurrency < 2**31):
        raise InvalidArgumentError(f"concurrency must be an integer >= 1, got {concurrency!r}")
    if rate is None:
        return pb.SetLimit(name=name, concurrency=concurrency)
    parts = (
        re.fullmatch(r" *([1-9][0-9]{0,8}) */ *(s|min|h|d|day) *", rate) if isinstance(rate, str) else None
    )
    if parts is None:
        raise InvalidArgumentError(
            f'rate must be an integer per s, min, h or day, such as "100/min", got {rate!r}'
        )
    return pb.SetLimit(name=name, concurrency=concurrency, rate=int(parts[1]), window_s=WINDOWS_S[parts[2]])


def job_in(job: pb.Job) -> Job:
    return Job(
        id=job.id,
        function=title(job.function),
        state=job.state,
        attempts=job.attempts,
        accepted_at=datetime.fromtimestamp(job.accepted_at, UTC),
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


def unpickle_job(message: bytes) -> Job:
    """Return the `Job` in a message. Stored jobs use this function's name: see `failure_jobs.py`."""
    return job_in(parse(pb.Job, message))


def _failures(group: pb.Failures) -> Failures:
    last_at = datetime.fromtimestamp(group.last_at, UTC)
    return Failures(group.function, group.error_type, group.count, last_at, group.last_error)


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
    return datetime.fromtimestamp(unix_s, UTC) if unix_s else None
