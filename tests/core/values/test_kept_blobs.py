"""Large results that are kept: their machines store them. And what happens while the store is away."""

from __future__ import annotations

from typing import Any

import pytest

from ray_sched.core.calls.destination import ONCE, RESULTS
from ray_sched.core.lifecycle.mode import STORE_DELAY_S
from ray_sched.core.values.blob_names import BLOBS, COPY
from ray_sched.core.values.blobs import LINGER_S, LOST, REPEAT_S
from ray_sched.core.values.results import NOT_IN_STORE, STORE_AWAY_S
from ray_sched.errors import QueueFullError
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.core.values.large_values import DIGEST, Keeping
from tests.world.messages import error_of, ids, value
from tests.world.pipelines import SIZE, inputs_of, ip

either_journal = pytest.mark.parametrize("from_snapshot", [False, True])


@pytest.mark.parametrize(("fields", "key"), [({"key": "k"}, ONCE + "a"), ({}, RESULTS + "a")])
def test_the_caller_gets_the_blob_and_others_get_the_key_after_the_write(
    fields: dict[str, Any], key: str
) -> None:
    group = Keeping()
    group.keep("a", **fields)
    others = group.ask_for("a")
    assert others == [] and bool(group.answers["a"]) == (not fields), "only a long call cannot fail any more"
    assert group.keys_ordered(0) == [key] and key not in group.store()
    group.kept(0, "a" + COPY)
    assert answer_forms.is_blob(*group.answers["a"])
    assert others == [answer_forms.stored_at(key)] and group.ordered(0, "remove") == ["a" + COPY]


def test_a_result_key_is_answered_after_the_write_and_leaves_nothing() -> None:
    group = Keeping()
    group.keep("a", result_key="out")
    assert group.keys_ordered(0) == ["out"] and not group.answers["a"]
    group.kept(0, "a" + COPY)
    group.confirm()
    assert group.answers["a"] == [answer_forms.stored_at("out")] and not group.calls
    assert group.ordered(0, "remove") == ["a" + COPY, "a"]


@either_journal
def test_the_order_is_repeated_until_it_is_answered_also_after_a_restart(from_snapshot: bool) -> None:
    group = Keeping()
    group.keep("a", key="k")
    group.later(REPEAT_S)
    assert group.keys_ordered(0) == [ONCE + "a"] * 2
    group.restart(from_snapshot=from_snapshot)
    group.later(1)
    assert group.keys_ordered(0) == [ONCE + "a"] * 3
    group.kept(0, "a" + COPY)
    group.restart(from_snapshot=from_snapshot)
    group.later(2 * REPEAT_S)
    assert len(group.keys_ordered(0)) == 3 and group.calls["a"].answer == answer_forms.stored_at(ONCE + "a")


def test_the_blob_of_a_stored_result_goes_with_its_last_reader_and_not_with_its_key() -> None:
    group = Keeping()
    group.keep("a", key="k")
    group.kept(0, "a" + COPY)
    group.confirm()
    group.later(2 * LINGER_S)
    [b] = group.needs("b", "a")
    assert answer_forms.is_blob(inputs_of(b)["a"])
    group.release("a")
    group.finish(b)
    group.later(LINGER_S)
    assert group.ordered(0, "remove") == ["a" + COPY, "a"]
    [c] = group.needs("c", "a")
    assert inputs_of(c)["a"] == answer_forms.stored_at(ONCE + "a")


def test_a_job_whose_program_does_not_answer_keeps_no_blob() -> None:
    group = Keeping()
    group.keep("a", detached=True)
    group.kept(0, "a" + COPY)
    group.later(LINGER_S)
    assert not group.owner.blobs.of


def test_a_stored_result_outlives_its_machine_and_does_not_hold_it() -> None:
    group = Keeping(2)
    tid = group.keep("a", key="k")
    assert not group.retire(tid) and group.handler.drain(group.now) == 1
    group.kept(tid, "a" + COPY)
    assert group.retire(tid) and group.handler.drain(group.now) == 0
    group.lose(tid)
    assert group.owner.inputs.locate("a", "", group.now) == answer_forms.stored_at(ONCE + "a")


