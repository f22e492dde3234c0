"""A client's calls: making them, cancelling and finding them, and leaving them to the scheduler at the end.

`in_flight.py` takes over once a call has its header and its arguments.
"""

from __future__ import annotations

import contextlib
import contextvars
import itertools
import logging
import math
import os
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Final

from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.client.calls import inputs
from ray_sched.client.calls.arguments import ArgumentDependencies, Given, arguments_in
from ray_sched.client.calls.in_flight import MAX_NAMES, InFlight, not_found
from ray_sched.client.calls.job_calls import JobFuture, JobNeeds
from ray_sched.client.calls.large_values import LargeValues
from ray_sched.client.calls.open_call import OpenCall
from ray_sched.client.calls.renewal import Register
from ray_sched.client.future import Future
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.client.request_builders import (
    Continuation,
    build_arguments,
    build_dag_call,
    check_consistency,
    small_arguments,
)
from ray_sched.client.streams import Items
from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.presence import Presence, at_exit, ends_normally
from ray_sched.client.uploads.fingerprints import hash_arguments
from ray_sched.config import SchedulerConfig
from ray_sched.core.calls import original_messages
from ray_sched.core.calls.call import header_of
from ray_sched.core.calls.programs import ID_LENGTH, detached
from ray_sched.core.calls.states import DONE, SENT
from ray_sched.errors import BadMessageError, CallCancelledError, NotRunningError, RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.exchange import SLOWEST_BYTES_PER_S
from ray_sched.runtime import nesting, spans
from ray_sched.runtime.remote_errors import title
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import check_name

CANCEL_S: Final = 2.0
"""How long `cancel_all` waits."""
PAUSE_S: Final = 0.05
ENDING_S: Final = 2.0
"""A call with a lock that ends within this time has not waited for the calls that it has made."""
FAR_STAY_BYTES: Final = 1 << 20
"""A program on another machine gets smaller results at once, unless their calls have inputs: to fetch each of
them would take a round trip."""


