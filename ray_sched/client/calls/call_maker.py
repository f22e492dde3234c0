"""Builds calls: each gets an id, a future, a header and pickled arguments. `submitter.py` comes next."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Final

from ray_sched.client import mocked_clocks
from ray_sched.client.calls.pending_block import BlockMaker, BlockVersions, CallTarget, PendingBlock
from ray_sched.client.calls.pending_call import Mode, PendingCall
from ray_sched.client.calls.renewal import Register
from ray_sched.client.calls.submitter import ClientSide, Submitter
from ray_sched.client.future import Future
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.client.peers.capabilities import FAR_STAY_BYTES, Feature, Peer
from ray_sched.client.request_builders import (
    Continuation,
    build_arguments,
    build_dag_call,
    check_consistency,
    small_arguments,
    small_dag_arguments,
)
from ray_sched.client.streams import Items
from ray_sched.client.values.argument_files import call_type
from ray_sched.client.values.arguments import ArgumentDependencies, Bodies, Given
from ray_sched.client.values.item_packer import MAX_ITEM_BYTES
from ray_sched.code.definitions import ReachedCode, may_name
from ray_sched.core.calls.option_rules import may_share_block
from ray_sched.core.calls.programs import detached
from ray_sched.core.values.references import may_refer
from ray_sched.runtime import nesting, spans
from ray_sched.runtime.needs import Needs, make_lasting
from ray_sched.runtime.placeholders import using
from ray_sched.runtime.remote_errors import title
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import check_name

MAX_CACHED_HEADERS: Final = 1024
"""Most calls share their header with others, so it is serialized only once."""
MAX_COMMON_VALUES: Final = 32
"""The blocks of a map hold at most this many shared values. Items with others are separate calls."""
_ENQUEUE: Final = Mode(wants_result=False, blocks_caller=True)


class CallMaker:
    """Builds the calls of one client. Thread-safe. `in_each_header` has the fields that all calls have."""

    def __init__(
        self, client: ClientSide, peer: Peer, in_each_header: pb.CallHeader, submitter: Submitter
    ) -> None:
        self._program = client.program
        self._numbers = client.numbers
        self._shows_prints = client.shows_prints
        self._peer = peer
        self._in_each_header = in_each_header
        self._cached_header = lru_cache(maxsize=MAX_CACHED_HEADERS)(self._build_header)
        self._connection = submitter.channel.connection
        self._submitter = submitter
        self._links = submitter.futures.links
        self._files = submitter.files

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
        target_for: Callable[[ReachedCode], CallTarget | None] | None = None,
    ) -> Future[Any]:
        """Call a function, whose body may be in `function`. For `register` and `items` see `PendingCall`, for
        `in_position` see `build_arguments`, and for `enqueues` see `_enqueue`. `target_for` returns another
        version of the function if the code in the arguments needs one.

        Raises BadMessageError, NotRunningError.
        """
        future = self._future(_function_named(name), response_key, options)
        if keywords and len(in_position) < len(keywords):
            self._peer.require(Feature.KEYWORDS, future.what)
        # An idempotency key needs the hashes of the arguments, and so a message object.
        given: bytes | Given | None = (
            None if keywords or options.key else small_arguments(args, allows_list=True)
        )
        needs = None
        if given is None:
            needs = ArgumentDependencies()
            shares = self._files.may_use_files(options, bool(future.key))
            with using(may_name, target_for is not None and self.may_name_code(options)):
                given = build_arguments(future.what, name, args, keywords, needs, shares, in_position)
            future.code = needs.code
            if needs.needed and target_for is not None and (target := target_for(needs.needed)):
                name, function, register = target
        header = self._header(name, False, options, consistency, function)
        call = PendingCall(future, header, b"", timeout_s, register)
        if response_key:
            future.has_own_result = self._sends_own_result(consistency)
            call.change_header(result_key=response_key, takes_own_result=future.has_own_result)
        if needs is not None:
            call.dependencies = needs
        if enqueues:
            return self._enqueue(call, given, options)
        return self._submitter.submit(call, given, options, items)

    def may_name_code(self, options: Options) -> bool:
        """Return whether only native executors read a call's arguments. Any program may read a job's."""
        return self._peer.splits_code and not options.detached and options.key is None

    def block_maker(
        self, name: str, chunk_size: int, *, options: Options, consistency: str, timeout_s: float,
        register: Register | None, function: bytes, versions: BlockVersions | None,
    ) -> BlockMaker | None:  # fmt: skip
        """Return a `BlockMaker` for a map; None if each item has to be a call of its own."""
        if (
            not may_share_block(options)
            or not self._peer.takes_blocks
            or spans.are_on()
            or nesting.held_locks()
        ):
            return None
        # Any thread may send a block. So what depends on the caller's thread is read now.
        what = _function_named(name)
        prefix = self._prefix(options)
        of_block = pb.CallHeader(chunk_size=chunk_size).SerializeToString()
        first = CallTarget(name, function, register)
        common_values: Needs = {}

        def header_of_block(target: CallTarget) -> bytes:
            needs = pb.CallHeader(needs=common_values).SerializeToString()
            return self._header(target.name, False, options, consistency, target.body) + of_block + needs

        latest = first, header_of_block(first)
        names_code = versions is not None and self.may_name_code(options)
        context = self._submitter.context()

        def new_future(id: str) -> Future[Any]:
            return Future(what, id, None, *self._links)

        def target_for(code: ReachedCode) -> CallTarget:
            nonlocal latest
            if versions is None or not code:
                return latest[0]
            if (target := versions.target_for(code)) is versions.latest and target is not latest[0]:
                latest = target, header_of_block(target)
            return target

        def need(values: Needs) -> bool:
            """Let the next blocks hold these values. Return False if that would be too many."""
            nonlocal latest
            if values.keys() <= common_values.keys():
                return True
            if len(common_values) + len(values) > MAX_COMMON_VALUES:
                return False
            common_values.update(values)
            latest = latest[0], latest[1] + pb.CallHeader(needs=values).SerializeToString()
            if options.detached:
                make_lasting(values.values())
            return True

        def pack(item: Sequence[Any]) -> bytes | Callable[[], Future[Any]]:
            if small := small_arguments(item):
                return small
            needs = ArgumentDependencies()
            with using(may_name, names_code):
                given = build_arguments(
                    what, name, item, None, needs, self._files.may_use_files(options, False)
                )
            target = target_for(needs.needed)
            if (
                target is latest[0]
                and not (needs.futures or needs.files)
                and given.ByteSize() <= MAX_ITEM_BYTES
            ):
                arguments = given.SerializeToString()
                if not may_refer(arguments) and need(needs.values):
                    return arguments
            future = new_future(f"{prefix}-{next(self._numbers)}")
            alone = self._header(target.name, False, options, consistency, target.body)
            call = PendingCall(future, alone, b"", timeout_s, target.register)
            call.dependencies = needs
            return partial(self._submitter.submit, call, given, options)

        def send(items: list[bytes]) -> PendingCall:
            future = new_future(f"{prefix}-{next(self._numbers)}")
            (_, _, register), header = latest
            if len(items) == 1:
                call = PendingCall(future, header, items[0], timeout_s, register)
            else:
                call = PendingBlock(future, header, items, timeout_s, register, self._submitter.channel.table)
            call.values = common_values
            self._submitter.submit_block(call, options, context)
            return call

        def include(code: ReachedCode) -> bool:
            return names_code and target_for(code) is latest[0]

        return BlockMaker(pack, send, self._connection.call_later, include, need)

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
        check_code: Callable[[ReachedCode], None] = lambda code: None,
    ) -> Future[Any]:
        """Call a DAG. For `register` and `enqueues` see `call_function`, which raises the same.

        `check_code` gets the code in the arguments, and may raise an error to prevent the call.
        """
        future = self._future(_dag_named(check_name("a DAG", name)), output_key, options)
        header = self._header(name, True, options, consistency, b"")
        call = PendingCall(future, header, b"", timeout_s, register)
        if output_key or client_id:
            future.has_own_result = is_own = self._sends_own_result(consistency)
            call.change_header(result_key=output_key, client_id=client_id, takes_own_result=is_own)
        submit = self._enqueue if enqueues else self._submitter.submit
        if continuation is None and options.key is None and (small := small_dag_arguments(args)) is not None:
            return submit(call, small, options)
        call.dependencies = ArgumentDependencies()
        following = cb.DagCall()
        if continuation is not None:
            following = cb.DagCall(
                output_key=output_key, client_id=client_id, consistency=check_consistency(consistency),
                depth=nesting.depth_of_calls(),
            )  # fmt: skip
        shares = continuation is None and self._files.may_use_files(options, bool(future.key))
        given = build_dag_call(name, args, call.dependencies, continuation, following, shares)
        check_code(call.dependencies.code)
        call.dependencies.functions = [*args]
        future.code = call.dependencies.code
        return submit(call, given, options)

    def send(
        self, message: cb.FunctionCall | cb.DagCall, timeout_s: float, *, options: Options = DEFAULTS,
        items: Items | None = None, wants_result: bool = True, owner: str = "", bodies: Bodies = (),
        traceparent: str = "",
    ) -> Future[Any]:  # fmt: skip
        """Make the call of an HTTP request. Its result is JSON.

        The call fails with QueueFullError if the queue is full. For `wants_result` see `Mode`. An `owner`
        becomes a part of the call's id. With `bodies`, this may wait for the store. Raises NotRunningError.
        """
        is_dag = isinstance(message, cb.DagCall)
        what = f"{'DAG' if is_dag else 'function'} {title(message.name)!r}"
        future = self._future(what, "", options, f"{owner}-" if owner else "")
        header = self._header(message.name, is_dag, options, "normal", b"")
        call = PendingCall(future, header, b"", timeout_s, None)
        # The result is always read. So a file is worth its cost only from `FAR_STAY_BYTES` on.
        call.change_header(
            as_json=True,
            is_awaited_over_http=wants_result,
            traceparent=traceparent,
            stay_bytes=FAR_STAY_BYTES,
        )
        call.mode = Mode(wants_result=wants_result, retries_if_full=False)
        call.dependencies = ArgumentDependencies()
        if bodies:
            call.dependencies.add_bodies(bodies, for_store=self._files.needs_store(call_type(options)))
        given = message if isinstance(message, cb.DagCall) else message.arguments
        return self._submitter.submit(call, given, options, items, has_span=bool(traceparent))

    def _prefix(self, options: Options) -> str:
        """Return the start of a call's id."""
        program = nesting.program_of_calls()
        prefix = f"{program}-{self._program}" if program else self._program
        if options.detached or options.key is not None:  # other programs may wait for its result
            prefix = detached(prefix)
        return prefix

    def _sends_own_result(self, consistency: str) -> bool:
        """Return whether the future of a call with a result key is read and passed on like any other.

        Otherwise it becomes a reference to the key. Only that carries the clock of a causal value.
        """
        return not self._peer.stores_results and consistency == "normal"

    def _future(self, what: str, key: str, options: Options, infix: str = "") -> Future[Any]:
        id = f"{self._prefix(options)}-{infix}{next(self._numbers)}"
        return Future(what, id, key or (id if self._peer.stores_results else None), *self._links)

    def _header(self, name: str, is_dag: bool, options: Options, consistency: str, function: bytes) -> bytes:
        """Return a serialized `CallHeader`. Raises BadMessageError."""
        # A note is for one call, and may be large. The meaning of `at` depends on the clock of a test.
        # The cache would keep the code of a handler in the store.
        build = (
            self._build_header if options.note or options.at or options.on_failure else self._cached_header
        )
        return build(
            name,
            is_dag,
            None if options is DEFAULTS else options,  # the hash of options takes time
            consistency,
            function,
            self._connection.reply_to,
            self._files.origin,
            (logging.root.level or 1) if self._shows_prints else 0,
            nesting.outer_call(),
        )

    def _build_header(
        self, name: str, is_dag: bool, options: Options | None, consistency: str, function: bytes,
        reply_to: str, origin: str, prints: int, outer: nesting.OuterCall | None,
    ) -> bytes:  # fmt: skip
        options = options or DEFAULTS
        self._peer.check_options(name, options)
        header = pb.CallHeader(
            is_dag=is_dag,
            note=options.note,
            queue=options.queue,
            database=options.database,
            function=function,
            consistency=check_consistency(consistency),
            reply_to=reply_to,
            origin=origin,
            prints=prints,
        )
        if outer is not None:
            header.depth = outer.depth + 1
            if not options.detached:
                header.outer.MergeFrom(pb.OuterCall(ip=outer.ip, tid=outer.tid, priority=outer.priority))
                header.outer.releases.extend(outer.releases)
        header.MergeFrom(options.header(name))
        header.MergeFrom(self._in_each_header)
        if options.at:
            mocked_clocks.adjust_start(header.options, self._connection.host)
        return header.SerializeToString()

    # --- jobs ---

    def program_of_jobs(self) -> str:
        """Return the program id with which the ids of this thread's jobs begin."""
        return detached(nesting.program_of_calls() or self._program)

    def offer_job(
        self, id: str, name: str, args: Sequence[Any], keywords: Mapping[str, Any], options: Options,
        timeout_s: float,
    ) -> Future[Any]:  # fmt: skip
        """Send a job with a given id. Return a future whose `raw` waits until it is persisted.

        Any program may send the job again: the group ignores an id that it still lists. Raises as
        `call_function`.
        """
        future: Future[Any] = Future(_function_named(name), id, None, *self._links)
        call = PendingCall(future, self._header(name, False, options, "normal", b""), b"", timeout_s, None)
        call.dependencies = ArgumentDependencies()
        call.mode = Mode(wants_result=False)
        shares = self._files.may_use_files(options, False)
        given = build_arguments(future.what, name, args, keywords, call.dependencies, shares)
        return self._submitter.submit(call, given, options)

    def _enqueue(self, call: PendingCall, given: bytes | Given, options: Options) -> Future[Any]:
        """Submit a job, and wait until it is persisted. Raises the reason for a refusal."""
        call.mode = _ENQUEUE
        made = self._submitter.futures.now()  # before the send, because the job's answer may come at once
        # With futures, the job may have to wait in this program for their calls, which need executors.
        # An async function must not wait like that, and gets its error before there is a job.
        with nesting.waiting() if call.dependencies.futures else nesting.keeping_executor():
            self._submitter.submit(call, given, options)
            return self._submitter.futures.wait_for_job(call, made)


@lru_cache(maxsize=1024)
def _function_named(name: str) -> str:
    return f"function {title(check_name('a function', name))!r}"


@lru_cache(maxsize=1024)
def _dag_named(name: str) -> str:
    return f"DAG {title(name)!r}"
