"""The backend for Django's tasks. A task is a function of an app, and `enqueue` makes a job of it."""

from __future__ import annotations

import builtins
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from django.utils import timezone

from ray_sched.client import declared
from ray_sched.client.client import Client
from ray_sched.client.functions import RemoteFunction
from ray_sched.client.jobs import Job
from ray_sched.client.options import Options
from ray_sched.client.transport.port_probe import unless_down
from ray_sched.code import declarations
from ray_sched.django.framework import BaseTaskBackend, exceptions, signals
from ray_sched.django.queues import TaskQueues
from ray_sched.django.results import Enqueued, as_in_project, change, fail, succeed, task_named
from ray_sched.django.running import function_of
from ray_sched.errors import CallCancelledError, ExecutionError, FunctionNotFoundError


class TaskBackend(BaseTaskBackend):  # type: ignore[misc]
    """Runs [Django's tasks](django.md) as jobs. Django makes one for each thread; they share a client."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self._queues = TaskQueues(alias, self.queues, self.options)
        self._limited: set[tuple[Client, str]] = set()
        """The queues whose limits were set."""

    def validate_task(self, task: Any) -> None:
        """Validate a new task. On an executor that imports an app, also declare the task as a function."""
        super().validate_task(task)
        if declarations.collected is not None and task.module_path not in declarations.collected:
            declared.function(function_of(task), name=task.module_path)

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Return the task's result when its job is on disk. Raises as `RemoteFunction.enqueue`."""
        self.validate_task(task)
        result = Enqueued(task, args, kwargs, timezone.now()).result("", "READY")
        note = Enqueued(task, result.args, result.kwargs, result.enqueued_at).note()
        client = declared.default_client()
        options = replace(self._options_of(task, client), note=note)
        try:
            job = RemoteFunction[..., Any](client, task.module_path, options=options).enqueue(
                *result.args, **result.kwargs
            )
        except FunctionNotFoundError:
            raise FunctionNotFoundError(
                f"the task {task.module_path} is not deployed: ray-sched deploy {task.func.__module__} "
                "--env DJANGO_SETTINGS_MODULE --setup django:setup"
            ) from None
        change(result, id=job.id)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def _options_of(self, task: Any, client: Client) -> Options:
        options, limit = self._queues.named(task.queue_name)
        if options.limit and (client, options.limit) not in self._limited:
            with unless_down(client._host):
                client.limit(options.limit, **limit)
            self._limited.add((client, options.limit))
        at = task.run_after
        if at is not None and timezone.is_naive(at):
            at = timezone.make_aware(at, timezone.get_default_timezone())
        return replace(options, priority=int(task.priority), at=at)

    def get_result(self, result_id: str) -> Any:
        """Return the present state of a task. Raises Django's TaskResultDoesNotExist."""
        client = declared.default_client()
        job, note = client.job_with_note(str(result_id))
        task = task_named(job.function) if job and note else None
        if job is None or task is None:
            raise exceptions.TaskResultDoesNotExist(result_id)
        status = "READY" if job.state == "waiting" else "RUNNING"
        started_at = as_in_project(job.started_at)
        result = Enqueued.of_note(task, note).result(job.id, status, job.attempts, started_at)
        if job.ended_at is not None:
            _add_end(result, job, client)
        return result


def _add_end(result: Any, job: Job, client: Client) -> None:
    ended_at = as_in_project(job.ended_at)
    if job.state == "cancelled":
        fail(result, CallCancelledError, job.error or "", ended_at)
        return
    value, error = client.future(job.id).outcome()
    if job.state == "done":
        if error is not None:  # the result cannot be read now
            raise error
        succeed(result, value, ended_at)
    else:
        fail(result, _class_of(error, job), job.traceback or job.error or "", ended_at)


def _class_of(error: BaseException | None, job: Job) -> type[BaseException]:
    """Return the class of a job's error.

    Futures raise an ExecutionError in place of errors that would end their program, such as SystemExit.
    """
    named = getattr(builtins, (job.error or "").partition(":")[0], None)
    if type(error) is ExecutionError and isinstance(named, type) and issubclass(named, BaseException):
        return named
    return ExecutionError if error is None else type(error)
