"""The end of the group: running calls get time to finish, durable jobs go on waiting, and other calls end."""

from __future__ import annotations

import itertools
from typing import Final

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.calls.states import HELD, QUEUED, SENT, Forgotten
from ray_sched.core.calls.table import CallTable
from ray_sched.core.dispatch.dag_runs import DagRuns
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
        cancellations: Cancellations,
    ) -> None:
        self._mode = mode
        self._table = table
        self._waiting = waiting
        self._sessions = sessions
        self._blobs = blobs
        self._dag_runs = dag_runs
        self._cancellations = cancellations

    def begin_drain(self, now: float) -> Work[None]:
        """Start no further calls, except for those that running ones need."""
        mode = self._mode
        if mode.is_draining:
            return
        mode.is_draining = True
        mode.queue_sweeps += 1
        for call in [*self._table.calls.values()]:
            if self._dag_runs.phase_of(call) in (QUEUED, HELD) and not mode.may_start(call.header):
                self._cancellations.turn_away(call, now)
            yield 1
        mode.queue_sweeps -= 1

    def running(self) -> int:
        """Return how many calls the group still waits for. It needs executors to store large results."""
        if self._mode.queue_sweeps:  # the calls that are going to leave the queue count, too
            return max(1, self._waiting.count)
        calls = itertools.chain(self._sessions.sent_calls(), self._waiting, self._blobs.copies)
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
