"""What the Ingress does with requests and its journal, without sockets."""

from __future__ import annotations

import uuid
from pathlib import Path
from typing import Any

import pytest

from ray_sched.core.calls.programs import GONE_S, ID_LENGTH
from ray_sched.core.calls.sessions import SUCCESSOR_S
from ray_sched.core.runs.load import LATE_S
from ray_sched.errors import BadMessageError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.ports import FIRST_PLACED
from tests.ingress.handlers import WorldWithFiles
from tests.world.messages import ADDRESS, header
from tests.world.node import Node

IDS = [f"a-{number}" for number in range(50)]


@pytest.fixture
def ingress(tmp_path: Path) -> WorldWithFiles:
    return WorldWithFiles(tmp_path).begin()


def loop(*ids: str, reply_to: str = ADDRESS, **fields: Any) -> pb.Submit:
    """Return one request with many calls."""
    shared = header(caller=reply_to, reply_to=reply_to, **fields).raw
    return pb.Submit(batches=[pb.Batch(header=shared, ids=ids, arguments=[b""] * len(ids))])


def test_calls_of_a_loop_fill_their_executor_and_are_counted_one_by_one(ingress: WorldWithFiles) -> None:
    ingress.request(loop(*IDS))
    assert len(ingress.runs) in (10, 11), "a millisecond of work; the next call may be sent ahead"
    assert ingress.finish_all() == IDS
    assert ingress.counts["calls"] == ingress.handler.owner.sender.sent == 50


def test_each_call_of_a_loop_can_be_cancelled_and_survives_the_ingress(
    ingress: WorldWithFiles, tmp_path: Path
) -> None:
    ingress.request(loop(*IDS))
    assert ingress.request(pb.Cancellation(ids=["a-33"])).success
    following = WorldWithFiles(tmp_path, ingress.node).begin().finish_all()
    assert following == [id for id in IDS[len(ingress.runs) :] if id != "a-33"]


@pytest.mark.parametrize(
    ("is_group_start", "ray_address", "number", "gone_after_s"),
    [
        pytest.param(True, "", FIRST_PLACED, SUCCESSOR_S, id="placed by an earlier Ray cluster"),
        pytest.param(True, "auto", FIRST_PLACED, 15, id="placed by this Ray cluster"),
        pytest.param(False, "", FIRST_PLACED, 15, id="placed, and only the Ingress restarts"),
        pytest.param(False, "", 1, 15, id="on the host, and only the Ingress restarts"),
        pytest.param(True, "", 1, 120 + 15, id="starts with the group"),
        pytest.param(True, "auto", 1, 120 + 15, id="starts with the group in a cluster"),
        pytest.param(True, "", 2, 15, id="the group has fewer executors now"),
    ],
)
def test_a_restored_call_waits_for_its_executor_as_long_as_that_may_come_back(
    tmp_path: Path, is_group_start: bool, ray_address: str, number: int, gone_after_s: float
) -> None:
    settings = {"host": "10.0.0.1", "ray_address": ray_address, "executor.count": 2}
    earlier = WorldWithFiles(tmp_path, **settings)
    earlier.node = earlier.nodes[number] = Node(("10.0.0.1", number))
    earlier.begin().request(loop("a-1"))
    following = WorldWithFiles(tmp_path, Node(("10.0.0.2", 0)), **settings)
    following.handler.executors.is_group_start = is_group_start
    began = following.begin().now
    call = following.handler.owner.table.calls["a-1"]
    while not call.has_ended and following.now < began + 200:
        following.now += 10 if 30 <= following.now - began < 40 else 1  # the Ingress stalls once
        following.handler.tick(following.now)
    assert gone_after_s <= following.now - began <= gone_after_s + 1


