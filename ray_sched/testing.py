"""A private local group for one test, which can hold, list and run jobs. See `docs/testing.md`."""

from __future__ import annotations

import contextlib
import sys
import time
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from ray_sched import local
from ray_sched.basics.sleeping import sleep
from ray_sched.blobs import own_files, shared_files
from ray_sched.client import connecting
from ray_sched.client.client import Client
from ray_sched.client.functions import RemoteFunction
from ray_sched.client.jobs import Job
from ray_sched.client.session import open_sessions
from ray_sched.client.values.arguments import parse_given
from ray_sched.cluster import names
from ray_sched.cluster.actor_client import ActorClient
from ray_sched.core.calls.call import header_of
from ray_sched.core.catalog.registry import arguments_of
from ray_sched.core.limits.limits import ALL_JOBS
from ray_sched.errors import InvalidArgumentError, RefusedError, TimedOutError
from ray_sched.kvs import key_watch
from ray_sched.ray_access import ray_environment
from ray_sched.runtime import nesting, placeholders
from ray_sched.runtime.remote_errors import title
from ray_sched.serialization.values import from_value, loads
from ray_sched.wire import answer_forms
from ray_sched.wire import cloudburst_pb2 as cb

__all__ = ["EnqueuedJob", "TestGroup", "local_group"]

POLL_S: Final = 0.005
SETTLE_S: Final = 5.0
"""How long running calls may go on after the end of their test."""
QUIET_S: Final = 2 * key_watch.BACKOFF.longest_s
"""A waiting function counts as blocked if no call arrives, starts or ends for this long.

Until then, its nested call, that call's result, or the value of a store key may be in flight.
"""
_OPEN: Final = ("waiting", "running")


@dataclass(frozen=True)
class EnqueuedJob:
    """A waiting job with its arguments, as returned by `TestGroup.enqueued`."""

    id: str
    """The job's id, for `Client.future` and `Client.cancel`."""
    function: str
    """The name of its function or DAG."""
    args: tuple[Any, ...]
    """Copies of its positional arguments."""
    kwargs: dict[str, Any]
    """Copies of its keyword arguments."""
    due_at: datetime | None
    """The earliest start time, if the job is delayed or in backoff."""


class _SkippingClock:
    """Orders delayed jobs as if the skipped time had passed."""

    def __init__(self) -> None:
        self._skipped = timedelta()
        self._skipped_before: dict[tuple[str, int], timedelta] = {}
        """The time that was skipped before each delay began, by job and attempt."""

    def skip_to_first(self, delayed: list[Job], now: datetime, wake_s: float) -> Job | None:
        """Return the job whose delay ends first; None if a real wait of `wake_s` ends earlier."""

        def due_at(job: Job) -> datetime:
            return (job.due_at or now) + self._skipped_before.setdefault(
                (job.id, job.attempts), self._skipped
            )

        first = min(delayed, key=due_at)
        if (due_at(first) - now - self._skipped).total_seconds() > wake_s:
            return None
        self._skipped = max(self._skipped, due_at(first) - now)
        return first


