"""Waiting calls follow the release that serves their function."""

from __future__ import annotations

from typing import Any

import pytest

from ray_sched.core.catalog.function_settings import FunctionSettings, private_name
from ray_sched.core.catalog.nameless_releases import FunctionVersions
from ray_sched.core.scheduling.scaling import needed_by_calls
from ray_sched.errors import BadMessageError
from ray_sched.wire.apps_pb2 import AppRelease, DeployedFunction
from ray_sched.wire.calls_pb2 import OuterCall
from tests.world.group import Group
from tests.world.messages import CHAIN, functions, header, ids


def serve(group: Group, **kinds: str) -> None:
    group.owner.known.learn({}, kinds)
    group.dispatcher.targets.clear()


def test_a_running_call_ends_on_the_old_release_and_waiting_ones_move_in_order() -> None:
    group = Group(1)
    serve(group, f="shop@1")
    group.join(1, kind="shop@1")
    group.join(2, kind="shop@2")
    assert group.tids(group.submit(header(), "running", "a", "b")) == [1]
    serve(group, f="shop@2")
    runs = group.flush()
    assert (ids(runs), group.tids(runs)) == (["a"], [2])
    assert group.finish(1) == []
    runs = group.finish(2)
    assert (ids(runs), group.tids(runs)) == (["b"], [2])


def test_calls_that_waited_before_the_first_deployment_move_and_others_stay() -> None:
    group = Group(1)
    group.submit(header("g"), "running", "other")
    group.submit(header(), "moved")
    group.join(1, kind="shop@1")
    serve(group, f="shop@1")
    assert ids(group.flush()) == ["moved"]
    assert ids(group.finish(0)) == ["other"]


def test_calls_wait_for_a_release_whose_executors_the_policy_has_not_named() -> None:
    group = Group(1)
    serve(group, f="shop@1")
    assert group.call(id="a") == group.later(1) == group.later(120) == []
    assert ids(group.join(1, kind="shop@1")) == ["a"]


def test_only_its_own_functions_run_on_a_release() -> None:
    group = Group(1)
    serve(group, f="shop@1")
    group.join(1, kind="shop@1")
    assert group.tids(group.call(kind="gpu")) == [1]
    with pytest.raises(BadMessageError, match="unknown executor kind 'shop@1'"):
        group.call("g", kind="shop@1")


def test_a_dag_runs_a_deployed_function_on_its_release() -> None:
    group = Group(1)
    first, second = group.plans[CHAIN].chain[:2]
    serve(group, **{second: "shop@1"})
    group.join(1, kind="shop@1")
    assert functions(group.call(CHAIN)) == [first]
    runs = group.finish(0)
    assert (functions(runs), group.tids(runs)) == ([second], [1])


def test_a_release_that_has_ended_leaves_no_queue() -> None:
    group = Group(1)
    serve(group, f="shop@1")
    group.call()
    serve(group, f="shop@2")
    group.flush()
    group.later(1)
    assert "shop@1" not in {*group.dispatcher.waiting.lanes, *group.table.reporting}


@pytest.mark.parametrize(("busy", "needed"), [(0.6, 1), (0.9, 2)])
def test_a_release_gets_executors_by_how_busy_they_are(busy: float, needed: int) -> None:
    group = Group()
    serve(group, f="shop@1")
    group.join(0, kind="shop@1")
    group.finish(*group.call())
    group.report(0, busy=busy)
    assert needed_by_calls(group.dispatcher.waiting, group.table, {}, group.now) == {"shop@1": needed}


# --- nested calls ---

NESTED: Any = {"depth": 1, "outer": OuterCall(releases=["other@7", "shop@1"])}


def drain(group: Group, *old: DeployedFunction) -> None:
    release = AppRelease(app="shop", number=1, state=AppRelease.DRAINING, functions=old)
    group.owner.known.learn_releases((release.SerializeToString(),) if old else (), group.now)
    group.dispatcher.targets.clear()


@pytest.fixture
def switched() -> Group:
    """Executor 1 has release 1, which drains. Executor 2 has release 2, which has renamed `old` to `new`."""
    group = Group(1)
    serve(group, f="shop@2", new="shop@2")
    drain(group, DeployedFunction(name="f"), DeployedFunction(name="old"))
    group.join(1, kind="shop@1")
    group.join(2, kind="shop@2")
    return group


@pytest.mark.parametrize(
    ("name", "fields", "tid"),
    [("f", NESTED, 1), ("old", NESTED, 1), ("new", NESTED, 2), ("g", NESTED, 0), ("f", {"depth": 1}, 2)],
)
def test_a_nested_call_stays_in_its_callers_release_if_that_has_the_function(
    switched: Group, name: str, fields: Any, tid: int
) -> None:
    assert switched.tids(switched.call(name, **fields)) == [tid]


