"""The end of the group: running calls get time to finish, durable jobs go on waiting, and other calls end."""

from __future__ import annotations

from typing import Final

from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call, Holder
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.calls.states import HELD, QUEUED, SENT, Delayed, Forgotten
from ray_sched.core.lifecycle.attempts import Attempts
from ray_sched.core.lifecycle.mode import STOPS, GroupMode
from ray_sched.core.slices import Work
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.calls_pb2 import Outcome

STOPPED: Final = "the group was stopped before this call finished"


class Shutdown:
    def __init__(self, data: CallData, waiting: WaitingCalls, mode: GroupMode, attempts: Attempts) -> None:
        self._data = data
        self._waiting = waiting
        self._mode = mode
        self._attempts = attempts

    def drain(self, left_s: float, now: float, *, has_other_members: bool) -> Work[None]:
        """Begin or continue the drain, and apply its phase to the waiting calls. See `mode.py`."""
        mode = self._mode
        if mode.queue_sweeps and mode.is_draining:
            return
        before = mode.drain if mode.is_draining else None
        mode.update_drain(left_s, now, has_other_members=has_other_members)
        if mode.is_joined and has_other_members:
            self._store_large_results(now)
        if mode.drain != before:
            mode.queue_sweeps += 1
            yield from self._sweep(now)
            mode.queue_sweeps -= 1

    def _sweep(self, now: float) -> Work[None]:
        mode = self._mode
        calls = [*self._data.table.calls.values()]
        # The second pass reaches inputs after the calls that have needed them.
        for call in [*calls, *reversed(calls)] if mode.drain.has_other_members else ():
            if self._is_waiting(call) and mode.returns(call):
                self._attempts.return_to_client(call, now)
            yield 1
        for call in calls:
            if self._is_waiting(call) and not mode.may_start(call.header):
                self._attempts.turn_away(call, now)
            elif isinstance(call.state, Delayed) and call.state.until <= now:  # an earlier phase has held it
                self._data.delays.delay(call, now, now)
            yield 1

    def _is_waiting(self, call: Call) -> bool:
        return self._data.dag_runs.phase_of(call) in (QUEUED, HELD)

    def _store_large_results(self, now: float) -> None:
        """Copy the results of futures to the primary's store, where their clients look next."""
        for call, blob in self._data.blobs.of.items():
            if call.header.fields.may_move and Holder.FUTURE in call.holders and not blob.error:
                self._data.blobs.keep(blob, now)

    def running(self) -> int:
        """Return how many calls the group still waits for. It needs executors to store large results."""
        if self._mode.queue_sweeps:  # the calls that are going to leave the queue count, too
            return max(1, self._waiting.count)
        calls = [*self._data.sessions.sent_calls(), *self._waiting, *self._data.blobs.copies]
        if self._mode.is_joined:
            calls += self._data.table.held.calls
            calls += [call for call, blob in self._data.blobs.of.items() if blob.is_uploading]
        return len({self._data.dag_runs.whole(call) for call in calls})

    def end_calls(self, now: float) -> Work[None]:
        """End all pending calls with an error. Durable jobs go on waiting; a running one loses an attempt."""
        for call in [*self._data.table.calls.values()]:
            if not call.is_over and not isinstance(call.state, Forgotten):
                self._end(call, now)
            yield 1

    def _end(self, call: Call, now: float) -> None:
        stays = self._mode.outlives_group(call.header)
        if self._data.dag_runs.phase_of(call) == SENT:
            kind = Outcome.MAY_RETRY if stays else Outcome.FAILED
            died = failure(STOPPED, cause=cb.RemoteError.EXECUTOR_DIED)
            self._attempts.interrupt(call, kind, STOPPED, died, now)
        elif not stays:
            self._attempts.interrupt(call, Outcome.NOT_RUN, STOPS, failure(STOPS, cb.NO_RESOURCES), now)
