from __future__ import annotations

import cProfile
import sys
from functools import partial
from typing import Any

import pytest

from ray_sched.core.calls.call import Result
from ray_sched.core.calls.states import QUEUED, SUCCEEDED, NeedsInputs
from ray_sched.core.values.blob_names import BLOBS, blob_name
from ray_sched.core.values.inputs import BLOCKED, FREED, LOST, NOT_STORED
from ray_sched.errors import BadMessageError, QueueFullError, UnknownInputError
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.core.work import without_collector
from tests.world.messages import CHAIN, DIAMOND, arguments, error_of, functions, header, ids, value
from tests.world.pipelines import Pipelines, inputs_of, ip

RESULT_LOST = cb.RemoteError.RESULT_LOST
either_journal = pytest.mark.parametrize("from_snapshot", [False, True])

# --- holding ---


def test_a_call_is_held_until_all_inputs_have_results_and_gets_them() -> None:
    group = Pipelines(3)
    a, b = group.needs("a") + group.needs("b")
    assert group.needs("c", "a", "b") == [] == group.finish(a, 1)
    assert group.calls["c"].state == NeedsInputs()
    assert group.dispatcher.waiting.count == 0, "it does not make a cluster grow"
    [c] = group.finish(b, 2)
    assert inputs_of(c) == {"a": value(1), "b": value(2)}


def test_a_call_holds_its_inputs_until_it_ends_and_gets_them_with_each_attempt() -> None:
    group = Pipelines()
    group.finish(*group.needs("a"), 1)
    [first] = group.needs("b", "a", retries=1)
    group.confirm()
    group.end(first)
    [second] = group.later(1)
    assert inputs_of(second) == {"a": value(1)}
    group.finish(second)
    assert [*group.calls] == ["b"]


def test_an_unknown_input_is_refused_and_nothing_is_held() -> None:
    group = Pipelines()
    group.needs("a", key="key")
    for unknown in "forgotten", "b", "key":
        with pytest.raises(UnknownInputError, match=unknown):
            group.needs("b", "a", unknown)
    assert [*group.calls] == ["a"] and not group.owner.inputs.is_used


@pytest.mark.parametrize(
    ("inputs", "fields"), [("aa", {}), ("a", {"key": "k"}), ("a", {"continuation": {"name": CHAIN}})]
)
def test_inputs_that_cannot_work_are_refused(inputs: str, fields: dict[str, Any]) -> None:
    group = Pipelines()
    group.needs("a")
    with pytest.raises(BadMessageError):
        group.needs("b", *inputs, **fields)


def test_a_call_that_is_sent_twice_runs_once() -> None:
    group = Pipelines(2)
    [a] = group.needs("a")
    group.needs("b", "a")
    group.needs("b", "a")
    assert ids(group.finish(a)) == ["b"]


@pytest.mark.parametrize("name", [CHAIN, DIAMOND])
def test_a_dag_call_waits_for_its_inputs(name: str) -> None:
    group = Pipelines(2)
    [a] = group.needs("a")
    assert group.needs("b", "a", name=name) == []
    [first] = group.finish(a, 1)
    assert inputs_of(first) == {"a": value(1)}


def test_an_input_at_a_cloudburst_executor_is_read_from_the_store() -> None:
    group = Pipelines(0)
    group.table.to_add.clear()
    group.cloudburst(5)
    group.needs("a")
    group.needs("b", "a")
    group.cloudburst(6)
    group.flush()
    group.flush()
    assert len(group.effects.to_cloudburst) == 1, "a Cloudburst executor cannot take inputs"
    [b] = group.join(0)
    assert inputs_of(b) == {"a": answer_forms.will_be_at("a")}


# --- errors ---


def test_an_error_reaches_all_dependent_calls_at_once_and_names_the_first_call() -> None:
    group = Pipelines(2)
    a, _ = group.needs("a", name="load") + group.needs("slow")
    group.needs("b", "slow", "a", retries=3)
    group.needs("c", "b")
    assert group.end(a, pb.Outcome.FAILED, "no such file") == []
    group.needs("late", "c")
    for id in "b", "c", "late":
        error = cb.Value.FromString(group.answers[id][0]).error
        assert (error.input_id, error.input_name, error.is_final) == ("a", "load", True)
        assert "no such file" in group.error(id)


