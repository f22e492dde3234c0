"""The end of the group: running calls get time to finish, durable jobs go on waiting, and other calls end."""

from __future__ import annotations

from typing import Final

from ray_sched.core.calls.call import Call, Holder
from ray_sched.core.calls.delays import Delays
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.calls.states import HELD, QUEUED, SENT, Delayed, Forgotten
from ray_sched.core.calls.table import CallTable
from ray_sched.core.dag_runs import DagRuns
from ray_sched.core.lifecycle.cancellation import Cancellations
from ray_sched.core.lifecycle.mode import STOPS, GroupMode
from ray_sched.core.slices import Work
from ray_sched.core.values.blobs import Blobs
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.calls_pb2 import Outcome

STOPPED: Final = "the group was stopped before this call finished"


class Shutdown:
    def __init__(
        self,
        mode: GroupMode,
        table: CallTable,
        waiting: WaitingCalls,
        sessions: Sessions,
        blobs: Blobs,
        dag_runs: DagRuns,
        delays: Delays,
        cancellations: Cancellations,
    ) -> None:
        self._mode = mode
        self._table = table
        self._waiting = waiting
        self._sessions = sessions
        self._blobs = blobs
        self._dag_runs = dag_runs
        self._delays = delays
        self._cancellations = cancellations

    def drain(self, left_s: float, now: float, *, has_other_members: bool) -> Work[None]:
        """Begin or continue the drain, and apply its phase to the waiting calls. See `drain.py`."""
        mode = self._mode
        if mode.queue_sweeps and mode.is_draining:
            return
        before = mode.drain.state if mode.is_draining else None
        mode.is_draining = True
        mode.drain.update(left_s, now, has_other_members=has_other_members)
        if mode.is_joined and has_other_members:
            self._store_large_results(now)
        if mode.drain.state != before:
            mode.queue_sweeps += 1
            yield from self._sweep(now)
            mode.queue_sweeps -= 1

    def _sweep(self, now: float) -> Work[None]:
        mode = self._mode
        calls = [*self._table.calls.values()]
        # The second pass reaches inputs after the calls that have needed them.
        for call in [*calls, *reversed(calls)] if mode.drain.state.has_other_members else ():
            if self._is_waiting(call) and mode.drain.returns(call):
                self._cancellations.return_to_client(call, now)
            yield 1
        for call in calls:
            if self._is_waiting(call) and not mode.may_start(call.header):
                self._cancellations.turn_away(call, now)
            elif isinstance(call.state, Delayed) and call.state.until <= now:  # an earlier phase has held it
                self._delays.delay(call, now, now)
            yield 1

    def _is_waiting(self, call: Call) -> bool:
        return self._dag_runs.phase_of(call) in (QUEUED, HELD)

    def _store_large_results(self, now: float) -> None:
        """Copy the results of futures to the primary's store, where their clients look next."""
        for call, blob in self._blobs.of.items():
            if call.header.fields.may_move and Holder.FUTURE in call.holders and not blob.error:
                self._blobs.keep(blob, now)

    def running(self) -> int:
        """Return how many calls the group still waits for. It needs executors to store large results."""
        if self._mode.queue_sweeps:  # the calls that are going to leave the queue count, too
            return max(1, self._waiting.count)
        calls = [*self._sessions.sent_calls(), *self._waiting, *self._blobs.copies]
        if self._mode.is_joined:
            calls += self._table.held.calls
            calls += [call for call, blob in self._blobs.of.items() if blob.is_uploading]
        return len({self._dag_runs.whole(call) for call in calls})

    def end_calls(self, now: float) -> Work[None]:
        """End all pending calls with an error. Durable jobs go on waiting; a running one loses an attempt."""
        for call in [*self._table.calls.values()]:
            if not call.is_over and not isinstance(call.state, Forgotten):
                self._end(call, now)
            yield 1

    def _end(self, call: Call, now: float) -> None:
        stays = self._mode.outlives_group(call.header)
        if self._dag_runs.phase_of(call) == SENT:
            kind = Outcome.MAY_RETRY if stays else Outcome.FAILED
            died = failure(STOPPED, cause=cb.RemoteError.EXECUTOR_DIED)
            self._cancellations.interrupt(call, kind, STOPPED, died, now)
        elif not stays:
            self._cancellations.interrupt(call, Outcome.NOT_RUN, STOPS, failure(STOPS, cb.NO_RESOURCES), now)
