"""The job of a task, and how it gets to the group.

A job has the id of its `TaskResult`. That id is made before the job is sent, and serves as its idempotency
key: the group ignores a job whose id it still lists. So any process may send a job again.
"""

from __future__ import annotations

import contextvars
import functools
import itertools
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Final, NamedTuple

from django.utils import timezone

from ray_sched.client import connecting
from ray_sched.client.client import Client
from ray_sched.client.future import Future
from ray_sched.client.options import Options
from ray_sched.core.calls.programs import ID_LENGTH, detached
from ray_sched.core.lifecycle.options import check_options
from ray_sched.django.databases import check_test_run, own_database
from ray_sched.django.framework import task_backends
from ray_sched.django.results import Note
from ray_sched.errors import (
    AccessDeniedError,
    BadMessageError,
    FunctionNotFoundError,
    NotRunningError,
    RaySchedError,
    RefusedError,
    TimedOutError,
)
from ray_sched.runtime import nesting

OF_CALLS: Final = ("retries", "retry_delay_s", "time_limit_s", "affinity", "threads", "num_cpus", "memory")
"""The call options that a queue may have."""
MAX_REFUSED_BYTES: Final = 100_000
"""A refused task keeps its arguments up to this size."""
UNREACHABLE = NotRunningError, TimedOutError
"""The errors of a group that is down, or that refuses this process."""


def is_outage(error: Exception) -> bool:
    """Return whether an error passes without anybody's help, when the group is back."""
    return isinstance(error, UNREACHABLE) and not isinstance(error, AccessDeniedError)


def is_final(error: Exception) -> bool:
    """Return whether a job is invalid. The other refusals have subclasses of `RefusedError`."""
    return isinstance(error, BadMessageError) or type(error) is RefusedError


class TaskJob(NamedTuple):
    id: str
    function: str
    note: Note
    context: contextvars.Context | None = None
    """The sender's trace and running call, if another thread sends the job."""

    @classmethod
    def new(cls, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskJob:
        return cls(_new_id(), task.module_path, Note.of_task(task, args, kwargs, timezone.now()))

    def refused(self, error: Exception) -> TaskJob:
        """Return a job with the same id that only fails. It leaves out what the group may have refused."""
        note = self.note._replace(using=self.note.using | {"run_after": None})
        if len(self.as_json()) > MAX_REFUSED_BYTES:
            note = note._replace(args=[], kwargs={})
        return self._replace(note=note._replace(refusal=f"the task was refused: {error}"))

    def as_json(self) -> str:
        """Return what the outbox stores. Later versions must be able to read it."""
        return json.dumps({"function": self.function, **self.note._asdict()}, default=datetime.isoformat)

    @classmethod
    def of_json(cls, id: str, text: str) -> TaskJob:
        parts = json.loads(text)
        using = parts["using"] | {"run_after": _time(parts["using"]["run_after"])}
        return cls(id, parts["function"], Note(using, parts["args"], parts["kwargs"], _time(parts["at"])))


def _time(text: str | None) -> datetime | None:
    return None if text is None else datetime.fromisoformat(text)


def _new_id() -> str:
    """Return an id without asking a client: the group may be down. The ids of a process sort by their age."""
    program, numbers = _ids_of(os.getpid())
    return f"{program}-{next(numbers):012}"


@functools.cache
def _ids_of(pid: int) -> tuple[str, Iterator[int]]:
    """Return the start and the numbers of a process's ids. A forked process needs its own."""
    return detached(os.urandom(ID_LENGTH // 2).hex()), itertools.count(1)


def check_deployed(client: Client, function: str) -> None:
    """Raise FunctionNotFoundError unless the group has a task, and NotRunningError if the group is down."""
    client.warn_unless_durable(stacklevel=2)
    try:
        with client.router.unless_primary_down():
            client.check_function(function, None)
    except FunctionNotFoundError:
        module = os.environ.get("DJANGO_SETTINGS_MODULE", "SETTINGS")
        raise FunctionNotFoundError(
            f"the task {function} is not deployed: ray-sched deploy --django {module}"
        ) from None


def check_start(note: Note) -> None:
    """Raise InvalidArgumentError for a `run_after` that the group would refuse."""
    if (at := _start_of(note)) is not None:
        check_options(Options(at=at).message())


def _start_of(note: Note) -> datetime | None:
    at: datetime | None = note.using["run_after"]
    if at is not None and timezone.is_naive(at):
        at = timezone.make_aware(at, timezone.get_default_timezone())
    return at


def options_of(note: Note, client: Client) -> Options:
    """Return the options of a task's job, and set the limit of its queue if that is due."""
    if note.refusal:
        defaults: Any = {name: getattr(Options, name) for name in (*OF_CALLS, "limit")}
        return Options(detached=True, note=note.serialized()).changed(defaults)
    using = note.using
    options: Options = task_backends[using["backend"]].task_queues.options_in(client, using["queue_name"])
    priority, at = int(using["priority"]), _start_of(note)
    return replace(options, priority=priority, at=at, note=note.serialized(), database=own_database())


def send_jobs(jobs: Sequence[TaskJob]) -> dict[str, Exception]:
    """Send jobs in their order, and wait until they are on disk. They share the group's writes.

    Returns the errors by id. A job that fails does not keep back the others, unless the group is down.
    """
    errors: dict[str, Exception] = {}
    offers: list[tuple[Client, Future[Any]]] = []
    for position, job in enumerate(jobs):
        try:
            offers.append(_offer(job) if job.context is None else job.context.run(_offer, job))
        except UNREACHABLE as error:
            errors |= {each.id: error for each in jobs[position:]}
            break
        except Exception as error:  # for example, the settings no longer have its backend
            errors[job.id] = error
    with nesting.keeping_executor():
        for client, offer in offers:
            try:
                with client.router.unless_primary_down():
                    offer.raw()
            except RaySchedError as error:
                errors[offer.id] = error
    return errors


def _offer(job: TaskJob) -> tuple[Client, Future[Any]]:
    client, note = connecting.default_client(), job.note
    check_deployed(client, job.function)
    check_test_run(client, job.function)
    options, timeout_s = options_of(note, client), client.timeout_or_default(None)
    return client, client.router.primary().maker.offer_job(
        job.id, job.function, note.args, note.kwargs, options, timeout_s
    )
