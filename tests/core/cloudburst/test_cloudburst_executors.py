"""Which calls go to Cloudburst executors, and where functions with state run."""

from __future__ import annotations

from typing import Any

import pytest

from ray_sched.core.catalog.function_settings import CLOUDBURST_FUNCTION, NATIVE_CLASS, NATIVE_FUNCTION
from ray_sched.core.executors.executor import Status
from ray_sched.core.executors.executor_table import NO_EXECUTOR_S
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import BadMessageError, NoSuchDagError
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import failure
from ray_sched.wire import calls_pb2 as pb
from tests.dags import dag
from tests.world.group import Group
from tests.world.messages import CHAIN, functions, ids

OF_CLOUDBURST_CLIENT = {"caller": "", "reply_to": ""}
PROMISES = {
    "time limit": {"time_limit_ms": 500},
    "neither limits nor locks": {"lock": "stock"},
    "cannot run jobs": {"detached": True},
    "cannot stream": {"stream": True},
}


def busy_and_mixed() -> Group:
    group = Group(1)
    group.owner.known.traits.update(f=CLOUDBURST_FUNCTION, ours=NATIVE_FUNCTION)
    group.cloudburst(5)
    assert group.call(id="long")
    return group


@pytest.mark.parametrize("options", [{}, {"retries": 3}, {"key": "k"}, {"caller": ""}, *PROMISES.values()])
def test_a_call_of_a_native_client_waits_for_native_executors(options: dict[str, Any]) -> None:
    group = busy_and_mixed()
    assert group.call(id="waits", **options) == group.effects.to_cloudburst == []
    assert ids(group.finish(0)) == ["waits"]


def test_a_cloudburst_client_reaches_a_cloudburst_executor_only_with_a_cloudburst_function() -> None:
    group = busy_and_mixed()
    group.call("ours", "waits", **OF_CLOUDBURST_CLIENT)
    assert group.effects.to_cloudburst == []
    group.call("f", "goes", **OF_CLOUDBURST_CLIENT)
    assert [executor.tid for executor, _, _ in group.effects.to_cloudburst] == [5]
    assert ids(group.finish(0)) == ["waits"]


def test_affinity_does_not_exclude_cloudburst_executors() -> None:
    group = Group(0)
    group.cloudburst(5)
    group.call(affinity="customer-17")
    assert [executor.tid for executor, _, _ in group.effects.to_cloudburst] == [5]


def test_calls_keep_waiting_for_ours_if_a_cloudburst_executor_joins() -> None:
    group = Group(1)
    for id in "long", "first", "second":
        group.call(id=id)
    group.cloudburst(5)
    assert group.flush() == group.effects.to_cloudburst == []
    assert ids(group.finish(0) + group.finish(0)) == ["first", "second"]


def test_calls_wait_for_native_executors_while_these_restart() -> None:
    group = Group(1)
    group.cloudburst(5)
    group.table.remove(("10.0.0.1", 0))
    assert group.call(id="waits", time_limit_ms=500) == group.effects.to_cloudburst == []
    assert ids(group.join(0)) == ["waits"]


def test_a_kind_with_only_cloudburst_executors_gets_calls_beside_ours_of_another_kind() -> None:
    group = Group(1)
    group.cloudburst(5, kind="gpu")
    group.call(kind="gpu")
    assert [executor.tid for executor, _, _ in group.effects.to_cloudburst] == [5]


@pytest.mark.parametrize("name", ["f", CHAIN])
@pytest.mark.parametrize("reason", PROMISES)
def test_cloudburst_executors_alone_refuse_what_they_cannot_keep(name: str, reason: str) -> None:
    group = Group()
    group.cloudburst(0, "a", "b", "c")
    with pytest.raises(BadMessageError, match=reason):
        group.call(name, **PROMISES[reason])
    assert not group.calls and not group.effects.to_cloudburst
    group.call(name, retries=3)
    assert group.effects.to_cloudburst


def test_a_dag_of_our_functions_runs_on_ours_wherever_it_is_pinned() -> None:
    group = Group(1)
    group.owner.known.traits.update(dict.fromkeys("abc", NATIVE_FUNCTION))
    group.cloudburst(5, "a", "b", "c")
    assert group.tids(group.call(CHAIN, time_limit_ms=500)) == [0]


