"""Ending a call, or an attempt at it, from outside: for its caller, or because the group cannot go on."""

from __future__ import annotations

from ray_sched.core.calls.call import Call, Result
from ray_sched.core.calls.delays import Delays
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.calls.states import CANCEL, DONE, HOLD, SENT, Delayed, Ended, HandedOver, Queued, Sent
from ray_sched.core.calls.table import CallTable
from ray_sched.core.dag_runs import DagRun, DagRuns
from ray_sched.core.lifecycle.attempts import Attempts
from ray_sched.core.lifecycle.mode import STOPS
from ray_sched.core.scheduling.blocks import BlockSplitter
from ray_sched.core.values.idempotency_keys import CallKeys
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.calls_pb2 import Cancellation, Outcome


class Cancellations:
    def __init__(
        self,
        table: CallTable,
        waiting: WaitingCalls,
        sessions: Sessions,
        keys: CallKeys,
        delays: Delays,
        dag_runs: DagRuns,
        attempts: Attempts,
        splitter: BlockSplitter,
    ) -> None:
        self._table = table
        self._waiting = waiting
        self._sessions = sessions
        self._keys = keys
        self._delays = delays
        self._dag_runs = dag_runs
        self._attempts = attempts
        self._splitter = splitter

    def cancel(self, call: Call, scope: Cancellation.Scope, now: float) -> bool:
        """Cancel a call as far as `scope` allows. Return whether it was still waiting."""
        phase = self._dag_runs.phase_of(call)
        has_begun = phase == SENT
        if phase == DONE or (has_begun and scope == Cancellation.WAITING):
            return False
        if isinstance(call.state, (Sent, HandedOver)):
            for item in self._splitter.into_items(call, now):
                self._stop_run(item, scope, now)
            return False
        run = self._dag_runs.of_call(call)
        self._waiting.remove(call)
        self._attempts.end_as_cancelled(call, now, has_begun=has_begun)
        self.stop_steps(run, scope, now)
        return not has_begun

    def _stop_run(self, call: Call, scope: Cancellation.Scope, now: float) -> None:
        if (session := self._sessions.of(call)) is not None:  # Cloudburst executors cannot stop a call
            self._keys.remove(call, now)
            self._table.mark(call, CANCEL, now, scope)
            self._sessions.cancel(session, call.run, scope)

    def stop_steps(self, run: DagRun | None, scope: Cancellation.Scope, now: float) -> None:
        """Start no further functions of a DAG attempt, and cancel the pending ones. `run` may be None."""
        if run is None or run.has_failed:
            return
        run.has_failed = True
        for step in run.steps.values():
            self.cancel(step, scope, now)

    def interrupt(self, call: Call, kind: int, error: str, answer: bytes, now: float) -> None:
        """End a pending call's attempt, or its wait, with an error.

        For a `Queued` call, pass a `kind` that allows no retry.
        """
        run = self._dag_runs.of_call(call)
        self._waiting.remove(call)
        self._sessions.take_back(call)
        self._attempts.fail(call, kind, error, answer, now)
        self.stop_steps(run, Cancellation.WAITING, now)

    def take_back(self, call: Call, until: float, now: float) -> None:
        """Delay a call whose run was never sent. Do nothing if the call no longer has that run."""
        if self._sessions.take_back(call):
            self._delays.delay(call, until, now)
            if self._attempts.is_unwanted(call):
                self._attempts.end_as_cancelled(call, now)

    def return_to_client(self, call: Call, now: float) -> bool:
        """End a waiting call, so that its client resends it to another member.

        Return False without a client.
        """
        if not self._attempts.has_client(call):
            return False
        run = self._dag_runs.of_call(call)
        self._waiting.remove(call)
        answer = failure(STOPS, cb.NO_RESOURCES, cause=cb.RemoteError.NOT_STARTED)
        self._attempts.end(call, Ended(Outcome.NOT_RUN, STOPS), Result(answer), now)
        self.stop_steps(run, Cancellation.WAITING, now)
        return True

    def turn_away(self, call: Call, now: float) -> None:
        """Handle a waiting call while the group stops: a job is delayed, and any other call ends."""
        run = self._dag_runs.of_call(call)
        if not call.header.is_job:
            self.interrupt(call, Outcome.NOT_RUN, STOPS, failure(STOPS, cb.NO_RESOURCES), now)
        elif run is not None or isinstance(call.state, Queued):
            self._waiting.remove(call)
            self._table.transition([call], HOLD, now, Delayed(now))
            self.stop_steps(run, Cancellation.WAITING, now)
