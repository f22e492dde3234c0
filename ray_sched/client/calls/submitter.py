"""Makes a new call pending, and serializes its arguments. `sender.py` comes next.

A call is added to the table, and bound to its caller's stream, span and locks, once and in the caller's
thread. It may be serialized later and more than once: it may wait for its inputs first, and the scheduler may
ask for another form.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterator
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from ray_sched.client.calls.futures import Futures
from ray_sched.client.calls.idempotency_keys import KeyedCalls, Submit
from ray_sched.client.calls.pending_call import PendingCall
from ray_sched.client.calls.renewal import Renewals
from ray_sched.client.calls.sender import Sender
from ray_sched.client.calls.shutdown import ClientShutdown
from ray_sched.client.future import Future
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.client.peers import in_program
from ray_sched.client.peers.capabilities import Feature
from ray_sched.client.peers.contact import Contact
from ray_sched.client.streams import Items
from ray_sched.client.values.arguments import Given, arguments_in
from ray_sched.core.calls.programs import ID_LENGTH
from ray_sched.errors import CallCancelledError, InvalidArgumentError
from ray_sched.runtime import nesting, spans
from ray_sched.runtime.needs import make_lasting
from ray_sched.serialization.values import may_be_error
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb


def _without_functions(*given: Any) -> Future[Any]:
    raise InvalidArgumentError("this client cannot register functions: pass the result instead of the future")


@dataclass(frozen=True)
class ClientSide:
    """What all sessions of one client share."""

    shows_prints: bool = False
    is_for_server: bool = False
    """Whether calls come from an event loop that never blocks, and are sent at its next turn."""
    program: str = field(default_factory=lambda: os.urandom(ID_LENGTH // 2).hex())
    """The program's id, unless a function makes the call: see `core/calls/programs.py`."""
    numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    """The numbers in the ids of calls. Ids are store keys, too, so all members' calls share them."""
    renewals: Renewals = field(default_factory=Renewals)
    before_exit: Callable[[], None] = lambda: None
    """Runs at the program's normal end, and may still make calls."""
    submit: Submit = _without_functions
    """Calls a Python function. Only calls that have futures among their arguments need it."""


class Submitter:
    """Submits the calls of one client. Thread-safe. For `await_inputs` see `Router.await_inputs`."""

    def __init__(
        self,
        contact: Contact,
        client: ClientSide,
        sender: Sender,
        futures: Futures,
        shutdown: ClientShutdown,
        await_inputs: Callable[[PendingCall], None],
    ) -> None:
        self.channel = sender.channel
        self.futures = futures
        self.files = sender.large_arguments.files
        self._table = sender.channel.table
        self._peer = contact.peer
        self._client = client
        self._sender = sender
        self._shutdown = shutdown
        self._await_inputs = await_inputs
        self._keyed = KeyedCalls(contact.kvs, sender, futures, client.submit)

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
            call.change_header(traceparent=spans.of_call(future.what, future, _error_of))
        if self._client.shows_prints:
            call.context = copy_context()
        if (nesting.home is not None or nesting.local_hosts) and nesting.current():
            self._add_outer_locks(call)
        self._table.unfinished[future] = call  # before the send, because the result may come at once
        if not self._shutdown.is_planned:
            self._shutdown.plan()
        if values := call.dependencies.values:
            call.change_header(needs=sorted(values))
            if options.detached or options.key is not None:
                make_lasting(values.values())
        try:
            if call.dependencies.futures and not isinstance(given, bytes):
                self._await_inputs(call)
                self._peer.send_with_futures(call, given, self._table, self._send)
            else:
                self._send(call, given)
        except BaseException:
            self._table.unfinished.pop(future, None)
            raise
        return future

    def submit_block(self, call: PendingCall, options: Options, context: Context | None) -> None:
        """Submit a block of a map, which may have a single item. Raises NotRunningError."""
        call.options = options
        call.context = context
        if not self._shutdown.is_planned:
            self._shutdown.plan()
        self._table.unfinished[call.future] = call
        self._sender.send_block(call)

    def context(self) -> Context | None:
        """Return `PendingCall.context` for a call from this thread."""
        return copy_context() if self._client.shows_prints else None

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
            call.future,
            self.channel.connection,
            partial(self._table.fail, call, closed),
            self.channel.batches.send,
            self.futures.large_results,
        )

    def _add_outer_locks(self, call: PendingCall) -> None:
        """Record the locks of the function that makes a call, so that a deadlock can be detected."""
        if not (held := nesting.held_locks()):
            return
        needed = [each.locks for each in call.dependencies.futures.values()]
        call.future.locks = frozenset([call.options.lock or ""]).union(*needed).intersection(held)
        call.future.stays_open = partial(self.futures.stays_open, call.timeout_s)
        if not call.options.detached:
            call.change_header(outer_locks={lock: id for lock, (id, _) in held.items()})

    def adopt(self, call: PendingCall) -> None:
        """Send a call that another session has passed on. It is in the table. Raises NotRunningError."""
        call.on_adopted(self._table)
        if call.dependencies.has_files:
            self._serve_files(call)
        call.change_header(caller=self.channel.caller, reply_to=self.channel.reply_to)
        if call.items is not None:
            self._begin_stream(call, call.items)
        if not self._shutdown.is_planned:
            self._shutdown.plan()
        self._send(call, call.arguments)

    # --- serializing, in any thread ---

    def _send(self, call: PendingCall, given: bytes | Given) -> None:
        """Send a call with these arguments. Raises NotRunningError."""
        call.arguments = given if isinstance(given, bytes) else self._serialized(call, given)
        self._sender.send(call)

    def follow(self, call: PendingCall, advice: pb.Advice) -> None:
        """Follow the scheduler's advice: send a refused call in the form that it asks for."""
        if advice.needs_values:
            in_program.send_values_instead(call, self._table, self._send)
        elif advice.to_compare:
            self._keyed.compare_inputs(call, advice.to_compare)
        else:
            self._keyed.offer_to_compare(call, advice.holder)

    def _serve_files(self, call: PendingCall) -> None:
        """Let executors find the files of a call's large arguments."""
        self.files.serve()
        call.dependencies.has_files = True
        call.change_header(has_files=True, origin=self.files.origin)

    def _serialized(self, call: PendingCall, given: Given) -> bytes:
        """Return a call's arguments, and add to its header what the scheduler has to know of them."""
        by_function = arguments_in(given)
        if isinstance(given, cb.DagCall) and given.HasField("continuation"):
            call.change_header(continuation=given.continuation)
            given.ClearField("continuation")
        if call.options.key is not None:
            self._keyed.prepare(call, given)
        if any(value.shared for arguments in by_function.values() for value in arguments.values):
            self._serve_files(call)
        serialized = given.SerializeToString()
        call.future.argument_bytes = len(serialized) + call.dependencies.weight
        return serialized


def _error_of(done: Future[Any]) -> BaseException | None:
    """Return the error of a call without fetching its result. The scheduler sends errors in its answers."""
    is_fine = done.at_hand is not None and not may_be_error(done.at_hand)
    return None if is_fine or done.is_in_store or done.large is not None else done.exception()