def test_a_failed_attempt_of_an_input_does_not_reach_the_call() -> None:
    group = Pipelines()
    [a] = group.needs("a", retries=1)
    group.needs("b", "a")
    group.end(a)
    assert ids(group.finish(*group.later(1))) == ["b"]


def test_a_cancellation_reaches_the_dependent_calls_but_not_the_inputs() -> None:
    group = Pipelines()
    [a] = group.needs("a")
    group.needs("b", "a")
    group.needs("c", "b")
    assert group.cancel("b")
    assert group.cause("c") == (cb.RemoteError.CANCELLED, "b")
    assert group.finish(a, 1) == [] and group.answers["a"] == [value(1)]
    group.confirm()
    assert not group.calls and not group.owner.inputs.is_used


def test_a_group_that_drains_lets_only_running_calls_and_their_nested_calls_finish() -> None:
    group = Pipelines()
    [a] = group.needs("a")
    group.needs("held", "a")
    group.needs("nested", "a", depth=1)
    assert group.handler.drain(group.now) == 1
    group.needs("late", "a")
    assert ids(group.finish(a)) == ["nested"]
    assert all("stopped" in group.error(id) for id in ("held", "late"))


def test_a_delayed_call_holds_its_inputs() -> None:
    group = Pipelines()
    group.make("a")
    group.needs("b", "a", delay_s=2)
    group.release("a")
    assert group.later(1) == [] == group.ordered(0, "remove")
    assert ids(group.later(1)) == ["b"]


def test_held_calls_end_when_the_group_stops() -> None:
    group = Pipelines()
    group.needs("a")
    group.needs("b", "a")
    group.needs("c", "b", name=DIAMOND)
    group.owner.stop(group.now)
    group.flush()
    assert all("stopped" in group.error(id) for id in "abc")
    assert not group.owner.inputs.is_used and not group.owner.inputs.waiting


# --- sizes and limits ---


@pytest.mark.slow
def test_an_error_goes_through_a_long_chain_without_recursion() -> None:
    group, names = Pipelines(), [*map(str, range(5 * sys.getrecursionlimit()))]
    [first] = group.needs("0")
    needed = [[name] for name in names[:-1]]
    assert not group.owner.submit(header(), names[1:], [b""] * len(needed), group.now, b"", needed)
    group.owner.results.depart(header().caller, group.now)
    group.end(first, pb.Outcome.FAILED)
    assert not group.calls
    assert group.owner.table.latest_ended[-1].latest.state.error == "its input 0 has failed: it broke"


@pytest.mark.slow
def test_the_work_for_a_call_is_linear_in_its_inputs() -> None:
    @without_collector()
    def function_calls(count: int) -> int:
        group, names, profile = Pipelines(0), [*map(str, range(count))], cProfile.Profile()
        owner = group.owner
        group.submit(header(), *names)
        with profile:
            owner.submit(header(), ["sum"], [b""], group.now, b"", [names])
            for name in names:
                owner.dispatcher.waiting.remove(call := group.calls[name])
                owner.attempts.end(call, SUCCEEDED, Result(b""), group.now)
                owner.release_due(group.now)
        [run] = group.join(0)
        assert len(inputs_of(run)) == count
        return sum(each.callcount for each in profile.getstats())

    assert function_calls(10_000) < 11 * function_calls(1000)


def test_held_calls_count_against_the_limit_even_while_executors_are_idle() -> None:
    group = Pipelines(2, **{"scheduler.max_waiting_calls": 2})
    group.needs("a")
    group.needs("b", "a")
    group.needs("c", "a")
    with pytest.raises(QueueFullError):
        group.needs("d", "a")
    group.needs("nested", "a", depth=1)
    [other] = group.needs("other")
    group.finish(other)
    assert ids(group.needs("ready", "other")) == ["ready"], "it does not have to wait"


