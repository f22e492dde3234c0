"""Messages to executors are sent in order at the end of a turn, and held if a socket is full."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator

import pytest
import zmq

from ray_sched.core.cloudburst.cloudburst_messages import SCHEDULE, TRIGGER
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.ingress import executor_sender
from ray_sched.ingress.executor_sender import HOLD_S, MAX_HELD, RETRY_S, UNPIN_S, ExecutorSender, SendOutcome
from ray_sched.ray_access.processes import raise_file_limit
from ray_sched.wire import sockets as sockets_module
from ray_sched.wire.ports import CLASSIC, tcp
from ray_sched.wire.sockets import HIGH_WATER_MARK, MAX_LINGERING, Channels, raise_socket_limit
from tests.addresses import module_address
from tests.waiting import WAIT_S, eventually

HOST = module_address(__name__)
WAIT_MS = int(WAIT_S * 1000)
FULL: Address = (HOST, 5)
"""No executor listens there until a test binds its ports."""


class Sender:
    """An `ExecutorSender`, what it reports, and the executors' sockets."""

    def __init__(self) -> None:
        self.context = zmq.Context()
        self.sockets: list[zmq.Socket[bytes]] = []
        self.unsendable: list[Address] = []
        self.dropped: Counter[str] = Counter()
        self.unsent: list[tuple[str, bytes]] = []
        self.full: list[Address] = []
        self.have_capacity: list[Address] = []
        self.out = ExecutorSender(self.context, CLASSIC, lambda what, why: self.dropped.update([what]))

    def flush(self, now: float) -> None:
        executors = {
            SendOutcome.FULL: self.full,
            SendOutcome.HAS_CAPACITY: self.have_capacity,
            SendOutcome.UNSENDABLE: self.unsendable,
        }
        for outcome, address, kind, message in self.out.flush(now):
            if outcome is SendOutcome.DROPPED:
                self.unsent.append((kind, message))
            else:
                executors[outcome].append(address)

    def send(self, *messages: bytes, to: Address = FULL, kind: str = "schedule", now: float = 100.0) -> None:
        for message in messages:
            self.out.put(to, kind, message)
        self.flush(now)

    def fill(self, now: float = 100.0, to: Address = FULL, more: int = 3) -> list[bytes]:
        """Send as many messages as the socket takes, and some more, which are held."""
        messages = [b"%d" % number for number in range(HIGH_WATER_MARK + more)]
        self.send(*messages, to=to, now=now)
        return messages

    def executor(self, kind: str, tid: int) -> zmq.Socket[bytes]:
        socket: zmq.Socket[bytes] = self.context.socket(zmq.PULL)
        socket.bind(tcp(HOST, getattr(CLASSIC, kind) + tid))
        socket.rcvtimeo = WAIT_MS
        self.sockets.append(socket)
        return socket

    def close(self) -> None:
        self.out.close()
        for socket in self.sockets:
            socket.close(0)
        self.context.destroy(0)


@pytest.fixture
def sender() -> Iterator[Sender]:
    sender = Sender()
    yield sender
    sender.close()


def received(socket: zmq.Socket[bytes], count: int) -> list[bytes]:
    return [socket.recv() for _ in range(count)]


def test_the_messages_of_calls_are_sent_at_once(sender: Sender) -> None:
    socket = sender.executor("schedule", 0)
    sender.out.put_calls([(Executor(HOST, 0), SCHEDULE, b"now")])
    assert socket.recv() == b"now" and not sender.out.has_work


def test_behind_other_messages_they_are_sent_in_order_at_the_end_of_a_turn(sender: Sender) -> None:
    sockets = {(kind, tid): sender.executor(kind, tid) for kind in ("schedule", "trigger") for tid in (0, 1)}
    executors = [Executor(HOST, tid) for tid in (0, 1)]
    bodies = [b"%d" % number for number in range(50)]
    for body in bodies:
        sender.out.put((HOST, 1), "schedule", body)
        sender.out.put_calls([(executors[0], TRIGGER, body), (executors[0], SCHEDULE, body)])
    assert not sockets["schedule", 0].poll(50), "nothing is sent before the flush"
    sender.flush(1.0)
    for address in (("schedule", 0), ("trigger", 0), ("schedule", 1)):
        assert received(sockets[address], 50) == bodies
        assert not sockets[address].poll(10)
    assert not sender.dropped


