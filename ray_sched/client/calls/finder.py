"""Finds calls that the scheduler has: by id or idempotency key, as jobs, and after its restart."""

from __future__ import annotations

import concurrent.futures
import contextlib
import math
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from ray_sched.client.calls.answer_reader import AnswerReader
from ray_sched.client.calls.channel import MAX_NAMES, Channel
from ray_sched.client.calls.futures import Futures
from ray_sched.client.calls.job_calls import JobFuture
from ray_sched.client.calls.pending_block import PendingBlock, call_of
from ray_sched.client.calls.pending_call import Check, PendingCall, PendingCalls
from ray_sched.client.calls.sender import Sender
from ray_sched.client.future import Future
from ray_sched.client.transport.connection import Connection
from ray_sched.client.values.large_results import LargeResults
from ray_sched.client.values.stored_results import StoredResults
from ray_sched.core.calls.states import DONE
from ray_sched.errors import KeyMissingError, NotRunningError, RaySchedError
from ray_sched.kvs.lattices import Lattice
from ray_sched.runtime import nesting
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.codec import parse

ASK_AGAIN_S: Final = 1.0
FRESH_S: Final = 1.0
"""After this time, the future of a job asks the scheduler in any case. That shows a restart at once."""


class WhenMade(NamedTuple):
    """When a job was submitted: the monotonic time, and the value of `AnswerStream.changes` then."""

    at: float
    changes: int


class Finder:
    """Makes futures for calls that the scheduler has already. Thread-safe."""

    def __init__(
        self,
        connection: Connection,
        table: PendingCalls,
        channel: Channel,
        sender: Sender,
        reader: AnswerReader,
        futures: Futures,
        stored: StoredResults,
        large_results: LargeResults,
    ) -> None:
        self._connection = connection
        self._table = table
        self._channel = channel
        self._sender = sender
        self._reader = reader
        self._futures = futures
        self._stored = stored
        self._large_results = large_results

    def find(self, name: str, timeout_s: float, *, ended_only: bool = False) -> Future[Any]:
        """Return the future of any program's call, by its id or idempotency key.

        Raises KeyMissingError, TimedOutError, KvsError.
        """
        if not ended_only:
            self._deepen(name)
        if not ended_only and (own := self.own(name)) is not None:
            return own
        self._channel.answers.confirm()  # results that this client has got are no longer in the table then
        if ended_only and self._futures.is_open(name, timeout_s):
            raise _not_found(name)
        future: Future[Any] = Future(f"call {name!r}", name, None, *self._futures.links)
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
        if (result := self._stored.kept(call.future.key or name)) is not None:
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
        future.stays_open = partial(self._futures.stays_open, call.timeout_s)
        return future

    def future_of_job(
        self, what: str, id: str, timeout_s: float, check: Check | None = None, made: WhenMade | None = None
    ) -> Future[Any]:
        """Return the future of a job that the scheduler has. For `check` see `PendingCall`.

        If this client has made the job, `made` is a moment before it was sent.
        """
        if made is None:
            self._deepen(id)
        future: JobFuture[Any] = JobFuture(what, id, None, *self._futures.links)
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
        if self._connection.is_closed or self._futures.is_forked:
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
            if not self._connection.is_in_callback() and not self._futures.is_open(id, timeout_s):
                return timeout_s
        return 0.0

    # --- after a restart ---

    def resume_all(self) -> None:
        """Ask again for the results of all calls, after the scheduler has restarted or dropped answers."""
        self._channel.batches.send()
        names = [*self._table.sent, *self._large_results.held]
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

        wanted = [name for name in names if name in calls or name in self._large_results.held]
        with contextlib.suppress(NotRunningError):
            if wanted:
                self._channel.resume(wanted, on_reply)

    def _on_unknown(self, name: str, call: PendingCall, was_accepted: bool) -> None:
        may_run_twice = was_accepted and call.options.key is None
        if call.is_own and not may_run_twice:
            self._sender.send_again(call)
        else:
            self._table.finish(call, partial(self._kept, name, call))


def _not_found(name: str) -> KeyMissingError:
    return KeyMissingError(
        f"call {name!r} is not pending, and has no retained result. Results are retained if the function "
        "ran for a second or longer, or if the call has the option `key` or `detached`. If the call has a "
        "result key such as `output_key`, read that key with client.get()"
    )