@pytest.mark.parametrize("end", ["death", "goodbye", "early goodbye"])
def test_a_program_may_end_before_its_first_report_arrives(
    ingress: WorldWithFiles, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    handler, program = ingress.handler, uuid.uuid4().hex[:ID_LENGTH]
    monkeypatch.setattr(ingress, "check_programs", lambda _: handler.programs.refused(program, ingress.now))
    shared = header(caller=program, caller_reports=True).raw
    if end == "early goodbye":
        handler.on_goodbye(program, ingress.now)
    ingress.request(pb.Submit(batches=[pb.Batch(header=shared, ids=[f"{program}-1"], arguments=[b""])]))
    if end == "goodbye":
        handler.on_goodbye(program, ingress.now)
    for _ in range(int(GONE_S) + 2):
        ingress.now += 1
        ingress.report()
        handler.tick(ingress.now)
    assert [run.is_cancelled for run in ingress.node.open] == [end == "death"]


@pytest.mark.parametrize("says_goodbye", [False, True])
def test_a_report_during_a_slow_exit_does_not_undo_the_goodbye(
    ingress: WorldWithFiles, says_goodbye: bool
) -> None:
    handler, program = ingress.handler, uuid.uuid4().hex[:ID_LENGTH]
    shared = header(caller=program, caller_reports=True).raw
    ingress.request(pb.Submit(batches=[pb.Batch(header=shared, ids=[f"{program}-1"], arguments=[b""])]))
    if says_goodbye:
        handler.on_goodbye(program, ingress.now)
    handler.on_program(program, ADDRESS, "slow.py", 7, ingress.now)
    handler.programs.closed(7, ingress.now)
    for _ in range(int(GONE_S) + 10):
        ingress.now += 1
        ingress.report()
        handler.tick(ingress.now)
    assert [run.is_cancelled for run in ingress.node.open] == [not says_goodbye]
    assert not handler.programs.is_running(program)


def test_a_loop_takes_turns_with_other_programs(ingress: WorldWithFiles) -> None:
    ingress.request(loop(*IDS))
    ingress.request(loop("b-1", "b-2", reply_to="tcp://10.0.0.9:2"))
    sent = ingress.finish_all()
    assert sent.index("b-2") == sent.index("b-1") + 1 < 25, "after one batch of the first program"
    assert sorted(sent) == sorted([*IDS, "b-1", "b-2"])


def test_a_call_that_comes_back_from_behind_a_slow_one_keeps_its_turn(ingress: WorldWithFiles) -> None:
    ingress.request(loop(*IDS[:2]))
    ingress.request(loop("b-1", reply_to="tcp://10.0.0.9:2"))
    ingress.request(loop(*IDS[2:]))
    _, *behind = ingress.node.open
    assert "b-1" in [run.id for run in behind]
    before = len(ingress.runs)
    ingress.now += LATE_S
    ingress.node.outcomes.give_back(behind)
    ingress.send_statuses(ingress.node, is_late=True)
    assert ingress.finish_all()[before:] == ["b-1", *IDS[1:]]


def test_only_the_calls_of_a_loop_are_refused_that_find_no_capacity_in_the_queue(tmp_path: Path) -> None:
    ingress = WorldWithFiles(tmp_path, **{"scheduler.max_waiting_calls": 20}).begin()
    refused = [each.response_id for each in ingress.request(loop(*IDS)).refused]
    assert refused and ingress.finish_all() + refused == IDS


def test_a_run_is_in_the_journal_before_it_is_sent(ingress: WorldWithFiles, tmp_path: Path) -> None:
    def die(*_: object) -> None:
        raise SystemExit

    ingress.send_typed = die  # type: ignore[method-assign]
    with pytest.raises(SystemExit):
        ingress.request(loop("1"))
    following = WorldWithFiles(tmp_path, ingress.node).begin()
    assert following.finish_all() == ["1"]
    history = following.handler.owner.table.calls["1"].history()
    assert [each.event for each in history] == ["end", "send", "return", "send"]


def test_the_caller_of_many_cancelled_calls_gets_all_errors(ingress: WorldWithFiles) -> None:
    ids = [f"{'a' * 16}-{number}" for number in range(600)]
    for id in ids:
        ingress.request(loop(id, name="new"))
    assert ingress.request(pb.Cancellation(ids=["a" * 16])).success
    answered = [id for _, body in ingress.pushed for id in pb.Answers.FromString(body).ids]
    assert sorted(answered) == sorted(ids[1:])


def test_after_ctrl_c_the_same_calls_can_be_made_again(ingress: WorldWithFiles) -> None:
    def call(id: str, key: str) -> int:
        ingress.request(loop(id, name="new", key=key))
        return ingress.handler.waiting_calls

    def cancel(id: str) -> int:
        ingress.request(pb.Cancellation(ids=[id]))
        return ingress.handler.waiting_calls

    assert [call(f"a-{number}", f"key {number}") for number in range(4)] == [0, 1, 2, 3]
    assert [cancel(f"a-{number}") for number in range(1, 4)] == [2, 1, 0]
    again = [call(f"b-{number}", f"key {number}") for number in range(4)]
    assert again == [0, 1, 2, 3], "the first one is not made again, because it runs"


def test_an_executor_that_has_not_reported_leaves_only_after_the_time_out(ingress: WorldWithFiles) -> None:
    due_at = ingress.now + ingress.config.scheduler.executor_timeout_s
    assert not ingress.handler.executors.retire(("10.0.0.9", 0), due_at - 1)
    assert ingress.handler.executors.retire(("10.0.0.9", 0), due_at)


def test_an_executor_leaves_only_without_work_and_gets_none_from_then_on(ingress: WorldWithFiles) -> None:
    address = ingress.node.status.address
    ingress.request(loop("first"))
    assert not ingress.handler.executors.retire(address, 0.0)
    ingress.finish_all()
    assert ingress.handler.executors.retire(address, 0.0)
    ingress.report()  # sent before it heard that it shall leave
    ingress.request(loop("second"))
    assert ingress.handler.waiting_calls == 1


def test_a_call_without_a_name_is_refused(ingress: WorldWithFiles) -> None:
    with pytest.raises(BadMessageError, match="name of a call must not be empty"):
        ingress.request(cb.FunctionCall())


def test_a_wrong_batch_is_refused_and_the_others_are_accepted(ingress: WorldWithFiles) -> None:
    batches = [
        pb.Batch(header=header().raw, ids=["twice", "twice"], arguments=[b"", b""]),
        pb.Batch(header=header().raw, ids=["without arguments"]),
        pb.Batch(header=b"\xff", ids=["no header"], arguments=[b""]),
        pb.Batch(header=header(step=pb.Step()).raw, ids=["step"], arguments=[b""]),
        pb.Batch(header=header().raw, ids=["right"], arguments=[b""]),
    ]
    refused = {each.response_id for each in ingress.request(pb.Submit(batches=batches)).refused}
    assert refused == {"twice", "without arguments", "no header", "step"}
    assert ingress.finish_all() == ["right"]