class Calls:
    """The calls of one client. Thread-safe."""

    def __init__(self, connection: Connection, kvs: KvsClient, *, is_original: bool = False) -> None:
        """`is_original`: the scheduler speaks only the original protocol."""
        self._connection = connection
        self._is_original = is_original
        self.shows_prints = False
        self.program = uuid.uuid4().hex[:ID_LENGTH]
        """The program's id, unless a function makes the call: see `core/calls/programs.py`."""
        self._caller = "" if is_original else self.program
        self.large_values = LargeValues(not is_original and connection.is_near)
        self._open = InFlight(connection, kvs, self._caller, self.large_values)
        self.large_results = self._open.large_results
        self.has_only_ours = False
        """As `Session.has_only_ours`."""
        self._is_near = self.large_values.in_files
        self.has_jobs = not is_original
        """False for groups that would ignore delays, schedules, limits and locks."""
        self.needs = JobNeeds(connection)
        self.renewals, self.batches = self._open.renewals, self._open.batches
        self._for_futures = connection.host, self._receive_until, self._cancel, self._is_running
        self._numbers = itertools.count(1)
        self._has_called = False
        self._pid = os.getpid()
        self.before_exit: Callable[[], None] = lambda: None
        """Is called at a normal end of the program, and may still make calls."""

    def report_program(self) -> None:
        """Let the scheduler know from now on whether this program still runs."""
        if not self._is_original:
            self._open.answers.presence = Presence(self._connection, self.program)

    def keep_in_touch(self) -> None:
        """Report this program now, although it may have no calls."""
        if not self._is_original:
            self._open.answers.check_scheduler(time.monotonic())

    # --- making calls ---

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
        """Call a function, whose body may be in `function`. For `register` and `items` see `OpenCall`, for
        `in_position` see `build_arguments`, and for `enqueues` see `_enqueue`.

        Raises BadMessageError, NotRunningError.
        """
        future = self._future(_function_named(name), response_key, options)
        call = OpenCall(
            future, self._header(name, False, options, consistency, function), b"", timeout_s, register
        )
        if response_key:
            call.header += pb.CallHeader(result_key=response_key).SerializeToString()
        if keywords and self._is_original and len(in_position) < len(keywords):
            raise BadMessageError(f"{future.what}: an original scheduler takes no keyword arguments")
        given: bytes | Given | None = None if keywords or options.key else small_arguments(args)
        if given is None:
            call.dependencies = ArgumentDependencies()
            shares = self.large_values.may_use_files(options, bool(future.key))
            given = build_arguments(future.what, name, args, keywords, call.dependencies, shares, in_position)
        return self._enqueue(call, given, options) if enqueues else self._start(call, given, options, items)

    def call_many(
        self, name: str, items: Sequence[Sequence[Any]], *, options: Options, consistency: str,
        timeout_s: float, register: Register | None, function: bytes,
    ) -> list[Future[Any]] | None:  # fmt: skip
        """As `call_function` for each item, but faster. Returns None, and makes no call, unless all arguments
        are small, and the calls differ in nothing else."""
        if self._is_original or options.key is not None or spans.are_on() or nesting.held_locks():
            return None
        given = [each for each in map(small_arguments, items) if each is not None]
        if len(given) < len(items):
            return None
        header = self._header(name, False, options, consistency, function)
        what, prefix, numbers = _function_named(name), self._prefix(options), self._numbers
        futures: list[Future[Any]] = [
            Future(what, f"{prefix}-{next(numbers)}", None, *self._for_futures) for _ in given
        ]
        calls = [
            OpenCall(future, header, arguments, timeout_s, register)
            for future, arguments in zip(futures, given, strict=True)
        ]
        context = contextvars.copy_context() if self.shows_prints else None
        for call in calls:
            call.options, call.context = options, context
        if not self._has_called:
            self._on_first_call()
        if options.detached and self.has_jobs:
            self.needs.send(self.program_of_jobs(), name)
        self._open.send_many(calls)
        return futures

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
        future = self._future(f"DAG {title(check_name('a DAG', name))!r}", output_key, options)
        call = OpenCall(future, self._header(name, True, options, consistency, b""), b"", timeout_s, register)
        call.dependencies = ArgumentDependencies()
        if output_key or client_id:
            call.header += pb.CallHeader(result_key=output_key, client_id=client_id).SerializeToString()
        following = cb.DagCall()
        if continuation is not None:
            following = cb.DagCall(
                output_key=output_key, client_id=client_id, consistency=check_consistency(consistency),
                depth=nesting.depth_of_calls(), reply_to=self._caller and self._connection.reply_to,
            )  # fmt: skip
        shares = continuation is None and self.large_values.may_use_files(options, bool(future.key))
        given = build_dag_call(name, args, call.dependencies, continuation, following, shares)
        return self._enqueue(call, given, options) if enqueues else self._start(call, given, options)

    def send(
        self, message: cb.FunctionCall | cb.DagCall, timeout_s: float, *, options: Options = DEFAULTS,
        items: Items | None = None, wants_result: bool = True,
    ) -> Future[Any]:  # fmt: skip
        """Make a call whose arguments are a message already, and whose result is JSON if that says so.

        The call fails with QueueFullError if the queue is full. For `wants_result` see `OpenCall`. Raises
        NotRunningError.
        """
        is_dag = isinstance(message, cb.DagCall)
        future = self._future(f"{'DAG' if is_dag else 'function'} {title(message.name)!r}", "", options)
        header = self._header(message.name, is_dag, options, "normal", b"")
        header += pb.CallHeader(as_json=message.as_json, traceparent=message.traceparent).SerializeToString()
        call = OpenCall(future, header, b"", timeout_s, None)
        call.waits_for_room, call.wants_result = False, wants_result
        given = message if isinstance(message, cb.DagCall) else message.arguments
        return self._start(call, given, options, items, has_span=bool(message.traceparent))

    def new_items(self) -> Items:
        return Items(self._connection)

    def _prefix(self, options: Options) -> str:
        """Return the start of a call's id."""
        program = nesting.program_of_calls()
        prefix = f"{program}-{self.program}" if program else self.program
        if options.detached or options.key is not None:  # other programs may wait for a result with a key
            prefix = detached(prefix)
        return prefix

    def _future(self, what: str, key: str, options: Options) -> Future[Any]:
        id = f"{self._prefix(options)}-{next(self._numbers)}"
        return Future(what, id, key or (id if self._is_original else None), *self._for_futures)

    def _header(self, name: str, is_dag: bool, options: Options, consistency: str, function: bytes) -> bytes:
        if not self.has_jobs and options is not DEFAULTS:
            if self._is_original:
                _check_for_original(name, options)
            elif options.is_delayed or options.limit is not None or options.lock is not None:
                raise BadMessageError(f"{title(name)!r}: upgrade the group for delay_s, at, limit and lock")
        prints = (logging.root.level or 1) if self.shows_prints else 0
        sender = (
            self._caller,
            self._connection.reply_to,
            self.large_values.origin,
            prints,
            nesting.depth_of_calls(),
            LARGE_BYTES if self._is_near else FAR_STAY_BYTES * self.has_only_ours,
        )
        return _header(name, is_dag, None if options is DEFAULTS else options, consistency, function, sender)

    def _start(
        self, call: OpenCall, given: bytes | Given, options: Options, items: Items | None = None, *,
        has_span: bool = False,
    ) -> Future[Any]:  # fmt: skip
        """Send a call now, or when the futures among its arguments are done: see `inputs.py`."""
        self.batches.wait_for_room()
        future, unfinished = call.future, self._open.unfinished
        if options is not DEFAULTS:
            call.options = options
        if items is not None:
            self._add_stream(call, items)
        if spans.are_on() and not has_span:
            call.header += pb.CallHeader(traceparent=spans.of_call(future.what, future)).SerializeToString()
        if self.shows_prints:
            call.context = contextvars.copy_context()
        if nesting.home is not None and (held := nesting.held_locks()):
            needed = [each.locks for each in call.dependencies.futures.values()]
            future.locks = frozenset([options.lock or ""]).union(*needed).intersection(held)
            future.stays_open = partial(self._stays_open, call.timeout_s)
            if not options.detached:
                outer = {lock: id for lock, (id, _) in held.items()}
                call.header += pb.CallHeader(outer_locks=outer).SerializeToString()
        unfinished[future] = call
        if not self._has_called:
            self._on_first_call()
        if (needs := call.dependencies).futures and not isinstance(given, bytes):
            is_continued = isinstance(given, cb.DagCall) and given.HasField("continuation")
            if options.key is not None or is_continued or not self.has_only_ours:
                resolve = partial(self._send_resolved, call, given)
                inputs.when_done(needs, future.what, resolve, partial(self._open.fail, call))
                return future
            call.header += _HAS_INPUTS
        try:
            self._send(call, given)
        except BaseException:
            del unfinished[future]
            raise
        return future

    def _on_first_call(self) -> None:
        self._has_called = True
        self.keep_in_touch()  # it says goodbye at the exit, which has to come last
        at_exit(self._on_exit)

    def _add_stream(self, call: OpenCall, items: Items) -> None:
        if self._is_original or call.options.key is not None or call.options.detached:
            reason = "an original scheduler" if self._is_original else "a call with key or detached"
            raise BadMessageError(
                f"{call.future.what}: {reason} has no stream; call it for a list of all items"
            )
        call.items = items
        call.header += _STREAM
        closed = CallCancelledError(f"{call.future.what} was stopped, because its client was closed")
        items.begin(call.future, partial(self._open.fail, call, closed), self.batches.send)

    def _send_resolved(self, call: OpenCall, given: Given) -> None:
        needs = call.dependencies
        futures, needs.futures = needs.futures, {}
        inputs.put_results(given, futures, needs.by_name)
        self._send(call, given)

    def _send(self, call: OpenCall, given: bytes | Given) -> None:
        if not isinstance(given, bytes):
            more, by_function = pb.CallHeader(), arguments_in(given)
            if isinstance(given, cb.DagCall) and given.HasField("continuation"):
                more.continuation.CopyFrom(given.continuation)
                given.ClearField("continuation")
            if call.options.key is not None:
                hash_arguments(by_function.values())
                more.arguments_hash = original_messages.hash_of(by_function, bool(call.options.fingerprint))
            if any(value.shared for arguments in by_function.values() for value in arguments.values):
                self.large_values.serve()
                call.has_files = more.has_files = True
                more.origin = self.large_values.origin
            call.header += more.SerializeToString()
            given = given.SerializeToString()
            call.future.argument_bytes = len(given) + call.dependencies.size
        call.arguments = given
        if call.options.detached and self.has_jobs:
            self.needs.send(call.future.id[:ID_LENGTH], header_of(call.header).name)
        self._open.send(call)

    # --- jobs ---

    def program_of_jobs(self) -> str:
        """Return the program with whose id the jobs of this thread begin."""
        return detached(nesting.program_of_calls() or self.program)

    def _enqueue(self, call: OpenCall, given: bytes | Given, options: Options) -> Future[Any]:
        """Make a job, wait until it is on disk, and keep nothing of it. Raises the reason for a refusal."""
        call.wants_result = False
        inputs.only_jobs(call.dependencies, self._open.sent)
        accepted = self._start(call, given, options)
        locks, accepted.locks = accepted.locks, frozenset()  # its acceptance needs none
        if self._connection.is_in_callback():
            self._connection._is_done(accepted, math.inf)
        future = self.future_of_job(accepted.what, accepted.raw().decode(), call.timeout_s)
        future.locks, future.stays_open = locks, partial(self._stays_open, call.timeout_s)
        return future

    def future_of_job(self, what: str, id: str, timeout_s: float) -> Future[Any]:
        """Return the future of a job that the scheduler has."""
        future: JobFuture[Any] = JobFuture(what, id, None, *self._for_futures)
        future.defer(partial(self._watch, timeout_s), partial(self._ending_s, timeout_s))
        return future

    def _watch(self, timeout_s: float, future: Future[Any]) -> None:
        if self._connection.is_closed or os.getpid() != self._pid:
            reason = f"use client.future({future.id!r}) for the result of {future.what}"
            future.set_exception(
                NotRunningError(f"the job's client is closed, or in another process: {reason}")
            )
        else:
            self._open.watch(OpenCall(future, b"", b"", timeout_s, None))

    def _ending_s(self, timeout_s: float, id: str) -> float:
        with contextlib.suppress(RaySchedError):
            if not self._connection.is_in_callback() and self._open.state_of(id, timeout_s) in ("", DONE):
                return timeout_s
        return 0.0

    # --- for futures ---

    def _receive_until(self, is_done: Callable[[], bool], timeout_s: float | None) -> None:
        if os.getpid() != self._pid:
            raise NotRunningError("the call was made before a fork: only the parent process gets its result")
        self.batches.send()
        self._connection.receive_until(is_done, timeout_s)

    def _stays_open(self, timeout_s: float, id: str) -> bool:
        until = time.monotonic() + ENDING_S
        while (is_open := self._open.state_of(id, timeout_s) not in ("", DONE)) and time.monotonic() < until:
            time.sleep(PAUSE_S)
        return is_open

    def _is_running(self, future: Future[Any]) -> bool:
        call = self._open.sent.get(future.id)
        with contextlib.suppress(RaySchedError):
            if call is not None:
                state = self._open.state_of(future.id, call.timeout_s)
                if not state and call.options.key is not None:  # it shares the result of another call
                    state = self._open.state_of(call.options.key, call.timeout_s)
                return state in (SENT, DONE) and not future.has_ended()
        return False

    def _cancel(self, future: Future[Any], force: bool) -> bool:
        """For `Future.cancel`: return whether the call was cancelled."""
        sent = self._open.sent.get(future.id)
        call = self._open.unfinished.get(future, sent)
        if call is None or (sent and self._is_original) or os.getpid() != self._pid:
            return False
        call.held, is_cancelled = [], False
        try:
            is_cancelled = not sent or self.cancel(future.id, force, call.timeout_s) or force
        finally:
            if not is_cancelled:
                held, call.held = call.held, None
                for result in held:
                    self._open.deliver(call, result)
        return is_cancelled and self._open.remove(call)

    # --- calls by their ids ---

    def cancel(self, id: str, force: bool, timeout_s: float) -> bool:
        """Let the scheduler cancel a call; return whether no executor had it yet.

        With `force`, also a call that runs is stopped. Raises TimedOutError, NotRunningError.
        """
        return self._open.cancel(
            [id], pb.Cancellation.RUNNING if force else pb.Cancellation.WAITING, timeout_s
        )

    def cancel_all(self, futures: Sequence[Future[Any]]) -> None:
        """Cancel those calls that no executor has yet, without waiting for each."""
        ids = [future.id for future in futures if future.id in self._open.sent or not future.cancel()]
        with contextlib.suppress(RaySchedError):
            for start in range(0, len(ids), MAX_NAMES):
                self._open.cancel(ids[start : start + MAX_NAMES], pb.Cancellation.WAITING, CANCEL_S)

    def find(self, name: str, timeout_s: float, *, ended_only: bool = False) -> Future[Any]:
        """Return the future of a call by its id or key, also of another program's.

        Raises KeyMissingError, TimedOutError, KvsError.
        """
        if not ended_only:
            for future, own in self._open.unfinished.copy().items():
                if name in (future.id, future.id.partition(".")[0], own.options.key):
                    return future
        if not self._is_original:
            self._open.answers.confirm()  # results that this client has got are no longer in the table then
        call = OpenCall(Future(f"call {name!r}", name, None, *self._for_futures), b"", b"", timeout_s, None)
        if ended_only and self._open.state_of(name, timeout_s) not in ("", DONE):
            raise not_found(name)
        if (known := self._open.sent.setdefault(name, call)) is not call:
            return known.future
        try:
            state = self._open.state_of(name, timeout_s, watch=True)
            if not state and (result := self._open.stored.kept(name)) is not None:
                self._open.deliver(call, result)
            elif not state:
                raise not_found(name)
        except BaseException:
            self._open.remove(call)
            raise
        call.is_accepted = True
        if state:
            self._open.answers.on_sent(time.monotonic())
        if state == DONE and not self._connection.is_in_callback():
            call.future.done(timeout_s)
        return call.future

    def unfinished(self) -> list[Future[Any]]:
        """Return the futures of this client's calls that are not done, without delayed jobs."""
        return [
            future for future, call in self._open.unfinished.copy().items() if not call.options.is_delayed
        ]

    # --- the end ---

    def close_streams(self) -> None:
        for call in list(self._open.unfinished.values()):
            if call.items is not None:
                call.items.close()

    def close(self) -> None:
        """End all unfinished calls with NotRunningError. In the group they go on."""
        self.close_streams()
        self._leave(waits_for_room=False)
        self.large_values.close()
        self.large_results.close()
        if self._open.answers.presence is not None:
            self._open.answers.presence.say_goodbye()
        for call in [*self._open.unfinished.values(), *self._open.sent.values()]:
            self._open.fail(call, NotRunningError("the client was closed before the result came"))

    def _on_exit(self) -> None:
        if ends_normally() and not self._connection.is_closed:
            self.before_exit()
            self.close_streams()
            while self._wait_for_unsent():  # the scheduler may refuse a call, which then waits here
                pass
        else:
            self._leave(waits_for_room=True)

    def _wait_for_unsent(self) -> bool:
        """Send the calls that wait here for their arguments. Returns whether some do so again."""
        for call in [*self._open.unfinished.values()]:
            while not call.sent_at and not call.future.done(PAUSE_S):
                pass
        self._leave(waits_for_room=True)
        return not self._connection.is_closed and not all(
            call.sent_at for call in [*self._open.unfinished.values()]
        )

    def _leave(self, *, waits_for_room: bool) -> None:
        """Return when the scheduler has accepted all calls, and none of them needs a file of this program."""
        opened, waited_for = self._open, list[OpenCall]()
        self.batches.send()
        for call in [each for each in [*opened.sent.values()] if each.has_files]:
            with contextlib.suppress(RaySchedError, OSError):
                if call.dependencies.size >= SchedulerConfig.max_message_bytes:
                    waited_for.append(call)
                else:
                    opened.replace_files(call, lambda refusal, call=call: waited_for.append(call))  # type: ignore[misc]
                    opened.answers.confirm(call.timeout_s + len(call.arguments) / SLOWEST_BYTES_PER_S)
        while unaccepted := [
            call
            for call in [*(opened.unfinished if waits_for_room else opened.sent).values()]
            if not call.is_accepted and call.sent_at
        ]:
            if self._connection.is_closed or self._connection.is_in_callback():
                break
            if not self._is_original:
                size = sum(len(call.arguments) for call in unaccepted)
                opened.answers.confirm(unaccepted[0].timeout_s + size / SLOWEST_BYTES_PER_S)
            if not all(call.is_accepted or call.future.has_ended() for call in unaccepted):
                time.sleep(PAUSE_S)
        for call in waited_for:  # its arguments are too large for a message
            call.future.done(
                1e9 if waits_for_room else call.timeout_s + call.dependencies.size / SLOWEST_BYTES_PER_S
            )


