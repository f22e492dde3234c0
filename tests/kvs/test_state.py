"""Counters, sets and dictionaries, on a store without a group."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from http import HTTPStatus
from typing import Any, cast

import numpy as np
import pytest

from ray_sched.client.dictionary_migration import MIGRATED
from ray_sched.client.state import GENERATIONS, HINT, Counter, SharedDict, SharedSet, State
from ray_sched.errors import BadMessageError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import SingleCausal
from ray_sched.serialization.values import dumps
from tests.kvs.conftest import state_of, write_as_version_0_2

EQUAL = [
    ["a", np.str_("a")],
    [b"a", np.bytes_(b"a")],
    [1, 1.0, True, np.int64(1), np.float32(1), np.True_, Decimal(1), Fraction(1), 1 + 0j],
    [0, -0.0, False],
    [0.5, np.float64(0.5), Decimal("0.5")],
    [float("inf"), np.float64("inf")],
    [(1, ("a",)), (1.0, (np.str_("a"),))],
]


def test_a_deleted_counter_starts_at_zero_for_all_its_writers(client: KvsClient) -> None:
    first, second, deleter = (state_of(client) for _ in range(3))
    for _ in range(2):
        Counter(first, "hits").add(1)
        assert Counter(deleter, "hits").value == 1
        Counter(second, "hits").add(10)
        assert Counter(deleter, "hits").value == 11
        deleter.delete("hits")
        assert client.existing(["hits", "hits" + GENERATIONS]) == []


def before_request(client: KvsClient, number: int, overtake: Callable[[], object]) -> State:
    """Return a state that is overtaken by another program before one of its requests to the store."""
    requests = itertools.count()

    class Overtaken:
        def __getattr__(self, name: str) -> Any:
            if next(requests) == number:
                overtake()
            return getattr(client, name)

    return state_of(cast(KvsClient, Overtaken()))


@pytest.mark.parametrize("request_number", [4, 5])
def test_a_deletion_during_an_addition_is_final(client: KvsClient, request_number: int) -> None:
    hits = Counter(before_request(client, request_number, lambda: state_of(client).delete("hits")), "hits")
    for number in 100, 10, 1:
        hits.add(number)
    assert hits.value in (1, 11)


@pytest.mark.parametrize("request_number", range(4))
def test_an_addition_during_a_deletion_restores_nothing(client: KvsClient, request_number: int) -> None:
    hits = Counter(state_of(client), "hits")
    hits.add(100)
    before_request(client, request_number, lambda: hits.add(10)).delete("hits")
    left = hits.value
    hits.add(1)
    assert left in (0, 10) and hits.value == left + 1


@pytest.mark.parametrize("request_number", range(4))
def test_two_writers_create_a_counter_at_once(client: KvsClient, request_number: int) -> None:
    other = Counter(state_of(client), "hits")
    hits = Counter(before_request(client, request_number, lambda: other.add(10)), "hits")
    hits.add(1)
    other.add(100)
    assert hits.value == 111


def test_a_counter_of_version_0_7_continues(client: KvsClient) -> None:
    client.put("hits", SingleCausal({"0123456789abcdef+0": 5, "0123456789abcdef-0": 2}, frozenset([HINT])))
    client.put_bytes("hits/~generation", dumps("ab" * 16))
    state = state_of(client)
    Counter(state, "hits").add(1)
    assert Counter(state, "hits").value == 4
    state.delete("hits")
    assert client.existing(["hits", "hits/~generation", "hits" + GENERATIONS]) == []


def test_a_counter_does_not_grow_with_its_additions(client: KvsClient) -> None:
    for state in [state_of(client), state_of(client)] * 5:
        Counter(state, "hits").add(1)
    held = client.get("hits")
    assert isinstance(held, SingleCausal) and [*held.vector_clock.values()] == [5, 5]


@pytest.mark.parametrize("equal", EQUAL, ids=lambda equal: repr(equal[0]))
def test_equal_keys_and_members_are_one(client: KvsClient, equal: list[Any]) -> None:
    entries, members = SharedDict(state_of(client), "dict"), SharedSet(state_of(client), "set")
    for number, key in enumerate(equal):
        entries[key] = number
        members.add(key)
        assert [entries[each] for each in equal] == [number] * len(equal)
        assert [*entries.values()] == [number]
        assert len(members) == 1 and equal[0] in members
    del entries[equal[0]]
    assert not entries and equal[-1] not in entries


def test_different_keys_stay_apart(client: KvsClient) -> None:
    expected = {
        key: repr(key) for key in (True, "1", b"1", (1,), 2**53, 2**53 + 1, 0.1, Decimal("0.1"), None)
    }
    entries = SharedDict(state_of(client), "dict")
    entries.update(expected)
    assert {repr(key): value for key, value in entries.items()} == {text: text for text in expected.values()}
    with pytest.raises(BadMessageError, match="a key must be"):
        entries[[1]] = 1


OLD_KEYS = [(1.0, 1), (True, 1.0), (np.str_("a"), "a"), ((1.0, "a"), (1, "a")), (HTTPStatus.OK, 200)]


@pytest.mark.parametrize(("key", "equal"), OLD_KEYS, ids=repr)
@pytest.mark.parametrize("first_use", ["get", "list", "replace", "delete", "replace and delete"])
def test_an_entry_of_version_0_2_is_migrated(client: KvsClient, key: Any, equal: Any, first_use: str) -> None:
    write_as_version_0_2(client, key, "old")
    write_as_version_0_2(client, 7.0, "other")
    entries, expected = SharedDict(state_of(client), "dict"), {key: "old", 7: "other"}
    if first_use == "get":
        assert entries[equal] == "old"
    if "replace" in first_use:
        entries[equal] = expected[equal] = "new"
    if "delete" in first_use:
        del entries[equal], expected[equal]
    assert entries.value == SharedDict(state_of(client), "dict").value == expected
    assert client.existing([f"dict/{key!r}", "dict/7.0"]) == []


def test_a_migration_does_not_bring_back_what_another_program_deletes_meanwhile(
    client: KvsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_as_version_0_2(client, 1.0, "old")
    get_many = client.get_many

    def read_and_be_overtaken(keys: Any) -> Any:
        found = get_many(keys)
        if "dict/1.0" in found:
            monkeypatch.undo()
            del SharedDict(state_of(client), "dict")[1]
        return found

    monkeypatch.setattr(client, "get_many", read_and_be_overtaken)
    assert SharedDict(state_of(client), "dict").value == {}


def test_a_deleted_dictionary_leaves_no_key(client: KvsClient) -> None:
    entries = SharedDict(state_of(client), "dict")
    entries["a"] = 1
    assert entries.value == {"a": 1}
    state_of(client).delete("dict")
    assert entries.value == {}
    assert client.existing(["dict", "dict/'a'", "dict" + MIGRATED]) == []
