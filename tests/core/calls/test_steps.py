"""The functions of a DAG with branches are calls of their own."""

from __future__ import annotations

import pytest

from ray_sched.core.calls.states import QUEUED, SENT, Ended
from ray_sched.core.catalog.dag_plans import plan_of
from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.values.blob_names import blob_name
from ray_sched.policy.default import RETRY_WAIT_S
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.answer_forms import FREE
from tests.dags import dag
from tests.world.group import Group
from tests.world.messages import DIAMOND, RUNNING, arguments, functions, given, header, value
from tests.world.pipelines import SIZE, Pipelines, inputs_of, ip

CLOUDBURST = "tcp://10.0.0.8:1"


@pytest.fixture
def group() -> Group:
    race = dag("race", "a->c", "b->c")
    (last,) = [function for function in race.functions if function.name == "c"]
    last.type = cb.MULTIEXEC
    last.invalid_results.append(value(0))
    return Group(3, race, dag("fork", "a->b", "a->c"))


def branches(group: Group, name: str = DIAMOND, **fields: object) -> list[RunRequest]:
    """Begin the call 1, and return the runs of b and c."""
    return sorted(group.finish(*group.call(name, "1", **fields), "from a"), key=lambda run: run.function)


def has_no_steps(group: Group) -> bool:
    return [*group.calls] in (["1"], [])


def test_a_function_gets_its_own_arguments_and_then_the_results_in_the_order_of_the_links(
    group: Group,
) -> None:
    own = cb.DagCall(function_args={"a": arguments(1), "d": arguments("own")}).SerializeToString()
    (a,) = group.submit(header(DIAMOND, is_dag=True), "1", given=own)
    b, c = sorted(group.finish(a, "from a"), key=lambda run: run.function)
    assert group.finish(c, "from c") == []
    (d,) = group.finish(b, "from b")
    assert [*map(given, (a, b, c, d))] == [[1], ["from a"], ["from a"], ["own", "from b", "from c"]]
    assert {run.id for run in group.runs} == {"1"}
    group.finish(d, 5)
    assert group.answers == {"1": [value(5)]} and has_no_steps(group)


def test_a_dag_waits_until_one_of_its_steps_was_sent() -> None:
    group = Group(1)
    group.call()
    group.call(DIAMOND, "1")
    assert group.owner.dag_runs.phase_of(group.calls["1"]) == QUEUED
    group.finish(0)
    assert group.owner.dag_runs.phase_of(group.calls["1"]) == SENT
    assert not group.cancel("1")


def test_a_running_call_keeps_its_dag_if_that_is_replaced(group: Group) -> None:
    b, c = branches(group)
    group.plans[DIAMOND] = plan_of(dag(DIAMOND, "x"))
    group.dispatcher.targets.clear()
    assert functions(group.finish(b) + group.finish(c)) == ["d"]


def test_the_caller_gets_the_result_of_the_first_sink_while_the_others_go_on(group: Group) -> None:
    b, c = branches(group, "fork")
    group.finish(c, "first")
    assert group.answers == {"1": [value("first")]}
    group.restart()
    assert not b.is_cancelled
    group.finish(b, "last")
    assert {*group.answers["1"]} == {value("first")} and group.calls["1"].answer == value("first")


@pytest.mark.parametrize("first", ["first", "large" * 20_000])
def test_the_key_of_the_result_gets_each_sink_before_the_caller_does(group: Group, first: str) -> None:
    b, c = branches(group, "fork", result_key="out")
    group.finish(c, first)
    assert not group.answers
    assert group.store() == {"out": value(first)} and group.answers == {"1": [value(first)]}
    group.finish(b, "last")
    assert group.store() == {"out": value("last")} and {*group.answers["1"]} == {value(first)}


def test_a_cloudburst_client_finds_the_first_result_in_the_store(group: Group) -> None:
    _, c = branches(group, "fork", caller="", reply_to="")
    group.finish(c, "first")
    assert group.store() == {"1": value("first")}


def test_the_first_result_waits_while_another_sink_needs_files_of_the_caller(group: Group) -> None:
    given = cb.DagCall(function_args={"b": cb.Arguments(values=[cb.Value(shared="file")])})
    (a,) = group.submit(header("fork", is_dag=True, has_files=True), "1", given=given.SerializeToString())
    b, c = sorted(group.finish(a), key=lambda run: run.function)
    group.finish(c, "first")
    assert not group.answers
    group.finish(b, "last")
    assert group.answers == {"1": [value("first")]}


def test_the_first_result_waits_while_a_retry_may_need_files_of_the_caller(group: Group) -> None:
    given = cb.DagCall(function_args={"a": cb.Arguments(values=[cb.Value(shared="file")])})
    shared = header("fork", is_dag=True, has_files=True, retries=1)
    (a,) = group.submit(shared, "1", given=given.SerializeToString())
    b, c = group.finish(a)
    group.finish(c, "first")
    assert not group.answers
    group.finish(b, "last")
    assert group.answers == {"1": [value("first"), FREE]}


def test_a_job_fails_if_a_later_sink_does(group: Group) -> None:
    b, c = branches(group, "fork", detached=True)
    group.finish(c, "first")
    group.end(b)
    assert group.calls["1"].state == Ended(pb.Outcome.FAILED, "it broke")


