from __future__ import annotations

import socket
from contextlib import closing

import pytest

from ray_sched.config import Config
from ray_sched.errors import StoreDownError, TimedOutError
from ray_sched.kvs.circuit_breaker import CircuitBreaker
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.wire import ports
from tests.addresses import new_addresses


def client_of(host, **settings):
    config = Config(host=host).replace(**settings)
    return KvsClient.of_group(config, CircuitBreaker.of_group(config))


def test_requests_fail_without_their_timeout_until_the_primary_is_back():
    primary, member = new_addresses(2)
    with client_of(member, join=primary, **{"kvs.timeout_s": 600.0}) as kvs, closing(Store()) as store:
        for _ in range(3):
            with pytest.raises(StoreDownError, match=f"primary, {primary}, is not running"):
                kvs.put_bytes("key", b"refused")
        server = KvsServer(primary, store)
        server.start()
        try:
            assert kvs.get_bytes("key") is None
        finally:
            server.stop()


def test_requests_wait_while_a_running_primary_restarts_its_store():
    primary, member = new_addresses(2)
    scheduler = socket.create_server((primary, ports.CONNECT))
    kvs = client_of(member, join=primary, **{"kvs.timeout_s": 0.2})
    with scheduler, kvs, pytest.raises(TimedOutError, match="in 3 tries"):
        kvs.get_bytes("key")


def test_an_anna_gets_a_full_timeout_before_it_counts_as_down():
    anna, host = new_addresses(2)
    with client_of(host, **{"kvs.host": anna, "kvs.timeout_s": 0.1}) as kvs:
        errors = [type(kvs.get_future("key").exception()) for _ in range(8)]
    assert (errors[0], errors[-1]) == (TimedOutError, StoreDownError)
