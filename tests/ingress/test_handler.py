"""What the Ingress does with calls, without sockets."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from ray_sched.core.calls.call_states import CallState
from ray_sched.core.catalog.updates import Update
from ray_sched.ingress.handler import MAX_SENT_AT_ONCE
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2
from tests.faults.simulated import CONFIG, Core, Sender, World

CLIENT = "tcp://127.0.0.1:1"


@pytest.fixture
def core(tmp_path: Path) -> Core:
    """An Ingress with one executor."""
    core = Core(World(1, tmp_path), tmp_path)
    core.learn(Update(1, 0, True), 1000.0)
    core.learn_executors(([], {}), 1000.0)
    status = internal_pb2.ThreadStatus(ip="10.0.0.1", running=True, has_load=True)
    core.executors.on_status(status.SerializeToString(), 1000.0)
    return core


def test_the_latest_calls_are_reported_with_their_states(core: Core) -> None:
    for number in (1, 2):
        body = cb.FunctionCall(name="f", response_key=f"k{number}").SerializeToString()
        core.on_queued_call(body, 1000.0 + number)
    assert [(call.id, call.state) for call in core.recent_calls(0.0, 10, 1003.0)] == [
        ("k1", CallState.SENT),
        ("k2", CallState.QUEUED),
    ]
    assert core.why("k2", 1003.0).current[0].startswith("call k2 of f is queued")


class SlowCaller(Sender):
    """Takes only some messages at once."""

    def __init__(self, world: World, room: int) -> None:
        super().__init__(world)
        self.room = room
        self.got: list[bytes] = []

    def push(self, address: str, *parts: bytes) -> bool:
        if len(self.got) < self.room:
            self.got.append(parts[0])
            return True
        return False


def test_the_caller_of_many_cancelled_calls_gets_all_errors(tmp_path: Path) -> None:
    core = Core(world := World(1, tmp_path), tmp_path)
    core.out = caller = SlowCaller(world, 250)
    core.learn(Update(1, 0, True), 1000.0)
    core.learn_executors(([], {}), 1000.0)
    status = internal_pb2.ThreadStatus(ip="10.0.0.1", running=True, has_load=True, open=1)
    core.executors.on_status(status.SerializeToString(), 1000.0)
    program, peer = "a" * 16, (None, [b"client", b""], False)
    ids = [f"{program}-{number}" for number in range(600)]
    for id in ids:
        call = cb.FunctionCall(name="f", id=id, reply_to="tcp://10.0.0.9:1")
        core.on_call(call.SerializeToString(), peer, 1000.0)  # type: ignore[arg-type]
    waiting = core.waiting_calls
    assert waiting > 500
    core.on_call(cb.FunctionCall(id=program, cancel=cb.WAITING).SerializeToString(), peer, 1000.0)  # type: ignore[arg-type]
    assert (core.waiting_calls, len(caller.got)) == (0, MAX_SENT_AT_ONCE)
    for now in (1001.0, 1002.0):
        core.fail_cancelled(now)
    assert len(caller.got) == caller.room
    caller.room = 1000
    while core.cancelled:
        core.fail_cancelled(1003.0)
    assert [id.decode() for id in caller.got] == ids[-waiting:]


def test_after_ctrl_c_the_same_calls_can_be_made_again(core: Core) -> None:
    peer: Any = None, [b"client", b""], False

    def call(id: str, **fields: Any) -> None:
        core.on_call(
            cb.FunctionCall(name="f", id=id, reply_to=CLIENT, **fields).SerializeToString(), peer, 1001.0
        )

    for number in range(4):
        call(f"a-{number}", once=f"key {number}")
    assert core.waiting_calls == 3
    for number in range(1, 4):
        call(f"a-{number}", cancel=cb.WAITING)
    assert core.waiting_calls == 0
    for number in range(4):
        call(f"b-{number}", once=f"key {number}")
    assert core.waiting_calls == 3, "the first one is not made again, because it runs"


def test_an_executor_leaves_only_without_work_and_gets_none_from_then_on(core: Core) -> None:
    executor = ("10.0.0.1", 0)

    def call(key: str) -> None:
        core.on_queued_call(cb.FunctionCall(name="f", response_key=key).SerializeToString(), 1001.0)

    def report(received: int) -> None:
        counts = [core._dispatcher.ingress << 32 | received]
        status = internal_pb2.ThreadStatus(ip=executor[0], running=True, has_load=True, received=counts)
        core.executors.on_status(status.SerializeToString(), 1002.0)

    call("first")
    assert not core.executors.retire(executor), "the call may still be on its way"
    report(received=1)
    assert core.executors.retire(executor)
    report(received=1)  # sent before it heard that it shall leave
    call("second")
    assert core.waiting_calls == 1


class Recorder(Sender):
    """Keeps the calls that executors get."""

    def __init__(self) -> None:
        self.calls: list[cb.FunctionCall] = []

    def put(self, address: Any, kind: str, *messages: bytes) -> None:
        self.calls += map(cb.FunctionCall.FromString, messages)

    def put_calls(self, sends: Any) -> None:
        self.put(None, "", *(message for _, _, message in sends))

    def push(self, address: str, *parts: bytes) -> bool:
        return True

    def flush(self, now: float) -> list[Any]:
        return []


class Loop:
    """An Ingress with one executor, on which `f` takes 100 us, and programs that call in a loop."""

    def __init__(self, folder: Path, **settings: Any) -> None:
        self.core = core = Core(World(1, folder), folder, CONFIG.replace(**settings))
        core.out = self.sent = Recorder()
        core.learn(Update(1, 0, True), 1000.0)
        core.learn_executors(([], {}), 1000.0)
        self.now, self.replies = 1000.0, []
        self.finish()

    def call(self, *ids: str, reply_to: str = CLIENT) -> None:
        calls = [cb.FunctionCall(name="f", id=id, reply_to=reply_to, takes_batch=True) for id in ids]
        self.send(cb.FunctionCall(calls=[call.SerializeToString() for call in calls]))

    def send(self, message: cb.FunctionCall) -> None:
        self.now += 0.001
        self.core.on_call(message.SerializeToString(), (self.replies.append, [b"", b""], False), self.now)
        self.core.save_calls()
        self.core.replies.flush()

    def finish(self) -> None:
        """Let the executor report that it has done all calls."""
        self.now += 0.001
        status = internal_pb2.ThreadStatus(ip="10.0.0.1", running=True, has_load=True)
        status.received.append(self.core._dispatcher.ingress << 32 | len(self.sent.calls))
        status.run_times.add(function="f", microseconds=100)
        self.core.executors.on_status(status.SerializeToString(), self.now)
        self.core.send_waiting(self.now)

    def all_sent(self) -> list[str]:
        while self.core.waiting_calls:
            self.finish()
        return [call.id for call in self.sent.calls]


IDS = [f"a-{number}" for number in range(50)]


def test_calls_of_a_loop_fill_their_executor_and_are_counted_one_by_one(tmp_path: Path) -> None:
    loop = Loop(tmp_path)
    loop.call(*IDS)
    assert (len(loop.sent.calls), loop.core.waiting_calls) == (10, 40), "a millisecond of work"
    assert loop.all_sent() == IDS
    assert [call.number & 0xFFFFFFFF for call in loop.sent.calls] == [*range(1, 51)]
    assert [call.id for call in loop.core.recent_calls(0.0, 100, loop.now)].count("a-7") == 1
    assert loop.core.counts["calls"] == loop.core.sent == 50


def test_each_call_of_a_loop_can_be_cancelled_and_survives_the_ingress(tmp_path: Path) -> None:
    loop = Loop(tmp_path)
    loop.call(*IDS)
    loop.finish()
    loop.send(cb.FunctionCall(id="a-33", cancel=cb.WAITING))
    assert Loop(tmp_path).all_sent() == [id for id in IDS[20:] if id != "a-33"]


def test_a_loop_takes_turns_with_other_programs(tmp_path: Path) -> None:
    loop = Loop(tmp_path)
    loop.call(*IDS)
    loop.call("b-1", "b-2", reply_to="tcp://127.0.0.1:2")
    loop.send(cb.FunctionCall(id="a-40", cancel=cb.WAITING))
    sent = loop.all_sent()
    assert sent[10:14] == ["a-10", "b-1", "a-11", "b-2"]
    assert sorted(sent) == sorted({*IDS, "b-1", "b-2"} - {"a-40"})


def test_only_the_calls_of_a_loop_are_refused_that_find_no_room_in_the_queue(tmp_path: Path) -> None:
    loop = Loop(tmp_path, **{"scheduler.max_waiting_calls": 20})
    loop.call(*IDS)
    [reply] = map(cb.GenericResponse.FromString, loop.replies)
    refused = [each.response_id for each in reply.refused]
    assert refused and loop.all_sent() + refused == IDS


def test_a_call_that_is_cancelled_in_the_turn_in_which_it_came_stays_cancelled(tmp_path: Path) -> None:
    loop = Loop(tmp_path)
    loop.call(*IDS[:11])
    late = cb.FunctionCall(name="f", id="late", reply_to=CLIENT)
    loop.core.on_call(late.SerializeToString(), (None, [b"", b""], False), loop.now)
    loop.send(cb.FunctionCall(id="late", cancel=cb.WAITING))
    assert Loop(tmp_path).all_sent() == ["a-10"]
