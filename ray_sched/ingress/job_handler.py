"""Carries out the commits of the `Ledger`, and answers the requests of `jobs.proto`.

A commit begins at once if a reply or a run waits for it. Other changes wait for `LAZY_S`, so that they share
one. Without `kvs.path` nothing is synced, and neither runs nor the replies to calls wait.

The `Ledger` (`core/jobs/ledger.py`) decides which changes of jobs each SQLite commit gets.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final, Protocol

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, header_of
from ray_sched.core.calls.destination import ONCE
from ray_sched.core.catalog.known_releases import KnownReleases
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.executors.executor import Address
from ray_sched.core.jobs import rows
from ray_sched.core.jobs.clock_steps import ClockSteps, Deadline, deadlines
from ray_sched.core.jobs.ledger import Ledger
from ray_sched.core.jobs.schedules import Schedules, listed
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.core.limits.limits import ALL_JOBS, MAX_LIMITS, LimitSettings
from ray_sched.core.slices import SLICE, LongWork, Work
from ray_sched.errors import BadMessageError, InvalidArgumentError, KvsError, NoResourcesError, RaySchedError
from ray_sched.ingress.forwarding import InLoop, Outlets
from ray_sched.ingress.job_file import JobFile
from ray_sched.ingress.journal_writer import JournalWriter
from ray_sched.ingress.request_ports import AnyReply, Peer
from ray_sched.ingress.result_writer import ResultWriter
from ray_sched.observe.logs import fields
from ray_sched.observe.metrics import Sample
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import jobs_pb2 as pb
from ray_sched.wire.calls_pb2 import CallHeader
from ray_sched.wire.codec import OK, Reply, check_names, check_texts, parse, refusal

log = logging.getLogger(__name__)
log_of_failures = logging.getLogger("ray_sched.jobs")

LAZY_S: Final = 0.01
AFTER_FAILURE_S: Final = 1.0
SETTLE_S: Final = 2.0
"""The longest time that a request waits for the store to take the results of jobs that have ended."""
KEEP_DAGS_S: Final = 3600.0

Waiter = Callable[[RaySchedError | None, float], None]
"""A callback for a commit. It gets the commit's error or None, and the time."""
Message = tuple[Address, bytes, bytes]


class JobOutside(Protocol):
    writer: ResultWriter

    def reply(self, peer: Peer, reply: Reply) -> None: ...

    def keep_dags(self, names: Sequence[str]) -> None:
        """Restart the time to live of the DAGs with these names. Names of functions are ignored."""


class DiskThread:
    """A thread that works for the loop. Without `in_loop`, the work is done at once."""

    def __init__(self, name: str, in_loop: InLoop | None) -> None:
        self._in_loop = in_loop
        self._thread = ThreadPoolExecutor(1, name)

    def run(self, work: Callable[[], Any], done: Callable[[Future[Any], float], object], now: float) -> None:
        if (in_loop := self._in_loop) is not None:
            self._thread.submit(work).add_done_callback(lambda result: in_loop(partial(done, result)))
            return
        result: Future[Any] = Future()
        try:
            result.set_result(work())
        except RaySchedError as error:
            result.set_exception(error)
        done(result, now)

    def close(self) -> None:
        """Wait for the work that was given. Further work is done at once."""
        self._thread.shutdown()
        self._in_loop = None


