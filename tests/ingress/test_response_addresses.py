"""Where callers of the Cloudburst system want their results."""

from __future__ import annotations

from pathlib import Path

import pytest
import zmq

from ray_sched.errors import BadMessageError
from ray_sched.wire.sockets import Channels, check_response_address
from tests.waiting import WAIT_S

INTERFACES = Path("/proc/net/if_inet6")
HAS_IPV6 = INTERFACES.exists() and f"{1:032x}" in INTERFACES.read_text()


@pytest.mark.parametrize(
    "ip", ["127.0.12.21", pytest.param("[::1]", marks=pytest.mark.skipif(not HAS_IPV6, reason="no IPv6"))]
)
def test_results_reach_addresses_of_both_kinds(ip: str) -> None:
    with zmq.Context() as context, context.socket(zmq.PULL) as receiver:
        receiver.ipv6 = ip == "[::1]"
        address = f"tcp://{ip}:{receiver.bind_to_random_port(f'tcp://{ip}')}"
        check_response_address(address)
        sockets = Channels(context, 1, host_names=False)
        assert sockets.send(address, b"result")
        assert receiver.poll(WAIT_S * 1000) and receiver.recv() == b"result"
        sockets.close()


@pytest.mark.parametrize(
    "address",
    ["", "127.0.0.1:6460", "tcp://host:6460", "tcp://::1:6460", "tcp://[:::]:1", "tcp://127.0.0.1:0"],
)
def test_addresses_that_nothing_can_reach_are_refused(address: str) -> None:
    with pytest.raises(BadMessageError, match="use an address like"):
        check_response_address(address)
