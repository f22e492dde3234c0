"""How many executors a group should have, and which of them leave."""

from __future__ import annotations

import math
from collections import Counter

import pytest

from ray_sched.core.executors.availability import LONG_US
from ray_sched.core.scheduling.scaling import MAX_STARTING, SETTLE_S, Placed, Scaling, needed_by_calls
from tests.dags import dag
from tests.world.group import Group
from tests.world.messages import header

IDLE_S = 60.0


# --- what calls need ---


def scheduler(**run_us: int) -> Group:
    found = Group(0, dag("fork", "a->b->d", "a->c->d", gpu="c"))
    for name, microseconds in run_us.items():
        found.table.set_run_time(name, microseconds)
    found.table.to_add.update(cpu="", gpu="")
    return found


def needed(given: Group, now: float = 1000.0) -> tuple[int, int]:
    found = needed_by_calls(given.dispatcher.waiting, given.table, given.plans, now)
    return found.get("cpu", 0), found.get("gpu", 0)


@pytest.mark.parametrize(
    ("calls", "run_us", "executors"),
    [(3, 20_000_000, 3), (1000, 1000, 1), (1001, 1000, 2), (10, 250_000, 3), (1, 0, 1), (0, 1000, 0)],
)
def test_calls_need_as_many_executors_as_they_can_use(calls: int, run_us: int, executors: int) -> None:
    group = scheduler(f=run_us)
    group.submit(header(), *map(str, range(calls)))
    assert needed(group) == (executors, 0)


def test_a_function_that_never_ran_counts_as_a_long_one() -> None:
    group = scheduler()
    for _ in range(3):
        group.call("new")
    assert needed(group) == (3, 0)


def test_functions_of_a_dag_that_can_run_side_by_side_need_an_executor_each() -> None:
    group = scheduler()
    group.call("chain")
    assert needed(group) == (1, 0)
    group.join(0)
    group.finish(0)
    group.finish(*group.call("fork"))
    assert needed(group) == (1, 1)


def test_cancelled_calls_need_none() -> None:
    group = scheduler()
    group.call("f", id="one")
    assert needed(group) == (1, 0)
    assert group.cancel("one")
    assert needed(group) == (0, 0)


def test_running_calls_keep_their_executors() -> None:
    group = scheduler(short=1000)
    for tid in range(4):
        group.join(tid)
    assert needed(group) == (0, 0)
    group.call("short")
    assert needed(group) == (1, 0)
    for _ in range(3):
        group.call("long")
    group.call("long")
    assert needed(group, 1010.0) == (5, 0), "the short call runs for 10 s by now"


# --- which executors start and leave ---


class Fleet:
    """Ray places up to `capacity` executors, two on each node."""

    def __init__(self, capacity: float = math.inf, idle_timeout_s: float = IDLE_S) -> None:
        self.scaling = Scaling("cpu", idle_timeout_s)
        self.with_capacity = capacity
        self.now = 100.0
        self.executors: dict[str, Placed] = {}
        self.started = 0

    def step(self, needed: int, seconds: float = 1.0, **limits: int) -> int:
        """Carry out what is decided, again and again, and return the number of executors."""
        until = self.now + seconds
        while self.now < until:
            change = self.scaling.change(needed, self.executors, self.now, **limits)
            for name in (*change.withdraw, *change.leave):
                del self.executors[name]
            for _ in range(change.start):
                self.executors[f"{self.started:04}"] = Placed()
                self.started += 1
            placed = Counter(each.node for each in self.executors.values() if each.node)
            for name, executor in self.executors.items():
                if not executor.node and placed.total() < self.with_capacity:
                    node = next(node for node in map(str, range(1, 100_000)) if placed[node] < 2)
                    placed[node] += 1
                    self.executors[name] = executor._replace(node=node, idle_s=0.1)
            self.now += 1.0
        return len(self.executors)


def test_executors_start_at_once_and_leave_after_the_idle_time() -> None:
    fleet = Fleet()
    assert fleet.step(3) == 3 and fleet.started == 3
    assert fleet.step(0, IDLE_S - 1) == 3
    assert fleet.step(0, 2) == 0
    assert fleet.step(1) == 1, "they come back for the next call"


def test_as_many_stay_as_were_needed_within_the_idle_time() -> None:
    fleet = Fleet()
    fleet.step(8)
    for _ in range(10):  # single calls come now and then
        fleet.step(1)
        fleet.step(0, IDLE_S / 4)
    assert len(fleet.executors) == 1


def test_the_executors_of_the_node_leave_first_that_was_idle_for_the_longest_time() -> None:
    fleet = Fleet()
    fleet.step(6)
    idle_s = {"1": 0.0, "2": 70.0, "3": 65.0}
    fleet.executors = {n: e._replace(idle_s=idle_s[e.node]) for n, e in fleet.executors.items()}
    busy = next(iter(fleet.executors))
    fleet.executors[busy] = fleet.executors[busy]._replace(idle_s=80.0)  # the other one on the node is busy
    for left in (3, 2, 1):
        fleet.step(left, IDLE_S)
        assert len(fleet.executors) == left
    assert {executor.node for executor in fleet.executors.values()} == {"1"}
    assert fleet.step(0, 2 * IDLE_S) == 1, "the busy one stays"


def test_an_executor_that_restarts_is_not_withdrawn() -> None:
    scaling, executors = Scaling("cpu", IDLE_S), {"new": Placed(), "old": Placed(is_restarting=True)}
    scaling.change(2, executors, 0.0)
    assert scaling.change(0, executors, 2 * SETTLE_S).withdraw == ("new",)


def test_what_finds_no_capacity_is_withdrawn_when_it_is_not_needed_any_more() -> None:
    fleet = Fleet(capacity=2)
    assert fleet.step(5, 30) == 5 and fleet.started == 5
    soon = fleet.scaling.change(3, fleet.executors, fleet.now - 1.0 + SETTLE_S / 2)
    assert not soon.withdraw, "the next calls may come soon"
    assert fleet.step(3, SETTLE_S) == 3
    assert fleet.step(0, SETTLE_S + 1) == 2, "those that run stay for the idle time"


def test_limits() -> None:
    fleet = Fleet()
    assert fleet.step(0, least=2) == 2
    assert fleet.step(9, least=2, most=4) == 4
    assert fleet.step(0, 2 * IDLE_S, least=2) == 2
    assert Fleet(idle_timeout_s=0.0).step(3) == 3
    forever = Fleet(idle_timeout_s=0.0)
    forever.step(3)
    assert forever.step(0, 10_000) == 3
    assert Fleet(capacity=0).step(10 * MAX_STARTING) == MAX_STARTING


def test_a_short_call_counts_as_a_long_one_while_it_runs_on() -> None:
    group = scheduler(f=100)
    group.join(0)
    group.call("f")
    for _ in range(2):
        group.report(0)
    group.table.set_run_time("g", LONG_US)
    group.call("g")
    group.call("g")
    assert needed(group, 1005.0)[0] >= 2


def test_each_kind_is_needed_for_its_own_calls() -> None:
    group = scheduler()
    for kind in ("gpu", "", "gpu"):
        group.call("new", kind=kind)
    assert needed(group) == (1, 2)


def test_idle_executors_free_capacity_for_another_kind() -> None:
    scaling, executors = (
        Scaling("cpu", 300.0),
        {"idle": Placed(node="a", idle_s=5.0), "busy": Placed(node="a")},
    )
    scaling.change(2, executors, 0.0)
    assert scaling.change(1, executors, 5.0).leave == ()
    assert scaling.change(1, executors, 5.0, frees_capacity=True).leave == ("idle",)