class JobHandler:
    """Commits the changes of jobs, and handles the requests about jobs.

    Each `on_` method raises RaySchedError to refuse a request, and returns None if it replies later.
    """

    def __init__(
        self,
        config: Config,
        owner: CallOwner,
        file: JobFile,
        journal: JournalWriter,
        outside: JobOutside,
        outlets: Outlets,
        work: LongWork,
    ) -> None:
        self.file = file
        self.ledger = Ledger(config, owner, file)
        self.schedules = Schedules(self.ledger)
        self._clock_steps = ClockSteps(self.ledger)
        self.due_at = math.inf
        """When `flush` has to begin a commit, or to go on with a request."""
        self._max_name_bytes = config.constants.max_name_bytes
        self._owner = owner
        self._journal = journal
        self._outside = outside
        self._counts = outlets.counts
        self._send = outlets.executors.send_typed
        self.work = work
        self._commits = DiskThread("job-commits", outlets.in_loop)
        self._lists = DiskThread("job-lists", outlets.in_loop)
        self._waiters: list[Waiter] = []
        """The callbacks that wait for the next commit."""
        self._committing: list[Waiter] | None = None
        """The callbacks that wait for the commit under way; None if there is no such commit."""
        self._unsettled: deque[tuple[float, Waiter]] = deque()
        self._incomplete: list[tuple[list[Call], Waiter]] = []
        """The new jobs whose large inputs are on their way to the store."""
        self._pausing: list[Peer] = []
        """The senders of pauses whose replies wait for the executors."""
        self._at_gates: list[tuple[int, Message]] = []
        self._check_at = 0.0
        self._lazy_at = math.inf
        self._renew_at = 0.0
        self._is_expiring = False
        self._figures: tuple[dict[str, int], float | None] = {}, None
        self._followed: KnownReleases | None = None
        """The releases whose schedules and limits are in effect."""
        self._figures_of = 0
        """The value of `Ledger.number` for which the metrics in `_figures` are up to date."""

    # --- commits ---

    def note_changes(self, now: float) -> None:
        """Let the ledger see the table's changes, before their effects are carried out. `flush` is due."""
        self.ledger.note_changes(now)
        self.due_at = -math.inf

    def pass_gates(self, messages: list[Message]) -> list[Message]:
        """Return the messages to executors that may be sent now. Hold those that must wait for a commit."""
        gates = self.ledger.gates
        self._at_gates += [(gates[each[0]], each) for each in messages if each[0] in gates]
        return [each for each in messages if each[0] not in gates]

    def after_commit(self, waiter: Waiter) -> None:
        """Call a function when all changes so far are on the disk, or cannot be written."""
        self._waiters.append(waiter)
        self.due_at = -math.inf

    def when_settled(self, waiter: Waiter, now: float) -> None:
        """Like `after_commit`, but also wait for ended jobs whose results are on their way to the store."""
        self._unsettled.append((now, waiter))
        self.due_at = -math.inf

    def when_whole(self, jobs: list[Call], waiter: Waiter) -> None:
        """Like `after_commit`, but first let the store get the inputs that these jobs have by now."""
        self._incomplete.append((jobs, waiter))
        self.due_at = -math.inf

    def _check_incomplete(self, now: float) -> None:
        incomplete, self._incomplete = self._incomplete, []
        for jobs, waiter in incomplete:
            if any(self.ledger.is_copying(job, now) for job in jobs):
                self._incomplete.append((jobs, waiter))
            elif errors := [*filter(None, [self.ledger.refuse_unless_whole(job, now) for job in jobs])]:
                self._waiters.append(partial(_with_error, waiter, errors[0]))
            else:
                self._waiters.append(waiter)

    def flush(self, now: float) -> None:
        """Begin a commit if one is due. The journal must already have the changes."""
        ledger, unsettled = self.ledger, self._unsettled
        if self._pausing and not self._owner.sessions.has_open_recalls:
            while self._pausing:
                self.reply_after_commit(self._pausing.pop(), OK.body)
        if self._incomplete and now >= self._check_at:
            self._check_incomplete(now)
            self._check_at = now + LAZY_S * len(self._incomplete) ** 0.5
        first_end = next(iter(ledger.durability.unstored.values()), math.inf)
        if unsettled and now >= unsettled[0][0] + SETTLE_S:
            ledger.write_cancels()
        while unsettled and (unsettled[0][0] < first_end or now >= unsettled[0][0] + SETTLE_S):
            self._waiters.append(unsettled.popleft()[1])
        if self._lazy_at == math.inf and ledger.has_changes:
            self._lazy_at = now + LAZY_S
        self.due_at = unsettled[0][0] + SETTLE_S if unsettled else math.inf
        if self._pausing or self._incomplete:
            self.due_at = min(self.due_at, now + LAZY_S)
        if self._committing is not None:  # its end wakes the loop
            return
        if self._waiters or ledger.gates or now >= self._lazy_at:
            self._commit(now)
        else:
            self.due_at = min(self.due_at, self._lazy_at)

    def commit_restored_starts(self, now: float) -> None:
        """Persist the attempts that count against rate limits, before a snapshot replaces the old journal.

        This is skipped with `kvs.path`: the commit would change the file's `Stamp`, so the old journal would
        no longer match. Rate limits with short windows then wait for one window instead.
        """
        if self._owner.mode.is_durable:
            return
        self.ledger.note_changes(now)
        if starts := self.ledger.changes.starts:
            with contextlib.suppress(KvsError):  # the next commit tries again
                self.file.commit(rows.Commit(starts=[*starts]))
                starts.clear()

    def _commit(self, now: float, *, is_last: bool = False) -> None:
        self._committing, self._waiters, self._lazy_at = self._waiters, [], math.inf
        if changes := self.ledger.take(now, is_last=is_last):
            work = partial(self.file.commit, changes)
            self._commits.run(work, lambda result, now: self._on_commit(_error_of(result), now), now)
        else:
            self._on_commit(None, now)

    def _on_commit(self, error: RaySchedError | None, now: float) -> None:
        self._journal.on_commit()
        waiters, self._committing, self.due_at = self._committing or [], None, -math.inf
        if error is None:
            self.ledger.on_committed(now)
            if self.ledger.failed:
                self._log_failures()
            held, self._at_gates = self._at_gates, []
            for number, message in held:
                if number < self.ledger.number:
                    self._send(*message)
                else:
                    self._at_gates.append((number, message))
        else:
            self._counts.warn("jobs cannot be written", error)
            self.ledger.on_failed(error, now)
            self._at_gates, self._lazy_at = [], now + AFTER_FAILURE_S
            waiters, self._waiters = waiters + self._waiters, []
        for waiter in waiters:
            waiter(error, now)

    def _log_failures(self) -> None:
        failed, self.ledger.failed = self.ledger.failed, []
        for row in failed:
            cause = row.error.partition(": ")[0]  # the rest may be the user's data
            values = {"id": row.id, "function": row.function, "attempts": row.attempts, "error": cause}
            if row.schedule:
                values["schedule"] = row.schedule
            log_of_failures.error("a job has failed", extra={**fields(**values), "cause": row.function})

    def tick(self, now: float) -> None:
        """Do what is due at each heartbeat."""
        file, unix_s = self.file, self.ledger.unix_s(now)
        try:
            self.ledger.tick(now)
            if self._owner.mode.is_serving:
                self.follow_releases(now)
                self.schedules.tick(now)
                self._clock_steps.tick(now)
            self._read_figures()
            if not self._is_expiring and file.has_expired(unix_s):
                self._expire(now)
        except KvsError as error:
            self._counts.warn("jobs cannot be read", error)
        if now >= self._renew_at:
            self._renew_at = now + KEEP_DAGS_S
            self._lists.run(file.names_in_use, self._keep_dags, now)
        self.due_at = -math.inf

    def follow_releases(self, now: float) -> None:
        """Apply the changes in the schedules and limits that the serving releases declare."""
        before, releases = self._followed, self._owner.known.releases
        if releases is before:
            return
        self._followed, self.due_at = releases, -math.inf
        for name, limit in releases.limits.items():
            if before is None or before.limits.get(name) != limit:
                try:
                    self._set_limit(limit)
                except RaySchedError as error:
                    log.error("the limit of a Django queue cannot be set: %s", error)
        for refused in self.schedules.follow_releases(now):
            log.error("a declared schedule cannot be added: %s", refused)

    def count_waiting(self, functions: Collection[str]) -> Work[dict[str, int]]:
        """Return the number of waiting jobs that need each of these functions, also as their `on_failure`."""
        counts, after = Counter[str](), 0
        while found := self.file.waiting(after, SLICE):
            for _, _, function, header in found:
                handler = CallHeader.FromString(header).options.on_failure.function
                counts.update(name for name in {function, handler} if name in functions)
            after = found[-1][0]
            yield len(found)
        return dict(counts)

    def on_clock_step(self, now: float) -> None:
        """Update schedules and jobs. Call this at the start, and after each step of the clock."""
        self.schedules.on_step(now)
        self._clock_steps.on_step(now)
        if self._committing is None:
            self._find_misdated(now)
        else:  # its rows have times from before the step
            self._committing.append(lambda error, now: self._find_misdated(now))
        self.due_at = -math.inf

    def _find_misdated(self, now: float) -> None:
        unix_s = self.ledger.unix_s(now)

        def on_found(found: Future[list[Deadline]], now: float) -> None:
            if self._check_result(found):
                self._clock_steps.deadlines = found.result()

        self._lists.run(lambda: deadlines(self.file.ahead_of(unix_s), unix_s, now), on_found, now)

    def _expire(self, now: float) -> None:
        def on_removed(result: Future[bool], now: float) -> None:
            self._is_expiring, self._figures_of = False, 0
            if self._check_result(result) and result.result() and not self._owner.mode.is_draining:
                self._expire(now)

        self._is_expiring = True
        self._commits.run(partial(self.file.remove_expired, self.ledger.unix_s(now)), on_removed, now)

    def _keep_dags(self, of_jobs: Future[list[str]], now: float) -> None:
        if self._check_result(of_jobs):
            of_schedules = [header_of(row.header).name for row in self.schedules.by_name.values()]
            if names := {*of_jobs.result(), *of_schedules}:
                self._outside.keep_dags([*names])

    def _check_result(self, result: Future[Any]) -> bool:
        """Log the error of work on the disk. Return whether the work has succeeded."""
        if (error := _error_of(result)) is not None:
            self._counts.warn("old jobs cannot be removed", error)
        return error is None

    def finish_commit(self) -> None:
        """Wait for the commit that is under way. Its end is then in the loop's mailbox."""
        self.file.interrupt_lists()
        self._lists.close()
        self._commits.close()

    def close(self, now: float) -> bool:
        """Commit what is left, and return whether that has worked."""
        errors: list[RaySchedError | None] = []
        if self.file.is_open:
            self.after_commit(lambda error, now: errors.append(error))
            self._commit(now, is_last=True)
            self.file.close()
        return errors == [None]

    def take_back(self, now: float) -> None:
        """Delay the jobs whose runs still wait for a commit, and drop these runs."""
        self.ledger.take_back(now)
        self._at_gates = []

    # --- requests ---

    def reply_after_commit(self, peer: Peer, body: bytes) -> None:
        self.after_commit(
            lambda error, now: self._outside.reply(peer, Reply(body) if error is None else refusal(error))
        )

    def on_list(self, body: bytes, peer: Peer, now: float) -> None:
        request = parse(pb.ListJobs, body)
        if request.state not in ("", *rows.STATES):
            raise InvalidArgumentError(
                f"state must be one of {', '.join(rows.STATES)}, got {request.state!r}"
            )

        def page(unix_s: float) -> pb.JobPage:
            if request.is_summary:
                return self.file.summary(request, unix_s)
            found, next_page = self.file.page(request, unix_s)
            return pb.JobPage(jobs=map(_with_note, found), next_page=next_page, listed_at=unix_s)

        self.when_settled(
            lambda _, now: self._read_for(peer, partial(page, self.ledger.unix_s(now)), self._with_work, now),
            now,
        )

    def _read_for(
        self, peer: Peer, read: Callable[[], Any], serialize: Callable[[Any], bytes], now: float
    ) -> None:
        """Call `read` in the thread for lists. Then, in the loop, reply with its result or its error."""

        def reply(result: Future[Any], now: float) -> None:
            error = _error_of(result)
            self._outside.reply(peer, Reply(serialize(result.result())) if error is None else refusal(error))

        self._lists.run(read, reply, now)

    def _with_work(self, page: pb.JobPage) -> bytes:
        """Serialize a page, with the progress of its running jobs. Only the table has that."""
        for job in page.jobs:
            call = self._owner.table.calls.get(job.id) if job.state == rows.RUNNING else None
            if call is not None and call.work is not None:
                job.work.CopyFrom(call.work)
        return page.SerializeToString()

    def on_retry(self, body: bytes, peer: Peer, now: float) -> None:
        ids, ledger, retried = [*dict.fromkeys(parse(pb.Retry, body).ids)], self.ledger, pb.Retried()

        def check_job(now: float, id: str) -> bool:
            """Add a job to the refusals if it cannot run again. Return whether it has passed."""
            if id not in retried.refused and (reason := ledger.why_not_again(id, now)):
                retried.refused[id] = reason
            return id not in retried.refused

        def remove_errors(error: RaySchedError | None, now: float) -> None:
            if error is not None:
                raise error
            failed = self.file.by_ids([id for id in ids if check_job(now, id)])
            keys = [ONCE + row.id for row in failed]
            keys += filter(None, (header_of(row.header).to.key for row in failed))
            self._outside.writer.remove_all(keys, self._refusing(peer, run_again))

        def run_again(now: float) -> None:
            # An earlier job of this request may have taken a job's idempotency key.
            for id in filter(partial(check_job, now), ids):
                retried.ids.append(id)
                ledger.run_again(id, now)
            self.reply_after_commit(peer, retried.SerializeToString())

        self.when_settled(self._refusing(peer, remove_errors), now)

    def on_run_now(self, body: bytes, peer: Peer, now: float) -> None:
        request, reply = parse(pb.RunNow, body), pb.Retried()
        check_names(self._max_name_bytes, *request.ids, *request.schedules)
        if self._owner.mode.is_draining:
            raise NoResourcesError("the group is stopping: try again after its next start")
        for id in dict.fromkeys(request.ids):
            if reason := self.ledger.why_not_now(id, now):
                reply.refused[id] = reason
            else:
                self.ledger.run_now(id, now)
                reply.ids.append(id)
        for name in dict.fromkeys(request.schedules):
            if reason := self.schedules.why_not_now(name, now):
                reply.refused[name] = reason
            else:
                reply.ids.append(self.schedules.run_now(name, now))
        self.reply_after_commit(peer, reply.SerializeToString())

    def _refusing(self, peer: Peer, step: Callable[..., None]) -> Callable[..., None]:
        """Wrap a later step of a request, so that an error in the step becomes the reply."""

        def take(*arguments: Any) -> None:
            try:
                step(*arguments)
            except RaySchedError as error:
                self._outside.reply(peer, refusal(error))

        return take

    def on_schedule(self, body: bytes, peer: Peer, now: float) -> None:
        message = parse(pb.Schedule, body)
        check_texts(message, self._max_name_bytes)
        check_texts(parse(CallHeader, message.header), self._max_name_bytes)
        self.schedules.check_not_declared(message.name)
        row = self.schedules.row_of(message, now)
        if self.file.is_durable and row != self.schedules.by_name.get(row.name):
            self.file.check_space(message.ByteSize())
        self._set_schedule(row.name, row, peer, listed(row).SerializeToString())

    def on_unschedule(self, body: bytes, peer: Peer, now: float) -> None:
        name = parse(pb.Unschedule, body).name
        self.schedules.check_not_declared(name)
        reply = cb.GenericResponse(success=name in self.schedules.by_name)
        self._set_schedule(name, None, peer, reply.SerializeToString())

    def _set_schedule(self, name: str, row: rows.ScheduleRow | None, peer: Peer, reply: bytes) -> None:
        before = self.schedules.by_name.get(name)
        self.schedules.set(name, row)
        self.after_commit(lambda error, now: None if error is None else self.schedules.set(name, before))
        self.reply_after_commit(peer, reply)

    def on_list_schedules(self, body: bytes, peer: Peer, now: float) -> AnyReply:
        schedules = [listed(row) for _, row in sorted(self.schedules.by_name.items())]
        return pb.ScheduleList(schedules=schedules).SerializeToString()

    def on_history(self, body: bytes, peer: Peer, now: float) -> None:
        read = partial(self.file.history, parse(pb.ReadHistory, body), self.ledger.unix_s(now))
        self.ledger.note_history(now)
        self.after_commit(lambda _, now: self._read_for(peer, read, pb.History.SerializeToString, now))

    def on_limit(self, body: bytes, peer: Peer, now: float) -> None:
        self._set_limit(parse(pb.SetLimit, body))
        self.reply_after_commit(peer, OK.body)

    def _set_limit(self, limit: pb.SetLimit) -> None:
        check_names(self._max_name_bytes, limit.name)
        self.ledger.set_limit(limit.name, LimitSettings(limit.concurrency, limit.rate, limit.window_s))

    def on_pause(self, body: bytes, peer: Peer, now: float) -> AnyReply | None:
        message, paused = parse(pb.SetPause, body), self._owner.rules.paused
        check_names(self._max_name_bytes, name := message.name)
        if not message.is_paused:
            reply = cb.GenericResponse(success=name in paused)
            self.ledger.set_paused(name, is_paused=False)
            self.reply_after_commit(peer, reply.SerializeToString())
            return None
        if not name or not (message.is_known or self._can_pause(name)):
            return cb.GenericResponse(success=False).SerializeToString()
        if name not in paused and len(paused) >= MAX_LIMITS:
            raise BadMessageError(f"the limit of {MAX_LIMITS} pauses is reached: resume some")
        self.ledger.set_paused(name, is_paused=True)
        self.work.start(self._owner.apply_pauses(now), now, lambda _: self._await_recalls(peer))
        return None

    def _can_pause(self, name: str) -> bool:
        """Return whether a name is that of a limit, a DAG, a pause, or a function that has had calls."""
        rules, dispatcher = self._owner.rules, self._owner.dispatcher
        if name == ALL_JOBS or name in rules.limits or name in rules.paused:
            return True
        dags = {each.partition(GENERATED_MARK)[0] for each in self._owner.plans}
        return name in dags or name in self._owner.stats.counts.by_function(dispatcher.waiting)

    def _await_recalls(self, peer: Peer) -> None:
        self._pausing.append(peer)
        self.due_at = -math.inf

    def on_list_pauses(self, body: bytes, peer: Peer, now: float) -> AnyReply:
        return pb.PauseList(held=self._owner.rules.paused).SerializeToString()

    # --- reports ---

    def _read_figures(self) -> None:
        if self._figures_of != self.ledger.number and self.file.is_open:
            self._figures = self.file.counts(), self.file.first_due_at()
            self._figures_of = self.ledger.number - (self._committing is not None)

    def status(self, now: float) -> dict[str, Any]:
        self._read_figures()
        return self._status(now)

    def _status(self, now: float) -> dict[str, Any]:
        (counts, first_due_at), unix_s = self._figures, self.ledger.unix_s(now)
        return {
            "failed_jobs": counts.get(rows.FAILED, 0),
            "waiting_jobs": counts.get(rows.WAITING, 0),
            "oldest_waiting_job_s": round(max(0.0, unix_s - (first_due_at or unix_s)), 3),
        }

    def samples(self, now: float) -> Iterator[Sample]:
        """Yield the metrics, as of the last heartbeat. Any thread may call it."""
        status = self._status(now)
        yield Sample("failed_jobs", status["failed_jobs"])
        yield Sample("waiting_jobs", status["waiting_jobs"])
        yield Sample("oldest_waiting_job_seconds", status["oldest_waiting_job_s"])


def _with_error(waiter: Waiter, error: RaySchedError, of_commit: RaySchedError | None, now: float) -> None:
    waiter(of_commit or error, now)


def _error_of(result: Future[Any]) -> RaySchedError | None:
    error = result.exception()
    if error is None or isinstance(error, RaySchedError):
        return error
    log.error("an operation on the job database failed", exc_info=error)  # a bug
    return KvsError(f"the job database cannot be used: {error!r}")


def _with_note(row: rows.Row) -> pb.Job:
    """Return a row as a listed job, with `CallHeader.note` if the row was read with its header."""
    job = rows.listed_job(row)
    job.note = parse(CallHeader, row.header).note
    return job
