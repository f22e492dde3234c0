"""The outbox: a task is a row in the caller's transaction until the group has its job on disk.

1. Only a row that can be read is sent. So no job follows a rollback, whichever way it came.
2. A row is deleted after its job is on disk. So no task is lost.
3. A row may be sent twice, and still makes one job (see `jobs.py`). So senders need no locks.

The process that has committed a row sends it. The executors of the app send the rows that are left.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import logging
import threading
import time
from collections.abc import Collection, Sequence
from typing import Any, Final

from django import db
from django.apps import apps

from ray_sched.client import declared
from ray_sched.django.jobs import UNREACHABLE, TaskJob, is_outage, send_jobs
from ray_sched.errors import AccessDeniedError
from ray_sched.runtime import nesting

log = logging.getLogger("django.ray_sched_outbox")
"""Django mails the errors of loggers below `django` to its admins."""

SWEEP_S: Final = 2.0
"""The pause between two sweeps of an executor."""
WAIT_S: Final = 1.0
WAIT_PER_JOB_S: Final = 0.01
"""After a commit, the program waits for the group this long. Then it leaves the rows to a sweep."""
ROWS_AT_ONCE: Final = 500
"""The most rows in one query. Some databases take no more than 999 parameters."""

_senders: dict[str, object] = {}
"""The rows that this process is sending. Its threads share a client, which can have an id only once."""
_overdue: list[threading.Thread] = []
"""The latest thread for which the program has stopped waiting."""


def has_outbox() -> bool:
    return bool(apps.is_installed("ray_sched.django"))


def outbox_database() -> str:
    """Return the alias of the database with the rows. A replica would lack the latest ones."""
    return str(db.router.db_for_write(apps.get_model("ray_sched.OutboxRow")))


def _rows() -> Any:
    return apps.get_model("ray_sched.OutboxRow").objects.using(outbox_database())


@functools.cache
def check_admitted() -> None:
    """Raise AccessDeniedError if the group refuses this process. Its rows would pile up unnoticed.

    This asks the group at the first task, and again after a refusal.
    """
    try:
        declared.check_default_access()
    except UNREACHABLE as error:  # in a Ray job, even finding the group's address needs the group
        if not is_outage(error):
            raise


def add_row(job: TaskJob) -> None:
    _rows().create(id=job.id, job=job.as_json())


def find_row(id: str) -> TaskJob | None:
    return next(iter(_read([id])), None) if id.isprintable() else None


def _read(ids: Sequence[str]) -> list[TaskJob]:
    texts = dict(_rows().filter(id__in=ids).values_list("id", "job"))
    return [TaskJob.of_json(id, texts[id]) for id in ids if id in texts]


def send_rows(ids: Sequence[str]) -> None:
    """Send rows that this thread has committed, in this order. Those that fail or take long stay."""
    try:
        for start in range(0, len(ids), ROWS_AT_ONCE):
            if _is_overdue():
                return
            _delete(_send_or_give_up(_read(ids[start : start + ROWS_AT_ONCE])))
    except db.Error as error:  # the caller's commit has succeeded, so it must not get an error
        log.warning("tasks stay in the outbox: %s", error)


def _delete(ids: Sequence[str]) -> None:
    _rows().filter(id__in=ids).delete()


def _is_overdue() -> bool:
    """Return whether an earlier send still waits for the group. Then no further request should wait."""
    return any(thread.is_alive() for thread in _overdue[-1:])


def _send_or_give_up(jobs: Sequence[TaskJob]) -> list[str]:
    """As `_send`, but in a thread: a client needs many seconds to find out that its group is down."""
    sent: list[str] = []
    context = contextvars.copy_context()
    thread = threading.Thread(target=context.run, args=(lambda: sent.extend(_send(jobs)),), daemon=True)
    try:
        thread.start()
    except RuntimeError:  # the program is ending
        return []
    thread.join(WAIT_S + len(jobs) * WAIT_PER_JOB_S)
    if thread.is_alive():
        _overdue[:] = [thread]
    return sent.copy()


def _send(jobs: Sequence[TaskJob]) -> list[str]:
    """Send jobs, and return the ids of those that are on disk."""
    own = [job for job in jobs if _senders.setdefault(job.id, jobs) is jobs]
    try:
        errors = send_jobs(own)
    finally:
        for job in own:
            del _senders[job.id]
    for job in own:
        if job.id in errors:
            _report(job.function, errors[job.id])
    return [job.id for job in own if job.id not in errors]


def _report(function: str, error: Exception) -> None:
    """Log why a row stays. A group that is down comes back, but other errors need a person."""
    if isinstance(error, AccessDeniedError):
        check_admitted.cache_clear()
    level = logging.WARNING if is_outage(error) else logging.ERROR
    _log_hourly(level, f"a task {function} stays in the outbox: {error}")


def _log_hourly(level: int, message: str) -> None:
    """Log a message at most once in an hour. Sweeps repeat their errors, and each may become a mail."""
    _log_once(level, message, int(time.monotonic() / 3600))


@functools.lru_cache(maxsize=1000)
def _log_once(level: int, message: str, hour: int) -> None:
    log.log(level, "%s", message)


def sweep(oldest_before: Collection[str]) -> set[str]:
    """Send the rows that are left, in their order. Return the oldest row of each process, for the next sweep.

    The rows of a process count as left if its oldest one is still the same. Otherwise that process or another
    executor is sending them, and each executor would repeat the work.
    """
    oldest: dict[str, str] = {}
    after = ""
    while ids := [*_rows().filter(id__gt=after).order_by("id").values_list("id", flat=True)[:ROWS_AT_ONCE]]:
        left = [id for id in ids if oldest.setdefault(id.rpartition("-")[0], id) in oldest_before]
        _delete(_send(_read(left)))
        after = ids[-1]
    return {*oldest.values()}


@functools.cache
def start_sweeping() -> None:
    threading.Thread(target=_keep_sweeping, name="outbox", daemon=True).start()


def _keep_sweeping() -> None:
    nesting.work_for_no_function()
    oldest: set[str] = set()
    while True:
        time.sleep(SWEEP_S)
        try:
            with contextlib.closing(db.connections[outbox_database()]):
                oldest = sweep(oldest)
        except Exception as error:  # for example, the database restarts
            _log_hourly(logging.ERROR, f"the outbox cannot be read: {error}")
