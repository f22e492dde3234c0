from __future__ import annotations

import json
import math
import pickle
from functools import reduce
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_sched.errors import BadMessageError
from ray_sched.kvs.lattices import (
    LWW,
    Lattice,
    MultiCausal,
    OrderedSetLattice,
    Priority,
    SetLattice,
    SingleCausal,
    parse_lattice,
)
from ray_sched.kvs.store import Store
from ray_sched.wire import anna_pb2 as anna
from tests.kvs.strategies import STRATEGIES

RANKS = "timestamp", "vector_clock", "priority"
all_types = pytest.mark.parametrize("number", STRATEGIES, ids=anna.LatticeType.Name)


def merged(lattices: list[Lattice]) -> Lattice:
    return reduce(lambda left, right: left.merge(right), lattices)


def rank_of(write: Lattice) -> object:
    """Return what two writes have in common if they tie."""
    return next((getattr(write, name) for name in RANKS if hasattr(write, name)), write)


@all_types
@settings(deadline=None, max_examples=50)
@given(data=st.data())
@pytest.mark.slow
def test_the_order_of_writes_decides_only_ties(number: int, data: st.DataObject) -> None:
    writes = data.draw(st.lists(STRATEGIES[number], min_size=1, max_size=5, unique_by=rank_of))
    again = data.draw(st.lists(st.sampled_from(writes), max_size=3))
    reordered = merged(data.draw(st.permutations(writes + again)))
    assert (reordered, reordered.serialize()) == (merged(writes), merged(writes).serialize())


@all_types
@settings(deadline=None, max_examples=50)
@given(data=st.data())
def test_the_store_merges_by_the_same_rules(number: int, data: st.DataObject) -> None:
    writes, store = data.draw(st.lists(STRATEGIES[number], min_size=1, max_size=5)), Store()
    for write in writes:
        store.put("key", write)
    assert store.get("key") == merged(writes)


@all_types
@settings(deadline=None, max_examples=50)
@given(data=st.data())
def test_serializing_loses_nothing(number: int, data: st.DataObject) -> None:
    lattice = data.draw(STRATEGIES[number])
    assert parse_lattice(lattice.type, lattice.serialize()) == lattice
    assert pickle.loads(pickle.dumps(lattice)) == lattice


@pytest.mark.parametrize(
    ("left", "right", "expected"),
    [
        (LWW(2, b"a"), LWW(1, b"z"), LWW(2, b"a")),
        (LWW(1, b"b"), LWW(1, b"a"), LWW(1, b"a")),
        (Priority(2, b"a"), Priority(1, b"z"), Priority(1, b"z")),
        (Priority(1, b"b"), Priority(1, b"a"), Priority(1, b"b")),
        (Priority(math.nan, b"a"), Priority(1e300, b"b"), Priority(1e300, b"b")),
        (SetLattice(frozenset({b"b"})), SetLattice(frozenset({b"a"})), SetLattice(frozenset({b"a", b"b"}))),
        (OrderedSetLattice((b"c", b"b")), OrderedSetLattice((b"a",)), OrderedSetLattice((b"a", b"b", b"c"))),
        (
            SingleCausal({"a": 1}, frozenset({b"old"})),
            SingleCausal({"a": 2}, frozenset({b"new"})),
            SingleCausal({"a": 2}, frozenset({b"new"})),
        ),
        (
            SingleCausal({"a": 1}, frozenset({b"first"})),
            SingleCausal({"a": 1}, frozenset({b"second"})),
            SingleCausal({"a": 1}, frozenset({b"second"})),
        ),
        (
            MultiCausal({"a": 1}, {"j": {"w": 2}}, frozenset({b"first"})),
            MultiCausal({"a": 1}, {"k": {"w": 1}}, frozenset({b"second"})),
            MultiCausal({"a": 1}, {"k": {"w": 1}}, frozenset({b"second"})),
        ),
        (
            MultiCausal({"a": 1}, {"j": {"w": 2}}, frozenset({b"x"})),
            MultiCausal({"a": 2}, {"k": {"w": 1}}, frozenset({b"y"})),
            MultiCausal({"a": 2}, {"k": {"w": 1}}, frozenset({b"y"})),
        ),
    ],
)
def test_how_values_merge(left: Lattice, right: Lattice, expected: Lattice) -> None:
    assert left.merge(right) == expected


def test_concurrent_versions_are_kept_until_one_that_includes_them_comes() -> None:
    both = SingleCausal({"a": 1}, frozenset({b"x"})).merge(SingleCausal({"b": 1}, frozenset({b"y"})))
    assert (both.vector_clock, both.values) == ({"a": 1, "b": 1}, {b"x", b"y"})
    after = both.merge(SingleCausal({"a": 2}, frozenset({b"x2"})))
    assert (after.vector_clock, after.values) == ({"a": 2, "b": 1}, {b"x2", b"y"})
    resolved = SingleCausal({**both.vector_clock, "a": 2}, frozenset({b"z"}))
    assert both.merge(resolved) == resolved


@pytest.mark.parametrize("number", [*STRATEGIES, anna.NONE, 7, -1])
def test_bad_payloads_and_types_are_refused(number: int) -> None:
    with pytest.raises(BadMessageError):
        parse_lattice(number, b"\xff\xff\xff")


VECTORS = json.loads((Path(__file__).parents[1] / "wire" / "vectors.json").read_text())["messages"]
PAYLOADS = {
    "SetValue": anna.SET,
    "SingleKeyCausalValue": anna.SINGLE_CAUSAL,
    "MultiKeyCausalValue": anna.MULTI_CAUSAL,
    "PriorityValue": anna.PRIORITY,
}


def test_recorded_payloads_are_written_with_the_same_bytes() -> None:
    payloads = [
        (PAYLOADS[vector["message"]], bytes.fromhex(vector["hex"]))
        for vector in VECTORS
        if vector["message"] in PAYLOADS
    ]
    (put,) = (vector["hex"] for vector in VECTORS if vector["name"] == "anna_put")
    payloads.append((anna.LWW, anna.KeyRequest.FromString(bytes.fromhex(put)).tuples[0].payload))
    assert len({number for number, _ in payloads}) == 5
    for number, payload in payloads:
        assert parse_lattice(number, payload).serialize() == payload
