"""Handles the end of a *step*, the call of one function of a DAG.

It starts the next steps, answers the DAG's caller, or ends the attempt. A *sink* is a function without
successors.
"""

from __future__ import annotations

from ray_sched.core.calls.call import Call, Header, Result
from ray_sched.core.calls.states import SUCCEEDED, Ended
from ray_sched.core.dag_runs import DagRun, DagRuns, has_blob_for_next
from ray_sched.core.lifecycle.attempts import Attempts
from ray_sched.core.lifecycle.cancellation import Cancellations
from ray_sched.core.values.blobs import Blobs
from ray_sched.core.values.results import Results
from ray_sched.serialization.values import IS_FINAL, failure
from ray_sched.wire.calls_pb2 import Cancellation, Outcome


class StepEnds:
    def __init__(
        self,
        blobs: Blobs,
        dag_runs: DagRuns,
        attempts: Attempts,
        cancellations: Cancellations,
        results: Results,
    ) -> None:
        self._blobs = blobs
        self._dag_runs = dag_runs
        self._attempts = attempts
        self._cancellations = cancellations
        self._results = results

    def on_ended(self, step: Call, now: float) -> None:
        run, ended = self._dag_runs.of_step(step), step.state
        assert isinstance(ended, Ended)
        run.on_ended(step)
        if has_blob_for_next(step):
            self._blobs.add(step, (), now)
        if ended.kind not in (Outcome.DONE, Outcome.INVALID):
            if self._is_current(run):
                may_have_run = ended.kind == Outcome.NOT_RUN and len(run.steps) > 1
                answer = step.answer + IS_FINAL if may_have_run else step.answer
                self._attempts.fail(run.call, ended.kind, ended.error, answer, now)
            self._cancellations.stop_steps(run, Cancellation.WAITING, now)
        elif not run.has_failed:
            self._go_on(run, step, now)
        if not run.open:
            self._dag_runs.remove(run, now)

    def _is_current(self, run: DagRun) -> bool:
        """Return False if the DAG call has ended, or has gone on to its next attempt."""
        return self._dag_runs.of_call(run.call) is run

    def _go_on(self, run: DagRun, step: Call, now: float) -> None:
        is_sink = step.has_succeeded and not step.header.fields.step.has_next
        if is_sink and self._is_current(run):
            self._on_sink_ended(run, step, now)
        self._dag_runs.add_steps(run, step, now)
        if not run.open and self._is_current(run):
            reason = f"function {run.without_result()!r} returned no valid result"
            self._attempts.fail(run.call, Outcome.MAY_RETRY, reason, failure(reason), now)

    def _on_sink_ended(self, run: DagRun, step: Call, now: float) -> None:
        call, first = run.call, run.first_sink
        if run.is_complete:
            self._attempts.end(call, SUCCEEDED, _result_of_dag(call.header, first.result, step.result), now)
        elif not call.header.is_continued:
            is_due = not run.is_answered and not run.needs_files
            run.is_answered |= is_due
            self._results.deliver_sink(call, step.result, first.answer if is_due else None, now)


def _result_of_dag(header: Header, first: Result, last: Result) -> Result:
    """Return the result of a DAG call from those of its first and its last sink."""
    if first is last or header.to.address:
        return last
    if not header.is_stored or header.is_continued:
        return first
    return Result(first.answer, True, last.lattice_type, last.stored or last.answer)
