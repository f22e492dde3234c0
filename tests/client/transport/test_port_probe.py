"""Clients find the ports of a scheduler."""

from __future__ import annotations

import socket

import pytest
import zmq

from ray_sched.client.transport.port_probe import find_ports, listening
from ray_sched.wire.ports import CLASSIC, CONNECT, HIGH, RELAY, Layout, endpoint
from ray_sched.wire.sockets import bind
from tests.addresses import module_address

HOST = module_address(__name__)


@pytest.mark.parametrize("layout", [CLASSIC, HIGH], ids=lambda layout: layout.name)
def test_a_scheduler_is_found_on_its_ports(layout: Layout) -> None:
    with zmq.Context() as context:
        bound = bind(context, zmq.ROUTER, layout.address(HOST), CONNECT, "nobody")
        assert find_ports(HOST) == layout.address(HOST)
        bound.close()


def test_another_program_on_port_5000_is_not_taken_for_a_scheduler() -> None:
    with zmq.Context() as context, socket.create_server((HOST, CONNECT)):
        bound = bind(context, zmq.ROUTER, HIGH.address(HOST), CONNECT, "nobody")
        assert find_ports(HOST) == f"{HOST}:31000"
        bound.close()


def test_where_nobody_listens_the_classic_ports_are_tried() -> None:
    assert find_ports(HOST) == HOST


@pytest.mark.parametrize("layout", [CLASSIC, HIGH], ids=lambda layout: layout.name)
def test_the_relay_is_taken_only_if_the_scheduler_cannot_be_reached(layout: Layout) -> None:
    address = layout.address(HOST)
    with zmq.Context() as context, bind(context, zmq.ROUTER, address, RELAY, "nobody"):
        assert find_ports(HOST) == "{}:{}".format(*endpoint(address, RELAY))
        assert not listening(HOST)
        with bind(context, zmq.ROUTER, address, CONNECT, "nobody"):
            assert find_ports(HOST) == address


def test_the_relay_is_taken_if_port_5000_stays_silent() -> None:
    with (
        zmq.Context() as context,
        socket.create_server((HOST, CONNECT)),
        bind(context, zmq.ROUTER, HOST, RELAY, "nobody"),
    ):
        assert find_ports(HOST) == f"{HOST}:5009"
