"""The items of a map are one record until something happens to one of them."""

from __future__ import annotations

from typing import Any

import pytest

from ray_sched.core.catalog.function_settings import FunctionSettings
from ray_sched.core.limits.limits import LimitSettings
from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.values.blob_names import blob_name
from ray_sched.errors import BadMessageError, QueueFullError
from ray_sched.ingress import call_reports
from ray_sched.serialization.values import loads
from ray_sched.wire import blocks
from ray_sched.wire import calls_pb2 as pb
from tests.world.group import Group
from tests.world.messages import RUNNING, arguments, error_of, given, header, ids, value


def block(count: int) -> bytes:
    return blocks.joined([arguments(number).SerializeToString() for number in range(count)])


def send(group: Group, count: int, run_us: int | None = 10, **fields: Any) -> list[RunRequest]:
    if run_us is not None:
        group.table.set_run_time("f", run_us)
    return group.submit(header(**{"chunk_size": 0, **fields}), "m", given=block(count))


def succeed(group: Group, runs: list[RunRequest]) -> list[RunRequest]:
    """End runs of one executor with their arguments, in one report."""
    for run in runs:
        group.nodes[group.tid(run)].outcomes.succeed(run, value(given(run)[0]))
    return group.report(group.tid(runs[0]))


def answers(group: Group) -> dict[int, bytes]:
    found = {}
    for id, [answer] in group.answers.items():
        for position, each in enumerate(blocks.items_in(answer), blocks.place_of(id)[1]):
            assert position not in found
            found[position] = each
    return found


def run_all(group: Group) -> None:
    while node := next((node for node in group.nodes.values() if node.open), None):
        succeed(group, node.open)


def test_a_block_is_one_record_and_one_answer() -> None:
    group = Group(1)
    runs = send(group, 40)
    assert ids(runs) == [f"m+{number}" for number in range(40)]
    assert [given(run) for run in runs] == [[number] for number in range(40)]
    assert len(group.calls) == 1 and call_reports.status(group.owner, group.now)["sent_calls"] == 40
    succeed(group, runs)
    assert [*group.answers] == ["m+0"] and [*map(loads, answers(group).values())] == [*range(40)]
    assert group.owner.table.ended == 40
    group.confirm()
    assert not group.calls and not group.owner.table.blocks


@pytest.mark.parametrize(("run_us", "size"), [(None, 1), (50_000, 1), (1000, 20), (100, 200)])
def test_the_run_time_decides_how_many_items_an_executor_gets(run_us: int | None, size: int) -> None:
    group, count = Group(2), min(1000, 100 * size)
    send(group, count, run_us)
    assert [len(node.open) for node in group.nodes.values()] == [size, size]
    assert group.dispatcher.waiting.count == count - 2 * size and len(group.calls) < 15
    run_all(group)
    assert {position: loads(each) for position, each in answers(group).items()} == {
        n: n for n in range(count)
    }


def test_the_large_result_of_an_item_stays_if_it_is_listed_before_its_outcome() -> None:
    group = Group(1)
    runs = send(group, 40)
    session, after = runs[0].owner.session, runs[-1].number + 1
    names = [blob_name("ingress", session, number) for number in range(runs[0].number, after + 1)]
    group.report(0, blobs=names)
    assert [name for orders in group.nodes[0].orders for name in orders.remove] == names[-1:]


def test_the_end_of_a_map_is_spread_over_all_executors() -> None:
    group = Group(4)
    send(group, 16, 2000)
    assert all(1 <= len(node.open) <= 2 for node in group.nodes.values())


def test_a_chunk_size_holds_whatever_the_run_time() -> None:
    group = Group(2)
    send(group, 7, None, chunk_size=7)
    assert sorted(len(node.open) for node in group.nodes.values()) == [0, 7]


def test_an_item_that_fails_is_repeated_alone() -> None:
    group = Group(1)
    runs = send(group, 10, retries=1)
    for run in runs[:4] + runs[5:]:
        group.nodes[0].outcomes.succeed(run, value(0))
    group.end(runs[4])
    assert sorted(answers(group)) == [0, 1, 2, 3, 5, 6, 7, 8, 9]
    [again] = group.later(1)
    assert (again.id, again.attempt, given(again)) == ("m+4", 2, [4])


