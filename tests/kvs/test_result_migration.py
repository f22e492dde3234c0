"""Format 6 gives each job a copy of the result that format 5 had only at its result key."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ray_sched.core.calls.destination import ONCE
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.store import Store
from ray_sched.serialization.values import remote_error
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.answer_forms import stored_at
from tests.kvs.store_files import as_older_format

NOW = 1_800_000_000.0
VALUES = {"small": b"s" * 70_000, "large": bytes(range(256)) * 4_000, "of an expired row": b"e" * 300_000}
ENDED = {
    "first": ("large", b""),
    "second": ("large", b""),
    "only": ("small", b""),
    "before a small one": ("inline", b""),
    "small one": ("inline", b"in its row"),
    "deleted": ("missing", b""),
}
"""The result key and the row's answer of each job, in the order of their ends."""
INPUTS = {"first": "large", "second": "large", "expired": "of an expired row", "plain": ONCE + "plain"}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "store.db"
    with closing(Store(str(path), clock=lambda: NOW)) as store:
        for key, value in {**VALUES, "inline": b"in its row"}.items():
            store.put(key, LWW(1, value))
    with closing(sqlite3.connect(path)) as file, file:
        as_older_format(file, 5)
        add = (
            "INSERT INTO jobs (id, state, accepted_at, ended_at, expires_at, answer, inputs, header) "
            "VALUES (?, ?, ?, ?, ?, ?, ?, ?)"
        )
        for number, (id, (key, answer)) in enumerate(ENDED.items()):
            header = pb.CallHeader(name="f", result_key=key, options=pb.CallOptions(detached=True))
            file.execute(add, (id, "done", 1, 10 + number, NOW + 60, answer, b"", header.SerializeToString()))
        inputs = cb.Arguments(inputs={id: stored_at(key) for id, key in INPUTS.items()})
        file.execute(add, ("consumer", "waiting", 1, 0, 0, b"", inputs.SerializeToString(), b""))
    return path


@pytest.fixture
def store(path: Path) -> Iterator[Store]:
    with closing(Store(str(path), clock=lambda: NOW)) as store:
        yield store


def value_at(store: Store, key: str) -> bytes:
    lattice = store.get(key)
    assert isinstance(lattice, LWW), key
    return lattice.value


def test_the_last_job_of_each_key_keeps_its_result_when_the_key_changes(store: Store) -> None:
    assert {key: value_at(store, key) for key in VALUES} == VALUES
    for key in VALUES:
        store.put(key, LWW(2, b"later"))
    assert value_at(store, ONCE + "second") == VALUES["large"]
    assert value_at(store, ONCE + "only") == VALUES["small"]
    assert value_at(store, ONCE + "small one") == b"in its row"


@pytest.mark.parametrize("id", ["first", "before a small one", "deleted"])
def test_a_result_that_was_overwritten_becomes_an_error(store: Store, id: str) -> None:
    answer = value_at(store, ONCE + id)
    assert remote_error(answer).cause == cb.RemoteError.RESULT_LOST and b"overwritten or deleted" in answer


def test_a_waiting_job_reads_its_inputs_at_their_own_keys(store: Store, path: Path) -> None:
    with closing(sqlite3.connect(path)) as file:
        [(inputs,)] = file.execute("SELECT inputs FROM jobs WHERE id = 'consumer'")
    assert dict(cb.Arguments.FromString(inputs).inputs) == {id: stored_at(ONCE + id) for id in INPUTS}
    store.expire()
    assert value_at(store, ONCE + "expired") == VALUES["of an expired row"]
