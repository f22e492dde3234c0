"""The `OPTIONS` of the backend: what holds for the tasks of each queue."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from django.core.exceptions import ImproperlyConfigured

from ray_sched.client.client import Client
from ray_sched.client.jobs import limit_message
from ray_sched.client.options import Options
from ray_sched.errors import BadMessageError

OF_CALLS: Final = ("retries", "retry_delay_s", "time_limit_s", "affinity", "threads")
OF_LIMITS: Final = ("concurrency", "rate")

_limits: dict[tuple[Client, str], dict[str, Any]] = {}
"""The limits that this process has set. Django makes a backend for each thread."""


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

    def names(self) -> list[str]:
        """Return the full names of the queues that the settings have."""
        return [*map(self.full_name, sorted({*(self._names or ["default"]), *self._own}))]

    def options_in(self, client: Client, name: str) -> Options:
        """Return the options of a queue's jobs. The first time, this sets the queue's limit in the group."""
        options, limit, _ = self.named(name)
        if options.limit and _limits.get((client, options.limit)) != limit:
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