@pytest.mark.parametrize("fields", [{"key": "k"}, {"detached": True}, {"result_key": "out"}])
def test_a_result_that_is_lost_before_the_write_is_made_again(fields: dict[str, Any]) -> None:
    group = Keeping(2)
    tid = group.keep("a", retries=1, **fields)
    others = group.ask_for("a")
    [again] = group.lose(tid)
    group.finish_kept(again)
    group.kept(1 - tid, "a" + COPY)
    assert others == [answer_forms.stored_at(*group.keys_ordered(1 - tid))] and len(group.answers["a"]) == 1


@pytest.mark.parametrize("fields", [{"key": "k"}, {"detached": True}, {"result_key": "out"}])
def test_without_retries_its_call_fails_and_the_error_is_stored(fields: dict[str, Any]) -> None:
    group = Keeping(2)
    tid = group.keep("a", **fields)
    others = group.ask_for("a")
    assert group.lose(tid) == []
    stored = group.store()[group.calls["a"].header.key_of("a")]
    assert LOST in error_of(stored) and others == [stored] and not group.calls["a"].has_succeeded
    assert group.answers["a"] == [stored]


@pytest.mark.parametrize("restarts", [False, True])
def test_a_call_keeps_its_lock_until_its_result_cannot_be_lost(restarts: bool) -> None:
    group = Keeping(2)
    tid = group.keep("a", detached=True, retries=1, lock="l")
    assert group.needs("b", lock="l") == []
    if restarts:
        group.restart()
        group.later(1)
    [again] = group.lose(tid)
    assert again.id == "a" and ids(group.finish_kept(again)) == ["b"], "it has no retries left"


def test_the_lock_is_free_when_the_store_has_the_result() -> None:
    group = Keeping()
    group.keep("a", detached=True, retries=1, lock="l")
    assert group.needs("b", lock="l") == []
    assert ids(group.kept(0, "a" + COPY)) == ["b"]


def test_if_the_store_refuses_the_caller_keeps_its_blob_and_others_get_an_error() -> None:
    group = Keeping()
    group.keep("a", key="k")
    others = group.ask_for("a")
    group.kept(0, "a" + COPY, error="it is full")
    assert others == [NOT_IN_STORE] and group.locate("a").blob.name == group.names["a"]


def test_if_the_store_refuses_a_result_key_its_call_fails() -> None:
    group = Keeping()
    group.keep("a", result_key="out")
    group.kept(0, "a" + COPY, error="it is full")
    assert "it is full" in group.error("a") and not group.owner.blobs.of


@pytest.mark.parametrize("is_large", [False, True])
def test_results_do_not_pile_up_while_the_store_is_away(is_large: bool) -> None:
    group = Keeping(**{"scheduler.max_waiting_bytes": 10_000})
    [first] = group.needs("first", detached=True)
    if is_large:
        group.finish_kept(first)
    else:
        group.finish(first, bytes(10_000))
    [plain] = group.needs("plain")
    assert group.needs("queued", detached=True) == []
    group.later(STORE_AWAY_S)
    with pytest.raises(QueueFullError, match="the store is not responding"):
        group.needs("new", detached=True)
    assert group.finish(plain) + group.later(2 * STORE_DELAY_S) == []
    assert group.finish(*group.needs("another plain one")) == []
    if is_large:
        group.kept(0, "first" + COPY)
    group.store()
    assert ids(group.later(STORE_DELAY_S + 1)) == ["queued"]


def test_a_call_that_has_paused_for_the_store_is_in_the_queue_once() -> None:
    group = Keeping(**{"scheduler.max_waiting_bytes": 10_000})
    group.finish(*group.needs("first", detached=True), bytes(10_000))
    group.needs("running")
    assert group.needs("before") + group.needs("paused", detached=True) + group.needs("behind") == []
    group.later(STORE_AWAY_S)
    group.store()
    group.later(STORE_DELAY_S + 1)
    assert [call.id for call in group.dispatcher.waiting] == ["before", "behind", "paused"]


# --- calls that share a result key ---

SHARED_KEY = {"result_key": "out", "stay_bytes": 1, "takes_own_result": True}


