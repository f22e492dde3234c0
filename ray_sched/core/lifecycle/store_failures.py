"""Handles the calls whose results are lost on their way to the store, or pile up before it.

| if | then |
| --- | --- |
| a machine is lost before it has stored a large result | the call runs again if it has `retries`, or fails |
| the store is down, and too many results wait for it | calls with such results are delayed or refused |
"""

from __future__ import annotations

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.delays import Delays
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.lifecycle.attempts import Attempts
from ray_sched.core.lifecycle.mode import STORE_DELAY_S, GroupMode
from ray_sched.core.values.blobs import LOST, Blobs, why_not_again
from ray_sched.core.values.inputs import Inputs
from ray_sched.core.values.results import Results, is_current
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.calls_pb2 import Outcome


class StoreFailures:
    def __init__(
        self,
        mode: GroupMode,
        blobs: Blobs,
        results: Results,
        inputs: Inputs,
        waiting: WaitingCalls,
        delays: Delays,
        attempts: Attempts,
    ) -> None:
        self._mode = mode
        self._blobs = blobs
        self._results = results
        self._inputs = inputs
        self._waiting = waiting
        self._delays = delays
        self._attempts = attempts

    def end_writes(self, now: float) -> None:
        """Process the outcomes of the writes that machines were ordered to make."""
        while self._blobs.written:
            write, error, is_lost = self._blobs.written.popleft()
            call = write.call
            assert call is not None
            if is_lost and is_current(write) and (call.header.is_stored or call.header.is_kept):
                self._on_lost(call, now)
            self._results.on_written(write, error, now)

    def _on_lost(self, call: Call, now: float) -> None:
        if not (reason := why_not_again(call)):
            self._inputs.make_again(call, now)
            return
        self._blobs.remove(call)
        error = f"{LOST}; {reason}"
        self._attempts.fail(
            call, Outcome.FAILED, error, failure(error, cause=cb.RemoteError.RESULT_LOST), now
        )

    def tick(self, now: float) -> None:
        """Delay the queued calls that have to wait for the store. `QueueEntry` keeps further ones out."""
        mode, was_stuck = self._mode, self._mode.is_store_stuck
        mode.is_store_stuck = self._results.backlog.is_stuck(now)
        if was_stuck or not mode.is_store_stuck:
            return
        for call in [each for each in self._waiting if mode.waits_for_store(each.header)]:
            self._waiting.remove(call, may_return=True)
            self._delays.delay(call, now + STORE_DELAY_S, now)
