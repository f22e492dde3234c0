"""Where a call goes that an executor has refused."""

from __future__ import annotations

from typing import Any

from ray_sched.core.executors.executor import NO_CALLS
from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.scheduling.displaced_calls import EXTRA_AFTER_S, REQUEST_S, REVIEW_S, STREAM_S
from ray_sched.wire import calls_pb2 as pb
from tests.world.group import Group
from tests.world.node import Node


class Programs(Group):
    """Each function is a program of its own.

    Its calls are async: they occupy a process and need no capacity.
    """

    def __init__(self, executors: int, **settings: Any) -> None:
        self.occupancy: dict[int, int] = {}
        self.extras: set[int] = set()
        self.ending: set[int] = set()
        self.refusals = 0
        super().__init__(executors, **settings)

    def send_statuses(self, node: Node, **load: Any) -> None:
        tid = node.status.tid
        if not node.open:
            self.occupancy.pop(tid, None)
        least_depth = NO_CALLS if tid in self.ending else 0
        occupancy = self.occupancy.get(tid, int(tid in self.ending))
        state = {"occupancy": occupancy, "is_extra": tid in self.extras, "least_depth": least_depth}
        super().send_statuses(node, open=0, **state)

    def flush(self) -> list[RunRequest]:
        started = []
        while runs := super().flush():
            for run in runs:
                node = self.nodes[self.tid(run)]
                if node.open[0].function == run.function:
                    started.append(run)
                else:
                    self.refusals += 1
                    occupancy = self.occupancy.setdefault(self.tid(run), self.refusals)
                    node.outcomes.end(run, pb.Outcome(kind=pb.Outcome.RETURNED, occupancy=occupancy))
            before = len(self.runs)
            for tid in {*self.tids(runs)}:
                self.send_statuses(self.nodes[tid])
            assert len(self.runs) == before
        return started

    def wait(self, seconds: float) -> list[RunRequest]:
        until, runs = self.now + seconds, []
        while self.now < until:
            self.now += REVIEW_S * 1.01
            runs += self.flush()
        return runs

    def add_extra(self) -> list[RunRequest]:
        self.extras.add(tid := len(self.nodes))
        return self.join(tid)

    @property
    def wanted(self) -> int:
        return self.owner.dispatcher.displaced.needed().get("extra cpu", 0)


def functions(runs: list[RunRequest]) -> str:
    return "".join(run.function for run in runs)


def test_a_refused_call_goes_to_another_executor_and_is_refused_only_once() -> None:
    group = Programs(2)
    [first] = group.call("a")
    runs = [run for _ in range(10) for name in "ba" for run in group.call(name)]
    assert functions(runs) == "ba" * 10 and group.refusals <= 2
    assert {group.tid(run) for run in runs if run.function == "a"} == {group.tid(first)}


def test_the_calls_behind_a_blocked_one_go_on_beside_a_long_call() -> None:
    group = Programs(1)
    group.call("a")
    group.later(5)
    assert group.call("b") == group.wait(1) == []
    assert functions(group.call("a")) == "a" and group.refusals == 1


def test_an_executor_with_short_calls_is_closed_until_the_blocked_call_has_it() -> None:
    group = Programs(1)
    [first] = group.call("a")
    group.call("b")
    group.wait(3 * REVIEW_S)
    assert group.call("a") == []
    [nested] = group.call("a", depth=1)
    assert group.finish(first) == [] and functions(group.finish(nested)) == "b" and not group.wanted


def test_a_call_that_does_not_end_reopens_its_executor() -> None:
    group = Programs(1)
    group.call("a")
    group.call("b")
    group.wait(3 * REVIEW_S)
    assert group.call("a") == []
    assert functions(group.wait(3 * EXTRA_AFTER_S)) == "a"


def test_without_an_extra_executor_a_stream_of_long_calls_finally_lets_the_blocked_one_in() -> None:
    group = Programs(1, **{"executor.max_extra_processes": 0})
    group.call("a")
    group.call("b")
    for _ in range(20):  # each second, a call of three seconds
        group.call("a")
        group.wait(1)
        for run in group.nodes[0].open:
            if run.function == "a" and group.now - group.owner.find(run.id).sent_at() >= 3:
                group.finish(run)
    assert functions(group.nodes[0].open) == "b" and not group.wanted


def test_a_blocked_call_gets_an_extra_executor_which_takes_no_other_calls() -> None:
    group = Programs(1)
    [first] = group.call("a")
    group.call("b")
    assert not group.wanted
    group.wait(2 * EXTRA_AFTER_S)
    assert group.wanted == 1
    [second] = group.add_extra()
    group.finish(first)
    assert group.tids(group.call("b")) == [1], "a program keeps its process"
    while group.nodes[1].open:
        group.finish(1)
    assert group.tids([second, *group.call("b"), *group.call("b")]) == [1, 0, 0]
    group.later(2 * REQUEST_S)
    assert not group.wanted and [status.tid for status, _ in group.table.statuses()] == [0]


def test_the_bound_grows_with_the_depth_so_that_the_deepest_call_runs() -> None:
    group = Programs(1, **{"executor.max_extra_processes": 1})
    for name in "abc":
        group.call(name)
    group.wait(1)
    assert functions(group.add_extra()) in ("b", "c")
    group.later(2 * REQUEST_S)
    assert group.wanted == 1
    group.call("d", depth=1)
    group.wait(1)
    assert group.wanted == 2 and functions(group.add_extra()) == "d"


def test_the_reader_of_a_stream_gets_a_process_beyond_the_bound() -> None:
    group = Programs(1, **{"executor.max_extra_processes": 0})
    group.call("a", stream=True)
    group.call("b")
    group.later(STREAM_S - 1)
    assert not group.wanted
    group.later(2)
    assert group.wanted == 1 and functions(group.add_extra()) == "b"


def test_a_process_that_ends_after_its_calls_gets_a_substitute() -> None:
    group = Programs(1)
    group.call("a")
    group.ending.add(0)
    group.report(0)
    assert group.call("a", depth=1) == group.wait(1) == []
    assert group.wanted == 1 and group.tids(group.add_extra()) == [1]


def test_a_nested_call_fails_if_its_extra_executor_does_not_start() -> None:
    group = Programs(1, **{"executor.load_timeout_s": 10})
    group.call("a")
    group.call("b", id="outside")
    group.call("b", id="nested", depth=1)
    group.later(15)
    assert "no extra process has started" in group.owner.find("nested").state.error
    assert not group.owner.find("outside").has_ended