def test_a_nested_job_goes_to_the_live_release(switched: Group) -> None:
    assert switched.tids(switched.call(detached=True, **NESTED)) == [2]


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_draining_call_shares_no_idempotency_key_with_a_newer_release(has_ended: bool) -> None:
    group = Group(1)
    serve(group, f="shop@1")
    live = AppRelease(app="shop", number=1, state=AppRelease.SERVING)
    group.owner.known.learn_releases((live.SerializeToString(),), group.now)
    group.join(1, kind="shop@1")
    group.join(2, kind="shop@2")
    assert group.tids(group.call(key="before")) == [1]
    group.later(0.1)
    serve(group, f="shop@2")
    drain(group, DeployedFunction(name="f"))
    assert group.tids(group.call(key="after")) == [2]
    if has_ended:
        group.finish(1)
        group.finish(2)
    with pytest.raises(BadMessageError, match="newer release"):
        group.call(key="after", **NESTED)
    assert group.call(key="before", **NESTED) == []
    runs = group.call(key="own", **NESTED) + group.call(key="own", **NESTED) + group.call(key="own")
    assert group.tids(runs if has_ended else runs + group.finish(1)) == [1]


def test_the_steps_of_a_nested_dag_stay_in_its_callers_release(switched: Group) -> None:
    first = switched.plans[CHAIN].chain[0]
    serve(switched, **{first: "shop@2"})
    drain(switched, DeployedFunction(name=first))
    assert switched.tids(switched.call(CHAIN, **NESTED)) == [1]


def test_a_waiting_nested_call_stays_at_the_switch_and_moves_when_its_release_has_ended() -> None:
    group = Group(1)
    serve(group, f="shop@1")
    group.call(id="nested", **NESTED)
    group.call(id="outer")
    serve(group, f="shop@2")
    drain(group, DeployedFunction(name="f"))
    assert ids(group.join(2, kind="shop@2")) == ["outer"]
    assert group.finish(2) == []
    drain(group)
    assert ids(group.flush()) == ["nested"]


def test_nested_calls_form_the_batches_of_their_own_release() -> None:
    group = Group(1)
    serve(group, f="shop@2")
    drain(group, DeployedFunction(name="f", batch_size=2))
    group.submit(header(**NESTED), "a", "b", "c")
    assert ids(group.join(1, kind="shop@1")) == ["a", "b"]


# --- nameless releases ---

OLD, NEW = "f~1@cpu", "f~2@cpu"
PROGRAM = "0123456789abcdef"


def set_up(group: Group, versions: dict[str, FunctionVersions] | None, *public: str) -> None:
    group.owner.known.learn(dict.fromkeys(public, FunctionSettings(replicas=1)), {}, versions)
    group.dispatcher.targets.clear()


def test_only_the_calls_and_jobs_of_its_program_wait_for_a_new_version() -> None:
    group = Group(1)
    set_up(group, {"f": FunctionVersions(OLD, NEW, (PROGRAM[:-1],))}, "f")
    group.join(1, kind=OLD)
    own = [f"{PROGRAM}-1", f"{PROGRAM[:-1]}x-2"]
    assert group.call(id=own[0]) == group.call(id=own[1]) == group.later(120) == []
    assert group.tids(group.submit(header(), "running", "waiting")) == [1]
    assert ids(group.join(2, kind=NEW)) == own[:1]
    set_up(group, {"f": FunctionVersions(NEW)}, "f")
    assert group.flush() == group.finish(1) == []
    assert {*ids(group.finish(2) + group.finish(2))} == {own[1], "waiting"}


def test_the_first_call_of_a_private_function_asks_for_its_release_and_delays_no_other() -> None:
    group, name = Group(1), private_name("f~1", FunctionSettings(replicas=1, program=PROGRAM))
    set_up(group, {})
    assert group.call(name, "first", kind="gpu") == []
    assert {name: "gpu"} in group.events
    assert group.tids(group.call("other")) == [0]
    group.join(1, kind="f~1@gpu")
    set_up(group, {name: FunctionVersions("f~1@gpu")})
    assert ids(group.flush()) == ["first"]
    group.join(2, kind=OLD)
    assert group.tids(group.call(name)) == [2]
    with pytest.raises(BadMessageError, match="unknown executor kind 'big'"):
        group.call(name, kind="big")


def test_no_other_function_runs_on_a_nameless_release() -> None:
    group = Group(1)
    set_up(group, {"f": FunctionVersions(OLD)}, "f")
    with pytest.raises(BadMessageError, match="unknown executor kind"):
        group.call("g", kind=OLD)
    assert group.call(id="waiting") == []
    set_up(group, {})  # it was registered again, without a setup
    assert ids(group.flush()) == ["waiting"]


def test_without_releases_a_function_with_setup_runs_on_any_executor() -> None:
    group = Group(1)
    set_up(group, None, "f")
    assert group.tids(group.call()) == [0]


def test_calls_that_wait_for_a_load_start_no_further_executors() -> None:
    group = Group()
    set_up(group, {"f": FunctionVersions(NEW)}, "f")
    group.submit(header(), *"abcd")
    assert needed_by_calls(group.dispatcher.waiting, group.table, {}, group.now) == {NEW: 1}
    group.join(0, kind=NEW)
    group.report(0, is_late=True)
    assert needed_by_calls(group.dispatcher.waiting, group.table, {}, group.now)[NEW] >= 3
