"""The backend for Django's tasks. A task is a function of an app, and `enqueue` makes a job of it."""

from __future__ import annotations

import builtins
import contextlib
import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any, Final, NamedTuple, TypeVar

from django.core.exceptions import ImproperlyConfigured

from ray_sched.client import connecting, decorator
from ray_sched.client.client import Client
from ray_sched.client.functions import RemoteFunction, check_arguments
from ray_sched.client.jobs import Job, limit_message
from ray_sched.client.options import Options
from ray_sched.client.periodic import Periodic
from ray_sched.django.commits import send_at_commit, send_early, send_now
from ray_sched.django.databases import check_test_run
from ray_sched.django.framework import BaseTaskBackend, base, exceptions, task_backends
from ray_sched.django.jobs import (
    OF_CALLS,
    UNREACHABLE,
    TaskJob,
    check_deployed,
    check_start,
    is_outage,
    options_of,
)
from ray_sched.django.outbox import check_admitted, find_row, has_outbox
from ray_sched.django.results import Note, add_error, as_in_project, fail, succeed, task_named
from ray_sched.django.running import function_of
from ray_sched.errors import AccessDeniedError, BadMessageError, CallCancelledError, ExecutionError
from ray_sched.releases import declarations
from ray_sched.wire.apps_pb2 import DjangoQueue

T = TypeVar("T")

OF_LIMITS: Final = ("concurrency", "rate")

_limits: dict[tuple[Client, str], dict[str, Any]] = {}
"""The limits that this process has set, or has left to a release. Django makes a backend for each thread."""


class TaskQueue(NamedTuple):
    options: Options
    limit: dict[str, Any]
    """The keywords of `Client.limit` for `options.limit`; empty if the queue has no limit."""
    on_commit: bool
    """Whether a task waits for the commit of an open transaction."""


class TaskQueues:
    """The options of each queue. Raises ImproperlyConfigured. Without `names`, all queues are allowed."""

    def __init__(self, alias: str, names: Collection[str], options: Mapping[str, Any]) -> None:
        self._alias = alias
        self._names = names
        self._common = {name: value for name, value in options.items() if name != "queues"}
        self._own: Mapping[str, Mapping[str, Any]] = options.get("queues", {})
        self._known: dict[str, TaskQueue] = {}
        for name in self._own:
            if names and name not in names:
                raise ImproperlyConfigured(f"TASKS[{alias!r}] has no queue {name!r}: add it to QUEUES")
        for name in ("default", *self._own):
            self.named(name)

    def named(self, name: str) -> TaskQueue:
        if name not in self._known:
            self._known[name] = self._read(name)
        return self._known[name]

    def full_name(self, name: str) -> str:
        """Return the name of a queue's limit, and of its pause."""
        return f"django/{self._alias}/{name}"

    def names(self) -> set[str]:
        """Return the names of the queues that the settings have."""
        return {*(self._names or ["default"]), *self._own}

    def described(self, name: str) -> DjangoQueue:
        """Return a queue's settings, as a release has them."""
        options, limit, _ = self.named(name)
        message = options.message()
        message.detached = False  # a call by the task's name may be no job
        queue = DjangoQueue(options=message.SerializeToString())
        if options.limit:
            set_limit = limit_message(options.limit, limit.get("concurrency"), limit.get("rate"))
            queue.limit = set_limit.SerializeToString()
        return queue

    def options_in(self, client: Client, name: str) -> Options:
        """Return the options of a queue's jobs. They count only if the live release does not have the queue.

        In that case, the first call also sets the queue's limit in the group.
        """
        options, limit, _ = self.named(name)
        if options.limit and _limits.get((client, options.limit)) != limit:
            live = [each for each in client.release_messages() if each.state == each.SERVING]
            if not any(options.queue in each.django.queue_settings for each in live):
                with client.router.unless_primary_down():
                    client.limit(options.limit, **limit)
            _limits[client, options.limit] = limit
        return options

    def _read(self, name: str) -> TaskQueue:
        given = {**self._common, **self._own.get(name, {})}
        where = f"TASKS[{self._alias!r}]['OPTIONS']"
        on_commit = given.pop("on_commit", True)
        if not isinstance(on_commit, bool):
            raise ImproperlyConfigured(f"{where}: on_commit must be True or False, got {on_commit!r}")
        if unknown := given.keys() - {*OF_CALLS, *OF_LIMITS}:
            known = ", ".join([*OF_CALLS, *OF_LIMITS, "on_commit"])
            raise ImproperlyConfigured(f"{where} has no option {min(unknown)!r}: use {known} and queues")
        limit: dict[str, Any] = {each: given.pop(each) for each in OF_LIMITS if each in given}
        given["queue"] = self.full_name(name)
        try:
            if limit:
                given["limit"] = given["queue"]
                limit_message(given["limit"], limit.get("concurrency"), limit.get("rate"))
            return TaskQueue(Options(**given, detached=True), limit, on_commit)
        except BadMessageError as error:
            raise ImproperlyConfigured(f"{where}: {error}") from None


