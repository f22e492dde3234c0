"""Requests and their replies on the sockets of the Ingress."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator

import pytest
import zmq

from ray_sched.ingress.request_ports import REPLIES_TOGETHER, Counts, Peer, reply_to, request_handler
from ray_sched.wire.codec import ACCEPTED, Reply
from ray_sched.wire.local_channels import LocalChannel
from ray_sched.wire.sizes import Limit
from tests.waiting import WAIT_S

WAIT_MS = int(WAIT_S * 1000)
LIMIT = Limit(1000, "max_message_bytes")
Socket = zmq.Socket[bytes]


@pytest.fixture
def sockets() -> Iterator[tuple[Socket, Socket, Socket]]:
    """The port, and two clients."""
    context: zmq.Context[Socket] = zmq.Context()
    port, first, second = (context.socket(kind) for kind in (zmq.ROUTER, zmq.DEALER, zmq.DEALER))
    port.bind("inproc://requests")
    for client in (first, second):
        client.connect("inproc://requests")
        client.rcvtimeo = WAIT_MS
    yield port, first, second
    context.destroy(0)


def test_requests_that_come_while_replies_are_sent_are_handled(
    sockets: tuple[Socket, Socket, Socket],
) -> None:
    port, first, second = sockets
    requests = [b"%d" % number for number in range(40)]
    to_send = iter(requests)

    def before_replies() -> None:
        if (request := next(to_send, None)) is not None:
            second.send_multipart([b"", request])
            assert port.poll(WAIT_MS)  # this consumes the signal of the new request

    echo = request_handler(lambda body, peer, now: Reply(body), LIMIT, Counts(), before_replies)
    first.send_multipart([b"", b"first"])
    assert port.poll(WAIT_MS)
    while echo(port, 0.0):
        pass
    assert first.recv_multipart() == [b"", b"first"]
    assert [second.recv_multipart()[1] for _ in requests] == requests


def test_replies_are_sent_after_their_calls_are_saved(
    sockets: tuple[Socket, Socket, Socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ray_sched.ingress.request_ports.TURN_S", 60.0)  # a busy machine would end the turn
    port, client, _ = sockets
    replies: list[bytes] = []
    saved: list[bytes] = []
    handled: list[bytes] = []

    def save() -> None:
        with contextlib.suppress(zmq.Again):
            while True:
                replies.append(client.recv_multipart(zmq.NOBLOCK)[1])
        assert replies == saved
        saved.extend(handled[len(saved) :])

    def handle(body: bytes, peer: Peer, now: float) -> Reply:
        handled.append(body)
        return Reply(body)

    serve = request_handler(handle, LIMIT, Counts(), save)
    bodies = [b"%d" % number for number in range(3 * REPLIES_TOGETHER)]
    for body in bodies:
        client.send_multipart([b"", body])
    assert port.poll(WAIT_MS)
    assert not serve(port, 0.0)
    replies += [client.recv_multipart()[1] for _ in range(len(bodies) - len(replies))]
    assert replies == saved == bodies


@pytest.mark.parametrize(("number", "expected"), [(ACCEPTED, []), (b"\x01" * 8, ["reply", "reply"])])
def test_a_client_may_leave_before_its_acceptances_but_not_before_other_replies(sockets, number, expected):
    port = sockets[0]
    port.setsockopt(zmq.ROUTER_MANDATORY, 1)
    near, far = socket.socketpair()
    far.close()
    dropped = []
    with contextlib.closing(LocalChannel(near, LIMIT.max_bytes)) as channel:
        for each in (port, channel):
            reply_to((each, [b"gone", number, b""], False), b"body", lambda what, why: dropped.append(what))
    assert dropped == expected