_STREAM: Final = pb.CallHeader(stream=True).SerializeToString()
_HAS_INPUTS: Final = pb.CallHeader(stay_bytes=LARGE_BYTES, has_futures=True).SerializeToString()


@lru_cache(maxsize=1024)
def _header(
    name: str, is_dag: bool, options: Options | None, consistency: str, function: bytes,
    sender: tuple[str, str, str, int, int, int],
) -> bytes:  # fmt: skip
    """Return a serialized `CallHeader`. Further fields can be appended to it."""
    caller, reply_to, origin, prints, depth, stay_bytes = sender
    options = options or DEFAULTS
    return pb.CallHeader(
        name=name,
        is_dag=is_dag,
        options=options.message(),
        fingerprint=options.fingerprint,
        function=function,
        consistency=check_consistency(consistency),
        caller=caller,
        reply_to=reply_to,
        origin=origin,
        prints=prints,
        depth=depth,
        stay_bytes=stay_bytes,
    ).SerializeToString()


def _check_for_original(name: str, options: Options) -> None:
    if options.executor is not None:
        raise BadMessageError(f"{title(name)!r}: an original scheduler has no kinds of executors")
    if options.time_limit_s is not None or options.key is not None:
        raise BadMessageError(f"{title(name)!r}: an original scheduler supports neither time_limit_s nor key")
    if options.is_delayed or options.limit is not None or options.lock is not None:
        raise BadMessageError(
            f"{title(name)!r}: an original scheduler supports no delay_s, at, limit or lock"
        )


@lru_cache(maxsize=1024)
def _function_named(name: str) -> str:
    return f"function {title(check_name('a function', name))!r}"
