"""Whatever occupies an executor is charged to one account: nested calls, threads and priorities, too."""

import pytest

from tests.world.working import WorkingGroup


def backlog(group, program, name, count, **fields):
    return [group.start(program, name, **fields) for _ in range(count)]


@pytest.mark.parametrize("priority", [0, 10])
def test_another_program_gets_the_next_executor_beside_a_nested_map(priority):
    group = WorkingGroup()
    group.define("outer", 0.01, inner="item", items=160)
    group.define("item", 0.5)
    group.define("single", 0.2)
    group.start("p", "outer")
    group.work(3)
    came_at, id = group.now, group.start("q", "single", priority=priority)
    group.work(30, until=group.is_done)
    assert group.started_at[id] - came_at <= 0.55, "one item, and one that was sent ahead in its last tenth"


@pytest.mark.parametrize("has_threads", [True, False])
def test_calls_that_overlap_are_charged_for_their_executors(has_threads):
    group = WorkingGroup()
    group.define("overlaps", 0.5, at_once=10, has_threads=has_threads)
    group.define("plain", 0.5)
    backlog(group, "p", "overlaps", 2000)
    backlog(group, "q", "plain", 300)
    group.work(20)
    assert 0.45 < group.used_s["q"] / group.used_s.total() < 0.55


@pytest.mark.parametrize("count", [8, 240])
@pytest.mark.parametrize("program", "pq")
def test_a_higher_priority_is_never_slower(program, count):
    def seconds_with(priority):
        group = WorkingGroup()
        group.define("long", 2.0)
        group.define("short", 0.05)
        backlog(group, "p", "long", 100)
        group.work(3)
        came_at, ids = group.now, backlog(group, program, "short", count, priority=priority)
        group.work(60, until=lambda: group.ended_at.keys() >= {*ids})
        return group.now - came_at

    assert seconds_with(10) <= min(seconds_with(0), 1 + count * 0.05 / 4 * 8 / 7 + 0.5)


def test_the_nested_calls_of_waiting_functions_leave_the_other_executors_free():
    group = WorkingGroup()
    group.define("outer", 0.01, inner="inner")
    group.define("inner", 10.0)
    group.define("other", 1.0)
    backlog(group, "p", "outer", 2)
    group.work(1)
    backlog(group, "q", "other", 100)
    group.work(5)
    assert group.used_s["q"] == pytest.approx(2 * 5)


def test_a_function_that_does_not_wait_hardly_delays_its_nested_call():
    group = WorkingGroup()
    group.define("busy", 10.0)
    group.define("inner", 1.0)
    group.start("p", "busy")
    group.work(1)
    [tid] = [tid for tid, worker in group.workers.items() if worker.tasks]
    came_at, id = group.now, group.start("p", "inner", depth=1, outer={"ip": "10.0.0.1", "tid": tid})
    group.work(1)
    assert group.started_at[id] - came_at < 0.03


def test_nested_calls_of_a_low_priority_end_while_higher_ones_wait_for_their_executors():
    group = WorkingGroup(["cpu"])
    group.define("outer", 0.01, inner="middle", items=2)
    group.define("middle", 0.01, inner="inner", items=2)
    group.define("inner", 0.1)
    id = group.start("p", "outer", priority=-1)
    group.work(0.001)
    for priority in range(50):
        group.start("q", "inner", priority=priority)
    group.work(0.5)
    assert [*group.ended_at][-1] == id


def test_a_program_cannot_get_more_time_with_many_lower_priorities_than_the_highest_has():
    group = WorkingGroup()
    group.define("f", 0.5)
    backlog(group, "p", "f", 1000, priority=1)
    for priority in range(200):
        group.start("q", "f", priority=-priority)
    group.work(100)
    assert group.used_s["q"] / group.used_s.total() == pytest.approx(1 / 8, abs=0.01)


def test_one_of_many_programs_with_the_highest_priority_gets_as_much_as_a_lower_one():
    group, programs = WorkingGroup(), "abcdefghijkl"
    group.define("f", 1.0)
    for program in programs:
        backlog(group, program, "f", 60, priority=1)
    backlog(group, "q", "f", 100)
    group.work(100)
    assert 0 < group.used_s["q"] <= min(group.used_s[program] for program in programs) + 1
