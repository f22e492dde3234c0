"""Makes calls: gives each an id, a future, a header and arguments. `sender.py` takes over from there."""

from __future__ import annotations

import contextvars
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from functools import lru_cache, partial
from typing import Any, Final

from ray_sched.client.calls.channel import Channel
from ray_sched.client.calls.finder import Finder
from ray_sched.client.calls.futures import Futures
from ray_sched.client.calls.headers import Headers
from ray_sched.client.calls.idempotency_keys import KeyedCalls
from ray_sched.client.calls.job_calls import JobNeeds
from ray_sched.client.calls.pending_block import BlockMaker, PendingBlock
from ray_sched.client.calls.pending_call import Mode, PendingCall, PendingCalls
from ray_sched.client.calls.renewal import Register
from ray_sched.client.calls.sender import Sender
from ray_sched.client.calls.shutdown import ClientShutdown
from ray_sched.client.future import Future
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.client.peers import in_program
from ray_sched.client.peers.peer import FAR_STAY_BYTES, Feature, Peer
from ray_sched.client.request_builders import (
    Continuation,
    build_arguments,
    build_dag_call,
    check_consistency,
    small_arguments,
    small_dag_arguments,
)
from ray_sched.client.streams import Items
from ray_sched.client.transport.connection import Connection
from ray_sched.client.values.argument_files import ArgumentFiles
from ray_sched.client.values.arguments import ArgumentDependencies, Bodies, Given, arguments_in
from ray_sched.core.calls.call import header_of
from ray_sched.core.calls.programs import ID_LENGTH, detached
from ray_sched.core.placement.references import may_refer
from ray_sched.errors import CallCancelledError, InvalidArgumentError
from ray_sched.runtime import nesting, spans
from ray_sched.runtime.remote_errors import title
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import check_name

MAX_ITEM_BYTES: Final = 1 << 14
"""An item of a map with larger arguments is a call of its own."""
_ENQUEUE: Final = Mode(wants_result=False, blocks_caller=True)