@pytest.mark.parametrize("restarts", [False, True])
def test_a_future_with_a_result_key_holds_its_own_blob(restarts: bool) -> None:
    group = Keeping()
    group.keep("a", **SHARED_KEY)
    assert group.keys_ordered(0) == ["out"] and not group.answers["a"]
    group.kept(0, "a" + COPY)
    group.confirm()
    assert answer_forms.is_blob(*group.answers["a"])
    if restarts:
        group.restart()
    group.later(2 * LINGER_S)
    [run] = group.needs("b", "a")
    assert answer_forms.is_blob(inputs_of(run)["a"]) and group.keys_ordered(0) == ["out"]
    ref = answer_forms.blob_in(*group.ask_for("a"))
    assert (ref.result_key, ref.digest) == ("out", DIGEST), "other programs check the key's value, too"


kept_calls = pytest.mark.parametrize("kept", [{"detached": True}, {"key": "k"}], ids=["job", "key"])


@kept_calls
@pytest.mark.parametrize("fault", ["none", "the machine fails", "the Ingress restarts"])
def test_a_kept_call_has_a_large_result_at_its_own_key(kept: dict[str, Any], fault: str) -> None:
    group, own = Keeping(2), answer_forms.stored_at(ONCE + "a")
    tid = group.keep("a", **kept, **SHARED_KEY)
    [orders] = [each.writes for each in group.nodes[tid].orders if each.writes]
    assert [(each.key, bool(each.ttl_s)) for each in orders] == [(ONCE + "a", True), ("out", False)]
    group.kept(tid, "a" + COPY)
    assert answer_forms.is_blob(*group.answers["a"]), "the caller reads it on its machine"
    if fault == "the machine fails":
        group.lose(tid)
    elif fault == "the Ingress restarts":
        group.restart()
    assert group.ask_for("a") == [own]
    assert group.owner.inputs.locate("a", "", group.now) == own
    group.release("a")
    group.later(2 * LINGER_S)
    [run] = group.needs("b", "a")
    assert inputs_of(run) == {"a": own}


@kept_calls
@pytest.mark.parametrize("first", [0, 1])
def test_a_kept_call_is_answered_after_both_writes_of_a_small_result(
    kept: dict[str, Any], first: int
) -> None:
    group = Keeping()
    group.finish(*group.needs("a", **kept, **SHARED_KEY), 5)
    writes = [write for write in group.writes if write.call is not None]
    assert [(each.key, each.expires) for each in writes] == [(ONCE + "a", True), ("out", False)]
    assert {each.content for each in group.writes if each.call is None} <= {
        answer_forms.stored_at(ONCE + "a")
    }
    for write in writes[first], writes[1 - first]:
        assert not group.answers["a"]
        group.owner.results.on_written(write, "", group.now)
        group.flush()
    assert group.answers["a"] == [value(5)]


@kept_calls
def test_the_machine_of_a_kept_call_may_leave_once_both_keys_are_written(kept: dict[str, Any]) -> None:
    group = Keeping(2)
    tid = group.keep("a", **kept, **SHARED_KEY)
    assert not group.retire(tid)
    group.kept(tid, "a" + COPY)
    assert group.retire(tid) and not group.ordered(tid, "keep")


def lost_after_its_write(retries: int = 0, restarts: bool = False) -> Keeping:
    group = Keeping(2)
    tid = group.keep("a", retries=retries, **SHARED_KEY)
    group.kept(tid, "a" + COPY)
    if restarts:
        group.restart()
    group.lose(tid)
    return group


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("retries", [0, 3])
def test_a_consumer_looks_for_a_lost_result_at_its_result_key(retries: int, restarts: bool) -> None:
    group = lost_after_its_write(retries, restarts)
    [run] = group.needs("b", "a")
    ref = answer_forms.blob_in(inputs_of(run)["a"])
    assert (run.id, ref.result_key, ref.digest) == ("b", "out", DIGEST)


@pytest.mark.parametrize("retries", [0, 3])
def test_a_result_is_lost_for_good_if_its_result_key_is_overwritten_too(retries: int) -> None:
    group = lost_after_its_write(retries)
    [run] = group.needs("b", "a")
    group.miss(run, "a")
    group.kept(group.tid(run), "a", is_missing=True)
    assert group.cause("b") == (cb.RemoteError.RESULT_LOST, "a") and "overwritten" in group.error("b")
    assert group.locate("a").error.cause == cb.RemoteError.RESULT_LOST
    assert ids(group.runs) == ["a", "b"], "a second run could undo a later write, or break a lock's order"


