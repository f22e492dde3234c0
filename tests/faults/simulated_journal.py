"""The journal in the simulation of faults. It is in memory.

Each record is checked here, since it shows all that has happened to the calls.
"""

from __future__ import annotations

import marshal
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from ray_sched.core.calls.sessions import ENDED, SILENT, SUCCESSOR_S
from ray_sched.core.jobs.ledger import INTERRUPTED
from ray_sched.core.jobs.rows import Row
from ray_sched.core.values.blobs import LOST
from ray_sched.core.values.inputs import BLOCKED, NOT_STORED, UNKNOWN
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.answer_forms import is_blob
from tests.faults import simulated_table as table
from tests.faults.simulated_disk import FULL, NOT_SYNCED
from tests.faults.simulated_executors import CRASHED
from tests.faults.simulated_machines import check_loss
from tests.faults.simulated_programs import OVERWRITTEN
from tests.faults.simulated_table import Change, Replica
from tests.faults.simulated_world import LATE_S, Work, World, require
from tests.world.files import JournalInMemory


class Killed(BaseException):
    """Ends the Ingress in the middle of a turn."""


class Journal(JournalInMemory):
    def __init__(self, world: World) -> None:
        super().__init__()
        self._snapshot: Callable[[], Iterable[Any]] = tuple
        self.appended = 0
        self.kills: dict[int, bool] = {}
        """The records at which the Ingress is killed, and whether each is written before."""
        self.killed_at: list[int] = []
        self._world = world
        self._replica = Replica()

    @property
    def snapshot(self) -> Callable[[], Iterable[Any]]:
        return self._snapshot

    @snapshot.setter
    def snapshot(self, snapshot: Callable[[], Iterable[Any]]) -> None:
        """A new process has restored its calls. The changes that this has made get into no record."""
        self._snapshot = snapshot
        self._check(table.unsaved(self._world.ingress.handler.owner))

    def clear(self) -> None:
        self.written, self._replica = [], Replica()

    def append(self, records: list[Any]) -> None:
        world = self._world
        self.appended += 1
        is_written = self.kills.get(self.appended)
        if is_written is not None:
            self.killed_at.append(self.appended)
        if is_written is False:
            raise Killed
        super().append(records)
        self._check(marshal.loads(self.written[-1]))
        self._compare()
        if world.rng.random() < 0.03:
            world.seen["the journal is replaced by a snapshot"] += 1
            self.rewrite()
        if is_written:
            raise Killed

    def _check(self, records: list[Any]) -> None:
        for record in records:
            self._world.seen[table.event_of(record)] += 1
            for change in self._replica.apply(record):
                self._world.ingress.rules.check(change)

    def rewrite(self) -> None:
        super().rewrite()
        self._replica = Replica()
        for records in self.records():
            for record in records:
                self._replica.apply(record)
        self._compare()

    def _compare(self) -> None:
        differences = self._replica.differences(self._world.ingress.handler.owner)
        require(not differences, "a restored table equals the one before", *differences)


def _has_failed_with(work: Work, input_id: str) -> bool:
    return any(cb.Value.FromString(each).error.input_id == input_id for each in work.endings)