def test_a_cancelled_call_gives_its_bytes_back() -> None:
    size = arguments("b").ByteSize()
    group = Pipelines(**{"scheduler.max_waiting_bytes": 2 * size})
    group.needs("a")
    group.needs("b", "a")
    group.needs("c", "a")
    with pytest.raises(QueueFullError):
        group.needs("d", "a")
    group.cancel("c")
    group.needs("d", "a")
    assert group.owner.inputs.bytes == 2 * size


def test_a_call_fails_if_its_inputs_do_not_fit_into_a_message() -> None:
    group = Pipelines(**{"scheduler.max_message_bytes": 100_000})
    for id in "ab":
        group.finish(*group.needs(id), bytes(60_000))
    group.needs("c", "a", "b")
    assert "scheduler.max_message_bytes" in group.error("c")


# --- large inputs that cannot be fetched ---


def test_a_call_waits_until_an_unreachable_input_is_in_the_store_and_loses_no_attempt() -> None:
    group = Pipelines()
    group.make("a")
    assert group.miss(*group.needs("b", "a"), "a") == []
    assert group.ordered(0, "keep") == ["a"]
    [b] = group.kept(0, "a")
    assert answer_forms.blob_in(inputs_of(b)["a"]).key == BLOBS + group.names["a"]
    assert group.calls["b"].failures == 0


def test_a_call_fails_if_the_store_keeps_refusing_an_unreachable_input() -> None:
    group = Pipelines()
    group.make("a")
    runs = group.needs("b", "a")
    for _ in range(2):
        group.miss(*runs, "a")
        runs = group.kept(0, "a", error="it is full")
    group.miss(*runs, "a")
    assert f"{NOT_STORED}: it is full" in group.error("b")


def test_an_input_is_lost_if_neither_its_machine_nor_the_store_has_it() -> None:
    group = Pipelines()
    group.make("a")
    group.kept(0, "a")
    group.miss(*group.needs("b", "a"), "a")
    group.kept(0, "a", is_missing=True)
    assert group.cause("b") == (RESULT_LOST, "a")


def test_a_late_miss_says_nothing_about_a_result_that_was_made_again() -> None:
    group = Pipelines(2)
    tid = group.make("a", retries=1)
    group.kept(tid, "a")
    late, other = group.needs("b", "a") + group.needs("c", "a") + group.later(2)
    group.miss(other, "a")
    group.kept(0, "a", is_missing=True)
    [again] = group.kept(1, "a", is_missing=True)
    group.finish_large(again)
    group.kept(group.tid(again), "a")
    group.miss(late, "a")
    assert group.locate("a").blob.key == BLOBS + group.names["a"]


# --- lost inputs ---


def test_a_call_fails_if_its_input_is_lost() -> None:
    group = Pipelines(2)
    group.lose(group.make("a"))
    assert group.needs("b", "a", retries=2) == []
    assert LOST in group.error("b") and group.cause("b") == (RESULT_LOST, "a")


def test_a_lost_input_is_made_again_once_for_all_calls_and_only_when_it_is_needed() -> None:
    group = Pipelines(2)
    assert group.lose(group.make("a", retries=1)) == []
    [again] = group.needs("b", "a") + group.needs("c", "a")
    assert again.id == "a" and again.arguments() == arguments("a")
    [b] = group.finish_large(again)
    assert answer_forms.blob_in(inputs_of(b)["a"]).name == group.names["a"]
    assert ids(group.finish(b)) == ["c"]


def test_making_a_result_again_uses_up_a_retry() -> None:
    group = Pipelines(3)
    group.lose(group.make("a", retries=1))
    assert not group.locate("a").ByteSize()
    group.finish_large(again := group.runs[-1])
    group.lose(group.tid(again))
    assert group.needs("b", "a") == []
    assert "no `retries` left" in group.error("b")


def test_attempts_on_cloudburst_executors_count() -> None:
    group = Pipelines(2)
    group.lose(group.make("a", retries=1, repetition=1))
    assert group.needs("b", "a") == []
    assert "no `retries` left" in group.error("b")


