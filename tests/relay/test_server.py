"""Clients behind the relay, whose only connection breaks."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import closing

import pytest
import zmq

from ray_sched.client.transport.connection import Connection
from ray_sched.config import Config
from ray_sched.errors import TimedOutError
from ray_sched.relay import server as module
from ray_sched.relay.server import Relay
from ray_sched.wire import ports
from tests.addresses import module_address
from tests.one_port import Forwarder
from tests.waiting import WAIT_S, eventually

CONFIG = Config(host=module_address(__name__))
NUMBER = 1000


class Scheduler:
    """Replies to each request with its own parts."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]]) -> None:
        self.requests: list[bytes] = []
        self._socket = context.socket(zmq.ROUTER)
        self._socket.bind(ports.tcp(CONFIG.host, ports.LIST))
        self._is_closed = False
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def close(self) -> None:
        self._is_closed = True
        self._thread.join(WAIT_S)

    def _run(self) -> None:
        while not self._is_closed:
            if self._socket.poll(20):
                frames = self._socket.recv_multipart()
                self.requests.append(frames[-1])
                self._socket.send_multipart(frames)


@pytest.fixture
def context() -> Iterator[zmq.Context[zmq.Socket[bytes]]]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    yield context
    context.destroy(0)


@pytest.fixture
def scheduler(context: zmq.Context[zmq.Socket[bytes]]) -> Iterator[Scheduler]:
    scheduler = Scheduler(context)
    yield scheduler
    scheduler.close()


@pytest.fixture
def relay() -> Iterator[Relay]:
    relay = Relay(CONFIG)
    relay.start()
    yield relay
    relay.stop(WAIT_S)


@pytest.fixture
def forwarder() -> Iterator[Forwarder]:
    forwarder = Forwarder(socket.create_server((CONFIG.host, 0)), (CONFIG.host, ports.RELAY))
    yield forwarder
    forwarder.close()


@pytest.fixture
def client(relay: Relay, forwarder: Forwarder) -> Iterator[Connection]:
    client = Connection(CONFIG.host, "", None, forwarder.port)
    yield client
    client.close()


@pytest.fixture
def executor(context: zmq.Context[zmq.Socket[bytes]]) -> Iterator[zmq.Socket[bytes]]:
    with context.socket(zmq.PUSH) as executor:
        yield executor


def results_of(client: Connection) -> list[tuple[str, bytes]]:
    results: list[tuple[str, bytes]] = []
    client.subscribe(lambda id, value: results.append((id, value)))
    return results


def test_nothing_is_lost_or_repeated_when_the_connection_breaks(
    scheduler: Scheduler, executor: zmq.Socket[bytes], client: Connection, forwarder: Forwarder
) -> None:
    bodies = [b"%d" % number for number in range(NUMBER)]
    assert client.request(ports.LIST, [b"first"], "request", WAIT_S) == [b"first"]
    results, replies = results_of(client), []
    executor.connect(client.reply_to)
    for number, body in enumerate(bodies):
        client.send_request(ports.LIST, [body], "request", WAIT_S, replies.append)
        executor.send_multipart([body, body * 100])
        if number % 250 == 100:
            forwarder.cut()
    eventually(lambda: len(results) >= NUMBER and len(replies) >= NUMBER, "all of them")
    assert results == [(body.decode(), body * 100) for body in bodies]
    assert sorted(replies) == sorted([body] for body in bodies)
    assert sorted(scheduler.requests[1:]) == sorted(bodies)
    assert forwarder.accepted > 1


def test_a_restarted_relay_receives_results_at_the_same_address(
    scheduler: Scheduler, executor: zmq.Socket[bytes], client: Connection, relay: Relay
) -> None:
    client.request(ports.LIST, [b"first"], "request", WAIT_S)
    results, address = results_of(client), client.reply_to
    relay.stop(WAIT_S)
    executor.connect(address)  # an earlier connection could lose the message before it sees its end
    executor.send_multipart([b"call", b"result"])
    again = Relay(CONFIG)
    again.start()
    try:
        eventually(lambda: results, "the result")
        assert (results, client.reply_to) == ([("call", b"result")], address)
        assert client.request(ports.LIST, [b"next"], "request", WAIT_S) == [b"next"]
    finally:
        again.stop(WAIT_S)


def test_a_session_ends_with_its_client(client: Connection, relay: Relay) -> None:
    eventually(lambda: len(relay) == 1, "the session")
    client.close()
    eventually(lambda: len(relay) == 0, "its end")


def test_a_goodbye_counts_although_a_message_to_its_client_has_failed(
    relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    send_to = relay._send_to

    def send_too_late(peer: bytes, *parts: bytes) -> bool:
        eventually(lambda: not send_to(peer, *parts), "the relay sees the end of the connection")
        return send_to(peer, *parts)

    monkeypatch.setattr(relay, "_send_to", send_too_late)
    with closing(Connection(CONFIG.host, "", None, ports.RELAY)):
        eventually(lambda: len(relay) == 1, "the session")
    eventually(lambda: len(relay) == 0, "its end")


def test_clients_reach_only_what_they_may_reach_directly(
    context: zmq.Context[zmq.Socket[bytes]], scheduler: Scheduler, client: Connection
) -> None:
    client.request(ports.LIST, [b"first"], "request", WAIT_S)
    with context.socket(zmq.PULL) as refused:
        refused.bind(ports.tcp(CONFIG.host, ports.STATUS))
        elsewhere = refused.bind_to_random_port(f"tcp://{CONFIG.host}")
        assert client.send_to_store(ports.tcp(CONFIG.host, elsewhere), b"message")
        with pytest.raises(TimedOutError):
            client.request(ports.STATUS, [b"message"], "status", 0.3)
        # The relay handles messages in order.
        assert client.request(ports.LIST, [b"last"], "request", WAIT_S) == [b"last"]
        assert not refused.poll(0)


@pytest.mark.slow
def test_a_client_that_stays_away_is_forgotten(
    scheduler: Scheduler,
    client: Connection,
    relay: Relay,
    forwarder: Forwarder,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client.request(ports.LIST, [b"first"], "request", WAIT_S)
    monkeypatch.setattr(module, "SWEEP_S", 0.02)
    monkeypatch.setattr(module, "GONE_S", 0.0)
    forwarder.cut()
    client.request(ports.LIST, [b"next"], "request", WAIT_S)
    assert len(relay) == 1, "it came back"
    monkeypatch.setattr(module, "KEPT_S", 0.0)
    forwarder.close()
    eventually(lambda: len(relay) == 0, "the end of its session")
