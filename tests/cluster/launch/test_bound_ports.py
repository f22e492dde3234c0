"""The ports that a group binds, and the check that they are free."""

from __future__ import annotations

import os
import socket

import pytest
import zmq

from ray_sched.cluster.launch.bound_ports import check_free, group_ports, port_holder
from ray_sched.config import Config
from ray_sched.errors import PortTakenError
from ray_sched.wire.ports import CONNECT
from ray_sched.wire.sockets import bind
from tests.addresses import module_address

HOST = module_address(__name__)


def test_a_group_binds_ports_for_the_scheduler_the_store_and_each_executor() -> None:
    one = set(group_ports(Config(host=HOST).replace(**{"executor.count": 1})))
    assert {4999, 5000, 5006, 5007, 5008, 5010, 5011, 6450, 6200} <= one
    two = set(group_ports(Config(host=HOST).replace(**{"executor.count": 2})))
    assert two - one == {4001, 4011, 4021, 4031, 4041, 4051, 5501}
    with_anna = group_ports(Config(host=HOST).replace(**{"kvs.host": "127.0.5.73"}))
    assert 6450 not in with_anna and 6200 not in with_anna


def test_a_taken_port_is_refused_with_its_purpose() -> None:
    with (
        socket.create_server((HOST, 6200)),
        pytest.raises(PortTakenError, match=rf"port 6200 \(KVS storage\) on {HOST} is in use"),
    ):
        check_free(Config(host=HOST))


def test_high_ports_are_free_where_another_program_has_the_classic_ones() -> None:
    with socket.create_server((HOST, 5000)):
        with pytest.raises(PortTakenError, match="--layout"):
            check_free(Config(host=HOST))
        check_free(Config(host=HOST, layout="high"))


@pytest.mark.parametrize(("layout", "other"), [("classic", "high"), ("high", "classic")])
def test_an_address_has_one_group_whatever_its_ports(layout: str, other: str) -> None:
    with zmq.Context() as context:
        bound = bind(context, zmq.ROUTER, Config(host=HOST, layout=other).address, CONNECT, "nobody")
        with pytest.raises(PortTakenError, match="programs would connect to process"):
            check_free(Config(host=HOST, layout=layout))
        bound.close()


def test_the_holder_of_a_port_is_found_although_it_closes_a_descriptor_meanwhile() -> None:
    with socket.socket() as earlier, socket.create_server((HOST, 5003)):
        earlier.close()  # the listing of the descriptors gets this number, and has closed it when it is read
        assert port_holder(HOST, 5003).startswith(f"process {os.getpid()} ")


def test_closing_connections_do_not_take_a_port() -> None:
    with socket.create_server((HOST, 5003)) as server, socket.create_connection((HOST, 5003)):
        server.accept()[0].close()
    check_free(Config(host=HOST))


def test_an_address_on_another_node_of_a_ray_cluster_is_not_checked() -> None:
    check_free(Config(host="192.0.2.77", ray_address="127.0.0.1:6379"))
