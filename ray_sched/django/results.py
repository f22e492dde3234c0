"""Builds Django's `TaskResult` for a job. A `Note`, stored with the job, has the Django-specific data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Final, NamedTuple

from django.conf import settings
from django.utils import timezone
from django.utils.module_loading import import_string

from ray_sched.django.django_internals import RETURN_VALUE
from ray_sched.django.framework import base, normalize_json, task_backends
from ray_sched.serialization.values import dumps, loads

WORKER: Final = "ray_sched"
"""Stands for each executor in `worker_ids`."""


class Note(NamedTuple):
    """How a task was enqueued. It has only built-in values, so later versions can read it."""

    using: dict[str, Any]
    """The keywords of `Task.using`."""
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    at: datetime | None
    refusal: str = ""
    """Why the group has refused the task. Its job then only fails with this text."""

    @classmethod
    def of_task(cls, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any], at: datetime | None) -> Note:
        """Return the note for a task that is enqueued. Raises TypeError if the arguments are not JSON."""
        using = {name: getattr(task, name) for name in ("priority", "queue_name", "backend", "run_after")}
        return cls(using, normalize_json(args), normalize_json(kwargs), at)

    def serialized(self) -> bytes:
        return dumps(self._asdict())

    @classmethod
    def parse(cls, serialized: bytes) -> Note:
        return cls(**loads(serialized))

    def result(
        self, task: Any, id: str, status: str, attempts: int = 0, started_at: datetime | None = None
    ) -> Any:
        """Return the `TaskResult` of the task that was enqueued in this way."""
        return base.TaskResult(
            task=self._as_enqueued(task),
            id=id,
            status=base.TaskResultStatus(status),
            enqueued_at=self.at,
            started_at=started_at,
            finished_at=None,
            last_attempted_at=started_at,
            args=self.args,
            kwargs=self.kwargs,
            backend=self.using["backend"],
            errors=[],
            worker_ids=[WORKER] * attempts,
        )

    def _as_enqueued(self, task: Any) -> Any:
        """Return the task with `using`. Django does not validate it again: its queue may be gone by now."""
        changes = {name: value for name, value in self.using.items() if getattr(task, name) != value}
        if changes.get("backend", task.backend) not in task_backends.settings:
            del changes["backend"]
        if changes:
            task = replace(task)
            change(task, **changes)
        return task


def task_named(name: str) -> Any:
    """Return the task of a job's function; None if this project has none of that name."""
    try:
        task = import_string(name)
    except ImportError:
        return None
    return task if isinstance(task, base.Task) else None


def change(result: Any, **fields: Any) -> None:
    """Change a `TaskResult` or a `Task`, as backends do. They are frozen for their users."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def succeed(result: Any, value: Any, at: datetime | None) -> None:
    change(result, status=base.TaskResultStatus.SUCCESSFUL, finished_at=at, **{RETURN_VALUE: value})


def fail(result: Any, error: type[BaseException], traceback: str, at: datetime | None) -> None:
    add_error(result, f"{error.__module__}.{error.__qualname__}", traceback)
    change(result, status=base.TaskResultStatus.FAILED, finished_at=at)


def add_error(result: Any, class_path: str, traceback: str) -> None:
    result.errors.append(base.TaskError(exception_class_path=class_path, traceback=traceback))


def as_in_project(time: datetime | None) -> datetime | None:
    """Return a time without its zone if the project uses none."""
    return time if time is None or settings.USE_TZ else timezone.make_naive(time)
