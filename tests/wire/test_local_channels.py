"""Local channels keep messages whole and in order, never wait, and admit only this user."""

from __future__ import annotations

import contextlib
import os
import socket
import time
import uuid

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from ray_sched.wire import local_channels
from ray_sched.wire.local_channels import LENGTH, LocalChannel, LocalListener, connect
from ray_sched.wire.sockets import HIGH_WATER_MARK
from tests.waiting import WAIT_S, is_readable

LIMIT = 1 << 24


@contextlib.contextmanager
def pair(max_bytes=LIMIT):
    ends = [LocalChannel(each, max_bytes) for each in socket.socketpair()]
    try:
        yield ends
    finally:
        for end in ends:
            end.close()
            end.wait_until_sent(time.monotonic() + WAIT_S)


def read(channel, count):
    """Return this many messages, or those before the channel's end."""
    while len(channel.received) < count:
        assert is_readable(channel)
        if not channel.read():
            break
    return [*channel.received]


@seed(1)
@settings(max_examples=30)
@given(
    st.lists(st.lists(st.sampled_from([0, 1, 7, 2040, 65_520, 65_536, 3_000_000]), max_size=3), max_size=8)
)
def test_messages_of_any_size_arrive_whole_and_in_order(sizes):
    messages = [[os.urandom(size) for size in parts] for parts in sizes]
    with pair() as (sender, receiver):
        assert all([sender.send(message) for message in messages])  # nobody reads yet
        assert read(receiver, len(messages)) == messages


def test_a_message_may_arrive_byte_by_byte():
    with pair() as (sender, receiver):
        sender.send([b"first", b""])
        sender.send([b"second"])
        stream = receiver._socket.recv(1000)
        for byte in stream:
            sender._socket.send(bytes([byte]))
            assert receiver.read()
        assert [*receiver.received] == [[b"first", b""], [b"second"]]


def test_a_peer_that_does_not_read_is_refused_further_messages_and_loses_no_earlier_one():
    with pair() as (sender, receiver):
        count = 0
        while sender.send([b"%d" % count]):
            count += 1
        assert count >= HIGH_WATER_MARK
        assert read(receiver, count) == [[b"%d" % number] for number in range(count)]


def test_the_last_messages_are_read_before_the_end():
    with pair() as (sender, receiver):
        receiver.send([b"never read"])
        sender.send([b"last"])
        sender.close()
        assert not receiver.send([b"too late"])
        assert read(receiver, 2) == [[b"last"]]


@pytest.mark.parametrize("stream", [LENGTH.pack(101), LENGTH.pack(2) + b"\xff\xff"])
def test_bytes_that_are_no_message_break_the_channel(stream):
    with pair(max_bytes=100) as (sender, receiver):
        sender._socket.send(stream)
        assert not receiver.read()


def test_a_peer_names_its_address_first_and_another_user_is_not_admitted(monkeypatch):
    address = f"tcp://{uuid.uuid4()}"
    assert connect(address, "own", LIMIT) is None
    with contextlib.closing(LocalListener(address, LIMIT)) as listener:
        with contextlib.closing(connect(address, "own", LIMIT)):
            [accepted] = listener.accept()
            with contextlib.closing(accepted):
                assert read(accepted, 1) == [[b"own"]]
        name, other = local_channels._name_of(address), os.geteuid() + 1
        monkeypatch.setattr(local_channels, "_name_of", lambda _: name)
        monkeypatch.setattr(os, "geteuid", lambda: other)
        assert connect(address, "own", LIMIT) is None
        assert [*listener.accept()] == []
