"""Holds tasks back until the transactions in which they were enqueued have committed.

Django's list of `on_commit` hooks is the only record of these tasks. Django removes hooks at a rollback, also
at that of a savepoint. So a task waits for as long as its hooks are in the lists.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from django import db

from ray_sched.client import connecting
from ray_sched.django.django_internals import add_commit_hook, commit_hooks, is_in_transaction, savepoints
from ray_sched.django.framework import signals
from ray_sched.django.jobs import UNREACHABLE, TaskJob, check_deployed, is_outage, send_jobs
from ray_sched.django.outbox import add_row, check_admitted, find_row, has_outbox, send_rows
from ray_sched.releases.django_databases import outbox_alias


def send_now(job: TaskJob, result: Any) -> None:
    """Send a task, whatever transaction is open. Raises as `RemoteFunction.enqueue`."""
    for error in send_jobs([job]).values():
        raise error
    _announce(result)


def send_at_commit(job: TaskJob, result: Any) -> None:
    """Send a task when this thread's transactions have committed; at once if there are none."""
    opened = [each for each in db.connections.all(initialized_only=True) if is_in_transaction(each)]
    batch = _latest_batch(opened) or _Batch(opened)
    batch.add(job, result)
    for connection in opened:
        add_commit_hook(connection, _Hook(batch.on_commit, connection.alias))
    if not opened:
        batch.send()


def send_early(id: str) -> None:
    """Send a task that waits for this thread's commit, because the program asks for its result."""
    for connection in db.connections.all(initialized_only=True):
        for batch in _batches_of(connection):
            if id in batch.tasks and batch.may_commit():
                batch.send_early(id)
                return


class _Hook(partial[None]):
    """An `on_commit` hook that calls `_Batch.on_commit`."""


def _batches_of(connection: Any, *, only_last: bool = False) -> list[_Batch]:
    """Return the batches that wait for a connection's commit."""
    hooks = commit_hooks(connection, only_last=only_last)
    return [hook.func.__self__ for hook in hooks if type(hook) is _Hook]  # type: ignore[attr-defined]


def _latest_batch(opened: Sequence[Any]) -> _Batch | None:
    """Return the batch that a new task can join: it has the same savepoints, and no hook follows it."""
    for batch in _batches_of(opened[0], only_last=True) if opened else ():
        is_last = all(_batches_of(each, only_last=True) == [batch] for each in opened)
        if is_last and batch.savepoints == _savepoints_of(opened):
            return batch
    return None


def _savepoints_of(opened: Sequence[Any]) -> dict[str, tuple[set[str], int]]:
    return {each.alias: savepoints(each) for each in opened}


class _Batch:
    """Consecutive tasks that commit or roll back together. Sending them together saves writes to disk."""

    def __init__(self, opened: Sequence[Any]) -> None:
        self.tasks: dict[str, tuple[TaskJob, Any]] = {}
        """The job and the `TaskResult` of each task that was not sent yet."""
        self.savepoints = _savepoints_of(opened)
        """The savepoints of each database that has not committed yet, by its alias."""
        self._has_outbox = has_outbox()
        self._rows: list[str] = []
        self._unwritten: list[TaskJob] = []
        """Jobs for the outbox whose rows would not roll back, because the transaction is another database's.
        """

    def add(self, job: TaskJob, result: Any) -> None:
        # An error at the commit would come too late for a rollback.
        if not self._has_outbox:
            check_deployed(connecting.default_client(), job.function)
        else:
            check_admitted()
            if not self.savepoints or outbox_alias() in self.savepoints:
                self._write(job)
            else:
                self._unwritten.append(job)
        self.tasks[job.id] = job, result

    def _write(self, job: TaskJob) -> None:
        add_row(job)
        self._rows.append(job.id)

    def may_commit(self) -> bool:
        return all(self in _batches_of(db.connections[alias]) for alias in self.savepoints)

    def on_commit(self, alias: str) -> None:
        if self.savepoints.pop(alias, None) is not None and not self.savepoints:
            self.send()

    def send_early(self, id: str) -> None:
        job, result = self.tasks[id]
        if id in self._rows and find_row(id) is None:  # a rollback in raw SQL leaves the hooks
            return
        try:
            send_now(job, result)
        except UNREACHABLE as error:
            if not self._has_outbox or not is_outage(error):
                raise
        else:
            del self.tasks[id]

    def send(self) -> None:
        errors: dict[str, Exception] = {}
        for job in self._unwritten:
            self._write(job)
        if not self._has_outbox:
            errors = send_jobs([job for job, _ in self.tasks.values()])
        elif db.connections[outbox_alias()].get_autocommit():  # otherwise a sweep follows the commit
            send_rows(self._rows)
        for id, (_, result) in self.tasks.items():
            if id not in errors:
                _announce(result)
        for error in errors.values():
            raise error


def _announce(result: Any) -> None:
    signals.task_enqueued.send(type(result.task.get_backend()), task_result=result)
