"""Within a program's graph, the longest remaining path goes first."""

import pytest

from tests.core.work import steps_of
from tests.dags import dag
from tests.world.working import WorkingGroup


def makespan(group, submit):
    began = group.now
    submit()
    group.work(1000, until=group.is_done)
    return group.now - began


def chain(group, *names, program="p"):
    inputs = []
    for name in names:
        inputs = [group.start(program, name, inputs=inputs)]
    return inputs[0]


def test_a_long_tail_starts_before_calls_that_came_earlier():
    group = WorkingGroup(["cpu"] * 2)
    for name, seconds in {"step": 2.0, "quick": 2.0, "slow": 20.0}.items():
        group.define(name, seconds)

    def submit():
        for _ in range(5):
            chain(group, "step", "quick")
        chain(group, "step", "slow")

    assert makespan(group, submit) > 25, "the run times are not known yet"
    assert makespan(group, submit) == pytest.approx(24), "only the first two calls start too early"


def test_a_chain_passes_single_calls_of_its_function():
    group = WorkingGroup(["cpu"] * 2)
    group.define("f", 1.0)

    def submit():
        for _ in range(12):
            group.start("p", "f")
        chain(group, *"f" * 10)

    makespan(group, submit)
    assert makespan(group, submit) == pytest.approx(11)


def test_the_first_run_is_ordered_by_the_steps_that_remain():
    group = WorkingGroup(["cpu"] * 2)
    steps = [f"step{number}" for number in range(8)]
    for name in "first", "last", *steps:
        group.define(name, 1.0)

    def submit():
        for _ in range(4):
            chain(group, "first", "last")
        chain(group, "first", *steps)

    assert makespan(group, submit) == pytest.approx(10), "only the first two calls start too early"


def test_the_steps_of_a_dag():
    leaves = [f"first->leaf{number}->last" for number in range(6)]
    group = WorkingGroup(["cpu"] * 2, dag("wide", *leaves, "first->head->slow->last"))
    for name in group.plans["wide"].names:
        group.define(name, 10.0 if name == "slow" else 2.0)
    makespan(group, lambda: group.start("p", "wide"))
    assert makespan(group, lambda: group.start("p", "wide")) == pytest.approx(16)


def test_a_stream_of_new_graphs_does_not_starve_the_end_of_an_old_one():
    group = WorkingGroup(["cpu"])
    group.define("f", 1.0)
    makespan(group, lambda: chain(group, "f"))
    old = chain(group, *"fff")
    for _ in range(20):
        chain(group, *"fff")
        group.work(0.9)
    assert old in group.ended_at


@pytest.mark.parametrize("program", "pq")
def test_a_graph_does_not_delay_other_functions_or_programs(program):
    group = WorkingGroup(["cpu"])
    for name in "first", "second", "other":
        group.define(name, 1.0)
    makespan(group, lambda: chain(group, "first", "second"))
    for _ in range(50):
        chain(group, "first", "second")
    group.work(10)
    ids = [group.start(program, "other") for _ in range(3)]
    group.work(12)
    assert group.ended_at.keys() >= {*ids}


@pytest.mark.heavy
@pytest.mark.slow
def test_the_work_for_a_call_does_not_grow_with_its_graph():
    def steps_for_each(length):
        group = WorkingGroup(["cpu"] * 2)
        group.define("f", 0.01)
        return (
            steps_of(lambda: makespan(group, lambda: [chain(group, *"f" * length) for _ in "abc"])) / length
        )

    assert steps_for_each(200) < 1.5 * steps_for_each(40)