class CallMaker:
    """Makes the calls of one client. Thread-safe.

    For `program`, `numbers` and `await_inputs` see `Calls`.
    """

    def __init__(
        self, program: str, peer: Peer, connection: Connection, table: PendingCalls, channel: Channel,
        headers: Headers, sender: Sender, futures: Futures, finder: Finder, shutdown: ClientShutdown,
        needs: JobNeeds,
        files: ArgumentFiles, keyed: KeyedCalls, numbers: Iterator[int],
        await_inputs: Callable[[PendingCall], None],
    ) -> None:  # fmt: skip
        self._program = program
        self._peer = peer
        self._connection = connection
        self._table = table
        self._channel = channel
        self._headers = headers
        self._sender = sender
        self._futures = futures
        self._finder = finder
        self._shutdown = shutdown
        self._needs = needs
        self._files = files
        self._keyed = keyed
        self._numbers = numbers
        self._await_inputs = await_inputs

    def call_function(
        self,
        name: str,
        args: Sequence[Any],
        keywords: Mapping[str, Any] | None = None,
        *,
        options: Options = DEFAULTS,
        response_key: str = "",
        consistency: str = "normal",
        timeout_s: float,
        register: Register | None = None,
        items: Items | None = None,
        function: bytes = b"",
        in_position: Sequence[str] = (),
        enqueues: bool = False,
    ) -> Future[Any]:
        """Call a function, whose body may be in `function`. For `register` and `items` see `PendingCall`, for
        `in_position` see `build_arguments`, and for `enqueues` see `_enqueue`.

        Raises BadMessageError, NotRunningError.
        """
        future = self._future(_function_named(name), response_key, options)
        header = self._headers.of(name, False, options, consistency, function)
        call = PendingCall(future, header, b"", timeout_s, register)
        if response_key:
            call.change_header(result_key=response_key)
        if keywords and len(in_position) < len(keywords):
            self._peer.require(Feature.KEYWORDS, future.what)
        given: bytes | Given | None = None if keywords or options.key else small_arguments(args)
        if given is None:
            call.dependencies = ArgumentDependencies()
            shares = self._files.may_use_files(options, bool(future.key))
            given = build_arguments(future.what, name, args, keywords, call.dependencies, shares, in_position)
        return self._enqueue(call, given, options) if enqueues else self._start(call, given, options, items)

    def call_many(
        self, name: str, items: Sequence[Sequence[Any]], *, options: Options, consistency: str,
        timeout_s: float, register: Register | None, function: bytes,
    ) -> list[Future[Any]] | None:  # fmt: skip
        """Call a function for each item, as `call_function` does, but faster.

        All arguments must be small, and the calls must differ in nothing else. Otherwise this makes no call
        and returns None.
        """
        if options.key is not None or spans.are_on() or nesting.held_locks():
            return None
        given = [each for each in map(small_arguments, items) if each is not None]
        if len(given) < len(items):
            return None
        header = self._headers.of(name, False, options, consistency, function)
        what, prefix, links = _function_named(name), self._prefix(options), self._futures.links
        ids = [f"{prefix}-{next(self._numbers)}" for _ in given]
        futures: list[Future[Any]] = [
            Future(what, id, key, *links) for id, key in zip(ids, self._peer.result_keys(ids), strict=True)
        ]
        calls = [
            PendingCall(future, header, arguments, timeout_s, register)
            for future, arguments in zip(futures, given, strict=True)
        ]
        context = contextvars.copy_context() if self._headers.shows_prints else None
        for call in calls:
            call.options, call.context = options, context
        if not self._shutdown.is_planned:
            self._shutdown.plan()
        if options.detached:
            self._name_needs(self.program_of_jobs(), name)
        self._sender.send_many(calls)
        return futures

    def block_maker(
        self, name: str, chunk_size: int, *, options: Options, consistency: str, timeout_s: float,
        register: Register | None, function: bytes,
    ) -> BlockMaker | None:  # fmt: skip
        """Return a `BlockMaker` for a map; None if each item has to be a call of its own."""
        counts_each = options.limit or options.lock or options.max_waiting or options.is_delayed
        is_kept = options.key is not None or options.detached
        if counts_each or is_kept or not self._peer.takes_blocks or spans.are_on() or nesting.held_locks():
            return None
        what, prefix = _function_named(name), self._prefix(options)
        of_call = self._headers.of(name, False, options, consistency, function)
        header = of_call + pb.CallHeader(chunk_size=chunk_size).SerializeToString()
        context = contextvars.copy_context() if self._headers.shows_prints else None

        def new_future(id: str) -> Future[Any]:
            return Future(what, id, None, *self._futures.links)

        def pack(item: Sequence[Any]) -> bytes | Callable[[], Future[Any]]:
            needs, shares = ArgumentDependencies(), self._files.may_use_files(options, False)
            given = build_arguments(what, name, item, None, needs, shares)
            if not (needs.futures or needs.files) and given.ByteSize() <= MAX_ITEM_BYTES:
                arguments = given.SerializeToString()
                if not may_refer(arguments):
                    return arguments
            future = new_future(f"{prefix}-{next(self._numbers)}")
            alone = self._headers.of(name, False, options, consistency, function)
            call = PendingCall(future, alone, b"", timeout_s, register)
            call.dependencies = needs
            return partial(self._start, call, given, options)

        def send(items: list[bytes]) -> PendingCall:
            future = new_future(f"{prefix}-{next(self._numbers)}")
            if len(items) == 1:
                call = PendingCall(future, header, items[0], timeout_s, register)
            else:
                call = PendingBlock(future, header, items, timeout_s, register, self._table, new_future)
            call.options, call.context = options, context
            if not self._shutdown.is_planned:
                self._shutdown.plan()
            self._sender.send_many([call])
            return call

        return BlockMaker(pack, send, self._connection.call_later)

    def call_dag(
        self,
        name: str,
        args: Mapping[str, Sequence[Any]],
        continuation: Continuation | None = None,
        *,
        options: Options = DEFAULTS,
        output_key: str = "",
        consistency: str = "normal",
        client_id: str = "",
        timeout_s: float,
        register: Register | None = None,
        enqueues: bool = False,
    ) -> Future[Any]:
        """Call a DAG. For `register` and `enqueues` see `call_function`, which raises the same."""
        future = self._future(_dag_named(check_name("a DAG", name)), output_key, options)
        header = self._headers.of(name, True, options, consistency, b"")
        call = PendingCall(future, header, b"", timeout_s, register)
        if output_key or client_id:
            call.change_header(result_key=output_key, client_id=client_id)
        if continuation is None and options.key is None and (small := small_dag_arguments(args)) is not None:
            return self._enqueue(call, small, options) if enqueues else self._start(call, small, options)
        call.dependencies = ArgumentDependencies()
        following = cb.DagCall()
        if continuation is not None:
            following = cb.DagCall(
                output_key=output_key, client_id=client_id, consistency=check_consistency(consistency),
                depth=nesting.depth_of_calls(), reply_to=self._channel.reply_to,
            )  # fmt: skip
        shares = continuation is None and self._files.may_use_files(options, bool(future.key))
        given = build_dag_call(name, args, call.dependencies, continuation, following, shares)
        call.dependencies.functions = [*args]
        return self._enqueue(call, given, options) if enqueues else self._start(call, given, options)

    def send(
        self, message: cb.FunctionCall | cb.DagCall, timeout_s: float, *, options: Options = DEFAULTS,
        items: Items | None = None, wants_result: bool = True, owner: str = "", bodies: Bodies = (),
    ) -> Future[Any]:  # fmt: skip
        """Make a call from a prepared message. The result is JSON if the message asks for that.

        The call fails with QueueFullError if the queue is full. For `wants_result` see `Mode`. An `owner`
        becomes a part of the call's id. With `bodies`, this may wait for the store. Raises NotRunningError.
        """
        is_dag = isinstance(message, cb.DagCall)
        what = f"{'DAG' if is_dag else 'function'} {title(message.name)!r}"
        future = self._future(what, "", options, f"{owner}-" if owner else "")
        header = self._headers.of(message.name, is_dag, options, "normal", b"")
        call = PendingCall(future, header, b"", timeout_s, None)
        # The result is always read. So a file is worth its cost only from `FAR_STAY_BYTES` on.
        call.change_header(
            as_json=message.as_json,
            is_awaited_over_http=message.as_json and wants_result,
            traceparent=message.traceparent,
            stay_bytes=FAR_STAY_BYTES,
        )
        call.mode = Mode(wants_result=wants_result, retries_if_full=False)
        call.dependencies = ArgumentDependencies()
        if bodies:
            is_kept = options.detached or options.key is not None
            call.dependencies.add_bodies(bodies, for_store=is_kept or not self._files.in_files)
        given = message if isinstance(message, cb.DagCall) else message.arguments
        return self._start(call, given, options, items, has_span=bool(message.traceparent))

    def _prefix(self, options: Options) -> str:
        """Return the start of a call's id."""
        program = nesting.program_of_calls()
        prefix = f"{program}-{self._program}" if program else self._program
        if options.detached or options.key is not None:  # other programs may wait for its result
            prefix = detached(prefix)
        return prefix

    def _future(self, what: str, key: str, options: Options, infix: str = "") -> Future[Any]:
        id = f"{self._prefix(options)}-{infix}{next(self._numbers)}"
        return Future(what, id, key or self._peer.result_key(id), *self._futures.links)

    def _start(
        self, call: PendingCall, given: bytes | Given, options: Options, items: Items | None = None, *,
        has_span: bool = False,
    ) -> Future[Any]:  # fmt: skip
        """Add a call to the table, and send it."""
        self._channel.batches.wait_for_room()
        future = call.future
        if options is not DEFAULTS:
            call.options = options
        if items is not None:
            self._add_stream(call, items)
        if spans.are_on() and not has_span:
            call.change_header(traceparent=spans.of_call(future.what, future))
        if self._headers.shows_prints:
            call.context = contextvars.copy_context()
        if nesting.home is not None:
            self._add_outer_locks(call)
        self._table.unfinished[future] = call
        if not self._shutdown.is_planned:
            self._shutdown.plan()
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

    def _add_stream(self, call: PendingCall, items: Items) -> None:
        what = call.future.what
        self._peer.require(Feature.STREAMS, what)
        if call.options.key is not None or call.options.detached:
            raise InvalidArgumentError(
                f"{what}: a call with `key` or `detached` has no stream; call it for a list of all items"
            )
        call.items = items
        call.change_header(stream=True)
        self._begin_stream(call, items)

    def _begin_stream(self, call: PendingCall, items: Items) -> None:
        closed = CallCancelledError(f"{call.future.what} was stopped, because its client was closed")
        items.move(self._connection)
        items.begin(call.future, partial(self._table.fail, call, closed), self._channel.batches.send)

    def _add_outer_locks(self, call: PendingCall) -> None:
        """Note the locks of the function that makes a call."""
        if not (held := nesting.held_locks()):
            return
        needed = [each.locks for each in call.dependencies.futures.values()]
        call.future.locks = frozenset([call.options.lock or ""]).union(*needed).intersection(held)
        call.future.stays_open = partial(self._futures.stays_open, call.timeout_s)
        if not call.options.detached:
            call.change_header(outer_locks={lock: id for lock, (id, _) in held.items()})

    def adopt(self, call: PendingCall) -> None:
        """Send a call that another member has refused. It is in the table. Raises NotRunningError."""
        call.future.move(*self._futures.links)
        call.change_header(caller=self._channel.caller, reply_to=self._channel.reply_to)
        if call.items is not None:
            self._begin_stream(call, call.items)
        if not self._shutdown.is_planned:
            self._shutdown.plan()
        self._send(call, call.arguments)

    def follow(self, call: PendingCall, advice: pb.Advice) -> None:
        """Follow the scheduler's advice: send a refused call in the form that it asks for."""
        if advice.needs_values:
            in_program.send_values_instead(call, self._table, self._send)
        elif advice.to_compare:
            self._keyed.compare_inputs(call, advice.to_compare)
        else:
            self._keyed.offer_to_compare(call, advice.holder)

    def _send(self, call: PendingCall, given: bytes | Given) -> None:
        call.arguments = given if isinstance(given, bytes) else self._serialized(call, given)
        if call.options.detached:
            self._name_needs(call.future.id[:ID_LENGTH], header_of(call.header).name)
        self._sender.send(call)

    def _serialized(self, call: PendingCall, given: Given) -> bytes:
        """Return a call's arguments, and add to its header what the scheduler has to know of them."""
        by_function = arguments_in(given)
        if isinstance(given, cb.DagCall) and given.HasField("continuation"):
            call.change_header(continuation=given.continuation)
            given.ClearField("continuation")
        if call.options.key is not None:
            self._keyed.prepare(call, given)
        if any(value.shared for arguments in by_function.values() for value in arguments.values):
            self._files.serve()
            call.dependencies.has_files = True
            call.change_header(has_files=True, origin=self._files.origin)
        serialized = given.SerializeToString()
        call.future.argument_bytes = len(serialized) + call.dependencies.weight
        return serialized

    # --- jobs ---

    def program_of_jobs(self) -> str:
        """Return the program id with which the ids of this thread's jobs begin."""
        return detached(nesting.program_of_calls() or self._program)

    def offer_job(
        self, id: str, name: str, args: Sequence[Any], keywords: Mapping[str, Any], options: Options,
        timeout_s: float,
    ) -> Future[Any]:  # fmt: skip
        """Send a job with a given id. Return a future whose `raw` waits until it is on disk.

        Any program may send the job again: the group ignores an id that it still lists. Raises as
        `call_function`.
        """
        future: Future[Any] = Future(_function_named(name), id, None, *self._futures.links)
        call = PendingCall(
            future, self._headers.of(name, False, options, "normal", b""), b"", timeout_s, None
        )
        call.dependencies = ArgumentDependencies()
        call.mode = Mode(wants_result=False)
        shares = self._files.may_use_files(options, False)
        given = build_arguments(future.what, name, args, keywords, call.dependencies, shares)
        return self._start(call, given, options)

    def _name_needs(self, program: str, function: str) -> None:
        if self._peer.has(Feature.JOBS):
            self._needs.send(self._connection, program, function)

    def _enqueue(self, call: PendingCall, given: bytes | Given, options: Options) -> Future[Any]:
        """Make a job, wait until it is on disk, and keep nothing of it. Raises the reason for a refusal."""
        call.mode = _ENQUEUE
        made = self._finder.now()
        accepted = self._start(call, given, options)
        locks, accepted.locks = accepted.locks, frozenset()  # its acceptance needs none
        if self._connection.is_in_callback():
            self._connection._is_done(accepted, math.inf)
        # With futures, the job may have to wait in this program for their calls.
        with nullcontext() if call.dependencies.futures else nesting.keeping_executor():
            id = accepted.raw().decode()
        check, call.check, accepted.keyed = call.check, None, None
        if id == accepted.id:
            future = self._finder.future_of_job(accepted.what, id, call.timeout_s, made=made)
        else:  # an earlier call has its idempotency key
            future = self._finder.future_of_job(accepted.what, id, call.timeout_s, check)
            if check is not None:
                future.keyed, call.joined = call, id
        future.locks, future.stays_open = locks, partial(self._futures.stays_open, call.timeout_s)
        return future


@lru_cache(maxsize=1024)
def _function_named(name: str) -> str:
    return f"function {title(check_name('a function', name))!r}"


@lru_cache(maxsize=1024)
def _dag_named(name: str) -> str:
    return f"DAG {title(name)!r}"
