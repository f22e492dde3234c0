"""Pins and calls that executors refuse, because these have run a `setup` with other modules."""

from __future__ import annotations

from ray_sched.core.executing.requests import RunRequest
from ray_sched.core.pins.fresh_processes import TURN_S
from ray_sched.core.placement.replicas import IDLE_S
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.kinds import CPU
from tests.core.placement.test_replicas import Models
from tests.world.messages import functions


def serving(executors: int, replicas: int, *, is_full: bool = False) -> Models:
    """Return a group in which `f` serves. Its executors refuse `g`, and the next version of `f`."""
    group = Models(executors, f=replicas)
    group.refusing = {tid: {"f~v2", "g~v1"} for tid in group.loading}
    group.ready()
    assert group.pinning is not None
    group.pinning.fresh.full = [CPU] if is_full else []
    return group


def further(group: Models) -> bool:
    assert group.pinning is not None
    return CPU in group.pinning.fresh.further


def refuse(group: Models, run: RunRequest) -> list[RunRequest]:
    group.nodes[group.tid(run)].outcomes.end(run, pb.Outcome(kind=pb.Outcome.RETURNED, function=run.function))
    return group.report(group.tid(run))


def test_a_new_version_gets_a_further_executor_and_the_old_one_keeps_its_process() -> None:
    group = serving(1, 1)
    group.register("f", 1, version=2)
    group.later(IDLE_S)
    assert (further(group), group.restarted, group.all_pins()) == (True, [], [("f~v1",)])
    assert [run.header.pin for run in group.call("f")] == ["f~v1"]


def test_an_executor_that_refuses_and_holds_nothing_restarts_and_then_gets_the_pin() -> None:
    group = serving(2, 1)
    group.refusing[1] = {"f~v2"}
    group.register("f", 1, version=2)
    group.later(5)
    assert (further(group), group.restarted) == (False, [1])
    group.kill(1)
    group.later(2)
    assert (further(group), group.restarted, group.loading) == (False, [1], {1: "f~v2"})


def test_without_room_a_new_version_takes_one_executor_of_the_old_one() -> None:
    group = serving(2, 2, is_full=True)
    group.register("f", 2, version=2)
    group.later(TURN_S + 2)
    assert group.restarted == [0]
    group.kill(0)
    group.later(2)
    assert (group.restarted, group.loading, group.pins(1)) == ([0], {0: "f~v2"}, ("f~v1",))


def test_without_room_a_function_takes_the_place_of_another_one_only_for_a_call() -> None:
    group = serving(1, 1, is_full=True)
    group.register("g", 1)
    group.later(IDLE_S)
    assert group.restarted == []
    group.call("g")
    group.later(1)
    assert group.restarted == [0]
    group.kill(0, "f~v1")
    assert group.loading == {0: "g~v1"}
    group.call("f")
    group.later(IDLE_S)
    assert functions(group.ready()) == ["g"]
    group.later(TURN_S - 1)
    assert group.restarted == [0]
    group.later(2)
    assert group.restarted == [0, 0]


def test_calls_go_to_the_executors_that_have_not_refused_their_function() -> None:
    group = serving(2, 1)
    busy, refused = group.call("plain") + group.call("plain")
    assert group.tids([busy, refused]) == [1, 0]
    assert refuse(group, refused) + group.later(2) == []
    assert (further(group), group.restarted) == (False, [])
    assert group.tids(group.call("other")) == [0]
    assert group.tids(group.end(busy)) == [1]


def test_calls_that_all_executors_refuse_get_a_further_one_or_else_a_restarted_one() -> None:
    group = serving(1, 1)
    [run] = group.call("plain")
    assert refuse(group, run) + group.later(TURN_S + 1) == []
    assert (further(group), group.restarted) == (True, [])
    assert group.pinning is not None
    group.pinning.fresh.full = [CPU]
    group.later(1)
    assert group.restarted == [0]
    group.kill(0)
    assert [run.function for run in group.nodes[0].open] == ["plain"]
