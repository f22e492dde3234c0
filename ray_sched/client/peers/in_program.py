"""Lets a call wait for its inputs in the program, in the scheduler's place.

Cloudburst executors read no inputs, so their calls are sent with the values. They may also join a group after
a client connects.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any, Final

from ray_sched.client.calls.pending_call import PendingCall, PendingCalls
from ray_sched.client.future import Future
from ray_sched.client.values import inputs
from ray_sched.client.values.arguments import (
    Given,
    arguments_in,
    parse_given,
    put_nested_results,
)
from ray_sched.runtime import placeholders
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
