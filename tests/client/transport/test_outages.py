"""A scheduler that is known to be down fails the next `enqueue` at once."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest
import zmq

import ray_sched
from ray_sched.client import connecting
from ray_sched.client.functions import RemoteFunction
from ray_sched.client.transport import port_probe
from ray_sched.client.transport.port_probe import unless_down
from ray_sched.core.catalog.registry import FUNCTIONS
from ray_sched.errors import NotRunningError, TimedOutError
from ray_sched.kvs.client import KvsClient
from ray_sched.wire.message_types import DURABLE
from ray_sched.wire.ports import CLASSIC, CONNECT, HIGH, Layout
from ray_sched.wire.sockets import bind
from ray_sched.wire.versions import Versions
from tests.addresses import module_address
from tests.client.conftest import IP, KVS_IP, LOCAL_IP, MIXED, FakeScheduler
from tests.waiting import WAIT_S

HOST = module_address(__name__)


@pytest.fixture(autouse=True)
def no_outages() -> Iterator[None]:
    yield
    port_probe._down.clear()


@pytest.mark.parametrize("layout", [CLASSIC, HIGH], ids=lambda layout: layout.name)
def test_nothing_is_tried_until_the_scheduler_is_back(layout: Layout) -> None:
    host = layout.address(HOST)
    with pytest.raises(TimedOutError), unless_down(host):
        raise TimedOutError("no reply")
    with pytest.raises(NotRunningError, match="still down"), unless_down(host):
        pytest.fail("it was tried")
    with zmq.Context() as context, bind(context, zmq.ROUTER, host, CONNECT, "nobody"), unless_down(host):
        pass
    with unless_down(host):  # it may only be restarting, so this one waits again
        pass


@pytest.mark.slow
def test_only_the_first_enqueue_waits_for_a_scheduler_that_has_stopped(kvs: KvsClient) -> None:
    kvs.put_bytes(FUNCTIONS + "mail", b"code")
    with closing(FakeScheduler(IP)) as scheduler:
        about = f"{Versions.here()} {MIXED} {DURABLE}"
        scheduler.reply(CONNECT, KVS_IP.encode(), about.encode())
        client = ray_sched.connect(IP, local_ip=LOCAL_IP, timeout_s=WAIT_S)
    with closing(client):
        client.timeout_or_default = lambda timeout_s: 0.05
        mail = RemoteFunction(client, "mail")
        with pytest.raises(TimedOutError):
            mail.enqueue(1)
        with pytest.raises(NotRunningError, match="still down"):
            mail.enqueue(2)


def test_a_declared_function_tries_to_connect_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = []

    def connect(host: str | None) -> None:
        attempts.append(1)
        ray_sched.connect(timeout_s=0.05)

    monkeypatch.setenv("RAY_SCHED_HOST", HOST)
    monkeypatch.setattr(connecting, "connect", connect)
    mail = ray_sched.function(lambda: None)
    for _ in range(3):
        with pytest.raises(NotRunningError, match="ray-sched up"):
            mail.enqueue()
    assert len(attempts) == 1
