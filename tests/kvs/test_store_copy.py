"""The values that `ray-sched copy` moves between two stores."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from ray_sched.cli.store_copy import copy_values
from ray_sched.client.state import Counter, SharedDict, SharedSet, State
from ray_sched.errors import RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Priority, SetLattice, SingleCausal
from ray_sched.kvs.store import Store
from ray_sched.kvs.timestamps import timestamp_of
from ray_sched.serialization.values import dumps
from ray_sched.wire import cloudburst_pb2 as cb
from tests.addresses import new_address
from tests.kvs.conftest import serve, state_of, write_as_version_0_2
from tests.waiting import WAIT_S

KINDS: dict[str, tuple[Callable[[State, int], object], Callable[[State], Any]]] = {
    "value": (lambda at, n: at.kvs.put_bytes("k", b"%d" % n), lambda at: at.kvs.get_bytes("k")),
    "counter": (lambda at, n: Counter(at, "k").add(n), lambda at: Counter(at, "k").value),
    "set": (
        lambda at, n: SharedSet(at, "k").add(n, frozenset([n]), "long" * 5000),
        lambda at: SharedSet(at, "k").value,
    ),
    "dict": (
        lambda at, n: SharedDict(at, "k").update({"x": n, float(n): 0}),
        lambda at: SharedDict(at, "k").value,
    ),
    "priority": (lambda at, n: at.kvs.put("k", Priority(n, b"")), lambda at: at.kvs.get("k")),
    "causal": (
        lambda at, n: at.kvs.put("k", SingleCausal({str(n): 1}, frozenset([b"%d" % n]))),
        lambda at: at.kvs.get("k"),
    ),
}


@pytest.fixture
def other(stack: ExitStack) -> Iterator[KvsClient]:
    ip = serve(new_address(), stack, Store()).ip
    with KvsClient(ip, ip, timeout_s=WAIT_S) as client:
        yield client


def test_a_copy_replaces_whatever_the_target_holds(client: KvsClient, other: KvsClient) -> None:
    source, target = state_of(client), state_of(other)
    for kind, held in itertools.product(KINDS, [None, *KINDS]):
        write, read = KINDS[kind]
        write(source, 5)
        if held:
            KINDS[held][0](target, 3)
        for _ in range(2):
            copy_values(client, other, ["k"])
            assert read(target) == read(source), (kind, held)
        assert not other.existing(["k/3"])
        source.delete("k")
        target.delete("k")


def test_a_copy_replaces_a_later_write(client: KvsClient, other: KvsClient) -> None:
    client.put_bytes("k", b"source")
    other.put("k", LWW(timestamp_of(time.time() + 60), b"later"))
    copy_values(client, other, ["k"])
    assert other.get_bytes("k") == b"source"


def test_writers_of_the_target_continue_from_the_copied_count(client: KvsClient, other: KvsClient) -> None:
    Counter(state_of(client), "k").add(5)
    there = Counter(state_of(other), "k")
    for _ in range(2):
        copy_values(client, other, ["k"])
        there.add(1)
        assert there.value == 6


def test_a_repeated_copy_drops_deleted_entries(client: KvsClient, other: KvsClient) -> None:
    write_as_version_0_2(client, 1.0, "old")
    entries = SharedDict(state_of(client), "dict")
    entries["x"] = 1
    copy_values(client, other, ["dict"])
    assert SharedDict(state_of(other), "dict").value == {1: "old", "x": 1}
    del entries["x"]
    copy_values(client, other, ["dict"])
    assert SharedDict(state_of(other), "dict").value == {1: "old"}


def test_a_member_that_may_hide_an_entry_is_reported(client: KvsClient, other: KvsClient) -> None:
    unknown = cb.Value(body=b"\x80\x02cno_such_module\nColour\n.").SerializeToString()
    client.put("unknown", SetLattice(frozenset([unknown, dumps(1)])))
    client.put("raw", SetLattice(frozenset([b"\xff"])))
    with pytest.raises(RaySchedError, match=r"1 of the keys.*'unknown'.*no_such_module"):
        copy_values(client, other, ["unknown", "raw"])
    assert other.get_many(["unknown", "raw"]) == client.get_many(["unknown", "raw"])


def test_a_store_that_cannot_remove_a_set_is_reported(
    client: KvsClient, other: KvsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(other, "remove", lambda key: None)
    SharedSet(state_of(client), "set").add(1)
    SharedSet(state_of(other), "set").add(2)
    client.put_bytes("value", b"1")
    with pytest.raises(RaySchedError, match=r"1 of the keys.*'set'"):
        copy_values(client, other, ["set", "value"])
    assert SharedSet(state_of(other), "set").value == {2} and other.get_bytes("value") == b"1"
