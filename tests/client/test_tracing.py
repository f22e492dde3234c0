from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import pytest

from ray_sched.client.tracing import MOST_ALONE, MOST_PARALLEL, TracedCall, in_functions, step_function


def traced(*steps: list[int]) -> list[TracedCall]:
    """Return calls that need the results of these calls."""
    return [TracedCall(None, "call", [], {}, steps=needed) for needed in steps]


MANY = 10 * MOST_PARALLEL


@pytest.mark.parametrize(
    ("calls", "functions"),
    [
        (traced([], *([number] for number in range(MOST_ALONE - 1))), MOST_ALONE),
        (traced([], *([number] for number in range(MANY))), 1),
        (traced([], [0], *([number, number + 1] for number in range(MANY))), 1),
        (traced([], *([0] for _ in range(30)), [*range(1, 31)]), 32),
        (traced(*([] for _ in range(MANY)), [*range(MANY)]), MOST_PARALLEL + 1),
        (traced(*([number - 1] if number % 3 else [] for number in range(90)), [*range(2, 90, 3)]), 31),
    ],
    ids=["short chain", "chain", "results that are used twice", "parallel", "very wide", "parallel chains"],
)
def test_calls_that_cannot_run_at_the_same_time_share_a_function(
    calls: list[TracedCall], functions: int
) -> None:
    made = in_functions(calls)
    assert len(made) == functions
    assert sorted(number for function in made for number in function) == [*range(len(calls))]
    place = {number: position for position, function in enumerate(made) for number in function}
    # A function that comes later never runs before an earlier one, so there is no cycle.
    assert all(place[step] <= place[number] for number, call in enumerate(calls) for step in call.steps)


class Remote:
    is_plain = True

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function


def test_a_call_does_not_change_what_another_one_in_its_function_gets() -> None:
    def extended(numbers: list[int]) -> list[int]:
        numbers.append(len(numbers))
        return numbers

    calls = {
        0: TracedCall(Remote(extended), "extended", [("input", 0)], {}, inputs=[0]),
        1: TracedCall(Remote(extended), "extended", [("step", 0)], {}, steps=[0]),
        2: TracedCall(Remote(extended), "extended", [("input", 0)], {}, inputs=[0]),
    }
    run = step_function(calls, [0, 1, 2])
    assert run(None, []) == {0: [0], 1: [0, 1], 2: [0]}
    from_source = step_function(calls, [0, 1, 2], gets_inputs=False)
    assert from_source(None, {"argument 0": []}) == {0: [0], 1: [0, 1], 2: [0]}


@pytest.mark.parametrize("more", [[], [("value", "constant")]], ids=["only results", "also a constant"])
def test_a_step_gets_its_arguments_in_order_and_keeps_none(more) -> None:
    args = [("step", 0), ("input", 2), ("input", 0), *more]
    call = TracedCall(Remote(lambda *given: given[:3]), "all", args, {}, inputs=[2, 0], steps=[0])
    run, upstream = step_function({1: call}, []), {"large"}
    assert run(None, "two", "zero", {0: upstream}) == ({"large"}, "two", "zero")
    kept = weakref.ref(upstream)
    del upstream
    assert kept() is None