def test_a_freed_input_is_read_at_its_result_key_to_recompute_a_lost_result() -> None:
    group = Keeping()
    group.keep("a", **SHARED_KEY)
    group.kept(0, "a" + COPY)
    group.make("b", "a", retries=1)
    group.release("a")
    assert group.ordered(0, "remove") == ["a" + COPY, "a"]
    group.lose(0)
    group.join(1, ip=ip(1))
    group.locate("b")
    ref = answer_forms.blob_in(inputs_of(group.runs[-1])["a"])
    assert (ids(group.runs), ref.result_key, ref.digest) == (["a", "b", "b"], "out", DIGEST)
    group.finish_large(group.runs[-1])
    group.confirm()
    group.release("b")
    assert not group.owner.blobs.of and not group.calls


def test_a_consumer_tries_the_result_key_again_if_the_store_was_away() -> None:
    group = lost_after_its_write()
    [run] = group.needs("b", "a")
    group.nodes[tid := group.tid(run)].outcomes.end(run, pb.Outcome(kind=pb.Outcome.NO_INPUT, error="a"))
    group.report(tid)
    group.kept(tid, "a", is_missing=True)
    group.later(STORE_DELAY_S + 1)
    assert ids(group.runs) == ["a", "b", "b"]
    assert answer_forms.blob_in(inputs_of(group.runs[-1])["a"]).result_key == "out"


def test_a_client_that_has_missed_its_result_at_the_result_key_gets_a_copy() -> None:
    group = Keeping()
    group.keep("a", **SHARED_KEY)
    group.kept(0, "a" + COPY)
    assert group.owner.inputs.locate("a", group.names["a"], group.now) == b""
    group.flush()
    group.kept(0, "a")
    assert group.locate("a").blob.key == BLOBS + group.names["a"]


def test_a_causal_caller_reads_a_large_result_at_its_result_key() -> None:
    group = Keeping()
    group.keep("a", result_key="out", stay_bytes=1)
    group.kept(0, "a" + COPY)
    assert group.answers["a"] == [answer_forms.stored_at("out")]


@pytest.mark.parametrize("detached", [False, True])
def test_a_small_result_is_an_input_itself_and_not_its_result_key(detached: bool) -> None:
    group = Keeping()
    group.finish(*group.needs("a", detached=detached, **SHARED_KEY), 5)
    group.store()
    [run] = group.needs("b", "a")
    assert inputs_of(run) == {"a": value(5)}


def test_a_call_starts_when_the_result_key_of_its_input_is_written() -> None:
    group = Keeping()
    [run] = group.needs("a", **SHARED_KEY)
    assert group.needs("b", "a") == group.finish(run, 5) == []
    group.store()
    assert ids(group.runs) == ["a", "b"]


def test_a_call_that_is_cancelled_while_it_waits_for_a_result_key_leaves_nothing() -> None:
    group = Keeping()
    group.finish(*group.needs("a", **SHARED_KEY), 5)
    assert group.needs("b", "a") == []
    group.cancel("b")
    group.store()
    assert not group.owner.inputs.is_used


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize(
    "fields", [SHARED_KEY, {"result_key": "out"}], ids=["own result", "result at its key"]
)
def test_a_call_keeps_its_lock_until_its_result_key_is_written(
    fields: dict[str, Any], is_large: bool, restarts: bool
) -> None:
    group = Keeping()
    [run] = group.needs("a", lock="l", **fields)
    assert group.needs("b", lock="l") == []
    assert (group.finish_kept(run) if is_large else group.finish(run, 5)) == []
    if restarts:
        group.restart()
        assert group.later(1) == []
    group.kept(0, "a" + COPY) if is_large else group.store()
    assert ids(group.runs) == ["a", "b"]


def test_a_result_that_exceeds_the_whole_store_fails_its_call() -> None:
    group = Keeping(**{"kvs.max_bytes": SIZE - 1})
    group.keep("a", **SHARED_KEY)
    assert "kvs.max_bytes" in group.error("a") and not group.keys_ordered(0) and not group.owner.blobs.of
