"""Makes the futures of a client, and does what they ask for: waiting, cancelling, and the state of a call."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from ray_sched.client.calls.answer_reader import AnswerReader
from ray_sched.client.calls.channel import MAX_NAMES, Channel
from ray_sched.client.calls.pending_block import PendingBlock
from ray_sched.client.calls.pending_call import PendingCalls
from ray_sched.client.future import Future, Operations
from ray_sched.client.transport.connection import Connection
from ray_sched.core.calls.states import DONE, SENT
from ray_sched.errors import NotRunningError, RaySchedError
from ray_sched.runtime.current_call import Progress, progress_in
from ray_sched.sleeping import sleep
from ray_sched.wire import calls_pb2 as pb

CANCEL_S: Final = 2.0
"""How long `cancel_all` waits."""
POLL_S: Final = 0.05
ENDING_S: Final = 2.0
"""How long deadlock detection waits for a call with a lock to finish.

A call that finishes in this time was not waiting for its nested calls.
"""


class Futures:
    """The operations behind the methods of a client's futures. Thread-safe."""

    def __init__(
        self, connection: Connection, table: PendingCalls, channel: Channel, reader: AnswerReader
    ) -> None:
        operations = Operations(self._receive_until, self._cancel, self._is_running, self._progress_of)
        self.links = connection.host, operations
        """The `host` and `operations` arguments for the constructor of `Future`."""
        self._connection = connection
        self._table = table
        self._channel = channel
        self._reader = reader
        self._pid = os.getpid()

    @property
    def is_forked(self) -> bool:
        return os.getpid() != self._pid

    def _receive_until(self, is_done: Callable[[], bool], timeout_s: float | None) -> None:
        if os.getpid() != self._pid:
            raise NotRunningError("the call was made before a fork: only the parent process gets its result")
        self._channel.batches.send()
        self._connection.receive_until(is_done, timeout_s)

    def is_open(self, id: str, timeout_s: float) -> bool:
        """Return whether the scheduler has a call that has not ended. Raises RaySchedError."""
        return self._channel.state_of(id, timeout_s) not in ("", DONE)

    def stays_open(self, timeout_s: float, id: str) -> bool:
        """Return whether a call is still open after `ENDING_S`. This implements `Future.stays_open`."""
        until = time.monotonic() + ENDING_S
        while (is_open := self.is_open(id, timeout_s)) and time.monotonic() < until:
            sleep(POLL_S)
        return is_open

    def _is_running(self, future: Future[Any]) -> bool:
        call = self._table.sent.get(future.id)
        with contextlib.suppress(RaySchedError):
            if call is not None:
                state = self._channel.state_of(future.id, call.timeout_s)
                if not state and call.options.key is not None:  # it shares the result of another call
                    state = self._channel.state_of(call.options.key, call.timeout_s)
                return state in (SENT, DONE) and not future.has_ended()
        return False

    def _progress_of(self, future: Future[Any]) -> Progress | None:
        if (call := self._table.sent.get(future.id)) is None:
            return None
        work = self._channel.work_of(future.id, call.timeout_s)
        return None if work is None else progress_in(work)

    # --- cancelling ---

    def _cancel(self, future: Future[Any], force: bool) -> bool:
        """Cancel a future's call, and return whether that has worked. This implements `Future.cancel`."""
        sent = self._table.sent.get(future.id)
        call = self._table.unfinished.get(future, sent)
        if call is None or self.is_forked or (sent and not self._channel.can_cancel):
            return False
        if isinstance(call, PendingBlock):  # each item gets its answer: some may run
            call.is_cancelled = True
            for item in call.outcomes:
                if isinstance(item, Future) and item not in self._table.unfinished:  # in another session
                    item.cancel(force)
            if not self._channel.answers.is_muted:
                self.cancel(future.id, force, call.timeout_s)
            return False
        # A result may arrive before the reply. It must not end the future if the cancellation succeeds.
        call.cancel_buffer = []
        is_cancelled = False
        try:
            is_cancelled = not sent or self.cancel(future.id, force, call.timeout_s) or force
            is_cancelled = is_cancelled and self._table.remove(call)
        finally:
            if not is_cancelled:
                buffer, call.cancel_buffer = call.cancel_buffer, None
                for result in buffer:
                    self._reader.deliver(call, result)
        return is_cancelled

    def cancel(self, id: str, force: bool, timeout_s: float) -> bool:
        """Let the scheduler cancel a call; return whether no executor had it yet.

        With `force`, also a call that runs is stopped. Raises TimedOutError, NotRunningError.
        """
        scope = pb.Cancellation.RUNNING if force else pb.Cancellation.WAITING
        return self._channel.cancel([id], scope, timeout_s)

    def cancel_all(self, futures: Sequence[Future[Any]]) -> None:
        """Cancel those calls that no executor has yet, without waiting for each."""
        ids = [future.id for future in futures if future.id in self._table.sent or not future.cancel()]
        with contextlib.suppress(RaySchedError):
            for start in range(0, len(ids), MAX_NAMES):
                self._channel.cancel(ids[start : start + MAX_NAMES], pb.Cancellation.WAITING, CANCEL_S)
