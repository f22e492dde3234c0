"""A client's messages about calls, to a native scheduler and back.

`peers/cloudburst.py` has the Cloudburst ones.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from ray_sched.client.calls.answer_stream import AnswerStream
from ray_sched.client.calls.batches import Batches
from ray_sched.client.calls.pending_call import PendingCall, PendingCalls
from ray_sched.client.transport.connection import READ_ATTEMPTS, Connection, OnReply
from ray_sched.client.transport.presence import Presence
from ray_sched.client.transport.replies import body_in
from ray_sched.errors import NotRunningError, RaySchedError, TimedOutError
from ray_sched.runtime.asyncio_internals import running_loop
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.codec import parse
from ray_sched.wire.message_types import CANCELLATION, DROP_HOLDS, LOOKUP, SET_LIMIT

MAX_NAMES: Final = 1000
"""The most ids in one request. The scheduler does nothing else while it looks them up."""
REPLY_S: Final = 5.0
"""The time-out of requests that no thread waits for."""


class Events(NamedTuple):
    """The callbacks from a channel to its owner."""

    on_refused: Callable[[PendingCall, list[bytes] | RaySchedError], None]
    """Gets a call and the reply to it, or the reason why there is none."""
    on_stored: Callable[[PendingCall, str], None]
    """Gets an accepted call, and the store key at which its result will be stored without an answer."""
    on_new_stream: Callable[[], None]
    """Is called when answers may have been lost for good."""
    on_no_stream: Callable[[], None]
    """Is called while the scheduler takes this program for dead."""


class Channel:
    """Sends a client's requests about calls. Thread-safe.

    With `reports`, it reports to the scheduler that this program still runs. For `is_for_server` see
    `Batches`.
    """

    stream_type = AnswerStream
    can_cancel = True

    def __init__(
        self, connection: Connection, table: PendingCalls, events: Events, program: str, *, reports: bool,
        is_for_server: bool,
    ) -> None:  # fmt: skip
        self.caller = program
        """The id with which this client takes answers."""
        self.batches = Batches(connection, events.on_refused, is_for_server)
        self._presence = Presence(connection, program) if reports else None
        self.answers = self.stream_type(
            connection,
            program,
            table.sent,
            events.on_new_stream,
            table.fail_sent,
            self._presence,
            events.on_no_stream,
        )
        self.connection = connection
        self.table = table

    @property
    def reply_to(self) -> str:
        """The address to which the scheduler sends results."""
        return self.connection.reply_to

    def cancel(self, ids: Sequence[str], scope: pb.Cancellation.Scope, timeout_s: float) -> bool:
        """Let the scheduler cancel calls; return whether one of them was waiting.

        A thread that must not wait gets True. Raises TimedOutError, NotRunningError, and KvsError if the
        cancel of a job cannot be written.
        """
        self.batches.send()
        parts = [pb.Cancellation(ids=ids, scope=scope).SerializeToString(), CANCELLATION]
        what = f"cancel call {ids[0]}"
        if self.connection.is_in_callback() or running_loop() is not None:
            self.connection.send_request(ports.FUNCTION_CALL, parts, what, timeout_s, lambda reply: None)
            return True
        reply = self.connection.request(ports.FUNCTION_CALL, parts, what, timeout_s)
        return parse(cb.GenericResponse, body_in(reply, what)).success

    def state_of(self, name: str, timeout_s: float, *, watch: bool = False) -> str:
        """Return the state of a call by its id or idempotency key; "" if the scheduler does not have it.

        With `watch`, its result is sent to this client. Raises TimedOutError, NotRunningError.
        """
        return self._look_up(name, timeout_s, watch).states.get(name, "")

    def work_of(self, name: str, timeout_s: float) -> cb.WorkDone | None:
        """Return how far a running call is, if its function has reported that. Raises as `state_of` does."""
        return self._look_up(name, timeout_s, watch=False).work.get(name)

    def _look_up(self, name: str, timeout_s: float, watch: bool) -> pb.CallStates:
        self.batches.send()
        lookup = pb.Lookup(names=[name])
        if watch:
            lookup.caller, lookup.reply_to = self.caller, self.reply_to
        parts, what = [lookup.SerializeToString(), LOOKUP], f"find call {name!r}"
        reply = self.connection.request(ports.FUNCTION_CALL, parts, what, timeout_s, attempts=READ_ATTEMPTS)
        return parse(pb.CallStates, body_in(reply, what))

    def resume(self, names: Sequence[str], on_reply: OnReply) -> None:
        """Ask for the results of calls. The reply has their states. Raises NotRunningError."""
        self._ask(pb.Lookup(names=names, caller=self.caller, reply_to=self.reply_to, resumes=True), on_reply)

    def look_up(self, names: Sequence[str], on_reply: OnReply) -> None:
        """Ask for the states of calls, without their results. Raises NotRunningError."""
        self._ask(pb.Lookup(names=names), on_reply)

    def deepen(self, name: str, depth: int) -> None:
        """Ask the scheduler to raise a call's nesting depth (see `runtime/nesting.py`).

        This is needed when a function may wait for a call that it has not submitted.

        The request is repeated until the scheduler accepts it. Otherwise the call might never find an
        executor.
        """

        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            if isinstance(reply, RaySchedError) or any(reply[1:]):
                self.connection.call_later(REPLY_S, lambda: self.deepen(name, depth))

        with contextlib.suppress(NotRunningError):
            self._ask(pb.Lookup(names=[name], depth=depth), on_reply)

    def report_lost_arguments(self, id: str) -> None:
        """Say that this client cannot send a call's large arguments again, until the scheduler replies."""

        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            if isinstance(reply, TimedOutError):
                self.report_lost_arguments(id)

        with contextlib.suppress(NotRunningError):
            self._ask(pb.Lookup(names=[id], lacks_arguments=True), on_reply)

    def _ask(self, lookup: pb.Lookup, on_reply: OnReply) -> None:
        parts = [lookup.SerializeToString(), LOOKUP]
        self.connection.send_request(ports.FUNCTION_CALL, parts, "find calls", REPLY_S, on_reply)

    def set_limit(self, message: bytes) -> None:
        """Send a serialized `SetLimit` without waiting. The next call shows whether it has failed."""
        with contextlib.suppress(NotRunningError):
            parts = [message, SET_LIMIT]
            self.connection.send_request(ports.FUNCTION_CALL, parts, "set a limit", REPLY_S, lambda _: None)

    def drop_holds(self, keys: Sequence[str]) -> None:
        """Have hold keys removed: see `client/holds.py`. This is repeated until the scheduler accepts it."""

        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            if isinstance(reply, RaySchedError) or any(reply[1:]):
                self.connection.call_later(REPLY_S, lambda: self.drop_holds(keys))

        with contextlib.suppress(NotRunningError):
            parts = [pb.DropHolds(keys=keys).SerializeToString(), DROP_HOLDS]
            self.connection.send_request(ports.FUNCTION_CALL, parts, "free values", REPLY_S, on_reply)

    def keep_in_touch(self) -> None:
        """Send this program's heartbeat if one is due, even if it has no pending calls."""
        self.answers.check_scheduler(time.monotonic())

    def say_goodbye(self) -> None:
        if self._presence is not None:
            self._presence.say_goodbye()