def test_a_response_address_gets_the_result_of_each_sink(group: Group) -> None:
    for run in branches(group, "fork", caller="", reply_to="", response_address=CLOUDBURST):
        group.finish(run, run.function)
    assert (group.answers, group.calls) == ({CLOUDBURST: [value("b"), value("c")]}, {})


# --- MULTIEXEC ---


def test_the_first_valid_result_ends_the_call_while_a_slow_branch_goes_on(group: Group) -> None:
    fast, slow = group.call("race", "1")
    (run,) = group.finish(fast, "fast")
    assert (given(run), run.header.invalid_results) == (["fast"], [value(0)])
    group.finish(run, 5)
    assert group.answers == {"1": [value(5)]} and not slow.is_cancelled
    assert group.finish(slow) == [] and has_no_steps(group)


def test_inputs_are_tried_one_after_the_other_in_the_order_of_their_arrival(group: Group) -> None:
    a, b = group.call("race", "1")
    (first,) = group.finish(b, "early")
    assert group.finish(a, "late") == []
    (second,) = group.end(first, pb.Outcome.INVALID)
    assert (given(first), given(second)) == (["early"], ["late"])
    group.end(second, pb.Outcome.INVALID)
    assert "function 'c' returned no valid result" in group.error("1") and has_no_steps(group)


# --- failures ---


def test_the_first_error_ends_the_call_and_no_further_step_begins(group: Group) -> None:
    b, c = branches(group)
    group.end(b)
    assert "it broke" in group.error("1")
    assert group.finish(c) == [] and has_no_steps(group)
    assert len(group.answers["1"]) == 1


def test_an_error_takes_waiting_steps_out_of_the_queue() -> None:
    group = Group(1)
    (run,) = branches(group)
    assert group.end(run) == [] and has_no_steps(group)


def test_an_attempt_runs_all_functions_again_and_ignores_the_attempt_before(group: Group) -> None:
    b, late = branches(group, retries=1)
    group.end(b)
    (a,) = group.later(1.0)
    assert a.function == "a"
    assert group.end(late) == [] and not group.answers
    first, second = group.finish(a) + group.later(RETRY_WAIT_S * 5)  # they avoid the executors that failed
    group.end(first, error="again")
    assert "again" in group.error("1")
    assert group.finish(second) == group.later(1.0) == [] and has_no_steps(group)


def test_cancelling_a_dag_stops_its_running_steps(group: Group) -> None:
    runs = branches(group, retries=1)
    group.cancel("1", RUNNING)
    assert all(run.is_cancelled for run in runs)
    assert group.end(runs[0], pb.Outcome.CANCELLED) == group.end(runs[1], pb.Outcome.RETURNED) == []
    assert "cancelled while it ran" in group.error("1") and has_no_steps(group)


def test_what_a_step_prints_has_the_id_of_its_dag(group: Group) -> None:
    (run,) = group.call(DIAMOND, "1", prints=20)
    group.nodes[group.tid(run)].outcomes.progress(run, cb.Progress(lines=["a line"]))
    group.finish(run)
    assert [each.id for message in group.messages for each in message.progress] == ["1"]


# --- restarts ---


@pytest.mark.parametrize("from_snapshot", [False, True])
@pytest.mark.parametrize("executors", [1, 2])
def test_no_step_runs_twice_if_the_ingress_restarts_after_each_one(
    executors: int, from_snapshot: bool
) -> None:
    group = Group(executors)
    runs = group.call(DIAMOND, "1")
    while runs:
        runs += group.restart(from_snapshot=from_snapshot)
        run = runs.pop(0)
        runs += group.finish(run, run.function)
    assert sorted(functions(group.runs)) == ["a", "b", "c", "d"]
    assert given(group.runs[-1]) == ["b", "c"]
    assert group.answers == {"1": [value("d")]} and has_no_steps(group)


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_a_large_result_in_the_store_is_still_spread_after_a_restart(from_snapshot: bool) -> None:
    group = Pipelines()
    [a] = group.needs("dag", name=DIAMOND)
    name = group.names["dag"] = blob_name("ingress", a.owner.session, a.number)
    sent = cb.Arguments(values=[cb.Value()] * 3, dependencies=[{"key": "read"}])
    blob = cb.BlobRef(name=name, size=SIZE, machines=[ip(0)], arguments=sent.SerializeToString())
    group.nodes[0].outcomes.end(a, pb.Outcome(value=answer_forms.of_blob(blob)))
    [b] = group.report(0)
    group.kept(0, "dag")
    group.restart(from_snapshot=from_snapshot)
    [c] = group.finish(b)
    [answer] = inputs_of(c).values()
    assert answer_forms.blob_in(answer).key
    assert [*c.arguments().values[0].joined] == [1, 2] and c.arguments().dependencies == sent.dependencies


def test_a_restarted_ingress_gives_up_the_steps_of_a_dag_that_has_ended(group: Group) -> None:
    b, c = branches(group)
    group.end(b)
    group.restart()
    assert c.is_cancelled and has_no_steps(group)
    assert group.finish(c) == []
