"""Messages between processes of one machine, without ZeroMQ."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest
import zmq

from ray_sched.wire.datagrams import LARGEST_BYTES, MAX_CONNECTED, DatagramSender, DatagramSocket

ADDRESS = "tcp://127.0.4.41:5000"


@pytest.fixture
def sender() -> Iterator[DatagramSender]:
    sender = DatagramSender()
    yield sender
    sender.close()


def test_messages_arrive_with_their_parts(sender: DatagramSender) -> None:
    receiver = DatagramSocket(ADDRESS)
    for parts in ([b"one"], [b"", b"two", b"\0" * 5000]):
        assert sender.send(ADDRESS, parts)
        assert receiver.receive() == parts
    assert not receiver.has_message()
    with pytest.raises(zmq.Again):
        receiver.receive()
    receiver.close()


def test_what_a_datagram_cannot_take_is_left_to_zeromq(sender: DatagramSender) -> None:
    assert not sender.send(ADDRESS, [b"nobody listens"])
    other = ADDRESS.replace("5000", "5001")
    receiver = DatagramSocket(other)
    assert not sender.send(other, [bytes(LARGEST_BYTES)])
    receiver.close()


def test_a_new_receiver_gets_the_next_message(sender: DatagramSender) -> None:
    for number in range(3):
        receiver = DatagramSocket(ADDRESS)
        assert sender.send(ADDRESS, [b"%d" % number])
        assert receiver.receive() == [b"%d" % number]
        receiver.close()


def test_there_may_be_more_receivers_than_open_connections(sender: DatagramSender) -> None:
    addresses = [f"tcp://127.0.4.41:{6000 + number}" for number in range(MAX_CONNECTED + 10)]
    receivers = [DatagramSocket(address) for address in addresses]
    for _ in range(2):
        assert all(sender.send(address, [b"message"]) for address in addresses)
    for receiver in receivers:
        assert receiver.receive() == receiver.receive() == [b"message"]
        receiver.close()


def test_other_datagrams_become_messages_of_one_part() -> None:
    receiver = DatagramSocket(ADDRESS)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other:
        for datagram in (b"?", b"", b"i\1\0\0\0"):  # the last one is a number
            other.sendto(datagram, receiver.path)
            assert receiver.receive() == [datagram]
    receiver.close()
