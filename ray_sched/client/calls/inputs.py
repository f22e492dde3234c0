"""Futures among the arguments of a call.

A call is sent at once, with the ids of its open inputs and of its large ones. Small results that the program
has already go into the message. It waits here until all its futures are done only if the scheduler lacks an
input: that has failed, waits here, too, or is a call of another group.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import itertools
import threading
from collections.abc import Callable
from typing import Any

from ray_sched.client.calls.arguments import ArgumentDependencies
from ray_sched.client.calls.job_calls import JobFuture
from ray_sched.client.calls.open_call import OpenCalls
from ray_sched.client.future import Future
from ray_sched.core.calls.programs import DETACHED, program_of
from ray_sched.errors import ExecutionError, NotRunningError
from ray_sched.runtime.remote_errors import add_note
from ray_sched.serialization.values import error_in
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse

Found = tuple[list[str], bytes]
"""The ids of a call's inputs, and what to append to its arguments."""


def split(needs: ArgumentDependencies, table: OpenCalls) -> Found | None:
    """Return a call's inputs; None if it has to wait here."""
    if needs.must_wait:
        return None
    ids, results = [], {}
    for name, future in needs.futures.items():
        call = table.sent.get(name)
        is_open = (call is not None and call.future is future) or _is_unwatched_job(name, future)
        is_open = is_open or (future.id == name and is_of_other_client(future, table))
        if is_open or _is_at_scheduler(name, future) or _has_row(name, future, needs):
            ids.append(name)
        elif (result := future.at_hand) is not None and error_in(parse(cb.Value, result)) is None:
            results[name] = result
        else:
            return None
    needs.futures = {name: needs.futures[name] for name in ids}
    return ids, cb.Arguments(inputs=results).SerializeToString() if results else b""


def is_of_other_client(future: Future[Any], table: OpenCalls) -> bool:
    """Return whether a future is open, and not in this table. One from before a fork never ends here."""
    if _is_unwatched_job(future.id, future) or future in table.unfinished or future.id in table.sent:
        return False
    return not future.has_ended() and future.number >= Future.first_own


def resolved(needs: ArgumentDependencies) -> Found:
    """As `split`, after `when_done`."""
    futures = needs.futures
    ids = [name for name, each in futures.items() if needs.refusals < 2 and _is_at_scheduler(name, each)]
    results = {name: value_of(each).SerializeToString() for name, each in futures.items() if name not in ids}
    needs.futures, needs.must_wait = {name: futures[name] for name in ids}, False
    return ids, cb.Arguments(inputs=results).SerializeToString()


def when_done(
    needs: ArgumentDependencies, what: str, send: Callable[[], None], fail: Callable[[BaseException], None]
) -> None:
    """Call `send` when all futures are done. It may read their results, and raise their errors for `fail`."""
    futures = [*needs.futures.values()]
    if any(future.number < Future.first_own and not future.done() for future in futures):
        fail(NotRunningError(f"{what} needs a result from before a fork: only the parent process gets that"))
        return
    if not futures:
        send()
        return
    unfinished = itertools.count(len(futures) - 1, -1)

    def go_on() -> None:
        try:
            for future in futures:
                if future.cancelled():
                    source = f"the result of {future.what} (call {future.id})"
                    raise ExecutionError(f"{what} did not run: an argument was cancelled, {source}")
                if (error := future.exception()) is not None:
                    raise _for_other(error, what, future)
            send()
        except BaseException as error:  # a function's error may be of any class
            fail(error)

    def on_done(_: concurrent.futures.Future[Any]) -> None:
        if not next(unfinished):
            _later(go_on, any(future.at_hand is None for future in futures))

    for future in futures:
        future.add_done_callback(on_done)


def _later(function: Callable[[], None], in_thread: bool) -> None:
    """A thread may wait for the store or for another machine. It also ends the recursion of a long chain."""
    if in_thread:
        try:
            threading.Thread(target=function, name="inputs", daemon=True).start()
            return
        except RuntimeError:  # the program ends
            pass
    function()


def _is_unwatched_job(name: str, future: Future[Any]) -> bool:
    return isinstance(future, JobFuture) and not future.is_watched and future.id == name


def _is_at_scheduler(name: str, future: Future[Any]) -> bool:
    return future.large is not None and future.id == name


def _has_row(name: str, future: Future[Any], needs: ArgumentDependencies) -> bool:
    """Return whether the scheduler should know a call whose result is in the store. It does not if the call
    has only shared the key of another one, which a refusal shows."""
    is_kept = future.is_in_store and program_of(name).endswith(DETACHED)
    return is_kept and future.id == name and not needs.refusals


def value_of(future: Future[Any]) -> cb.Value:
    """Return the result of a future that is done. Raises its error."""
    value = parse(cb.Value, future.raw(0))
    if error_in(value) is not None:
        future.result(0)  # a large one may be lost
    return value


def _for_other(error: BaseException, what: str, future: Future[Any]) -> BaseException:
    """Return the error of a future for a call that needs its result. It names the first call that failed."""
    if not any(" did not run: " in note for note in getattr(error, "__notes__", ())):
        with contextlib.suppress(Exception):  # the error's class may be frozen
            add_note(error, f"{what} did not run: it needs the result of {future.what} (call {future.id})")
    return error