class TaskBackend(BaseTaskBackend):  # type: ignore[misc]
    """Runs [Django's tasks](django.md) as jobs. Django makes one for each thread; they share a client."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self.task_queues = TaskQueues(alias, self.queues, self.options)

    def validate_task(self, task: Any) -> None:
        """Validate a new task. On an executor that imports an app, also declare the task as a function."""
        super().validate_task(task)
        _declare(task)

    @staticmethod
    def declare_tasks() -> None:
        """Declare the imported tasks of other backends, too: `task.using(backend=...)` may choose ours."""
        for task in _imported_tasks():
            _declare(task)

    @staticmethod
    def outbox_error() -> str:
        """Return why the group refuses the rows of the outbox from this process; "" if it does not."""
        try:
            if has_outbox():
                check_admitted()
        except AccessDeniedError as error:
            return str(error)
        return ""

    @staticmethod
    def queue_settings() -> dict[str, DjangoQueue]:
        """Return the project's queues by their full names: those in its settings, and those of its tasks."""
        found: dict[str, DjangoQueue] = {}
        for alias in task_backends:
            with contextlib.suppress(ImproperlyConfigured):  # Django reports that when a task uses it
                if isinstance(backend := task_backends[alias], TaskBackend):
                    queues = backend.task_queues
                    used = {task.queue_name for task in _imported_tasks() if task.backend == alias}
                    found |= {
                        queues.full_name(name): queues.described(name) for name in queues.names() | used
                    }
        return found

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Make a job of a task: at the commit if a transaction is open, and otherwise at once.

        Without the outbox, this raises as `RemoteFunction.enqueue`, and so does the commit. With it, this
        raises AccessDeniedError if the group refuses this process.
        """
        self.validate_task(task)
        check_arguments(task.func, (None, *args) if task.takes_context else args, kwargs)
        job = TaskJob.new(task, args, kwargs)
        check_start(job.note)
        result = job.note.result(task, job.id, "READY")
        if self.task_queues.named(task.queue_name).on_commit:
            send_at_commit(job, result)
        else:
            send_now(job, result)
        return result

    def remote_function(
        self, task: Any, client: Client, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> RemoteFunction[..., Any]:
        """Return a task with these arguments as a function of a schedule: see `Client.schedule`."""
        check_deployed(client, task.module_path)
        check_test_run(client, task.module_path)
        options = options_of(Note.of_task(task, args, kwargs, None), client)
        return RemoteFunction(client, task.module_path, options=options)

    def get_result(self, result_id: str) -> Any:
        """Return the present state of a task. Raises Django's TaskResultDoesNotExist."""
        id = str(result_id)
        send_early(id)
        unsent = find_row(id) if has_outbox() else None  # first, because its row goes after it is sent
        try:
            result = _result_in_group(id)
        except UNREACHABLE as error:
            if unsent is None or not is_outage(error):
                raise
            result = None
        if result is None and unsent is not None and (task := task_named(unsent.function)) is not None:
            result = unsent.note.result(task, id, "READY")
        if result is None:
            raise exceptions.TaskResultDoesNotExist(result_id)
        return result


def periodic(
    cron: str,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    *,
    timezone: str | None = None,
    name: str | None = None,
) -> Callable[[T], T]:
    """Return a decorator that declares a schedule for a Django task. For the arguments see `Periodic`."""
    schedule = Periodic(cron, args, kwargs or {}, timezone=timezone, name=name)

    def declare(task: Any) -> Any:
        if not isinstance(task, base.Task):
            raise TypeError("@periodic needs a Django task: put it above @task")
        check_arguments(task.func, (None, *args) if task.takes_context else args, schedule.kwargs)
        note = Note.of_task(task, args, schedule.kwargs, None)
        if declarations.collected is not None:
            _declare(task)
            declared = declarations.collected[task.module_path]
            if not declared.queue:
                raise ImproperlyConfigured(
                    f"the task {task.module_path} has a schedule, so it needs ray_sched.django.Backend"
                )
            schedules = *declared.schedules, schedule.serialized(task.module_path, note.serialized())
            declarations.collected[task.module_path] = declared._replace(schedules=schedules)
        return task

    return declare


def _imported_tasks() -> Iterator[Any]:
    for module in [*sys.modules.values()]:
        for value in [*vars(module).values()] if type(module) is ModuleType else ():
            if issubclass(type(value), base.Task):  # `isinstance` would evaluate Django's lazy objects
                yield value


def _declare(task: Any) -> None:
    collected, name = declarations.collected, task.module_path
    if collected is None or name in collected:
        return
    decorator.function(function_of(task), name=name, priority=int(task.priority))
    if isinstance(backend := task.get_backend(), TaskBackend):
        collected[name] = collected[name]._replace(queue=backend.task_queues.full_name(task.queue_name))


def _result_in_group(id: str) -> Any:
    """Return the `TaskResult` of a job; None if the group lists no such task."""
    client = connecting.default_client()
    job, note = client.job_with_note(id)
    task = task_named(job.function) if job and note else None
    if job is None or task is None:
        return None
    status = "READY" if job.state == "waiting" else "RUNNING"
    result = Note.parse(note).result(task, job.id, status, job.attempts, as_in_project(job.started_at))
    if job.ended_at is not None:
        _add_end(result, job, client)
    elif job.error:
        add_error(result, _class_path_in(job.error, job.traceback or ""), job.traceback or job.error)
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


def _class_path_in(error: str, traceback: str) -> str:
    """Return the class of an attempt's error. Until a job ends, only its traceback names the module."""
    name = re.escape(error.partition(":")[0])
    found = re.findall(rf"^[ |]*((?:[\w<>]+\.)*{name})(?::|$)", traceback, re.MULTILINE)
    if not found:  # a crash or a timeout
        return f"{ExecutionError.__module__}.{ExecutionError.__qualname__}"
    return str(found[-1]) if "." in found[-1] else f"builtins.{found[-1]}"