@pytest.mark.parametrize("restarts", [False, True])
def test_a_crash_fails_only_the_item_that_had_started(restarts: bool) -> None:
    group = Group(1)
    runs, outcomes = send(group, 10), group.nodes[0].outcomes
    for number in range(3):
        outcomes.succeed(runs[number], value(number), runs[number + 1])
    group.nodes[0].restart()
    again = group.restart() if restarts else group.report(0)
    assert sorted(answers(group)) == [0, 1, 2, 3] and "died" in error_of(answers(group)[3])
    assert ids(again)[0] == "m+4"
    run_all(group)
    assert [loads(each) for number, each in sorted(answers(group).items()) if number > 3] == [*range(4, 10)]


def test_items_that_go_back_stay_a_block() -> None:
    group = Group(1)
    runs = send(group, 40)
    group.nodes[0].outcomes.give_back(runs[1:])
    group.report(0, is_late=True)
    assert sorted(call.count for call in group.calls.values()) == [1, 39]
    assert ids(group.join(1)) == ids(runs[1:])


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_a_restarted_ingress_goes_on_with_all_parts(from_snapshot: bool) -> None:
    group = Group(2)
    send(group, 100, 2000)
    succeed(group, group.nodes[0].open[:3])
    before = {id: (call.count, call.state, call.arguments) for id, call in group.calls.items()}
    group.restart(from_snapshot=from_snapshot)
    assert {id: (call.count, call.state, call.arguments) for id, call in group.calls.items()} == before
    run_all(group)
    assert sorted(answers(group)) == [*range(100)]


def test_one_item_can_be_cancelled_by_its_id() -> None:
    group = Group(1)
    send(group, 100, 5000)
    assert group.cancel("m+57") and "cancelled" in group.error("m+57")
    assert not group.cancel("m+2", RUNNING)
    assert [run.id for run in group.nodes[0].open if run.is_cancelled] == ["m+2"]
    assert not group.cancel("m+100") and not group.cancel("m+057")
    run_all(group)
    assert ids(group.runs) == [f"m+{number}" for number in range(100) if number != 57]


def test_each_item_of_a_cancelled_block_gets_the_error() -> None:
    group = Group(1)
    group.call(id="first")
    send(group, 5)
    assert group.owner.cancel_record(group.calls["m+0"], pb.Cancellation.WAITING, group.now)
    group.flush()
    assert ["cancelled" in error_of(each) for each in answers(group).values()] == [True] * 5


def test_items_count_one_by_one_for_a_limit_a_lock_and_a_batch() -> None:
    group = Group(3)
    group.owner.rules.set_limit("two", LimitSettings(2, 0, 0.0))
    assert len(send(group, 10, limit="two")) == 2
    assert len(send(Group(3), 10, lock="one")) == 1
    group = Group(1)
    group.owner.known.learn({"f": FunctionSettings(batch_size=4)}, {})
    assert len(send(group, 10, 100_000)[0].batch) == 4 and len(group.calls) == 10


def test_a_cloudburst_executor_gets_one_item() -> None:
    group = Group()
    group.cloudburst(0)
    send(group, 5)
    assert len(group.effects.to_cloudburst) == 1 and group.dispatcher.waiting.count == 4


def test_a_block_that_does_not_fit_into_the_queue_is_refused_as_a_whole() -> None:
    group = Group(1, **{"scheduler.max_waiting_calls": 3})
    group.call(id="first")
    refusals = group.owner.submit(header(chunk_size=0), ["m"], [block(5)], group.now)
    assert [(id, type(error)) for id, error in refusals] == [("m", QueueFullError)]
    assert [*group.calls] == ["first"]


def test_neither_a_block_nor_its_item_is_accepted_twice() -> None:
    group = Group(1)
    send(group, 50, 5000)
    assert send(group, 50, 5000) == group.submit(header(chunk_size=0), "m+30") == []
    run_all(group)
    assert len(group.runs) == 50


@pytest.mark.parametrize("bad", [b"block:\xff", b"block:", block(1001), blocks.joined([block(2), b""])])
def test_a_damaged_block_is_refused(bad: bytes) -> None:
    group = Group(1)
    with pytest.raises(BadMessageError):
        group.submit(header(chunk_size=0), "m", given=bad)
    assert not group.calls
