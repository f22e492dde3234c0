"""Channels that detect a refused handshake."""

from __future__ import annotations

from contextlib import closing

import pytest
import zmq

from ray_sched.wire.sockets import Channels
from tests.waiting import WAIT_S


def test_a_socket_is_not_kept_if_its_peer_refuses_before_connect_returns(monkeypatch) -> None:
    connect = zmq.Socket.connect

    def connect_slowly(socket, address):
        connect(socket, address)
        if socket.type == zmq.PUSH:
            assert socket.get_monitor_socket().poll(WAIT_S * 1000)

    monkeypatch.setattr(zmq.Socket, "connect", connect_slowly)
    with zmq.Context() as context, context.socket(zmq.PULL) as peer:
        peer.curve_secretkey, peer.curve_server = zmq.curve_keypair()[1], True
        peer.bind("tcp://127.0.0.1:*")
        with closing(Channels(context, 1, detects_refusals=True)) as channels:
            assert not channels.send(peer.last_endpoint.decode(), b"answer")
            assert len(channels) == 0


@pytest.mark.parametrize("spare_sockets", [0, 1, 2])
def test_a_message_arrives_with_or_without_capacity_for_a_monitor(spare_sockets: int) -> None:
    with zmq.Context() as context:
        context.set(zmq.MAX_SOCKETS, 2 + spare_sockets)
        with (
            context.socket(zmq.PULL) as peer,
            closing(Channels(context, 1, detects_refusals=True)) as channels,
        ):
            peer.bind("tcp://127.0.0.1:*")
            assert channels.send(peer.last_endpoint.decode(), b"answer")
            assert peer.poll(WAIT_S * 1000) and peer.recv() == b"answer"