@pytest.mark.parametrize("restart", ["no", "journal", "snapshot"])
def test_the_inputs_of_a_lost_result_are_made_again_too(restart: str) -> None:
    group = Pipelines()
    group.finish(*group.needs("small"), 7)
    group.make("a", "small", retries=1)
    group.make("b", "a", retries=1)
    group.release("a")
    assert group.ordered(0, "remove") == ["a"]
    if restart != "no":
        group.restart(from_snapshot=restart == "snapshot")
    group.join(1, ip=ip(1))
    group.lose(0)
    [a] = group.needs("c", "b")
    assert inputs_of(a) == {"small": value(7)}
    [b] = group.finish_large(a)
    assert ids([a, b, *group.finish_large(b)]) == ["a", "b", "c"]


@pytest.mark.slow
def test_a_long_chain_is_made_again_and_freed_without_recursion(request: pytest.FixtureRequest) -> None:
    request.addfinalizer(partial(sys.setrecursionlimit, sys.getrecursionlimit()))
    sys.setrecursionlimit(250)  # each step checks all calls, so the time is quadratic in the length
    group, count = Pipelines(), sys.getrecursionlimit() + 100
    group.make("0", retries=1)
    for number in range(1, count):
        group.make(str(number), str(number - 1), retries=1)
    group.release(*map(str, range(count - 1)))
    group.kept(0, str(count - 1), is_missing=True)
    runs = group.needs("last", str(count - 1))
    assert ids(runs) == ["0"]
    group.owner.results.depart(header().caller, group.now)
    for _ in range(count):
        runs = group.finish_large(*runs)
    group.finish(*runs)
    assert not group.calls


def test_a_result_cannot_be_made_again_from_a_removed_one_without_retries() -> None:
    group = Pipelines()
    group.make("a")
    group.make("b", "a", retries=1)
    group.release("a")
    group.kept(0, "b", is_missing=True)
    assert group.needs("c", "b") == []
    assert FREED in group.error("c") and group.cause("c") == (RESULT_LOST, "a")


def test_a_dag_with_branches_is_made_again() -> None:
    group = Pipelines()
    runs = group.needs("dag", name=DIAMOND, retries=1)
    for _ in range(2):
        ran = []
        while functions(runs) != ["d"]:
            ran += functions(runs)
            runs = group.finish(*runs)
        assert ran == ["a", "b", "c"]
        runs = group.finish_large(*runs)
        if not runs:
            group.kept(0, "dag", is_missing=True)
            runs = group.needs("next", "dag")
    assert answer_forms.blob_in(inputs_of(*runs)["dag"]).name == group.names["dag"]


@either_journal
def test_the_large_result_of_a_step_is_an_input_of_the_next_ones(from_snapshot: bool) -> None:
    group = Pipelines(2)
    [a] = group.needs("dag", name=DIAMOND)
    runs = group.finish_large(a) + group.restart(from_snapshot=from_snapshot)
    ran = []
    while functions(runs) != ["d"]:
        run, *others = runs
        [argument], [(id, answer)] = run.arguments().values, inputs_of(run).items()
        assert argument.input == id and answer_forms.blob_in(answer).name == group.names["dag"]
        ran.append(run.function)
        runs = others + group.finish(run)
    assert ran == ["b", "c"] and inputs_of(*runs) == {}
    assert group.ordered(group.tid(a), "remove") == []
    group.finish(*runs)
    group.confirm()
    assert group.ordered(group.tid(a), "remove") == ["dag"] and not group.calls


@pytest.mark.parametrize("retries", [0, 1])
def test_the_loss_of_a_large_result_of_a_step_ends_the_attempt_at_its_dag(retries: int) -> None:
    group = Pipelines()
    [b] = group.finish_large(*group.needs("dag", name=DIAMOND, retries=retries))
    [c] = group.miss(b, *inputs_of(b))
    runs = group.kept(0, "dag", is_missing=True) + group.miss(c, *inputs_of(c)) + group.later(1)
    if retries:
        assert functions(runs) == ["a"] and not group.answers["dag"]
    else:
        assert runs == [] and LOST in group.error("dag") and "retries" in group.error("dag")


