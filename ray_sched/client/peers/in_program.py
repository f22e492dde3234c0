"""What a program does in the scheduler's place: it waits for the inputs of calls, and retries calls.

Cloudburst executors read no inputs, so their calls are sent with the values. They store a result without
sending an answer, so no scheduler sees their errors. They may also join a group after a client connects.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any, Final

from ray_sched.client.calls.pending_call import PendingCall, PendingCalls, Resend
from ray_sched.client.calls.sender import Sender
from ray_sched.client.future import Future
from ray_sched.client.values import inputs
from ray_sched.client.values.arguments import (
    Given,
    arguments_in,
    parse_given,
    put_nested_results,
)
from ray_sched.core.backoff import retry_delay_s
from ray_sched.errors import ExecutionError, RefusedError, Retry
from ray_sched.runtime import placeholders
from ray_sched.runtime.remote_errors import error_of
from ray_sched.serialization.values import from_value
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb

_OF_ARGUMENTS: Final = (
    "has_futures", "can_send_values", "has_files", "continuation", "future_places", "hashes", "plain_hashes",
    "first_hashes",
)  # fmt: skip
"""The fields of a header that depend on how the arguments are sent."""


def send_with_values(
    call: PendingCall, given: Given, table: PendingCalls, send: Callable[[PendingCall, Given], None]
) -> None:
    """Send a call when the futures among its arguments are done, with their results in their places."""
    needs = call.dependencies

    def on_done() -> None:
        futures, needs.futures = needs.futures, {}
        _put_results(given, futures, needs.by_name)
        send(call, given)

    inputs.when_done(needs, call.future.what, on_done, partial(table.fail, call))


def send_values_instead(
    call: PendingCall, table: PendingCalls, send: Callable[[PendingCall, Given], None]
) -> None:
    """Send a call with the results of its futures, after the scheduler has refused the futures."""
    given, header = parse_given(call.header, call.arguments), pb.CallHeader.FromString(call.header)
    if isinstance(given, cb.DagCall) and header.HasField("continuation"):
        given.continuation.CopyFrom(header.continuation)
    call.clear_in_header(*_OF_ARGUMENTS)
    call.check = call.dependencies.inputs = None
    call.dependencies.stand_ins = {}
    call.dependencies.has_files = False
    table.withdraw(call, "defer")
    send_with_values(call, given, table, send)


def _put_results(given: Given, futures: Mapping[str, Future[Any]], by_name: bool) -> None:
    """Put results into a call's message in the places of their futures."""
    results = {name: cb.Value.FromString(result) for name, result in given.inputs.items()}
    results |= {name: inputs.value_of(future) for name, future in futures.items()}
    given.ClearField("inputs")
    while True:
        for arguments in arguments_in(given).values():
            with placeholders.using(placeholders.reading, cache(lambda name: from_value(results[name]))):
                put_nested_results(arguments, by_name)
            for value in arguments.values:
                if value.input:
                    value.CopyFrom(results[value.input])
                    value.whole = True
        if not isinstance(given, cb.DagCall) or not given.HasField("continuation"):
            return
        given = given.continuation.call


def retry(sender: Sender, call: PendingCall, value: cb.Value, refused: RefusedError) -> bool:
    """Retry a call after an error that no scheduler has seen, if allowed. Return whether it is retried."""
    has_own_key = call.future.key not in (None, call.future.id)  # it would keep this error
    if has_own_key or not may_retry(call, value, refused):
        return False
    call.resends += (Resend.FAILED,)
    usual_s = retry_delay_s(call.resends.count(Resend.FAILED), random.random())
    after_s = value.error.retry_after_s if value.error.HasField("retry_after_s") else usual_s
    sender.send_later(call, after_s, is_new=True)
    return True


def may_retry(call: PendingCall, value: cb.Value, refused: RefusedError) -> bool:
    """Return whether a call's options allow another attempt after an error that no scheduler has seen."""
    cause = value.error.cause
    if (
        value.error.is_final
        or call.resends.count(Resend.FAILED) >= call.options.retries
        or not isinstance(refused, ExecutionError)
    ):
        return False
    if cause in (cb.RemoteError.EXECUTOR_DIED, cb.RemoteError.OUT_OF_MEMORY, cb.RemoteError.CANCELLED):
        return cause == cb.RemoteError.EXECUTOR_DIED
    return isinstance(error_of(value, refused, call.future.what, ""), (*call.options.retry_on, Retry))
