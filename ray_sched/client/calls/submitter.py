"""Makes a new call pending: adds it to the table, and binds it to its caller's stream, span and locks.

This happens once for each call, in the caller's thread. `encoder.py` comes next.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from typing import Any

from ray_sched.client.calls.channel import Channel
from ray_sched.client.calls.encoder import Encoder
from ray_sched.client.calls.futures import Futures
from ray_sched.client.calls.pending_call import PendingCall, PendingCalls
from ray_sched.client.calls.shutdown import ClientShutdown
from ray_sched.client.future import Future
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.client.peers.peer import Feature, Peer
from ray_sched.client.streams import Items
from ray_sched.client.transport.connection import Connection
from ray_sched.client.values.arguments import Given
from ray_sched.errors import CallCancelledError, InvalidArgumentError
from ray_sched.runtime import nesting, spans


class Submitter:
    """Submits the calls of one client. Thread-safe. For `await_inputs` see `Router.await_inputs`."""

    def __init__(
        self,
        connection: Connection,
        peer: Peer,
        table: PendingCalls,
        channel: Channel,
        futures: Futures,
        shutdown: ClientShutdown,
        encoder: Encoder,
        await_inputs: Callable[[PendingCall], None],
        *,
        shows_prints: bool,
    ) -> None:
        self.connection = connection
        self.table = table
        self.channel = channel
        self._peer = peer
        self._futures = futures
        self._shutdown = shutdown
        self._encoder = encoder
        self._await_inputs = await_inputs
        self._shows_prints = shows_prints

    def submit(
        self, call: PendingCall, given: bytes | Given, options: Options, items: Items | None = None, *,
        has_span: bool = False,
    ) -> Future[Any]:  # fmt: skip
        """Add a call to the table, and send it. `has_span`: its header has a trace context already."""
        self.channel.batches.wait_for_capacity()
        future = call.future
        if options is not DEFAULTS:
            call.options = options
        if items is not None:
            self._add_stream(call, items)
        if spans.are_on() and not has_span:
            call.change_header(traceparent=spans.of_call(future.what, future))
        if self._shows_prints:
            call.context = copy_context()
        if nesting.home is not None or nesting.local_hosts:
            self._add_outer_locks(call)
        self.table.unfinished[future] = call  # before the send, because the result may come at once
        if not self._shutdown.is_planned:
            self._shutdown.plan()
        try:
            if call.dependencies.futures and not isinstance(given, bytes):
                self._await_inputs(call)
                self._peer.send_with_futures(call, given, self.table, self._encoder.send)
            else:
                self._encoder.send(call, given)
        except BaseException:
            self.table.unfinished.pop(future, None)
            raise
        return future

    def submit_many(self, calls: list[PendingCall], options: Options, context: Context | None) -> None:
        """Submit calls that have small arguments and the same header. Raises NotRunningError."""
        for call in calls:
            call.options = options
            call.context = context
        if not self._shutdown.is_planned:
            self._shutdown.plan()
        self._encoder.send_many(calls)

    def context(self) -> Context | None:
        """Return `PendingCall.context` for a call from this thread."""
        return copy_context() if self._shows_prints else None

    def _add_stream(self, call: PendingCall, items: Items) -> None:
        what = call.future.what
        self._peer.require(Feature.STREAMS, what)
        if call.options.key is not None or call.options.detached:
            raise InvalidArgumentError(
                f"{what}: a call with `key` or `detached` cannot be streamed; a plain call returns all items"
            )
        call.items = items
        call.change_header(stream=True)
        self._begin_stream(call, items)

    def _begin_stream(self, call: PendingCall, items: Items) -> None:
        closed = CallCancelledError(f"{call.future.what} was cancelled, because its client was closed")
        items.begin(
            call.future, self.connection, partial(self.table.fail, call, closed), self.channel.batches.send
        )

    def _add_outer_locks(self, call: PendingCall) -> None:
        """Record the locks of the function that makes a call, so that a deadlock can be detected."""
        if not (held := nesting.held_locks()):
            return
        needed = [each.locks for each in call.dependencies.futures.values()]
        call.future.locks = frozenset([call.options.lock or ""]).union(*needed).intersection(held)
        call.future.stays_open = partial(self._futures.stays_open, call.timeout_s)
        if not call.options.detached:
            call.change_header(outer_locks={lock: id for lock, (id, _) in held.items()})

    def adopt(self, call: PendingCall) -> None:
        """Send a call that another session has passed on. It is in the table. Raises NotRunningError."""
        call.on_adopted(self.table)
        if call.dependencies.has_files:
            self._encoder.serve_files(call)
        call.change_header(caller=self.channel.caller, reply_to=self.channel.reply_to)
        if call.items is not None:
            self._begin_stream(call, call.items)
        if not self._shutdown.is_planned:
            self._shutdown.plan()
        self._encoder.send(call, call.arguments)