def test_a_dag_that_has_lost_the_result_of_a_step_keeps_its_key() -> None:
    group = Pipelines()
    group.finish(*group.needs("input"))
    fields: dict[str, Any] = {"name": DIAMOND, "key": "k", "hashes": {"": pb.ArgumentHashes(call="dag")}}
    [b] = group.finish_large(*group.needs("dag", "input", **fields))
    [step] = [id for id in b.arguments().inputs if id != "input"]
    [c] = group.miss(b, step)
    group.kept(0, "dag", is_missing=True)
    group.miss(c, step)
    group.later(1)
    assert LOST in group.error("dag")
    assert group.needs("again", "input", **fields) == [] and LOST in group.error("again")


def test_a_dag_does_not_wait_for_an_earlier_input_that_needs_its_lock() -> None:
    group = Pipelines()
    group.make("a", retries=2, lock="lock")
    group.make("b", "a", retries=2)
    group.release("a")
    group.miss(*group.needs("dag", "b", name=DIAMOND, lock="lock"), "b")
    group.kept(0, "b", is_missing=True)
    assert BLOCKED in group.error("dag") and group.cause("dag") == (RESULT_LOST, "a")


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_calls_of_one_lock_are_made_again_in_the_order_of_their_inputs(order: str) -> None:
    group = Pipelines(2)
    tid = group.make("a", retries=1, lock="l")
    assert group.make("b", "a", retries=1, lock="l") == tid
    group.lose(tid)
    for id in order:
        group.owner.inputs.locate(id, "", group.now)
    [first] = group.later(1)
    assert [run.id for run in (first, *group.finish(first))] == ["a", "b"]


def test_a_step_waits_for_an_input_that_is_made_again() -> None:
    group = Pipelines()
    group.make("a", retries=1)
    group.miss(*group.needs("dag", "a", name=DIAMOND), "a")
    [again] = group.kept(0, "a", is_missing=True)
    [step] = group.finish(again, 1)
    assert (step.id, inputs_of(step)) == ("dag", {"a": value(1)})


def test_a_queued_call_does_not_run_with_the_error_of_an_input_that_was_made_again() -> None:
    group = Pipelines()
    group.make("a", retries=1, priority=1)
    [busy] = group.needs("busy")
    group.needs("b", "a")
    group.kept(0, "a", is_missing=True)
    group.locate("a")
    [again] = group.finish(busy)
    assert again.id == "a" and group.calls["b"].state.phase == QUEUED
    [b] = group.end(again, pb.Outcome.FAILED, "no such file")
    assert answer_forms.is_blob(inputs_of(b)["a"])
    group.miss(b, "a")
    assert "no such file" in error_of(*group.answers["b"])


# --- restarts ---


@either_journal
def test_held_calls_outlive_the_ingress(from_snapshot: bool) -> None:
    group = Pipelines(2)
    a, b = group.needs("a") + group.needs("b")
    group.needs("c", "a", "b")
    group.needs("d", "c")
    group.finish(a, 1)
    group.confirm()
    assert group.restart(from_snapshot=from_snapshot) == []
    [c] = group.finish(b, 2)
    assert inputs_of(c) == {"a": value(1), "b": value(2)}
    assert ids(group.finish(c)) == ["d"]


@either_journal
def test_a_call_that_waited_for_the_store_goes_on_after_a_restart(from_snapshot: bool) -> None:
    group = Pipelines()
    group.make("a")
    group.miss(*group.needs("b", "a"), "a")
    assert ids(group.restart(from_snapshot=from_snapshot)) == ["b"]


def test_a_status_may_have_both_the_end_of_a_step_and_its_large_result() -> None:
    group = Pipelines()
    [run] = group.needs("dag", name=DIAMOND)
    name = group.names["dag"] = blob_name("ingress", run.owner.session, run.number)
    ref = cb.BlobRef(name=name, size=1, machines=[group.nodes[0].status.address[0]])
    group.nodes[0].outcomes.end(run, pb.Outcome(value=answer_forms.of_blob(ref)))
    group.report(0, blobs=[name])
    assert group.ordered(0, "remove") == []
