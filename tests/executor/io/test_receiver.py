from __future__ import annotations

import os
import signal
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from unittest.mock import Mock

import pytest
import zmq

from ray_sched.config import Config
from ray_sched.core.calls.destination import Destination
from ray_sched.core.runs.events import (
    DepartArrived,
    Event,
    PinArrived,
    UnpinArrived,
)
from ray_sched.core.runs.requests import CloudburstRequest
from ray_sched.executor.io.receiver import BATCH, Receiver
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire.message_types import RUN
from ray_sched.wire.ports import WIDE, tcp
from tests.addresses import module_address
from tests.waiting import WAIT_S, is_readable
from tests.wire.fakes import Pusher

IP = module_address(__name__)
TID = 120


class Fixture:
    """A receiver in the wide layout, and its events."""

    def __init__(self) -> None:
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.events: list[Event] = []
        self.noted: list[Destination] = []
        self.typed: list[tuple[bytes, ...]] = []
        self.inbox: deque[bytes] = deque()
        self.faulty_key = ""
        self.on_arrival: Callable[[], object] = lambda: None
        limits = {"scheduler.max_message_bytes": 50_000, "constants.max_control_bytes": 1_000}
        config = Config().replace(layout="wide", **limits, **{"constants.max_name_bytes": 100})
        base = Mock(config=config, context=self.context, ip=IP, tid=TID, inbox=self.inbox, authenticator=None)
        base.events.add = self.emit
        self.receiver = Receiver(base, self.note)
        self.receiver.reports = Mock(on_message=lambda *parts: self.typed.append(parts))

    def emit(self, event: Event) -> None:
        self.events.append(event)
        self.on_arrival()

    def note(self, destination: Destination) -> int:
        if self.faulty_key and destination.key == self.faulty_key:
            raise RuntimeError("a bug")
        self.noted.append(destination)
        return len(self.noted)

    def until(self, count: int, *, calls: bool = True) -> list[Event]:
        self.receive_until(lambda: len(self.events) >= count, calls=calls)
        return self.events

    def receive_until(self, holds: Callable[[], bool], *, calls: bool = True) -> None:
        deadline = time.monotonic() + WAIT_S
        while not holds() and time.monotonic() < deadline:
            self.receiver.receive(0.05, calls=calls, control=True)


@pytest.fixture
def fixture() -> Iterator[Fixture]:
    fixture = Fixture()
    yield fixture
    fixture.receiver.close()
    fixture.receiver.wake()
    fixture.context.term()


@pytest.fixture
def pusher() -> Iterator[Pusher]:
    pusher = Pusher()
    yield pusher
    pusher.close()


def test_unwanted_messages_stay_in_their_sockets(fixture: Fixture, pusher: Pusher) -> None:
    call = cb.FunctionCall(name="f", response_key="key")
    pusher.push(tcp(IP, WIDE.call + TID), call.SerializeToString())
    pusher.push(tcp(IP, WIDE.unpin + TID), b"f")
    pusher.push(tcp(IP, WIDE.depart + TID), b"")
    control = fixture.until(2, calls=False)
    assert sorted(map(type, control), key=str) == sorted((UnpinArrived, DepartArrived), key=str)
    fixture.receiver.receive(0.05, calls=False, control=False)
    request = fixture.until(3)[2]
    assert isinstance(request, CloudburstRequest)
    assert (request.function, request.entry, request.answer_to) == ("f", 1, Destination.of_call(call))
    assert [destination.key for destination in fixture.noted] == ["key"]


def test_messages_beyond_one_batch_are_received_without_a_new_event(fixture: Fixture, pusher: Pusher) -> None:
    names = [f"f{number}" for number in range(2 * BATCH + 1)]
    for name in names:
        pusher.push(tcp(IP, WIDE.unpin + TID), name.encode())
    pusher.push(tcp(IP, WIDE.depart + TID), b"")
    fixture.receiver.receive(1.0, calls=False, control=False)
    assert fixture.events == []
    unpins = [event for event in fixture.until(len(names) + 1) if isinstance(event, UnpinArrived)]
    assert unpins == [UnpinArrived(name) for name in names]


def test_an_exception_loses_one_message_only(fixture: Fixture, pusher: Pusher) -> None:
    fixture.faulty_key = "1"
    for number in range(4):
        call = cb.FunctionCall(name="f", response_key=str(number))
        pusher.push(tcp(IP, WIDE.call + TID), call.SerializeToString())
    with pytest.raises(RuntimeError, match="a bug"):
        fixture.until(4)
    assert [event.entry for event in fixture.events if isinstance(event, CloudburstRequest)] == [1]
    fixture.until(3)
    assert [destination.key for destination in fixture.noted] == ["0", "2", "3"]