class TestGroup:
    """The group of one test. `local_group` and the fixture `ray_sched_group` return it."""

    __test__ = False  # pytest would collect the class in each module that imports it

    def __init__(self, group: local.LocalGroup) -> None:
        self.host = group.config.address
        """The group's address."""
        self.url = group.url
        """The URL of the web page, with its token; "" unless `web.port` is set."""
        self._group = group
        self._reported: set[tuple[str, datetime | None]] = set()
        """The ends of jobs that `run_jobs` has returned or raised."""
        self._dropped: set[str] = set()
        """The jobs that the end of the test has found pending. A parent fails if its child is cancelled."""
        self._settle_by: float | None = None
        self._counts: tuple[int, ...] = ()
        self._quiet_since = 0.0
        """When `_is_idle` first saw these `Activity.counts`."""

    @property
    def client(self) -> Client:
        """A client of the group."""
        return connecting.client_for(self.host)

    def hold_jobs(self) -> None:
        """Let no further job start, except during `run_jobs`. Plain calls still run."""
        self.client.pause(ALL_JOBS)

    def enqueued(self, function: RemoteFunction[..., Any] | str | None = None) -> list[EnqueuedJob]:
        """Return the waiting jobs, the oldest first: all, or those of one function.

        Functions are matched by name, so the closures of one factory count as one function.

        Raises:
            InvalidArgumentError: Jobs are not held, so the result would depend on timing. Or a job calls a
                DAG that is not a Python function with a `name`, so only its steps have arguments.
        """
        if ALL_JOBS not in self.client.pauses():
            raise InvalidArgumentError(
                "enqueued() lists held jobs: call hold_jobs() before they are enqueued"
            )
        found = []
        for job in self.client.jobs(state="waiting", function=function):
            header, body = self._ask(names.INGRESS, "job_call", job.id)
            args, kwargs = _read_arguments(self.client, header, body)
            found.append(EnqueuedJob(job.id, job.function, args, kwargs, _due_at(job, header)))
        if not found and nesting.local_host() != self.host:
            warnings.warn(
                "decorated functions enqueue into a local group that was started after this one: call "
                "enqueued() on that group, such as the fixture ray_sched_group",
                stacklevel=2,
            )
        return found

    def run_jobs(
        self, *, raises: bool = True, timeout_s: float | None = None, max_skips: int = 1000
    ) -> list[Job]:
        """Run all jobs to their end, including retries and the jobs that they enqueue.

        Whenever no function runs, the earliest delay or backoff of a job is skipped. Rate limits,
        `batch_wait_s` and the backoff of plain calls take their real time, and longer delays are skipped
        after them. Returns the jobs that have ended since the previous `run_jobs`. If jobs were held, they
        are held again afterwards. If a plain call enqueues a job, wait for that call first.

        A function that waits for a call or a reference counts as running until the group has been idle for
        0.2 s. After that, delays are skipped even if the function's other tasks or threads are still busy.

        Args:
            raises: If some of these jobs have failed, raise the exception of the oldest.
            timeout_s: The timeout in seconds. Default: none, so that you can stop at a breakpoint.
            max_skips: The maximum number of skipped delays. It stops a delayed job that enqueues itself.

        Raises:
            TimedOutError: Jobs remain after `timeout_s` or `max_skips`.
            RefusedError: Another pause holds the remaining jobs.
        """
        __tracebackhide__ = True
        was_held = self.client.resume(ALL_JOBS)
        try:
            jobs = self._run_all(timeout_s, max_skips)
        finally:
            if was_held:
                self.hold_jobs()
        ended = [job for job in jobs if (job.id, job.ended_at) not in self._reported]
        self._reported.update((job.id, job.ended_at) for job in ended)
        for job in ended:
            if raises and job.state == "failed" and job.id not in self._dropped:
                self.client.future(job.id).result()
        return ended

    def _run_all(self, timeout_s: float | None, max_skips: int) -> list[Job]:
        """Return all jobs when they have ended."""
        began = time.monotonic()
        skips = 0
        clock = _SkippingClock()
        while True:
            pending = self._pending()
            if not pending:
                jobs = self.client.jobs()  # a job may have changed its state between the two lists
                if not any(job.state in _OPEN for job in jobs):
                    return jobs
            elif timeout_s is not None and time.monotonic() - began > timeout_s:
                raise TimedOutError(f"jobs have not ended within {timeout_s:g} s: {_listed(pending)}")
            elif job := self._next_delayed(pending, clock):
                if skips >= max_skips:
                    raise TimedOutError(
                        f"jobs are still delayed after max_skips = {max_skips}: {_listed(pending)}. Does one "
                        "always enqueue itself again?"
                    )
                skips += 1
                with contextlib.suppress(RefusedError):  # its time has just come
                    self.client.run_now(job.id)
            else:
                sleep(POLL_S)

    def _pending(self) -> list[Job]:
        return [job for state in _OPEN for job in self.client.jobs(state=state)]

    def _next_delayed(self, pending: list[Job], clock: _SkippingClock) -> Job | None:
        """Return the job whose delay may be skipped now. Raises RefusedError if only a pause blocks."""
        before = self._ask(names.INGRESS, "activity")
        if not self._is_idle() or self._pending() != pending:
            return None
        after = self._ask(names.INGRESS, "activity")
        if after.counts != before.counts:
            return None
        now = datetime.fromtimestamp(after.unix_s, UTC)  # it follows a clock's step only later
        delayed = [job for job in pending if job.due_at is not None and job.due_at > now]
        if not delayed and (paused := [name for name, held in self.client.pauses().items() if held]):
            raise RefusedError(f"{paused[0]!r} is paused, so jobs cannot end: call client.resume first")
        return clock.skip_to_first(delayed, now, min(before.wake_s, after.wake_s)) if delayed else None

    def _is_idle(self) -> bool:
        """Return whether each running call is blocked by another call, or by a missing store key."""
        sent = self._sent_calls()
        if not sent:
            return True
        now = time.monotonic()
        waiting = sum(
            executor["waiting"] + sum(each["waits_for_a_call"] for each in executor["doing"])
            for executor in self._executors()
        )
        if waiting < sent:
            return False
        counts = self._ask(names.INGRESS, "activity").counts
        if counts != self._counts:
            self._counts = counts
            self._quiet_since = time.monotonic()
        return now - self._quiet_since >= QUIET_S

    def _sent_calls(self) -> int:
        return int(self._ask(names.INGRESS, "status")["sent_calls"])

    def _executors(self) -> list[dict[str, Any]]:
        return [self._ask(role, "status") for role in self._group.handles if names.is_executor(role)]

    def _running(self) -> list[dict[str, Any]]:
        return [each for executor in self._executors() for each in executor["doing"]]

    def settle(self) -> list[str]:
        """Internal: hold the jobs, cancel the test's other waiting calls, and wait for the running ones.

        Returns the functions that still run.
        """
        self._settle_by = self._settle_by or time.monotonic() + SETTLE_S
        self.hold_jobs()
        self._cancel_plain_calls()
        while not self._is_idle():
            if time.monotonic() > self._settle_by:
                return sorted({title(each["function"]) for each in self._running()})
            sleep(POLL_S)
        return []

    def _cancel_plain_calls(self) -> None:
        """They would start without the test's mocks. Nested calls stay, because running ones need them."""
        for client in _clients_of(self.host):
            client.stop_maps()
            calls = reversed(client.calls.table.unfinished.copy().values())
            plain = [call for call in calls if not (call.options.detached or header_of(call.header).depth)]
            client.calls.futures.cancel_all([call.future for call in plain])

    def end_test(self) -> None:
        """Internal: wait for the running calls at the end of a test, as `settle` does.

        Unless the test has called `hold_jobs`, also cancel the waiting jobs, and resume jobs for the
        fixtures' teardown.
        """
        was_held = ALL_JOBS in self.client.pauses()
        self._settle_by = deadline = time.monotonic() + SETTLE_S
        self.settle()
        if not was_held:
            # A job that waits for a cancelled one goes on, and may be retried.
            while pending := self._pending():
                self._dropped.update(job.id for job in pending)
                self._cancel_waiting_jobs()
                if time.monotonic() > deadline:
                    break
                sleep(POLL_S)
            self.client.resume(ALL_JOBS)
        if time.monotonic() < deadline:  # the calls of finalizers get their own time
            self._settle_by = None

    def prepare_stop(self) -> list[str]:
        """Internal: `settle`, and close the clients. Returns the functions that still run."""
        was_held = ALL_JOBS in self.client.pauses()
        running = self.settle()
        if not self._group.config.kvs.path:  # the stop would log these jobs as failures
            self._cancel_waiting_jobs()
        elif not was_held:  # the pause of `settle` would stay in the store
            self._ask(names.INGRESS, "drain_within", 0.0)
            self.client.resume(ALL_JOBS)
        for client in _clients_of(self.host):
            client.close()
        return running

    def _cancel_waiting_jobs(self) -> None:
        with contextlib.suppress(RefusedError):  # none is waiting
            self.client.cancel(state="waiting")

    def _ask(self, role: str, method: str, *args: Any) -> Any:
        timeout_s = self._group.config.constants.request_timeout_s
        return ActorClient(self._group.name, role).get(method, *args, timeout_s=timeout_s)


