"""What native executors report about their runs, and what it means if one of them is gone.

A *run* is one delivery of a call to an executor. Its *outcome* is its result or error.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import AttemptNotes, Call, Header, Result
from ray_sched.core.calls.process_links import ProcessLink, merge_load
from ray_sched.core.calls.sessions import ENDED, ExecutorSession
from ray_sched.core.calls.states import STREAM, Ended
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.lifecycle.attempts import Attempts
from ray_sched.core.lifecycle.other_python import OtherPythonJobs
from ray_sched.core.runs.retry_rule import outcome_after, requested_backoff_s
from ray_sched.core.scheduling.dispatcher import Dispatcher
from ray_sched.core.scheduling.program_processes import RETRY_S
from ray_sched.errors import BadMessageError, TimeLimitError
from ray_sched.serialization.values import failure
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire.codec import parse


class RunReports:
    def __init__(
        self, data: CallData, dispatcher: Dispatcher, executors: ExecutorTable, attempts: Attempts
    ) -> None:
        self._table = data.table
        self._sessions = data.sessions
        self._results = data.results
        self._blobs = data.blobs
        self._inputs = data.inputs
        self._rules = data.rules
        self._stats = data.stats
        self._dag_runs = data.dag_runs
        self._splitter = dispatcher.splitter
        self._preferences = dispatcher.preferences
        self._health = dispatcher.health
        self._processes = dispatcher.processes
        self._known = dispatcher.functions.known
        self._meter = dispatcher.steps.meter
        self._leave_to_cloudburst = dispatcher.selector.leave_to_cloudburst
        self._executors = executors
        self._attempts = attempts
        self._other_python = OtherPythonJobs(data, self._known, attempts)

    # --- executors ---

    def on_status(self, address: Address, status: internal.ThreadStatus, now: float) -> None:
        """Process a status of a native executor, with the reports in it."""
        session, replaced, ignored = self._sessions.on_status(address, status, now)
        merge_load(session.links.values(), status)
        self._executors.on_load(address, status, session.unfinished, now)
        if replaced is not None:
            self._on_gone(replaced, ENDED, now)
        if ignored:
            self._on_lost(ignored, ENDED, now)
        if status.origin != session.origin or status.is_departing != session.is_departing:
            session.origin, session.is_departing = status.origin, status.is_departing
            self._blobs.on_executor(session, not session.is_departing, now)
        if status.is_ending:
            self._executors.died(session.address)
        self._follow_stops(session, session.own, status, now)
        self._take_reports(session, session.own, status, now)

    def on_process_status(self, session: ExecutorSession, status: internal.ThreadStatus, now: float) -> None:
        """Process a status of a program's process."""
        link = self._sessions.on_process_status(session, status, now)
        executor = self._executors.executors.get(session.address)
        if executor is not None and executor.reports:
            merge_load(session.links.values(), status)
            self._executors.on_process_load(executor, status, session.unfinished, now)
        self._follow_stops(session, link, status, now)
        self._take_reports(session, link, status, now)
        if status.has_exited:
            session.remove_if_unused(link)

    def on_runs(
        self, session: ExecutorSession, link: ProcessLink, executor: Executor, status: internal.ThreadStatus,
        now: float,
    ) -> None:  # fmt: skip
        """Process a status that reports only on runs, and changes nothing else about the executor."""
        session.on_status(link, status, now)
        self._executors.on_runs(executor, status, session.unfinished, now)
        self._take_reports(session, link, status, now)

    def _take_reports(
        self, session: ExecutorSession, link: ProcessLink, status: internal.ThreadStatus, now: float
    ) -> None:
        if status.cache_events:  # first, because a fetch explains a slow run
            self._executors.cached_keys.on_events(session.address[0], status.cache_events, now)
        for report in status.reports[:]:
            if link.reports.take(report.number, status.oldest_report):
                if report.progress:
                    self._take_progress(session, report, now)
                if report.notes:
                    self._take_notes(session, report, now)
                self._on_answers(session, report, now)
                if report.outcomes or report.missed:
                    self._on_outcomes(session, link, report, now)
        if self._meter.executors:
            self._meter.on_status(self._executors.executors.get(session.address), now)
        if status.wants_receipt or link.reports.received < link.reports.seen:
            self._sessions.send_heartbeat(session, link)

    def tick(self, now: float) -> None:
        """End the calls of executors that are gone, and resume the jobs that have got new code."""
        self._other_python.tick(now)
        for session, reason in self._sessions.tick(now):
            self._executors.died(session.address)
            self._on_gone(session, reason, now)

    def _follow_stops(
        self, session: ExecutorSession, link: ProcessLink, status: internal.ThreadStatus, now: float
    ) -> None:
        """Note the functions that a process has stopped, but that may still execute."""
        if status.is_ending:
            link.lingering.update(session.runs_of(link))
        else:
            link.lingering = {*status.stopping_runs}
        if session.lingering or link.lingering:
            self._set_lingering(
                session, {run for each in session.links.values() for run in each.lingering}, now
            )

    def _set_lingering(self, session: ExecutorSession, runs: set[int], now: float) -> None:
        """Set the runs whose functions still execute after their outcome. They keep their locks and slots."""
        for run in sorted((runs & session.calls.keys()) - session.lingering.keys()):
            session.lingering[run] = self._dag_runs.whole(session.calls[run])
            self._rules.linger(session.lingering[run])
        for run in sorted(session.lingering.keys() - runs, reverse=True):
            self._rules.stop_lingering(session.lingering.pop(run), now)

    def _on_gone(self, session: ExecutorSession, reason: str, now: float) -> None:
        self._set_lingering(session, set(), now)
        self._blobs.on_executor_gone(session, now)
        self._on_lost([*session.calls.values()], reason, now)

    def _on_lost(self, calls: list[Call], reason: str, now: float) -> None:
        error = failure(reason, cause=cb.RemoteError.EXECUTOR_DIED)
        for call in [item for each in calls for item in self._splitter.into_items(each, now)]:
            self._stats.on_failed(call.header.name)
            self._preferences.on_failed(call)
            self._attempts.fail(call, pb.Outcome.MAY_RETRY, reason, error, now)

    # --- runs ---

    def _take_progress(self, session: ExecutorSession, report: pb.Report, now: float) -> None:
        for progress in report.progress:
            if progress.progress.is_start:
                session.recalled.discard(progress.run)
            if (call := self._splitter.of_run(session, progress.run, now)) is not None:
                self._on_progress(call, progress.progress, now)

    def _take_notes(self, session: ExecutorSession, report: pb.Report, now: float) -> None:
        # A note would keep its whole report in memory, with the results.
        for note in pb.Report(notes=report.notes).notes:
            if (call := self._splitter.of_run(session, note.run, now)) is not None:
                self._stats.on_note(call, note)

    def _on_outcomes(
        self, session: ExecutorSession, link: ProcessLink, report: pb.Report, now: float
    ) -> None:
        returned, delayed = [], set[Call]()
        for outcome in report.outcomes:
            if (call := self._splitter.of_run(session, outcome.run, now)) is None:
                continue
            del session.calls[outcome.run]
            if outcome.kind == pb.Outcome.RETURNED:
                returned.append(call)
                if outcome.is_refused and not self._processes.on_refused(session, link, call, now):
                    delayed.add(call)
            else:
                self._note_health(call, session.address, outcome, now)
                self._on_outcome(call, outcome, now)
        if report.lost_until:
            self._on_lost(self._take_runs(session, link, 0, report.lost_until, now), ENDED, now)
        for first, last in zip(report.missed[::2], report.missed[1::2], strict=False):
            returned += self._take_runs(session, link, first, last, now)
        if returned and (executor := self._executors.executors.get(session.address)):
            oldest = next(iter(session.calls.values()), None)
            self._meter.on_returned(executor, sum([call.count for call in returned]), oldest)
        for call in reversed(returned):  # each goes to the front of its queue
            self._attempts.give_back(call, now, delay_s=RETRY_S if call in delayed else 0.0)

    def _note_health(self, call: Call, address: Address, outcome: pb.Outcome, now: float) -> None:
        if outcome.kind in (pb.Outcome.DONE, pb.Outcome.INVALID):
            self._health.on_done([call], address, now)
        elif outcome.kind in (pb.Outcome.FAILED, pb.Outcome.MAY_RETRY):
            only_polls = requested_backoff_s(outcome.value) is not None
            cannot_load = outcome.cannot_load or outcome.needs_other_python
            if not only_polls and not cannot_load and not self._has_rest_of_batch(call, address):
                self._health.on_failed(call, address, now)

    def _has_rest_of_batch(self, call: Call, address: Address) -> bool:
        """Return whether a further call of the same batch follows. A batch fails as one run."""
        following = self._sessions.by_address[address].calls.get(call.run + 1)
        takes_batches = call.header.target.is_batching or self._known.settings_of(call.header.name).batch_size
        return bool(takes_batches) and following is not None and following.state is call.state

    def _on_answers(self, session: ExecutorSession, report: pb.Report, now: float) -> None:
        """End the runs that have succeeded with nothing but an answer. Most runs do."""
        runs, values = report.runs[:], report.values[:]
        answers: Iterable[tuple[int, bytes]] = zip(runs, values, strict=False)
        if self._table.blocks:
            answers = self._splitter.answers_by_block(session, runs, values, now)
        calls: list[Call] = []
        results: list[Result] = []
        for run, answer in answers:
            if (call := session.calls.pop(run, None)) is None:
                continue
            if calls and call.header is not calls[0].header:
                self._health.on_done(calls, session.address, now)
                self._attempts.succeed(calls, results, now)
                calls, results = [], []
            calls.append(call)
            results.append(Result(answer))
        if calls:
            self._health.on_done(calls, session.address, now)
            self._attempts.succeed(calls, results, now)

    def _take_runs(
        self, session: ExecutorSession, link: ProcessLink, first: int, last: int, now: float
    ) -> list[Call]:
        """Remove from a session the calls that a process was sent with these numbers, and return them."""
        self._splitter.cut_before(session, first, now)
        self._splitter.cut_before(session, last + 1, now)
        return [session.calls.pop(run) for run in sorted(session.runs_of(link)) if first <= run <= last]

    def _on_progress(self, call: Call, progress: cb.Progress, now: float) -> None:
        header, whole = call.header, self._dag_runs.whole(call)
        if progress.is_start:
            self._rules.on_started(whole, now)
            return
        is_item, is_line = progress.HasField("item"), bool(progress.lines)
        is_notice = progress.HasField("read") or bool(progress.warning)
        if is_item:
            if STREAM not in call.marks:
                self._table.mark(call, STREAM, now)
            self._results.add_item(call, progress, now)
        elif (header.options.detached or not (is_line or is_notice)) and not whole.has_ended:
            whole.notes = whole.notes or AttemptNotes()
            whole.notes.add(progress)
        if header.reply_to and (is_item or is_notice or (is_line and header.fields.prints)):
            self._results.callers.progress((header.caller, header.reply_to), whole.id, progress, now)

    def _on_outcome(self, call: Call, outcome: pb.Outcome, now: float) -> None:
        kind = outcome.kind
        if kind in (pb.Outcome.NOT_SHARED, pb.Outcome.NO_INPUT):
            self._on_not_started(call, outcome, now)
        elif kind in (pb.Outcome.DONE, pb.Outcome.INVALID):
            self._attempts.end(call, Ended(kind), _result_in(outcome), now)
        elif outcome.cannot_load and self._leave_to_cloudburst(call):
            self._attempts.give_back(call, now)
        elif outcome.needs_other_python and self._other_python.may_wait(call):
            self._other_python.hold(call, outcome.error, now)
        else:
            if kind != pb.Outcome.CANCELLED:
                self._stats.on_failed(outcome.function or call.header.name)
            if (
                kind == pb.Outcome.MAY_RETRY and requested_backoff_s(outcome.value) is None
            ):  # else it only polls
                self._preferences.on_failed(call)
            self._attempts.fail(call, _judged(outcome, call.header), outcome.error, outcome.value, now)

    def _on_not_started(self, call: Call, outcome: pb.Outcome, now: float) -> None:
        """Handle a run whose executor could not read an argument or an input."""
        if self._attempts.is_unwanted(call):
            self._attempts.give_back(call, now)
        elif outcome.kind == pb.Outcome.NOT_SHARED:
            self._attempts.ask_for_arguments(call, now)
        elif not outcome.value:
            self._attempts.wait_for_store(call, now)
        elif (error := self._inputs.on_missed(call, outcome.error, outcome.value, now)) is not None:
            self._attempts.fail(call, error.kind, error.text, error.value, now)


def _judged(outcome: pb.Outcome, header: Header) -> pb.Outcome.Kind:
    """Return the `Outcome.Kind` of a failure, after applying `retry_on` to an exceeded time limit.

    A function that holds the GIL past its limit is killed with its process. The executor's next process
    reports that, but does not know `retry_on`.
    """
    if outcome.kind == pb.Outcome.MAY_RETRY and (retry_on := header.fields.options.retry_on):
        with contextlib.suppress(BadMessageError):
            if parse(cb.Value, outcome.value).error.cause == cb.RemoteError.TIME_LIMIT:
                return outcome_after(TimeLimitError, retry_on)
    return outcome.kind


def _result_in(outcome: pb.Outcome) -> Result:
    if outcome.HasField("stored"):
        return Result(outcome.value, True, outcome.lattice_type, outcome.stored)
    return Result(outcome.value, is_written=outcome.is_stored)