def test_messages_are_held_while_a_socket_is_full(sender: Sender) -> None:
    messages = sender.fill()
    assert (sender.full, sender.out.held) == ([FULL], 3)
    sender.out.put(FULL, "trigger", b"after its schedule")
    sender.out.put(FULL, "pin", b"has room")
    sender.send(b"last")
    assert (sender.full, sender.out.held, sender.have_capacity) == ([FULL], 5, [])
    pins, schedules, triggers = (sender.executor(kind, 5) for kind in ("pin", "schedule", "trigger"))
    assert pins.recv() == b"has room"
    arrived = received(schedules, HIGH_WATER_MARK)
    sender.flush(100.0 + RETRY_S / 2)
    assert (sender.have_capacity, sender.out.held) == ([], 5)
    assert not schedules.poll(50) and not triggers.poll(0)
    sender.flush(100.0 + RETRY_S)
    assert (sender.full, sender.have_capacity, sender.out.held) == ([FULL], [FULL], 0)
    assert arrived + received(schedules, 4) == [*messages, b"last"]
    assert triggers.recv() == b"after its schedule"
    assert not sender.dropped and not sender.unsent and not sender.unsendable


def test_messages_above_the_limit_are_dropped(sender: Sender) -> None:
    messages = sender.fill(more=MAX_HELD + 2)
    assert (sender.dropped, sender.out.held) == ({"send": 2}, MAX_HELD)
    assert sender.unsent == [("schedule", message) for message in messages[-2:]]


def test_messages_that_are_held_too_long_are_dropped(sender: Sender) -> None:
    messages = sender.fill()
    sender.send(b"later", now=102.0)
    sender.send(b"trigger", kind="trigger", now=102.0)
    sender.flush(100.1 + HOLD_S)
    assert sender.unsent == [("schedule", message) for message in messages[-3:]]
    assert (sender.out.held, sender.have_capacity) == (2, [])
    sender.flush(102.1 + HOLD_S)
    assert sender.unsent[3:] == [("schedule", b"later"), ("trigger", b"trigger")]
    assert (sender.out.held, sender.dropped) == (0, {"send": 5})
    assert sender.have_capacity == [], "nothing is held, but the socket is still full"
    received(sender.executor("schedule", 5), HIGH_WATER_MARK)
    sender.flush(110.0)
    assert (sender.full, sender.have_capacity) == ([FULL], [FULL])


def test_a_trigger_is_not_held_longer_because_of_new_schedules_before_it(sender: Sender) -> None:
    sender.fill()
    sender.send(b"early", kind="trigger")
    sender.send(b"has room", kind="call")
    for seconds in range(1, 10):
        sender.send(b"more", now=100.0 + seconds)
    assert ("trigger", b"early") in sender.unsent
    assert sender.executor("call", 5).recv() == b"has room"
    assert not sender.executor("trigger", 5).poll(50)


def test_full_executors_take_turns(sender: Sender, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor_sender, "MAX_RETRIED", 1)
    addresses = [(HOST, tid) for tid in (5, 6)]
    for address in addresses:
        sender.fill(to=address, more=1)
    sockets = [sender.executor("schedule", tid) for _, tid in addresses]
    for socket in sockets:
        received(socket, HIGH_WATER_MARK)
    for number in (1, 2):
        sender.flush(100.0 + number)
        assert sender.have_capacity == addresses[:number]
    assert [socket.recv() for socket in sockets] == [b"%d" % HIGH_WATER_MARK] * 2


def test_an_unpin_does_not_reach_the_successor_of_its_executor(sender: Sender) -> None:
    """It would end an executor of Cloudburst, right after its new pin."""
    sender.out.unpin(FULL, b"for the old one", 100.0)
    for seconds, is_due in ((0.0, True), (UNPIN_S, False)):
        sender.flush(100.0 + seconds)
        assert sender.out.has_work == is_due
    unpins = sender.executor("unpin", 5)
    sender.out.unpin(FULL, b"for the new one", 110.0)
    while sender.out.has_work:
        sender.flush(110.0)
    assert unpins.recv() == b"for the new one"


def test_pins_are_dropped_if_the_socket_is_full(sender: Sender) -> None:
    sender.send(*[b""] * (HIGH_WATER_MARK + 1), kind="pin")
    assert (sender.dropped, sender.unsendable, sender.out.held) == ({"send": 1}, [FULL], 0)


