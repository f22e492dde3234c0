"""The outbox: a task is a row in the caller's transaction until the group has its job on disk.

1. Only a row that can be read is sent. So no job follows a rollback, whichever way it came.
2. A row is deleted after its job is on disk. So no task is lost.
3. A row may be sent twice, and still makes one job (see `jobs.py`). So senders need no locks.
4. A row that the group can never accept becomes a job that fails. So it is listed, and its task has a result.

The process that has committed a row sends it, from a thread (`sender.py`). The executors of the app send the
rows that are left.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import logging
import os
import threading
import time
from collections.abc import Collection, Sequence
from typing import Any, Final

from django import db
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction

from ray_sched.client import connecting
from ray_sched.client.jobs import before_lookups
from ray_sched.django.databases import check_test_run
from ray_sched.django.jobs import UNREACHABLE, TaskJob, is_final, is_outage, send_jobs
from ray_sched.django.logs import log_hourly
from ray_sched.django.sender import ROWS_AT_ONCE, OutboxSender
from ray_sched.errors import AccessDeniedError
from ray_sched.releases.django_databases import OUTBOX_APP, OUTBOX_TABLE, is_test_run, outbox_alias
from ray_sched.runtime import nesting

log = logging.getLogger("django.ray_sched_outbox")
"""Django mails the errors of loggers below `django` to its admins."""

SWEEP_S: Final = 2.0
"""The interval between two sweeps of an executor."""
RECONNECT_S: Final = 600.0
"""The sweeps of an executor share one database connection for this time."""

_senders: dict[str, object] = {}
"""The rows that this process is sending. Its threads share a client, which can have an id only once."""


def has_outbox() -> bool:
    return bool(apps.is_installed(OUTBOX_APP))


def _rows() -> Any:
    return apps.get_model("ray_sched.OutboxRow").objects.using(outbox_alias())


@functools.cache
def check_admitted() -> None:
    """Raise AccessDeniedError if the group refuses this process. Its rows would pile up unnoticed.

    This asks the group at the first task, and again after a refusal.
    """
    try:
        connecting.check_default_access()
    except UNREACHABLE as error:  # in a Ray job, even finding the group's address needs the group
        if not is_outage(error):
            raise


def add_row(job: TaskJob) -> None:
    """Insert a row. This and `_read` use SQL, because the ORM would double the time of a transaction."""
    connection = db.connections[outbox_alias()]
    table, id, text = map(connection.ops.quote_name, (OUTBOX_TABLE, "id", "job"))
    with connection.cursor() as cursor:
        cursor.execute(f"INSERT INTO {table} ({id}, {text}) VALUES (%s, %s)", [job.id, job.as_json()])


def find_row(id: str) -> TaskJob | None:
    return next(iter(_read([id])), None) if id.isprintable() else None


def _read(ids: Sequence[str]) -> list[TaskJob]:
    if not ids:
        return []
    connection = db.connections[outbox_alias()]
    table, id, text = map(connection.ops.quote_name, (OUTBOX_TABLE, "id", "job"))
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT {id}, {text} FROM {table} WHERE {id} IN ({', '.join(['%s'] * len(ids))})", ids
        )
        texts = {found: str(job) for found, job in cursor.fetchall()}
    return [TaskJob.of_json(each, texts[each]) for each in ids if each in texts]


def send_rows(ids: Sequence[str]) -> None:
    """Send rows that this thread has committed, in this order. Those that fail or take long stay.

    In a test run, this raises ImproperlyConfigured for an app with other databases, and deletes the rows.
    """
    sender, context = _sender_of(os.getpid()), contextvars.copy_context()
    try:
        for start in range(0, len(ids), ROWS_AT_ONCE):
            jobs = _read(ids[start : start + ROWS_AT_ONCE])
            if is_test_run():
                _check_test_run(jobs, ids)
            sender.add([job._replace(context=context) for job in jobs])
    except db.Error as error:  # the caller's commit has succeeded, so it must not get an error
        log.warning("tasks stay in the outbox: %s", error)
    sender.after_commit(waits=_must_wait())


def _check_test_run(jobs: Sequence[TaskJob], ids: Sequence[str]) -> None:
    try:
        for function in {job.function for job in jobs}:
            check_test_run(connecting.default_client(), function)
    except UNREACHABLE:  # the sender checks again
        return
    except ImproperlyConfigured:
        _delete(ids)
        raise


def _must_wait() -> bool:
    """Return whether a commit waits until its rows are sent and deleted.

    An executor may be replaced after its call, and a test may remove its database. In SQLite, a deletion from
    another thread would make the program's next transaction fail.
    """
    return nesting.home is not None or is_test_run() or db.connections[outbox_alias()].vendor == "sqlite"


@functools.cache
def _sender_of(pid: int) -> OutboxSender:
    """Return the sender of a process. A forked process needs its own."""
    before_lookups[pid] = lambda timeout_s: _sender_of(pid).wait(timeout_s)
    return OutboxSender(_send, _delete_sent)


def _delete(ids: Sequence[str]) -> None:
    connection = db.connections[outbox_alias()]
    if ids and connection.vendor == "mysql":
        # For `IN`, MariaDB and MySQL may scan the table, and wait for the rows of other open transactions.
        with transaction.atomic(connection.alias), connection.cursor() as cursor:
            cursor.executemany(f"DELETE FROM {OUTBOX_TABLE} WHERE id = %s", [[id] for id in sorted(ids)])
        return
    for start in range(0, len(ids), ROWS_AT_ONCE):
        _rows().filter(id__in=ids[start : start + ROWS_AT_ONCE]).delete()


def _delete_sent(ids: Sequence[str]) -> None:
    try:
        _delete(ids)
    except db.Error as error:  # a sweep deletes them
        log.warning("sent tasks stay in the outbox: %s", error)


def _send(jobs: Sequence[TaskJob]) -> list[str]:
    """Send jobs, and return the ids of those that are on disk."""
    own = [job for job in jobs if _senders.setdefault(job.id, jobs) is jobs]
    try:
        errors = send_jobs(own)
        refused = [job for job in own if job.id in errors and is_final(errors[job.id])]
        errors |= send_jobs([job.refused(errors.pop(job.id)) for job in refused])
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
    log_hourly(log, level, f"a task {function} stays in the outbox: {error}")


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
    connection, connected_at = db.connections[outbox_alias()], time.monotonic()
    oldest: set[str] = set()
    while True:
        time.sleep(SWEEP_S)
        if is_new := connection.connection is None:
            connected_at = time.monotonic()
        try:
            oldest = sweep(oldest)
            if time.monotonic() > connected_at + RECONNECT_S:
                connection.close()
        except Exception as error:  # for example, the database restarts
            if is_new:  # an old connection may break, and the next sweep gets a new one
                log_hourly(log, logging.ERROR, f"the outbox cannot be read: {error}")
            with contextlib.suppress(db.Error):
                connection.close()