def test_receive_returns_although_messages_keep_arriving(fixture: Fixture, pusher: Pusher) -> None:
    address = tcp(IP, WIDE.unpin + TID)
    fixture.on_arrival = partial(pusher.push, address, b"next")
    pusher.push(address, b"first")
    while not fixture.events:
        fixture.receiver.receive(10.0, calls=True, control=True)
    assert 1 <= len(fixture.events) <= BATCH


class Pending(list[Event]):
    """One pending event. Notes whether the receiver has looked at it."""

    looked_at = False

    def __len__(self) -> int:
        self.looked_at = True
        return 1


def test_stand_in_stops_if_another_thread_receives(fixture: Fixture, pusher: Pusher) -> None:
    began, over = threading.Event(), threading.Event()
    fixture.on_arrival = began.set

    def stand_in() -> None:
        while not over.is_set():
            fixture.receiver.stand_in(60.0, calls=True, control=True)

    standing_in = threading.Thread(target=stand_in)
    standing_in.start()
    pusher.push(tcp(IP, WIDE.unpin + TID), b"f")
    assert began.wait(WAIT_S)
    left = Pending()
    fixture.receiver.receive(10.0, calls=True, control=True, pending=left)
    assert left.looked_at, "`receive` never got its turn"
    over.set()
    fixture.receiver.wake()
    standing_in.join(WAIT_S)
    assert not standing_in.is_alive()


def test_taking_messages_does_not_block_in_a_forked_process(fixture: Fixture) -> None:
    ended, alive = os.pipe()
    child = os.fork()
    if not child:
        fixture.receiver.take_messages()
        os._exit(7)
    os.close(alive)
    try:
        if not is_readable(ended):
            os.kill(child, signal.SIGKILL)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    finally:
        os.close(ended)


def test_functions_take_messages_while_another_thread_receives(fixture: Fixture, pusher: Pusher) -> None:
    over = threading.Event()

    def receive() -> None:
        while not over.is_set():
            fixture.receiver.receive(60.0, calls=True, control=True)

    def take_one(content: bytes) -> None:
        pusher.push(tcp(IP, WIDE.user_message + TID), content)
        while not fixture.inbox:
            fixture.receiver.take_messages()
        assert fixture.inbox.popleft() == content

    take_one(b"no thread receives")
    receiving = threading.Thread(target=receive)
    receiving.start()
    for number in range(20):
        take_one(b"a thread receives %d" % number)
    over.set()
    fixture.receiver.wake()
    receiving.join(WAIT_S)
    assert not receiving.is_alive()
    fixture.receiver.close()
    fixture.receiver.take_messages()
    assert not fixture.inbox


def test_messages_that_do_not_parse_are_counted(fixture: Fixture, pusher: Pusher) -> None:
    pin = internal.PinFunction(name="f")
    for message in (b"\xff", pin.SerializeToString()):
        pusher.push(tcp(IP, WIDE.pin + TID), message)
    assert fixture.until(1) == [PinArrived(pin)]
    assert fixture.receiver.bad_messages == 1


def test_messages_of_several_parts_are_dropped(fixture: Fixture) -> None:
    with fixture.context.socket(zmq.PUSH) as socket:
        socket.connect(tcp(IP, WIDE.unpin + TID))
        socket.send_multipart([b"f", b"g"])
        socket.send(b"h")
        assert fixture.until(1) == [UnpinArrived("h")]
    assert fixture.receiver.bad_messages == 1


def test_a_message_that_is_too_large_closes_only_its_connection(fixture: Fixture) -> None:
    address = tcp(IP, WIDE.unpin + TID)
    with fixture.context.socket(zmq.PUSH) as greedy, fixture.context.socket(zmq.PUSH) as other:
        greedy.linger = 0
        with greedy.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
            for sender in (greedy, other):
                sender.connect(address)
            greedy.send(b"f" * 1001)
            assert monitor.poll(30_000)
            greedy.monitor(None, 0)
        other.send(b"g")
        assert fixture.until(1) == [UnpinArrived("g")]


def test_only_the_port_for_calls_takes_typed_messages(fixture: Fixture) -> None:
    for port in (WIDE.schedule, WIDE.call):
        with fixture.context.socket(zmq.PUSH) as sender:
            sender.connect(tcp(IP, port + TID))
            sender.send_multipart([b"%d" % port, RUN])
    fixture.receive_until(lambda: bool(fixture.typed and fixture.receiver.bad_messages))
    assert (fixture.typed, fixture.receiver.bad_messages) == ([(b"%d" % WIDE.call, RUN)], 1)


def test_close_works_while_the_context_ends() -> None:
    fixture = Fixture()
    probe = fixture.context.socket(zmq.PULL)
    ending = threading.Thread(target=fixture.context.term)
    ending.start()
    with pytest.raises(zmq.ContextTerminated):
        probe.poll(30_000)
    with pytest.raises(zmq.ContextTerminated):
        fixture.receiver.receive(0.05, calls=True, control=True)
    fixture.receiver.close()
    probe.close()
    ending.join(WAIT_S)
    assert not ending.is_alive()