class Rules:
    """Checks each change in the journal against what has really happened in the world."""

    def __init__(self, world: World) -> None:
        self.works: dict[str, Work] = {}
        """By the ids of the accepted calls."""
        self.ended: set[str] = set()
        self.answered: set[str] = set()
        """The calls whose callers have their results."""
        self.sent_at: dict[str, float] = {}
        self.given_up: set[tuple[int, int]] = set()
        """The sessions and numbers of the runs whose executors have counted as gone."""
        self.late_first_attempts: set[tuple[int, int]] = set()
        """Those among them that were first attempts. They may still arrive, after the second."""
        self._repeated: set[str] = set()
        self._came_back: set[Work] = set()
        self._world = world

    def check(self, change: Change) -> None:
        id, work = change.id, self.works.get(change.id)
        self._check_loss(change)
        match change.what:
            case table.ACCEPTED:
                self._on_accepted(change)
            case table.LOADED if change.arguments and (not work or id in self.ended):
                self._on_come_back(change)
            case table.REFUSED:
                self.works.pop(id, None)
            case table.REPEATED:
                self._repeated.add(id)
            case table.SENT_OFF:
                self._on_sent(id, change.at)
            case table.HANDED_OVER if work:
                work.was_handed_over = True
            case table.CANCELLED if work:
                work.renewals += bool(work.options.key)
            case table.MADE_AGAIN if work:
                self._check_unanswered(id, work)
                self.ended.remove(id)
                work.was_made_again = True
                check_loss(work, self._world)
            case table.ENDED if work and id in self.ended and change.error.startswith(LOST):
                self._world.seen["a large result is lost before it is stored"] += 1
                # A continuation that comes back after a restart is a new call, which stores its result.
                has_come_back = work.was_handed_over and id not in self._world.named
                require(work.is_for_store or has_come_back, "a call ends once", id)
                self._check_unanswered(id, work)
                require(not change.may_repeat, "a lost result is made again", work)
                check_loss(work, self._world)
                work.endings.append(change.answer)
                work.has_failed = True
            case table.ENDED if work:
                self._check_end(work, change)
            case table.FORGOTTEN if work and work.is_kept and self._world.jobs:
                self._check_row(id, work, change.at)

    def _check_row(self, id: str, work: Work, now: float) -> None:
        """A kept call leaves the table. If it ended before its first commit, only this shows a refusal."""
        disk = self._world.jobs.disk
        if id not in disk.synced and now in disk.errors:
            self._world.seen["a job is refused after its end"] += 1
            self._forget(id)
            work.is_lost |= disk.errors[now] == NOT_SYNCED

    def _check_unanswered(self, id: str, work: Work) -> None:
        """A result for the store is lost on its way. No program may have seen that end of its call."""
        require(not (work.is_for_store and id in self.answered), "a call ends once", id, work)

    def on_journal_lost(self, rows: Mapping[str, Row]) -> None:
        """The head's machine has failed, and these rows are left."""
        for id, work in [*self.works.items()]:
            work.is_overwritten &= self._world.store.values.get(work.result_key) == OVERWRITTEN  # if synced
            if id not in rows:
                work.is_lost = True
                work.renewals += not work.is_kept
                self._forget(id)
            elif not rows[id].ended_at:
                work.was_made_again |= id in self.ended and is_blob(work.endings[-1])  # it was not stored yet
                work.is_overwritten = False  # it ends again, and that writes to its result key
                self.ended.discard(id)
                self.answered.discard(id)
                answers = cb.Arguments.FromString(rows[id].inputs).inputs
                work.ready_inputs = [self._world.named[each] for each in answers if answers[each]]
            else:
                self.ended.add(id)

    def _forget(self, id: str) -> None:
        del self.works[id]
        self.answered.discard(id)
        self.ended.discard(id)
        if self._world.limits:
            self._world.limits.on_forgotten(id)

    def _on_accepted(self, change: Change) -> None:
        world, id = self._world, change.id
        work, is_known = world.work_in(change.arguments), id in self.works
        may_come_again = world.jobs and world.jobs.on_accepted(id, work, is_known)
        if work.is_kept and world.clocks.may_have_expired_rows:
            may_come_again = True
            work.renewals += 1
        if is_known:
            require(may_come_again, "a call is accepted once", id)
            self._forget(id)
        self.works[id] = work
        world.clocks.on_accepted(id, work, change.at)
        if world.limits:
            world.limits.on_accepted(id, change.at, is_retry=is_known and work.is_retried)

    def _on_come_back(self, change: Change) -> None:
        """An open row is loaded, although its call was refused or has ended."""
        world = self._world
        has_cause = world.jobs and world.jobs.disk.broken_until
        require(has_cause, "a job comes back only if the sync of its row has failed", change.id)
        work = self.works[change.id] = world.work_in(change.arguments)
        work.is_lost = True
        self._came_back.add(work)
        self.ended.discard(change.id)
        self.answered.discard(change.id)

    def _on_sent(self, id: str, now: float) -> None:
        self.sent_at[id], whole = now, id.partition("/")[0]
        self._world.clocks.on_sent(whole, now)
        if self._world.jobs:
            self._world.jobs.on_sent(whole)

    def _check_loss(self, change: Change) -> None:
        if (run := change.run) is not None and (change.error in (ENDED, SILENT) or self._hides_loss(change)):
            self._world.seen[f"an executor is {'silent' if change.error == SILENT else 'gone'}"] += 1
            self.given_up.add((run.session, run.number))
            if change.id not in self._repeated:
                self.late_first_attempts.add((run.session, run.number))
            executor = self._world.executors[run.executor]
            is_well = executor.is_up and executor.session == run.session and not self._world.clocks.spread_s
            was_well = executor.troubled_until + SUCCESSOR_S + LATE_S + 1 < self.sent_at[change.id]
            require(not (is_well and was_well), "no call of a healthy executor is given up", change.id)

    def _hides_loss(self, change: Change) -> bool:
        """A cancelled call with retries left ends as cancelled, also when its executor counts as gone."""
        session = self._world.ingress.owner.sessions.by_address.get(change.run.executor)
        return change.error == "was cancelled while it ran" and session is None

    def _check_end(self, work: Work, end: Change) -> None:
        require(end.id not in self.ended, "a call ends once", end.id)
        self.ended.add(end.id)
        work.endings.append(end.answer)
        work.has_failed |= end.outcome != pb.Outcome.DONE
        if end.outcome == pb.Outcome.DONE:
            require(work.is_right(self._world.result_in(end.answer)), "a result is right", work, end.answer)
        elif "/" in (remote := cb.Value.FromString(end.answer).error).input_id:
            self._check_lost_step(work, remote.input_id, end)
        elif remote.input_id:
            self._check_input_error(work, remote, end.error)
        elif end.error in (FULL, NOT_SYNCED):
            self._world.seen["a job is refused when its commit fails"] += 1
            require(end.id not in self._world.jobs.disk.synced, "a job on the disk is not refused", end.id)
            self._forget(end.id)
            work.is_lost |= end.error == NOT_SYNCED
        elif end.outcome == pb.Outcome.FAILED:
            self._check_failure(work, end)
        else:
            work.renewals += bool(work.options.key)
            may_be_cancelled = any(each.may_be_cancelled for each in work.lineage())
            has_lost_files = work.are_files_gone and not (
                work.is_kept and self._world.features.has_keyed_files
            )
            has_cause = may_be_cancelled if end.outcome == pb.Outcome.CANCELLED else has_lost_files
            rule = "only a call that is cancelled or has lost its files does not run"
            require(has_cause, rule, work, end.error)

    def _check_lost_step(self, work: Work, step: str, end: Change) -> None:
        world = self._world
        world.seen["a DAG fails with the large result of a step"] += 1
        dag = step.partition("/")[0]
        source = work if dag == end.id else world.named[dag]  # a program's own retry has no future
        if source is not work:  # it fails with its input, which frees its key
            require(work.needs(source), "an error names an input of its call", work, source)
            work.renewals += bool(work.options.key)
        if NOT_STORED in end.error:
            require(world.store.had_faults, "an error has a cause", work, end.error)
            return
        is_lost = any(machine.may_have_lost_results for machine in source.step_makers)
        require(is_lost, "a large result is lost only with its machine", source)
        require(source is not work or not end.may_repeat, "a call gets all its retries", work, end.error)

    def _check_input_error(self, work: Work, remote: cb.RemoteError, error: str) -> None:
        source = self._world.named[remote.input_id]
        self._world.seen["a call fails with its input"] += 1
        work.renewals += bool(work.options.key)
        require(work.needs(source), "an error names an input of its call", work, source)
        if remote.cause != cb.RemoteError.RESULT_LOST:
            require(source.has_failed, "an error names the call that has caused it", work, source)
        elif UNKNOWN in error and work in self._came_back:
            self._world.seen["a refused job comes back without its input"] += 1
        elif UNKNOWN in error and source.is_lost:
            self._world.seen["a job fails with an input that was lost with the head"] += 1
            is_inherited = any(_has_failed_with(each, remote.input_id) for each in work.inputs)
            has_cause = is_inherited or source not in work.ready_inputs
            require(has_cause, "a job keeps the results that are there", work, source)
        elif NOT_STORED in error:
            require(self._world.store.had_faults, "an error has a cause", work, error)
        else:
            check_loss(source, self._world)
            is_blocked = BLOCKED in error and (source.options.limit or source.options.lock)
            has_reason = (
                "retries" in error or is_blocked or (source.is_overwritten and "overwritten" in error)
            )
            require(has_reason, "a lost result is made again", source, error)

    def _check_failure(self, work: Work, end: Change) -> None:
        error = end.error
        is_loss = error in (ENDED, SILENT, CRASHED, INTERRUPTED) or (
            len(work.invalid) == 2 and "no valid result" in error
        )
        if error == INTERRUPTED:
            self._world.seen["a job is interrupted by the head's failure"] += 1
            require(self._world.was_head_lost or work.is_lost, "an error has a cause", work, error)
        require(is_loss or (work.failures and error == work.failure), "an error has a cause", work, error)
        may_retry = is_loss or error == "KeyError" or work.options.retry_on == (Exception,)
        require(not (may_retry and end.may_repeat), "a call gets all its retries", work, error)