@contextlib.contextmanager
def local_group(settings: Mapping[str, Any] | None = None) -> Iterator[TestGroup]:
    """Run a private group in this process. Within the block, decorated functions and `connect()` use it.

    At the end, running calls get 5 s to finish, waiting calls and jobs are dropped, and the group's clients
    are closed. With `kvs.path`, waiting jobs stay in the store.

    Args:
        settings: [Settings](settings.md), such as `{"executor.count": 3}`.

    Raises:
        ConfigError: A setting is invalid.
    """
    with (
        local.start(settings or {}, ray_local_mode=False) as started,
        ray_environment.variables({"RAY_SCHED_HOST": started.config.address}),  # for child processes
        _django_guard(started.config.address),
    ):
        group = TestGroup(started)
        try:
            yield group
        finally:
            running = group.prepare_stop()
    if running:
        warnings.warn(
            f"{', '.join(running)} still ran {SETTLE_S:g} s after the test, and was interrupted: wait for "
            "its result, or call run_jobs()",
            stacklevel=3,
        )


def _django_guard(address: str) -> contextlib.AbstractContextManager[None]:
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return contextlib.nullcontext()
    from ray_sched.django.in_tests import guarded_connections

    return guarded_connections(address)


def _due_at(job: Job, header: bytes) -> datetime | None:
    """Return a job's start time. If the test has mocked the time, that is the option `at` as it was given."""
    options = header_of(header).options
    if options.at_unix_s and options.delay_s and not job.attempts:  # see `mocked_clocks.adjust_start`
        return datetime.fromtimestamp(options.at_unix_s, UTC)
    return job.due_at


