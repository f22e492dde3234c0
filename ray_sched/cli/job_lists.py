"""The output of `ray-sched jobs`, `failures`, `schedules` and `apps`."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from datetime import datetime
from typing import Final

from ray_sched.cli.common import table_lines
from ray_sched.client.jobs import Failures, Job, Schedule
from ray_sched.client.uploads.deployments import Release

MEASURED_ROWS: Final = 1000
"""The first rows decide the widths of the columns. The others are printed as they come."""
MAX_ERROR: Final = 200


def of_jobs(jobs: Iterable[Job], as_json: bool, *, with_arguments: bool = False) -> Iterator[str]:
    head = "JOB", "FUNCTION", "STATE", "ATTEMPTS", "ACCEPTED", "DUE", "ENDED", "ERROR"
    if as_json:
        return map(_json, jobs)
    if with_arguments:
        return _table("jobs", (*head, "ARGUMENTS"), ((*_job_row(job), job.arguments or "-") for job in jobs))
    return _table("jobs", head, map(_job_row, jobs))


def of_one_job(job: Job, as_json: bool) -> Iterator[str]:
    """Yield a job's row, and below it the details of its last failed attempt."""
    yield from of_jobs([job], as_json)
    details = {
        "Arguments": job.arguments,
        "Output": "\n".join(job.prints),
        "Error": job.traceback or job.error,
    }
    if not as_json:
        yield from (f"\n{name}:\n{text.rstrip()}" for name, text in details.items() if text)


def of_failures(groups: Iterable[Failures], as_json: bool) -> Iterator[str]:
    head = "JOBS", "FUNCTION", "ERROR TYPE", "LAST", "LAST ERROR"
    return map(_json, groups) if as_json else _table("failed jobs", head, map(_failures_row, groups))


def of_schedules(schedules: Iterable[Schedule], as_json: bool) -> Iterator[str]:
    head = "SCHEDULE", "FUNCTION", "CRON", "TIME ZONE", "NEXT", "LAST", "LAST JOB", "SKIPPED"
    return map(_json, schedules) if as_json else _table("schedules", head, map(_schedule_row, schedules))


def of_releases(releases: Iterable[Release], as_json: bool) -> Iterator[str]:
    head = "APP", "RELEASE", "STATE", "EXECUTORS", "FUNCTIONS", "CREATED", "ERROR"
    return map(_json, releases) if as_json else _table("apps", head, map(_release_row, releases))


def _release_row(each: Release) -> Sequence[str]:
    number = f"{each.number} (as {each.copy_of})" if each.copy_of else str(each.number)
    error = each.error.rpartition("\n")[2][:MAX_ERROR] or "-"
    functions = str(len(each.functions) or "-")
    return each.app, number, each.state, str(each.executors), functions, _local(each.created_at), error


def _job_row(job: Job) -> Sequence[str]:
    times = job.accepted_at, job.due_at if job.state == "waiting" else None, job.ended_at
    state = job.state if job.progress is None else f"{job.state} ({job.progress})"
    return job.id, job.function, state, str(job.attempts), *map(_local, times), _one_line(job.error)


def _failures_row(each: Failures) -> Sequence[str]:
    return f"{each.count:,}", each.function, each.error_type, _local(each.last_at), _one_line(each.last_error)


def _one_line(error: str | None) -> str:
    line = " ".join((error or "-").split())
    return line if len(line) <= MAX_ERROR else f"{line[: MAX_ERROR - 3]}..."


def _schedule_row(each: Schedule) -> Sequence[str]:
    skipped = f"{each.skipped}, last {_local(each.skipped_at)}" if each.skipped else "0"
    times = _local(each.next_at), _local(each.last_at)
    return each.name, each.function, each.cron, each.timezone, *times, each.last_job or "-", skipped


def _local(time: datetime | None) -> str:
    return "-" if time is None else f"{time.astimezone():%Y-%m-%d %H:%M:%S %Z}"


def _json(item: Job | Failures | Schedule | Release) -> str:
    return json.dumps(asdict(item), default=datetime.isoformat)


def _table(what: str, head: Sequence[str], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    return table_lines(head, rows, if_empty=f"No {what}.", measured=MEASURED_ROWS)
