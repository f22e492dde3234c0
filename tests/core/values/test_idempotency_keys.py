"""Calls with the same `key` run once."""

from __future__ import annotations

import pytest

from ray_sched.core.calls.destination import ONCE, RESULTS
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.values import idempotency_keys
from ray_sched.core.values.idempotency_keys import REMEMBERED_S
from ray_sched.errors import BadMessageError, QueueFullError
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from tests.world.group import Group
from tests.world.messages import CHAIN, DIAMOND, RUNNING, header, ids, value


@pytest.fixture
def group() -> Group:
    return Group(3)


def expire(group: Group) -> None:
    group.now += REMEMBERED_S + 1
    group.owner.results.expire(group.now)
    group.handler.jobs.tick(group.now)


@pytest.mark.parametrize("name", ["f", CHAIN, DIAMOND])
def test_the_first_call_runs_and_later_ones_get_its_result(group: Group, name: str) -> None:
    runs = group.call(name, "first", key="k")
    assert group.call(name, "meanwhile", key="k", traceparent="other") == []
    while runs:
        runs += group.finish(runs.pop(), 5)
    assert group.call(name, "afterwards", key="k") == []
    assert group.answers == {id: [value(5)] for id in ("first", "meanwhile", "afterwards")}
    stored = answer_forms.stored_at(ONCE + "first")
    assert group.store() == {ONCE + "first": value(5), RESULTS + "k": stored}
    assert group.call(name, "stored", key="k") == []
    assert group.answers["stored"] == [stored]


def test_calls_of_one_batch_share_the_key(group: Group) -> None:
    group.finish(*group.submit(header(key="k"), "1", "2"), 5)
    assert group.answers == {"1": [value(5)], "2": [value(5)]}


def test_a_key_belongs_to_what_a_function_does(group: Group) -> None:
    assert group.call(f"f{GENERATED_MARK}1", key="k", fingerprint="code")
    assert not group.call(f"f{GENERATED_MARK}2", key="k", fingerprint="code"), "it has moved to another line"
    assert group.call(f"f{GENERATED_MARK}3", key="k", fingerprint="other code")
    assert group.call("g", key="k")


def test_a_key_with_other_arguments_is_refused(group: Group) -> None:
    group.call(key="k", arguments_hash=b"1")
    with pytest.raises(BadMessageError, match="use another key"):
        group.call(key="k", arguments_hash=b"2")


def test_a_client_that_retries_by_itself_gets_a_new_run(group: Group) -> None:
    group.end(*group.call(id="1", key="k"))
    assert ids(group.call(id="2", key="k", repetition=1)) == ["2"]
    assert group.call(key="k") == group.call(key="k", repetition=1) == []


@pytest.mark.parametrize(
    ("kind", "is_free"),
    [(pb.Outcome.FAILED, False), (pb.Outcome.NOT_RUN, True), (pb.Outcome.CANCELLED, True)],
)
@pytest.mark.parametrize("restarts", [False, True])
def test_the_key_of_a_call_that_did_not_run_is_free_again(
    group: Group, kind: int, is_free: bool, restarts: bool
) -> None:
    group.end(*group.call(key="k"), kind)
    group.store()
    if restarts:
        group.restart()
    assert bool(group.call(key="k")) == is_free


def test_the_key_of_a_refused_call_is_free_again(group: Group) -> None:
    with pytest.raises(BadMessageError):
        group.call(key="k", kind="unknown")
    assert group.call(key="k")


@pytest.mark.parametrize("cancelled", ["0123456789abcdex-1", "k"])
def test_the_key_of_a_cancelled_call_is_free_at_once(group: Group, cancelled: str) -> None:
    group.call(id="0123456789abcdex-1", key="k")
    group.cancel("0123456789abcdex-2", RUNNING)
    assert not group.call(key="k")
    group.cancel(cancelled, RUNNING)
    assert group.call(key="k")


def test_a_key_is_free_after_an_hour_but_not_while_its_call_is_open(group: Group) -> None:
    (run,) = group.call(id="1", key="k", caller="", reply_to="")
    expire(group)
    assert not group.call(key="k", caller="", reply_to="")
    group.finish(run)
    group.store()
    expire(group)
    assert not group.calls
    assert group.call(key="k", arguments_hash=b"other")


@pytest.mark.parametrize("from_snapshot", [False, True])
@pytest.mark.parametrize("stage", ["sent", "done", "stored"])
def test_a_key_outlives_the_ingress(group: Group, stage: str, from_snapshot: bool) -> None:
    (run,) = group.call(id="1", key="k")
    if stage != "sent":
        group.finish(run, 5)
    if stage == "stored":
        group.store()
    group.restart(from_snapshot=from_snapshot)
    assert group.call(id="2", key="k") == []
    if stage == "sent":
        group.finish(run, 5)
    assert group.answers["2"] == [answer_forms.stored_at(ONCE + "1") if stage == "stored" else value(5)]
    assert (ONCE + "1" in group.store()) == (stage != "stored")
    expire(group)
    assert group.call(key="k")


def test_the_number_of_keys_is_limited(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency_keys, "MAX_REMEMBERED", 1)
    group.call(key="k")
    with pytest.raises(QueueFullError, match="idempotency keys is reached"):
        group.call(key="other")
    assert group.call(key="k") == []
