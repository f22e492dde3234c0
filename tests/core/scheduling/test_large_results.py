from __future__ import annotations

import pytest

from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.scheduling.deferral import PATIENCE
from tests.world.messages import ids
from tests.world.pipelines import SIZE, Pipelines, ip


def busy_with_a_result() -> tuple[Pipelines, RunRequest]:
    """Return a group whose only machine has the result of "a", and the run that keeps it busy."""
    group = Pipelines()
    group.make("a")
    [busy] = group.needs("busy", name="long")
    return group, busy


def test_a_call_runs_on_the_machine_with_most_bytes_of_its_inputs() -> None:
    group = Pipelines(3)
    runs = [run for id in "abc" for run in group.needs(id)]
    for run, size in zip(runs, (SIZE, 3 * SIZE, 2 * SIZE), strict=True):
        group.finish_large(run, size)
    tids = dict(zip("abc", group.tids(runs), strict=True))
    for number, (inputs, nearest) in enumerate([("a", "a"), ("c", "c"), ("abc", "b")]):
        [run] = group.needs(str(number), *inputs)
        assert group.tid(run) == tids[nearest]
        group.finish(run)


def test_calls_that_consume_go_before_older_calls_that_produce() -> None:
    group, busy = busy_with_a_result()
    group.needs("produce")
    group.needs("consume", "a")
    assert ids(group.finish(busy)) == ["consume"]


def test_a_higher_priority_and_a_nested_call_go_first() -> None:
    for fields in {"priority": 1}, {"depth": 1}:
        group, busy = busy_with_a_result()
        group.needs("consume", "a")
        group.needs("urgent", **fields)  # type: ignore[arg-type]
        assert ids(group.finish(busy)) == ["urgent"]


def test_clients_take_turns() -> None:
    group, busy = busy_with_a_result()
    for id in "12":
        group.needs(f"other {id}", client_id="other")
        group.needs(f"consume {id}", "a")
    runs = [busy]
    for _ in range(4):
        group.now += 1
        runs += group.finish(runs[-1])
    assert ids(runs[1:]) == ["other 1", "consume 1", "other 2", "consume 2"]


def test_an_idle_machine_takes_a_call_that_has_waited_as_long_as_its_inputs_travel() -> None:
    group, _ = busy_with_a_result()
    group.join(1, ip=ip(1))
    assert group.needs("b", "a") == [] == group.later(0.9)
    [b] = group.later(0.2)
    assert group.tid(b) == 1
    group.finish(b)
    assert group.tids(group.needs("c", "a")) == [1], "it has a copy now"


@pytest.mark.parametrize("waiting", [3, 30])
def test_the_wait_does_not_start_again_when_another_call_leaves_the_queue(waiting: int) -> None:
    group, busy = busy_with_a_result()
    for number in range(waiting):
        group.needs(str(number), "a", name="step")
    group.table.set_run_time("step", 100_000)
    group.later(2)
    assert ids(group.finish(busy)) == ["0"]
    assert len(group.join(1, ip=ip(1))) == 1


def test_a_machine_with_other_work_takes_it_much_later() -> None:
    group, _ = busy_with_a_result()
    group.needs("b", "a")
    for id in "123":
        group.needs(id, name="long")
    [first] = group.join(1, ip=ip(1))
    group.later(PATIENCE - 1)
    [second] = group.finish(first)
    group.later(2)
    assert ids([first, second, *group.finish(second)]) == ["1", "2", "b"]


def test_a_call_does_not_wait_for_a_machine_without_executors_of_its_kind() -> None:
    group = Pipelines()
    group.make("a")
    group.join(1, ip=ip(1), kind="gpu")
    assert group.tids(group.needs("b", "a", kind="gpu")) == [1]


def test_a_call_leaves_the_queue_of_a_machine_that_is_gone() -> None:
    group, _ = busy_with_a_result()
    group.kept(0, "a")
    group.needs("b", "a")
    group.lose(0)
    assert ids(group.join(1, ip=ip(1))) == ["b"]
    group.flush()
    assert group.dispatcher.waiting.count == 0
