"""Serializes a call's arguments, and tells the scheduler what they depend on. `sender.py` comes next.

This may happen in any thread, and more than once: a call may wait for its inputs first, and the scheduler may
ask for it in another form.
"""

from __future__ import annotations

from collections.abc import Callable

from ray_sched.client.calls.idempotency_keys import KeyedCalls
from ray_sched.client.calls.pending_call import PendingCall, PendingCalls
from ray_sched.client.calls.sender import Sender
from ray_sched.client.peers import in_program
from ray_sched.client.values.argument_files import ArgumentFiles
from ray_sched.client.values.arguments import Given, arguments_in
from ray_sched.core.calls.call import header_of
from ray_sched.core.calls.programs import ID_LENGTH
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb


class Encoder:
    """Puts the calls of one client into the form in which they are sent. Thread-safe."""

    def __init__(
        self,
        table: PendingCalls,
        sender: Sender,
        files: ArgumentFiles,
        keyed: KeyedCalls,
        send_needs: Callable[[str, str], None] | None,
    ) -> None:
        """`send_needs` is `JobNeeds.send` for the connection; None if the scheduler has no jobs."""
        self._table = table
        self._sender = sender
        self._files = files
        self._keyed = keyed
        self._send_needs = send_needs

    def send(self, call: PendingCall, given: bytes | Given) -> None:
        """Send a call with these arguments. Raises NotRunningError."""
        call.arguments = given if isinstance(given, bytes) else self._serialized(call, given)
        if call.options.detached:
            self._before_job(call)
        self._sender.send(call)

    def send_many(self, calls: list[PendingCall]) -> None:
        """Send calls that have small arguments and the same header. Raises NotRunningError."""
        if calls and calls[0].options.detached:
            self._before_job(calls[0])
        self._sender.send_many(calls)

    def _before_job(self, call: PendingCall) -> None:
        """Send the store keys that a job may need. They go first, so no persisted job lacks them."""
        if self._send_needs is not None:
            self._send_needs(call.future.id[:ID_LENGTH], header_of(call.header).name)

    def follow(self, call: PendingCall, advice: pb.Advice) -> None:
        """Follow the scheduler's advice: send a refused call in the form that it asks for."""
        if advice.needs_values:
            in_program.send_values_instead(call, self._table, self.send)
        elif advice.to_compare:
            self._keyed.compare_inputs(call, advice.to_compare)
        else:
            self._keyed.offer_to_compare(call, advice.holder)

    def serve_files(self, call: PendingCall) -> None:
        """Let executors find the files of a call's large arguments."""
        self._files.serve()
        call.dependencies.has_files = True
        call.change_header(has_files=True, origin=self._files.origin)

    def _serialized(self, call: PendingCall, given: Given) -> bytes:
        """Return a call's arguments, and add to its header what the scheduler has to know of them."""
        by_function = arguments_in(given)
        if isinstance(given, cb.DagCall) and given.HasField("continuation"):
            call.change_header(continuation=given.continuation)
            given.ClearField("continuation")
        if call.options.key is not None:
            self._keyed.prepare(call, given)
        if any(value.shared for arguments in by_function.values() for value in arguments.values):
            self.serve_files(call)
        serialized = given.SerializeToString()
        call.future.argument_bytes = len(serialized) + call.dependencies.weight
        return serialized
