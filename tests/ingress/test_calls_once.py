"""Calls with the same `key` run once."""

from __future__ import annotations

import itertools
from types import SimpleNamespace
from typing import Any

import pytest

from ray_sched.errors import BadMessageError
from ray_sched.ingress.calls_once import REMEMBERED_S, CallsOnce
from ray_sched.serialization.values import to_value
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.answer_forms import WATCH
from ray_sched.wire.codec import accepted

CLIENT = "tcp://127.0.0.1:1"
PROGRAM = "0123456789abcdex"


def function_call(argument: int = 1, **fields: Any) -> cb.FunctionCall:
    return cb.FunctionCall(
        name="f", once="key", arguments=cb.Arguments(values=[to_value(argument)]), **fields
    )


def dag_call(argument: int = 1, **fields: Any) -> cb.DagCall:
    call = cb.DagCall(name="d", once="key", **fields)
    call.function_args["f"].values.append(to_value(argument))
    return call


def calls_once(pushed: list[tuple[Any, ...]]) -> CallsOnce:
    numbers = itertools.count()
    dispatcher: Any = SimpleNamespace(new_id=lambda: f"id {next(numbers)}")
    return CallsOnce(dispatcher, SimpleNamespace(push=lambda *parts: pushed.append(parts)))  # type: ignore[arg-type]


@pytest.mark.parametrize("make", [function_call, dag_call])
def test_the_first_call_runs_and_later_ones_get_its_result(make: Any) -> None:
    pushed: list[tuple[Any, ...]] = []
    once = calls_once(pushed)
    first = make()
    assert once.begin(first, 0.0) is None
    result_key = first.response_key if isinstance(first, cb.FunctionCall) else first.output_key
    assert once.begin(make(id="second", reply_to=CLIENT, traceparent="other"), 1.0) == accepted(result_key)
    assert pushed == [(CLIENT, b"second", WATCH + result_key.encode())]
    with pytest.raises(BadMessageError, match="use another key"):
        once.begin(make(2), 2.0)
    assert once.begin(make(attempt=1), 3.0) is None, "it was lost, and its client repeats it"
    assert once.begin(make(), 4.0) is not None
    once.forget(make())
    assert once.begin(make(), 5.0) is None, "it was refused before"
    assert once.begin(make(2), 6.0 + REMEMBERED_S) is None


def test_arguments_are_the_same_if_their_hashes_are() -> None:
    """For example, the names of two files in shared memory with the same content."""
    once = calls_once([])
    for file, begins in (("first", True), ("second", False)):
        arguments = cb.Arguments(values=[cb.Value(shared=file)], hash=b"hash")
        function = cb.FunctionCall(name="f", once="key", arguments=arguments)
        dag = cb.DagCall(name="d", once="key", function_args={"f": arguments})
        assert [once.begin(call, 0.0) is None for call in (function, dag)] == [begins] * 2


@pytest.mark.parametrize("cancelled", [f"{PROGRAM}-1", f"{PROGRAM}-1.2", PROGRAM])
def test_the_key_of_a_cancelled_call_is_free_again(cancelled: str) -> None:
    once = calls_once([])
    assert once.begin(function_call(id=f"{PROGRAM}-1"), 0.0) is None
    once.cancelled(f"{PROGRAM}-2")
    assert once.begin(function_call(id="next"), 1.0) is not None
    once.cancelled(cancelled)
    assert once.begin(function_call(id="next"), 2.0) is None
