"""How the Ingress forms batches."""

from __future__ import annotations

import itertools

import pytest

from ray_sched.core.catalog.function_settings import FunctionSettings, private_name
from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.scheduling import batch as batching
from ray_sched.errors import BadMessageError
from tests.dags import dag
from tests.world.group import Group
from tests.world.messages import CHAIN, functions, given, header, ids


def group_with(executors: int = 1, **settings: FunctionSettings) -> Group:
    group = Group(executors)
    group.owner.known.learn(settings or {"f": FunctionSettings(4)}, {})
    return group


def batches(runs: list[RunRequest]) -> list[list[str]]:
    assert all(run.batch for run in runs)
    return [ids([*batch]) for _, batch in itertools.groupby(runs, lambda run: id(run.batch))]


def finish_all(group: Group, tid: int = 0, after_s: float = 0.0) -> list[RunRequest]:
    group.now += after_s
    for run in group.nodes[tid].open:
        group.nodes[tid].outcomes.succeed(run, b"")
    return group.report(tid)


def test_a_single_call_goes_at_once_and_the_next_batch_has_what_has_come_meanwhile() -> None:
    group = group_with()
    assert batches(group.call(id="alone")) == [["alone"]]
    for number in range(6):
        assert group.call(id=str(number), caller=f"c{number}", reply_to=f"tcp://10.0.0.9:{number + 1}") == []
    runs = finish_all(group)
    assert batches(runs) == [["0", "1", "2", "3"]]
    assert [run.header.caller for run in runs] == ["c0", "c1", "c2", "c3"]
    assert batches(finish_all(group)) == [["4", "5"]]


def test_an_executor_with_a_short_batch_has_capacity_only_for_a_full_one() -> None:
    group = group_with()
    group.table.set_run_time("f", 10)
    group.call()
    assert group.submit(header(), "a", "b", "c") == []
    assert batches(group.submit(header(), "d", "e")) == [["a", "b", "c", "d"]]


def test_a_batch_waits_for_its_time_or_until_it_is_full_and_delays_nobody() -> None:
    group = group_with(f=FunctionSettings(3, 0.5))
    assert group.call(id="a") == group.later(0.25) == group.call(id="b") == []
    assert group.dispatcher.due_at() == group.now + 0.25
    assert functions(group.call("other")) == ["other"]
    assert finish_all(group) == []
    assert batches(group.later(0.25)) == [["a", "b"]]
    finish_all(group)
    assert batches(group.submit(header(), "c", "d", "e")) == [["c", "d", "e"]]


def test_clients_take_turns_in_a_batch_and_a_cancelled_call_is_left_out() -> None:
    group = group_with()
    group.call()
    group.submit(header(), *"abcdef")
    group.submit(header(reply_to="tcp://10.0.0.8:1"), "x", "y")
    assert group.cancel("b")
    assert batches(finish_all(group)) == [["a", "x", "c", "y"]]


def test_batches_take_turns_with_other_calls_unless_these_have_a_lower_priority() -> None:
    for priority, expected in (0, "gfgf"), (1, "ffgg"), (-1, "ggff"):
        group = group_with(f=FunctionSettings(1))
        group.call()
        group.submit(header("g"), "g1", "g2")
        group.submit(header(priority=priority), "f1", "f2")
        assert "".join(finish_all(group, after_s=1.5)[0].function for _ in range(4)) == expected


@pytest.mark.parametrize("other", [{"time_limit_ms": 5}, {"depth": 1}, {"consistency": 1}])
def test_calls_that_run_in_another_way_are_in_another_batch(other: dict[str, int]) -> None:
    group = group_with()
    group.call()
    for id in "abcd":
        group.call(id=id, **other if id in "bd" else {})
    assert sorted(batches(finish_all(group) + finish_all(group))) == [["a", "c"], ["b", "d"]]


def test_each_call_of_a_failed_batch_is_repeated_alone_if_it_has_retries() -> None:
    group = group_with()
    group.call()
    group.submit(header(retries=1), "a", "b")
    group.call(id="once")
    for run in finish_all(group):
        group.end(run)
    assert "it broke" in group.error("once")
    assert sorted(batches(group.later(1) + finish_all(group))) == [["a"], ["b"]]


def test_a_batch_is_smaller_if_its_arguments_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batching, "MAX_BATCH_BYTES", 250)
    group = group_with()
    assert batches(group.submit(header(), *"abc", given=bytes(100))) == [["a", "b"]]


def test_private_functions_have_their_settings_in_their_names_also_after_a_restart() -> None:
    group = Group(1)
    one, other = (private_name("f~1", FunctionSettings(4, program=program)) for program in "12")
    group.call()
    for id in "abcd":
        group.call(one if id in "ac" else other, id)
    assert group.restart() == []
    assert batches(finish_all(group) + finish_all(group)) == [["a", "c"], ["b", "d"]]


def test_a_batching_function_of_a_dag_gets_the_steps_that_wait() -> None:
    batching = dag("batches", "a->b")
    batching.functions[0].batching = True
    group = Group(1, batching, **{"executor.batch_size": 3})
    for number in range(5):
        group.call("batches", str(number), number)
    runs = [run for run in group.finish(0) + group.finish(0) if run.function == "a"]
    assert (batches(runs), [*map(given, runs)]) == ([["1", "2", "3"]], [[1], [2], [3]])


def test_a_chain_with_a_batch_function_runs_in_steps() -> None:
    group = group_with(b=FunctionSettings(4))
    [first] = group.call(CHAIN, "call")
    assert first.header.is_step
    assert batches(group.finish(first)) == [["call"]]


def test_calls_of_one_lock_are_never_in_one_batch_and_stay_on_their_executor() -> None:
    group = group_with(2)
    [first] = group.submit(header(lock="customer"), "a", "b")
    assert group.tids(group.call(id="other")) == [1 - group.tid(first)]
    finish_all(group, 1 - group.tid(first))
    runs = group.finish(first)
    assert (batches(runs), group.tids(runs)) == ([["b"]], [group.tid(first)])


def test_cloudburst_executors_get_no_call_of_a_batch_function() -> None:
    group = group_with(0, b=FunctionSettings(4))
    group.cloudburst(0, "a", "b", "c")
    for name in "b", CHAIN:
        with pytest.raises(
            BadMessageError, match="Cloudburst executor, which supports neither batch_size nor setup"
        ):
            group.call(name)
    assert not group.effects.to_cloudburst