def test_a_dag_with_state_on_a_cloudburst_executor_runs_there_or_is_refused() -> None:
    group = Group()
    group.owner.known.traits.update(a=NATIVE_FUNCTION, b=CLOUDBURST_FUNCTION, c=NATIVE_FUNCTION)
    group.join(0, "a", "c")
    group.cloudburst(5, "b")
    with pytest.raises(BadMessageError, match="is pinned on a Cloudburst executor"):
        group.call(CHAIN, lock="stock")
    assert group.call(CHAIN) == []
    assert {executor.tid for executor, _, _ in group.effects.to_cloudburst} == {0, 5}


def test_the_client_learns_that_its_unnamed_dag_has_lost_its_pins() -> None:
    group = Group(0, dag("d~1", "f~1"))
    group.cloudburst(0)
    with pytest.raises(NoSuchDagError, match="lost its pins"):
        group.call("d~1")


# --- functions with state ---


def with_counter(traits: Any = CLOUDBURST_FUNCTION) -> Group:
    group = Group(3, dag("count", "counter"), dag("two", "a->counter"))
    group.owner.known.traits["counter"] = traits
    group.join(7, "counter")
    return group


@pytest.mark.parametrize("traits", [CLOUDBURST_FUNCTION, NATIVE_CLASS])
@pytest.mark.parametrize("name", ["count", "two"])
def test_a_function_with_state_runs_only_where_it_is_pinned(name: str, traits: Any) -> None:
    group = with_counter(traits)
    runs = [run for _ in range(10) for run in group.call(name, **OF_CLOUDBURST_CLIENT)]
    while runs:
        runs += group.finish(runs.pop(0))
    assert group.tids([run for run in group.runs if run.function == "counter"]) == [7] * 10


def test_its_calls_delay_no_others_and_return_to_the_same_executor() -> None:
    group = with_counter()
    (run,) = group.call("count")
    assert group.call("count") == [] and functions(group.call()) == ["f"]
    assert group.tids(group.end(run, pb.Outcome.RETURNED)) == [7]


def test_its_replicas_share_the_calls_and_the_one_with_the_data_comes_first() -> None:
    group = with_counter()
    group.join(8, "counter", ip="10.0.0.2")
    runs = group.call("count") + group.call("count")
    assert sorted(group.tids(runs)) == [7, 8]
    for run in runs:
        group.finish(run)
    for ip in "10.0.0.1", "10.0.0.2":
        group.table.cached_keys.set(ip, [ip])
    seen = []
    for _ in range(50):
        (run,) = group.call("count", "", CloudburstReference("10.0.0.2"))
        seen.append(group.tid(run))
        group.finish(run)
    assert seen.count(8) > 35


def test_its_calls_wait_for_a_new_pin_and_fail_if_none_comes() -> None:
    group = with_counter()
    group.join(7)
    group.call("count", "waits")
    assert functions(group.join(8, "counter")) == ["counter"]
    group.finish(8)
    group.join(8)
    group.call("count", "fails")
    group.later(NO_EXECUTOR_S + 1)
    assert "it is stateful, and is not pinned" in group.error("fails")


def mixed_chain() -> Group:
    group = Group()
    group.owner.known.traits.update(dict.fromkeys("abc", CLOUDBURST_FUNCTION))
    group.join(0, "a")
    group.cloudburst(5, "b", "c")
    return group


def test_a_dag_waits_for_a_lost_pin_before_it_goes_to_cloudburst_executors() -> None:
    group = mixed_chain()
    group.join(0)
    assert group.call(CHAIN, **OF_CLOUDBURST_CLIENT) == group.effects.to_cloudburst == []
    group.cloudburst(5, "a", "b", "c")
    assert group.later(1) == []
    assert {executor.tid for executor, _, _ in group.effects.to_cloudburst} == {5}


@pytest.mark.parametrize("comes_back", [True, False])
def test_a_waiting_dag_call_outlasts_the_departure_of_another_holder(comes_back: bool) -> None:
    group = Group()
    group.owner.known.traits.update(dict.fromkeys("abc", CLOUDBURST_FUNCTION))
    group.cloudburst(5, "a", "b")
    group.cloudburst(6, "c")
    group.table.restarts(("10.0.0.1", 5), group.now)
    group.call(CHAIN, "waits")
    group.table.remove(("10.0.0.1", 6))
    group.cloudburst(7, "a", "b")
    group.later(1)
    assert group.effects.to_cloudburst == [] and not group.calls["waits"].has_ended
    if comes_back:
        group.cloudburst(8, "c")
        group.later(1)
        assert {executor.tid for executor, _, _ in group.effects.to_cloudburst} == {7, 8}
    else:
        group.later(NO_EXECUTOR_S)
        assert "no executor" in group.error("waits")


