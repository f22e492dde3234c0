"""The short ways for small arguments and results give what the long ways give."""

from __future__ import annotations

from typing import Any

from hypothesis import given, seed, settings
from hypothesis import strategies as st

from ray_sched.client.request_builders import build_dag_call, small_arguments, small_dag_arguments
from ray_sched.client.values.arguments import ArgumentDependencies
from ray_sched.serialization.small_values import dumps_items, loads_arguments, loads_result
from ray_sched.serialization.values import dumps, to_value
from ray_sched.wire import cloudburst_pb2 as cb

NUMBERS = st.none() | st.booleans() | st.integers(-(2**200), 2**200) | st.floats(allow_nan=False)
VALUES = NUMBERS | st.text(max_size=30) | st.binary(max_size=30) | st.lists(st.integers(0, 9), max_size=9)


@seed(77)
@settings(deadline=None, database=None)
@given(st.integers(0, 3).flatmap(lambda size: st.lists(st.tuples(*[NUMBERS | VALUES] * size), max_size=4)))
def test_items_are_written_and_read_as_other_arguments_are(items: list[tuple[Any, ...]]) -> None:
    assert dumps_items(items) in (None, [*map(small_arguments, items)])
    for item in items:
        raw = cb.Arguments(values=map(to_value, item)).SerializeToString()
        assert repr(loads_arguments(raw)) in ("None", repr([*item]))
        assert repr([loads_result(dumps(each)) for each in item]) == repr([*item])


def test_numbers_take_the_short_way() -> None:
    items = [(1, 0.5), (-(2**40), None)]
    assert [tuple(loads_arguments(raw)) for raw in dumps_items(items)] == items


def test_only_a_short_list_of_numbers_takes_the_short_way() -> None:
    numbers = [1, 0.5, None]
    assert cb.Arguments.FromString(small_arguments([numbers], True)).values[:] == [to_value(numbers)]
    assert small_arguments([numbers]) is None
    assert small_arguments([numbers, numbers], True) is None  # they must stay one object
    for other in [numbers], ["text"], [0] * 1000, (1,):
        assert small_arguments([other], True) is None


def test_bytes_that_are_no_pickle_stay_bytes() -> None:
    value = cb.Value(body=b"\xff")
    assert loads_result(value.SerializeToString()) == b"\xff"
    assert loads_arguments(cb.Arguments(values=[value]).SerializeToString()) is None


@seed(77)
@settings(deadline=None, database=None)
@given(st.dictionaries(st.text("fg/é", max_size=3), st.lists(NUMBERS | VALUES, max_size=3), max_size=3))
def test_the_small_arguments_of_a_dag_are_written_as_all_others_are(args: dict[str, list[Any]]) -> None:
    assert small_dag_arguments({"f": [1]})
    if (short := small_dag_arguments(args)) is not None:
        long = build_dag_call("dag", args, ArgumentDependencies(), None, cb.DagCall(), False)
        assert cb.DagCall.FromString(short) == long
