"""Does what a client's futures ask for: waiting, cancelling, and the state of a call.

It also makes futures for calls that the scheduler has already: by id or idempotency key, as jobs, and after
its restart.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import math
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from ray_sched.basics.sleeping import sleep
from ray_sched.client.calls.answer_reader import AnswerReader
from ray_sched.client.calls.channel import MAX_NAMES, Channel
from ray_sched.client.calls.job_calls import JobFuture
from ray_sched.client.calls.pending_block import PendingBlock, call_of
from ray_sched.client.calls.pending_call import Check, PendingCall
from ray_sched.client.future import Future, Operations
from ray_sched.core.calls.states import DONE, SENT
from ray_sched.errors import KeyMissingError, NotRunningError, RaySchedError
from ray_sched.kvs.lattices import Lattice
from ray_sched.runtime import nesting
from ray_sched.runtime.current_call import Progress, progress_in
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.codec import parse

CANCEL_S: Final = 2.0
"""How long `cancel_all` waits."""
POLL_S: Final = 0.05
ENDING_S: Final = 2.0
"""How long deadlock detection waits for a call with a lock to finish.

A call that finishes in this time was not waiting for its nested calls.
"""
ASK_AGAIN_S: Final = 1.0
FRESH_S: Final = 1.0
"""After this time, the future of a job asks the scheduler in any case. That shows a restart at once."""


class Futures:
    """The operations behind the methods of a client's futures. Thread-safe."""

    def __init__(self, channel: Channel, reader: AnswerReader) -> None:
        operations = Operations(self._receive_until, self._cancel, self._is_running, self._progress_of)
        self.links = channel.connection.host, operations
        """The `host` and `operations` arguments for the constructor of `Future`."""
        self._connection = channel.connection
        self._table = channel.table
        self._channel = channel
        self._reader = reader
        self.large_results = reader.large_results
        self._pid = os.getpid()

    @property
    def _is_forked(self) -> bool:
        return os.getpid() != self._pid

    def _receive_until(self, is_done: Callable[[], bool], timeout_s: float | None) -> None:
        if os.getpid() != self._pid:
            raise NotRunningError("the call was made before a fork: only the parent process gets its result")
        self._channel.batches.send()
        self._connection.receive_until(is_done, timeout_s)

    def _is_open(self, id: str, timeout_s: float) -> bool:
        """Return whether the scheduler has a call that has not ended. Raises RaySchedError."""
        return self._channel.state_of(id, timeout_s) not in ("", DONE)

    def stays_open(self, timeout_s: float, id: str) -> bool:
        """Return whether a call is still open after `ENDING_S`. This implements `Future.stays_open`."""
        until = time.monotonic() + ENDING_S
        while (is_open := self._is_open(id, timeout_s)) and time.monotonic() < until:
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
        if call is None or self._is_forked or (sent and not self._channel.can_cancel):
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

    # --- calls that the scheduler has already ---

    def find(self, name: str, timeout_s: float, *, ended_only: bool = False) -> Future[Any]:
        """Return the future of any program's call, by its id or idempotency key.

        Raises KeyMissingError, TimedOutError, KvsError.
        """
        if not ended_only:
            self._deepen(name)
        if not ended_only and (own := self.own(name)) is not None:
            return own
        self._channel.answers.confirm()  # results that this client has got are no longer in the table then
        if ended_only and self._is_open(name, timeout_s):
            raise _not_found(name)
        future: Future[Any] = Future(f"call {name!r}", name, None, *self.links)
        future.source_id = name
        call = PendingCall(future, b"", b"", timeout_s, None)
        call.apply("watch")
        if (known := self._table.sent.setdefault(name, call)) is not call:
            return known.future
        try:
            state = self._channel.state_of(name, timeout_s, watch=True)
            if not state:
                self._reader.deliver(call, self._kept(name, call))
        except BaseException:
            self._table.remove(call)
            raise
        if state:
            self._channel.answers.on_sent(time.monotonic())
        if state == DONE and not self._connection.is_in_callback():
            future.done(timeout_s)
        return future

    def _deepen(self, name: str) -> None:
        """If a function gets the future of a call that it has not made, let that call count as nested."""
        if (function := nesting.current()) is not None:
            function.has_called = True
            self._channel.deepen(name, function.depth + 1)

    def own(self, name: str) -> Future[Any] | None:
        """Return the future of an unfinished call that this client has made."""
        call_of(name, self._table)
        for future, call in self._table.unfinished.copy().items():
            if name in (future.id, future.id.partition(".")[0], call.options.key):
                return future
        return None

    def _kept(self, name: str, call: PendingCall) -> Lattice:
        """Read the retained result of a call that the scheduler no longer tracks. Raise if there is none."""
        if (result := self._reader.stored.kept(call.future.key or name)) is not None:
            return result
        if not call.is_own:
            raise _not_found(name)
        raise NotRunningError(
            f"the scheduler no longer knows this call of {call.future.what}, which may have run: its "
            "scheduler failed or was restarted, or this program was unreachable for too long"
        )

    # --- jobs ---

    def now(self) -> WhenMade:
        return WhenMade(time.monotonic(), self._channel.answers.changes)

    def wait_for_job(self, call: PendingCall, made: WhenMade) -> Future[Any]:
        """Wait until a job that was just sent is accepted, and return a future for its result.

        The client keeps nothing else of the job. Raises the reason for a refusal.
        """
        accepted = call.future
        locks = accepted.locks
        accepted.locks = frozenset()  # only the result needs them, so this wait is no deadlock
        if self._connection.is_in_callback():  # no other thread would receive the reply
            self._connection.wait_for_reply(accepted, math.inf)
        id = accepted.raw().decode()
        check = call.check
        call.check = accepted.keyed = None
        if id == accepted.id:
            future = self.future_of_job(accepted.what, id, call.timeout_s, made=made)
        else:  # an earlier call has its idempotency key
            future = self.future_of_job(accepted.what, id, call.timeout_s, check)
            if check is not None:
                future.keyed = call
                call.joined = id
        future.locks = locks
        future.stays_open = partial(self.stays_open, call.timeout_s)
        return future

    def future_of_job(
        self, what: str, id: str, timeout_s: float, check: Check | None = None, made: WhenMade | None = None
    ) -> Future[Any]:
        """Return the future of a job that the scheduler has. For `check` see `PendingCall`.

        If this client has made the job, `made` is a moment before it was sent.
        """
        if made is None:
            self._deepen(id)
        future: JobFuture[Any] = JobFuture(what, id, None, *self.links)
        future.defer(partial(self._watch, timeout_s, check, made), partial(self._ending_s, timeout_s))
        return future

    def _is_answer_ahead(self, made: WhenMade | None) -> bool:
        """Return whether a job's answer will still arrive without a request.

        That is so if the job was submitted within `FRESH_S`, and no answer has arrived since.
        """
        now = self.now()
        return made is not None and now.changes == made.changes and now.at < made.at + FRESH_S

    def _watch(
        self, timeout_s: float, check: Check | None, made: WhenMade | None, future: Future[Any]
    ) -> None:
        """Ask for the result of a job, without waiting for the reply."""
        if self._connection.is_closed or self._is_forked:
            reason = f"use client.future({future.id!r}) for the result of {future.what}"
            future.set_exception(
                NotRunningError(f"the job's client is closed, or in another process: {reason}")
            )
            return
        call = PendingCall(future, b"", b"", timeout_s, None)
        call.apply("watch")
        call.check = check
        if (known := self._table.sent.setdefault(future.id, call)).future is not future:
            known.future.add_done_callback(partial(self._pass_on, call))
            return
        if not self._is_answer_ahead(made):  # from now on, an answer finds the call in the table
            self._resume([future.id])
        with contextlib.suppress(NotRunningError):  # `close` ends the future
            self._channel.answers.on_sent(time.monotonic())

    def _pass_on(self, call: PendingCall, ended: Future[Any]) -> None:
        """Copy the outcome of `ended` to the future of `call`, which waits for the same job."""
        future = call.future
        if future.has_ended():
            return
        if ended.cancelled():
            concurrent.futures.Future.cancel(future)
            future.set_running_or_notify_cancel()
        elif ended.raw_error is not None:
            future.set_exception(ended.raw_error)
        else:
            result: Any = ended.raw_result
            self._table.unfinished[future] = call
            self._table.finish(call, result)

    def _ending_s(self, timeout_s: float, id: str) -> float:
        with contextlib.suppress(RaySchedError):
            if not self._connection.is_in_callback() and not self._is_open(id, timeout_s):
                return timeout_s
        return 0.0

    # --- after a restart ---

    def resume_all(self) -> None:
        """Ask again for the results of all calls, after the scheduler has restarted or dropped answers."""
        self._channel.batches.send()
        names = [*self._table.sent, *self._reader.large_results.held]
        for start in range(0, len(names), MAX_NAMES):
            self._resume(names[start : start + MAX_NAMES])

    def _resume(self, names: Sequence[str]) -> None:
        sent = self._table.sent
        # Calls that are not accepted yet may be on their way behind this request.
        calls = {name: (call, call.is_accepted, call.sends) for name in names if (call := sent.get(name))}

        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            if isinstance(reply, RaySchedError) or any(reply[1:]):
                self._connection.call_later(ASK_AGAIN_S, partial(self._resume, names))
                return
            found = parse(pb.CallStates, reply[0])
            unsure = []
            for name, (call, was_accepted, sends) in calls.items():
                # A lookup lists the items of a block, so `all_but` has to find out which ones are missing.
                is_found = name in found.states and not isinstance(call, PendingBlock)
                if sent.get(name) is not call or not call.apply("report" if is_found else "miss", sends):
                    continue
                if call.is_accepted and not was_accepted and name not in found.states:
                    unsure.append(name)  # either it came after this request, or it was accepted and lost
                elif isinstance(call, PendingBlock):
                    for item in call.all_but(found.items):
                        self._on_unknown(item.future.id, item, was_accepted)
                elif not is_found:
                    self._on_unknown(name, call, was_accepted)
            self._resume(unsure)

        wanted = [name for name in names if name in calls or name in self._reader.large_results.held]
        with contextlib.suppress(NotRunningError):
            if wanted:
                self._channel.resume(wanted, on_reply)

    def _on_unknown(self, name: str, call: PendingCall, was_accepted: bool) -> None:
        may_run_twice = was_accepted and call.options.key is None
        if call.is_own and not may_run_twice:
            self._reader.sender.send_again(call)
        else:
            self._table.finish(call, partial(self._kept, name, call))


class WhenMade(NamedTuple):
    """When a job was submitted: the monotonic time, and the value of `AnswerStream.changes` then."""

    at: float
    changes: int


def _not_found(name: str) -> KeyMissingError:
    return KeyMissingError(
        f"call {name!r} is not pending, and has no retained result. Results are retained if the function "
        "ran for a second or longer, or if the call has the option `key` or `detached`. If the call has a "
        "result key such as `output_key`, read that key with client.get()"
    )
