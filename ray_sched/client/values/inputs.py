"""Futures among the arguments of a call.

A call is sent at once, with the names of its pending inputs and of its large ones. Small results that the
program has already go into the message. The call waits in the program for its futures only if the scheduler
lacks an input. That happens if the input has failed, is not accepted yet, or belongs to another group.

A resend may move a result into the message while another thread still serializes the earlier send. So the
arguments get a result before its name is dropped, and `batches.py` reads the names before the arguments.
"""

from __future__ import annotations

import concurrent.futures
import itertools
import threading
from collections.abc import Callable
from typing import Any

from ray_sched.client.calls.job_calls import JobFuture
from ray_sched.client.calls.pending_call import PendingCall, PendingCalls
from ray_sched.client.future import Future
from ray_sched.client.values.arguments import ArgumentDependencies
from ray_sched.core.calls.call import header_of
from ray_sched.core.calls.programs import DETACHED, program_of
from ray_sched.errors import ExecutionError, NotRunningError
from ray_sched.runtime.remote_errors import add_note
from ray_sched.serialization.values import error_in
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse


def split(call: PendingCall, table: PendingCalls, host: str) -> bool:
    """Divide a call's futures into those that the scheduler resolves, and those that are sent as values.

    The former go into `dependencies.inputs`. The latter are appended to the arguments.

    Returns False if the call has to wait in the client. `host` is that of its scheduler.
    """
    needs = call.dependencies
    if needs.must_wait:
        return False
    futures, in_group, results = needs.futures, {}, {}
    for name, future in (futures | needs.stand_ins).items():
        can_be_named = future.id == name or future.host == host
        if can_be_named and _is_in_group(future, needs, table):
            in_group[name] = future
        elif (result := future.at_hand) is not None and error_in(parse(cb.Value, result)) is None:
            results[name] = result
        else:
            return False
    _append(call, results)
    needs.inputs = pb.InputIds(ids=[*in_group], aliases=_aliases(in_group, host)) if in_group else None
    needs.futures = {name: futures[name] for name in in_group}
    needs.stand_ins = {name: each for name, each in needs.stand_ins.items() if name in in_group}
    return True


def _append(call: PendingCall, results: dict[str, bytes]) -> None:
    if results:
        serialized = cb.Arguments(inputs=results).SerializeToString()
        call.arguments += serialized  # CPython does not switch threads within this statement


def _aliases(futures: dict[str, Future[Any]], host: str) -> list[pb.InputAlias]:
    found = [_alias(name, future) for name, future in futures.items() if future.host == host]
    return [alias for alias in found if alias is not None]


def _is_in_group(future: Future[Any], needs: ArgumentDependencies, table: PendingCalls) -> bool:
    """Return whether the scheduler should know a future's call, or the call with its idempotency key."""
    if _is_unwatched_job(future) or future.large is not None or is_of_other_client(future, table):
        return True
    if future.id in table.sent and not future.has_ended():
        return True
    is_kept = bool(future.source_id) or program_of(future.id).endswith(DETACHED)
    return future.is_in_store and is_kept and not needs.refusals


def _alias(name: str, future: Future[Any]) -> pb.InputAlias | None:
    """Return how the scheduler finds an input; None if its name is enough."""
    if (keyed := future.keyed) is not None:
        fields = header_of(keyed.header).fields
        header = pb.CallHeader(
            name=fields.name, fingerprint=fields.fingerprint, options=pb.CallOptions(key=fields.options.key),
            arguments_hash=fields.arguments_hash, future_places=fields.future_places,
        )  # fmt: skip
        return pb.InputAlias(
            name=name, id=keyed.future.id, header=header.SerializeToString(), joined=keyed.joined
        )
    if future.source_id or future.id != name:
        return pb.InputAlias(name=name, id=future.source_id or future.id)
    return None


def is_of_other_client(future: Future[Any], table: PendingCalls) -> bool:
    """Return whether a future is pending in another client. Futures from before a fork do not count."""
    if _is_unwatched_job(future) or future in table.unfinished or future.id in table.sent:
        return False
    return not future.has_ended() and future.number >= Future.first_own


def resolve(call: PendingCall) -> None:
    """Do what `split` does, after `when_done` has waited for its futures."""
    needs = call.dependencies
    futures = needs.futures
    ids = [name for name, each in futures.items() if needs.refusals < 2 and _is_at_scheduler(name, each)]
    results = {name: value_of(each).SerializeToString() for name, each in futures.items() if name not in ids}
    _append(call, results)
    needs.inputs = pb.InputIds(ids=ids) if ids else None
    needs.futures, needs.stand_ins, needs.must_wait = {name: futures[name] for name in ids}, {}, False


def when_done(
    needs: ArgumentDependencies, what: str, send: Callable[[], None], fail: Callable[[BaseException], None]
) -> None:
    """Call `send` when all futures are done. An error of a future or of `send` goes to `fail`."""
    futures = [*needs.futures.values()]
    if any(future.number < Future.first_own and not future.done() for future in futures):
        fail(
            NotRunningError(f"{what} needs a result from before a fork: only the parent process receives it")
        )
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
        if next(unfinished):
            return
        if all(future.at_hand is not None for future in futures):
            go_on()
        else:  # a thread may wait for the store or another machine, and ends the recursion of a long chain
            in_new_thread(go_on, "inputs")

    for future in futures:
        future.add_done_callback(on_done)


def in_new_thread(function: Callable[[], None], name: str) -> None:
    """Call a function in a new thread, or in this one if the interpreter is exiting."""
    try:
        threading.Thread(target=function, name=name, daemon=True).start()
    except RuntimeError:
        function()


def _is_unwatched_job(future: Future[Any]) -> bool:
    return isinstance(future, JobFuture) and not future.is_watched


def _is_at_scheduler(name: str, future: Future[Any]) -> bool:
    return future.large is not None and future.id == name


def value_of(future: Future[Any]) -> cb.Value:
    """Return the result of a future that is done. Raises its error."""
    value = parse(cb.Value, future.raw(0))
    if error_in(value) is not None:
        future.result(0)  # a large one may be lost
    return value


def _for_other(error: BaseException, what: str, future: Future[Any]) -> BaseException:
    """Return the error of a future for a call that needs its result. It names the first call that failed."""
    if not any(" did not run: " in note for note in getattr(error, "__notes__", ())):
        add_note(error, f"{what} did not run: it needs the result of {future.what} (call {future.id})")
    return error