def test_no_function_of_a_dag_runs_if_a_pin_does_not_come_back() -> None:
    group = mixed_chain()
    group.join(0)
    group.call(CHAIN, "fails")
    assert group.later(NO_EXECUTOR_S + 1) == [] and "it is stateful" in group.error("fails")


def test_an_executor_that_is_ending_gets_no_dag() -> None:
    group = mixed_chain()
    group.report(0, is_ending=True)
    assert group.call(CHAIN) == group.effects.to_cloudburst == []


def test_a_step_fails_at_once_if_its_pin_moves_to_a_cloudburst_executor() -> None:
    group = with_counter()
    [first] = group.call("two", "fails")
    group.join(7)
    group.cloudburst(5, "counter")
    group.finish(first)
    group.later(1)
    assert "not pinned on any native executor" in group.error("fails")


# --- functions that native executors cannot load ---


def cannot_load(group: Group, run: RunRequest) -> list[RunRequest]:
    outcome = pb.Outcome(kind=pb.Outcome.FAILED, value=failure("it does not load"), cannot_load=True)
    group.nodes[0].outcomes.end(run, outcome)
    return group.report(0)


def with_old_function() -> Group:
    group = Group(1)
    group.owner.known.traits["old"] = CLOUDBURST_FUNCTION
    group.cloudburst(5)
    [run] = group.call("old", "first", **OF_CLOUDBURST_CLIENT)
    assert cannot_load(group, run) == [] and len(group.effects.to_cloudburst) == 1
    return group


def test_its_calls_wait_for_cloudburst_executors_and_delay_no_others() -> None:
    group = with_old_function()
    assert group.call("old", "second") == [] and functions(group.call()) == ["f"]
    group.cloudburst(5)
    assert group.flush() == [] and len(group.effects.to_cloudburst) == 2


def test_its_calls_get_the_error_if_no_cloudburst_executor_can_run_them() -> None:
    group = with_old_function()
    cannot_load(group, *group.call("old", "with a limit", time_limit_ms=500))
    group.call("old", "waits")
    group.table.remove(("10.0.0.1", 5))
    cannot_load(group, *group.flush())
    assert all("it does not load" in group.error(id) for id in ("with a limit", "waits"))


def test_native_executors_try_it_again_after_a_new_registration() -> None:
    group = with_old_function()
    group.handler.on_registered("old")
    assert functions(group.call("old", **OF_CLOUDBURST_CLIENT)) == ["old"]


@pytest.mark.parametrize("policy", ["locality", "random", "round-robin"])
def test_the_colocated_functions_of_a_call_run_on_one_machine(policy: str) -> None:
    """Other DAGs have pinned the functions, too: on machines with both, and on machines with one."""
    together = dag("together", "f->h->g")
    together.colocated.extend("fg")
    group = Group(0, together, **{"policy.name": policy})
    machines = {"10.0.0.1": "fg", "10.0.0.2": "fg", "10.0.0.3": "f", "10.0.0.4": "gh"}
    for ip, held in machines.items():
        for tid, function in enumerate(held):
            group.table.on_status(Status(ip, tid, (function,)), group.now)
    for _ in range(50):
        group.call("together", **OF_CLOUDBURST_CLIENT)
    used = {tuple(ip for ip, _ in call.state.executors) for call in group.owner.table.calls.values()}
    assert used == {(ip, "10.0.0.4", ip) for ip in ("10.0.0.1", "10.0.0.2")}


def test_colocated_functions_that_no_machine_holds_together_still_run() -> None:
    together = dag("together", "f->g")
    together.colocated.extend("fg")
    group = Group(0, together)
    for ip, function in ("10.0.0.1", "f"), ("10.0.0.2", "g"):
        group.table.on_status(Status(ip, 0, (function,)), group.now)
    group.call("together", **OF_CLOUDBURST_CLIENT)
    assert {executor.ip for executor, _, _ in group.effects.to_cloudburst} == {"10.0.0.1", "10.0.0.2"}