@pytest.mark.parametrize("linger_ms", [0, 1])
def test_messages_for_an_executor_that_left_are_dropped(sender: Sender, linger_ms: int) -> None:
    messages = sender.fill()
    sender.out.put(FULL, "trigger", b"of this turn")
    sender.out.give_up(FULL, linger_ms)
    assert sender.out.held == 0
    sender.flush(101.0)
    held = [("schedule", message) for message in messages[-3:]]
    assert sender.unsent == (held if linger_ms else [*held, ("trigger", b"of this turn")])
    assert sender.have_capacity == []


def test_an_invalid_address_affects_only_its_own_messages(sender: Sender) -> None:
    socket = sender.executor("pin", 1)
    sender.out.put(("not an address", 0), "pin", b"lost")
    sender.send(b"kept", to=(HOST, 1), kind="pin")
    assert socket.recv() == b"kept"
    assert sender.dropped == {"send": 1}
    assert sender.unsendable == [("not an address", 0)]


def test_each_kind_of_message_has_its_port(sender: Sender) -> None:
    kinds = ("pin", "unpin", "call", "schedule", "trigger", "depart")
    sockets = {kind: sender.executor(kind, 0) for kind in kinds}
    for kind in kinds:
        sender.send(kind.encode(), to=(HOST, 0), kind=kind)
    assert [socket.recv().decode() for socket in sockets.values()] == [*kinds]
    sender.out.push(tcp(HOST, CLASSIC.pin), b"to an address")
    assert sockets["pin"].recv() == b"to an address"


# --- sockets ---


def test_a_connection_that_is_replaced_still_sends_its_messages(sender: Sender) -> None:
    sink = sender.context.socket(zmq.PULL)
    sink.rcvtimeo = WAIT_MS
    sender.sockets.append(sink)
    addresses = [tcp(HOST, 7000 + number) for number in range(40)]
    for address in addresses:
        sink.bind(address)
    few = Channels(sender.context, 16, evicted_linger_ms=10_000)
    for address in addresses:
        assert few.send(address, address.encode())
    assert {sink.recv().decode() for _ in addresses} == set(addresses)
    few.close()


def test_more_than_a_thousand_clients_get_their_messages() -> None:
    raise_file_limit()
    addresses = [tcp(HOST, 10_000 + number) for number in range(1100)]
    with zmq.Context() as clients, clients.socket(zmq.PULL) as sink, zmq.Context() as context:
        sink.rcvtimeo = WAIT_MS
        for address in addresses:
            sink.bind(address)
        out = Channels(context, raise_socket_limit(context))
        for _ in range(2):
            assert all([out.send(address, address.encode()) for address in addresses])
            assert {sink.recv().decode() for _ in addresses} == {*addresses}
        assert len(out) == len(addresses), "no connection was closed"
        out.close()


def test_without_capacity_for_another_connection_one_is_closed_and_not_one_each_time(
    sender: Sender, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sockets_module, "FREE_S", 1000.0)
    sender.context.set(zmq.MAX_SOCKETS, 16)
    many = Channels(sender.context, 1000)
    addresses = (tcp(HOST, 7000 + number) for number in range(100))
    capacity = len([*itertools.takewhile(lambda address: many.send(address, b"message"), addresses)])
    for address in addresses:
        many.send(address, b"message")
    assert len(many) in (capacity - 1, capacity)
    many.close()


@pytest.mark.slow
def test_replaced_connections_do_not_use_up_the_sockets(sender: Sender) -> None:
    sender.context.set(zmq.MAX_SOCKETS, 8 + MAX_LINGERING + 8)
    few = Channels(sender.context, 8, evicted_linger_ms=60_000)
    sink = sender.context.socket(zmq.PULL)
    sender.sockets.append(sink)
    addresses = [tcp(HOST, 7000 + number) for number in range(200)]
    for address in addresses:  # closing a socket takes a moment
        eventually(lambda address=address: few.send(address, b"message"), f"{address} gets a message")  # type: ignore[misc]
    few.close()
    for address in addresses:  # so that no socket lingers at the end
        sink.bind(address)
    sink.rcvtimeo = 2_000
    with pytest.raises(zmq.Again):
        while True:
            sink.recv()
