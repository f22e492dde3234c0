"""Runs a task on an executor of its app."""

from __future__ import annotations

import functools
import traceback
from typing import Any

from django.utils import timezone

from ray_sched.core.runs.requests import RunRequest
from ray_sched.django.connections import fresh_connections
from ray_sched.django.databases import warn_of_other_database
from ray_sched.django.framework import IS_BACKPORT, base, normalize_json, signals
from ray_sched.django.results import Note, fail, succeed
from ray_sched.errors import HttpError, RefusedError
from ray_sched.runtime import nesting
from ray_sched.runtime.around import with_around
from ray_sched.serialization.lazy_annotations import read_signature


def function_of(task: Any) -> Any:
    """Return a function that runs a task. It has the task's parameters, without the context."""

    @functools.wraps(task.func)
    def ray_sched_task(*args: Any, **kwargs: Any) -> Any:
        running = nesting.current()
        assert running is not None
        [request] = running.requests
        warn_of_other_database(request.header.fields.database)
        serialized = request.header.fields.note  # a call by the task's name has none
        note = Note.parse(serialized) if serialized else Note.of_task(task, args, kwargs, None)
        result = note.result(task, request.id, "RUNNING", request.attempt, timezone.now())
        return ray_sched_attempt(result, request, note.refusal)

    signature = read_signature(task.func)
    parameters = [*signature.parameters.values()][task.takes_context :]
    ray_sched_task.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return with_around(ray_sched_task, fresh_connections)


def ray_sched_attempt(result: Any, request: RunRequest, refusal: str) -> Any:
    """Run a task, and send Django's signals. An attempt that is repeated does not finish its task."""
    task = result.task
    sender = type(task.get_backend())
    context = [base.TaskContext(task_result=result)] if task.takes_context else []
    signals.task_started.send(sender, task_result=result)
    try:
        if refusal:
            raise RefusedError(refusal)
        value = normalize_json(task.call(*context, *result.args, **result.kwargs))
    except BaseException as error:
        is_last = request.attempt > request.header.retries
        if is_last or (isinstance(error, HttpError) and error.status < 500):
            fail(result, type(error), traceback.format_exc(), timezone.now())
            signals.task_finished.send_robust(sender, task_result=result)
            if not IS_BACKPORT:  # at that signal, Django logs the error below the logger `django`
                request.logged_error = error
        raise
    succeed(result, value, timezone.now())
    signals.task_finished.send_robust(sender, task_result=result)  # the work is done, whatever they raise
    return value
