"""Runs a task on an executor of its app."""

from __future__ import annotations

import functools
import inspect
import traceback
from collections.abc import Callable
from typing import Any

from django.utils import timezone

from ray_sched.django.connections import fresh_connections
from ray_sched.django.framework import base, normalize_json, signals
from ray_sched.django.results import Enqueued, fail, succeed
from ray_sched.errors import HttpError
from ray_sched.runtime import nesting


def function_of(task: Any) -> Callable[..., Any]:
    """Return a function that runs a task. It has the task's parameters, without the context."""

    @functools.wraps(task.func)
    def ray_sched_task(*args: Any, **kwargs: Any) -> Any:
        running = nesting.current()
        assert running is not None
        [request] = running.requests
        if note := request.header.fields.note:
            enqueued = Enqueued.of_note(task, note)
        else:  # a schedule or an HTTP request has called it by its name
            enqueued = Enqueued(task, args, kwargs, None)
        result = enqueued.result(request.id, "RUNNING", request.attempt, timezone.now())
        with fresh_connections():
            return ray_sched_attempt(result, is_last=request.attempt > request.header.retries)

    signature = inspect.signature(task.func)
    parameters = [*signature.parameters.values()][task.takes_context :]
    ray_sched_task.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return ray_sched_task


def ray_sched_attempt(result: Any, *, is_last: bool) -> Any:
    """Run a task, and send Django's signals. An attempt that is repeated does not finish its task."""
    task = result.task
    sender = type(task.get_backend())
    context = [base.TaskContext(task_result=result)] if task.takes_context else []
    signals.task_started.send(sender, task_result=result)
    try:
        value = normalize_json(task.call(*context, *result.args, **result.kwargs))
    except BaseException as error:
        if is_last or (isinstance(error, HttpError) and error.status < 500):
            fail(result, type(error), traceback.format_exc(), timezone.now())
            signals.task_finished.send_robust(sender, task_result=result)
        raise
    succeed(result, value, timezone.now())
    signals.task_finished.send_robust(sender, task_result=result)  # the work is done, whatever they raise
    return value
