"""The small result of a job stays in its row, and the real store reads it there."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ray_sched.core.calls.destination import ONCE, RESULTS
from ray_sched.core.jobs.rows import Commit
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.store import Store
from ray_sched.wire import answer_forms
from ray_sched.wire import cloudburst_pb2 as cb
from tests.world.head import DAY, FOR_STORE, HOUR, Head
from tests.world.messages import ADDRESS, CLIENT, DIAMOND, value

OF_CLIENT: dict[str, Any] = {"caller": CLIENT, "reply_to": ADDRESS}


@pytest.fixture
def store(head: Head, tmp_path: Path) -> Iterator[Store]:
    with closing(Store(str(tmp_path / "store.db"), clock=head.time)) as store:
        yield store


def read(store: Store, id: str) -> bytes | None:
    found = store.get(ONCE + id)
    return found.value if isinstance(found, LWW) else None


@pytest.mark.parametrize("fields", [{}, OF_CLIENT, {"name": DIAMOND}])
@pytest.mark.parametrize("restart", [Head.settle, Head.restart_ingress, Head.lose_power, Head.down_and_up])
def test_a_small_result_needs_no_write_and_is_read_by_id_and_by_store_key(
    head: Head, store: Store, fields: dict[str, Any], restart: Callable[[Head], None]
) -> None:
    head.submit("a", **fields)
    assert read(store, "a") is None
    while head.running:
        head.finish(7)
    restart(head)
    assert not head.stored and head.states() == {"a": ("done", 1)}
    assert head.result("a") == read(store, "a") == value(7)


def test_the_end_of_a_job_shares_the_commit_of_the_next_one(head: Head) -> None:
    head.submit("a")
    commits: list[Commit] = []
    head.before_commit = commits.append
    head.node.outcomes.succeed(head.node.open[0], value(7))
    for status in head.node.statuses(head.now):
        head.handler.executors.on_status(status.SerializeToString(), head.now)
    head.turn()
    head.submit("b")
    assert [[(row.id, row.answer) for row in each.rows] for each in commits] == [
        [("a", value(7)), ("b", b"")]
    ]


def test_a_result_outlives_the_ingress_while_its_row_cannot_be_written(head: Head, store: Store) -> None:
    head.submit("a")
    head.is_disk_full = True
    head.finish(7)
    head.restart_ingress()
    assert head.result("a") == value(7)
    head.is_disk_full = False
    head.later(2)
    assert read(store, "a") == value(7) and len(head.runs) == 1


@pytest.mark.parametrize(("fields", "kept_s"), [({}, DAY), ({"key": "k", "key_ttl_s": 30 * DAY}, 30 * DAY)])
def test_a_result_expires_as_one_in_the_store_does(
    head: Head, store: Store, fields: dict[str, Any], kept_s: float
) -> None:
    head.submit("a", **fields)
    head.finish(7)
    head.unix_s += kept_s - HOUR
    assert read(store, "a") == value(7)
    head.unix_s += 2 * HOUR
    assert read(store, "a") is None


def test_the_key_of_a_job_leads_to_its_result(head: Head) -> None:
    head.submit("a", key="k")
    head.finish(7)
    assert head.stored == {RESULTS + "k": answer_forms.stored_at(ONCE + "a")}


def test_the_row_comes_before_the_error_of_an_earlier_attempt(head: Head, store: Store) -> None:
    head.submit("a")
    head.fail()
    store.put(ONCE + "a", LWW(1, error := head.stored[ONCE + "a"]))  # `retry` will fail to remove it
    assert read(store, "a") == error
    head.retry("a")
    head.finish(7)
    assert read(store, "a") == value(7)


@pytest.mark.parametrize(
    ("settings", "fields", "result"),
    [
        ({}, {}, FOR_STORE),
        ({}, {"result_key": "mine"}, 7),
        ({}, {"consistency": cb.MULTI}, 7),
        ({}, {"detached": False, "key": "k", **OF_CLIENT}, 7),
        ({"kvs.result_ttl_s": 0}, {}, 7),
        ({"kvs.host": "10.0.0.9"}, {}, 7),
    ],
    ids=["large", "own key", "causal", "no job", "kept for ever", "Anna"],
)
def test_the_store_gets_the_results_that_a_row_cannot_serve(
    stopped: Head, settings: dict[str, Any], fields: dict[str, Any], result: object
) -> None:
    head = stopped.up(**settings)
    head.submit("a", **fields)
    head.finish(result)
    assert head.stored[fields.get("result_key", ONCE + "a")] == value(result)
