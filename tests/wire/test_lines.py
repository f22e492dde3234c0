"""Messages between machines, without ZeroMQ."""

import os
import select
import socket
from contextlib import ExitStack, closing

import pytest
import zmq
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_sched.wire import lines
from ray_sched.wire.datagrams import LARGEST_BYTES
from ray_sched.wire.lines import GREETING, HEAD, MAX_PARTS, Lines
from ray_sched.wire.sockets import PushSockets
from tests.waiting import WAIT_S, eventually

IP = "127.0.4.43"


def address_of(client):
    return f"tcp://{IP}:1+{client.port}"


def take(receiver):
    """Receive as the loops do: one message each time that the descriptor is readable."""
    while True:
        assert select.select([receiver], [], [], WAIT_S)[0], "no message comes"
        try:
            return receiver.receive()
        except zmq.Again:
            pass


def connect(group, client, name=b"name"):
    group.open(address_of(client), [name])
    eventually(
        lambda: not group.has_message() and not client.has_message() and client.reaches(name.decode()),
        "the line is open",
    )


@pytest.fixture
def client():
    with closing(Lines(IP)) as client:
        yield client


@pytest.fixture
def group(client):
    with closing(Lines()) as group:
        connect(group, client)
        yield group


@settings(max_examples=25, deadline=None, derandomize=True)
@given(st.lists(st.lists(st.integers(0, 4000).map(os.urandom), min_size=2, max_size=MAX_PARTS), max_size=8))
def test_messages_arrive_in_order_in_both_directions(messages):
    with closing(Lines(IP)) as client, closing(Lines()) as group:
        connect(group, client)
        for sender, name, receiver in ((group, address_of(client), client), (client, "name", group)):
            assert all(sender.send(name, parts) for parts in messages)
            assert [take(receiver) for _ in messages] == messages
            assert not receiver.has_message()


def test_a_full_line_refuses_whole_messages_and_loses_none(group, client):
    address, sent = address_of(client), []
    assert not group.send(address, [b"too large", bytes(LARGEST_BYTES)])
    while group.send(address, parts := [b"%d" % len(sent), bytes(LARGEST_BYTES - 10)]):
        sent.append(parts)
    assert sent and group.reaches(address)
    group.close()
    assert [take(client) for _ in sent] == sent


def test_a_busy_line_does_not_keep_another_one_waiting(group, client):
    with closing(Lines()) as other:
        connect(other, client, b"other")
        assert group.send(address_of(client), [b"", b"busy"])
        take(client)
        assert other.send(address_of(client), [b"", b"other"])
        for _ in range(10 * lines.TURNS):
            assert group.send(address_of(client), [b"", b"busy"])
            if take(client) == [b"", b"other"]:
                return
    pytest.fail("the other line is not read")


def test_nothing_is_sent_on_a_line_whose_other_side_has_ended(group, client):
    group.close()
    select.select([client], [], [], WAIT_S)
    assert not client.send("name", [b"", b"lost"])
    assert not client.reaches("name")


def test_nothing_is_sent_to_a_port_that_is_not_for_lines():
    with socket.create_server((IP, 0)) as stranger, closing(Lines()) as group:
        address = f"tcp://{IP}:1+{stranger.getsockname()[1]}"
        group.open(address, [b"secret"])
        with stranger.accept()[0] as connection:
            assert not group.send(address, [b"", b"early"])
            connection.sendall(b"SSH-2.0-server\r\n")
            eventually(
                lambda: not group.send(address, [b"", b"late"]) and not group.reaches(address), "closed"
            )
            assert connection.recv(100) == b""


@pytest.mark.parametrize("address", ["", "tcp://localhost:1+2", f"tcp://{IP}:1", f"tcp://{IP}:1+99999"])
def test_a_wrong_address_gets_no_line(address):
    with closing(Lines()) as group:
        group.open(address)
        assert not group.reaches(address)


@pytest.mark.parametrize("head", [(0, 0, 0, 0, 0, 0), (6, 1, 1, 1, 1, 1), (2, LARGEST_BYTES, 1, 0, 0, 0)])
def test_other_bytes_close_only_their_own_line(group, client, head):
    with socket.create_connection((IP, client.port), WAIT_S) as stranger:
        stranger.sendall(HEAD.pack(*head))
        select.select([client], [], [], WAIT_S)
        assert not client.has_message() and stranger.recv(100) == GREETING
        eventually(lambda: not client.has_message() and select.select([stranger], [], [], 0)[0], "closed")
        assert stranger.recv(100) == b""
    assert group.send(address_of(client), [b"", b"still"]) and take(client) == [b"", b"still"]


def test_a_client_with_too_many_lines_refuses_further_ones(group, client, monkeypatch):
    monkeypatch.setattr(lines, "MAX_LINES", 1)
    with closing(Lines()) as other:
        other.open(address_of(client))
        assert other.reaches(address_of(client))
        eventually(
            lambda: not (client.has_message() or other.has_message() or other.reaches(address_of(client))),
            "the line is refused",
        )


def test_results_go_over_zeromq_until_there_is_a_line_and_if_they_are_large(client):
    with ExitStack() as stack:
        context = stack.enter_context(zmq.Context())
        pull = stack.enter_context(context.socket(zmq.PULL))
        pull.rcvtimeo = int(WAIT_S * 1000)
        address = f"tcp://{IP}:{pull.bind_to_random_port(f'tcp://{IP}')}+{client.port}"
        executor = stack.enter_context(closing(PushSockets(context, 10)))
        assert executor.send(address, b"id", b"first") and pull.recv_multipart() == [b"id", b"first"]
        eventually(lambda: executor.send(address, b"id", b"next") and client.has_message(), "a line is used")
        assert take(client) == [b"id", b"next"]
        assert executor.send(address, b"large", bytes(LARGEST_BYTES))
        while pull.recv_multipart()[0] != b"large":
            pass