def _clients_of(host: str) -> list[Client]:
    return [each for each in open_sessions(host) if isinstance(each, Client)]


def _listed(jobs: list[Job]) -> str:
    return ", ".join(sorted({f"{job.function} ({job.state})" for job in jobs}))


def _read_arguments(client: Client, header: bytes, body: bytes) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments of a job. A future stays one, unless its result was sent along."""
    given = parse_given(header, body)

    def read_input(id: str) -> Any:
        answer = given.inputs.get(id, b"")
        return loads(answer) if answer and answer_forms.is_result(answer) else client.future(id)

    if isinstance(given, cb.DagCall):
        dag = header_of(header).name
        if given.function_args.keys() - {arguments_of(dag)}:
            raise InvalidArgumentError(
                f"cannot list the arguments of the DAG {title(dag)!r}: name it, as in "
                '@client.dag(name="report"), or list the jobs of one function'
            )
        message = given.function_args[arguments_of(dag)]
    else:
        message = given
    objects: dict[int, Any] = {}
    with placeholders.using(placeholders.reading, read_input):
        for place, value in enumerate(message.values):
            if value.joined:  # one pickle has several arguments
                places = [place + offset for offset in (0, *value.joined)]
                objects.update(zip(places, _read_value(client, value), strict=True))
            elif place not in objects:
                objects[place] = read_input(value.input) if value.input else _read_value(client, value)
    keywords = message.called_with or message.keywords
    count = len(objects) - len(keywords)
    of_keywords = zip(keywords, message.indexes or range(count, len(objects)), strict=True)
    return tuple(objects[place] for place in range(count)), {word: objects[at] for word, at in of_keywords}


def _read_value(client: Client, value: cb.Value) -> Any:
    def content_of(file: str, key: str) -> shared_files.Content:
        stored = client.kvs.get_bytes(key) if key else None
        return shared_files.content_of(file) if stored is None else shared_files.Content(bytearray(stored))

    if not value.shared:
        return from_value(cb.Value(body=value.joint) if value.joint else value)
    if value.parts:
        content = own_files.assembled(value, lambda part: content_of(part.file, part.key))
    else:
        content = content_of(value.shared, value.blob.key)
    if value.type == cb.DEFAULT:
        return content.load()
    return from_value(cb.Value(type=value.type, body=bytes(content.parts[0])))
