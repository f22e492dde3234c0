"""The HTTP server on a real socket, without a group: its port, its connections, and bodies of requests."""

from __future__ import annotations

import logging
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import parse_headers
from typing import Any, BinaryIO

import pytest
from starlette.responses import Response

from ray_sched.client.options import DEFAULTS, Options
from ray_sched.config import PAGE_PORT, Config
from ray_sched.errors import PortTakenError
from ray_sched.web import server
from ray_sched.web.app import create_app
from ray_sched.web.server import create_server, listening
from tests.addresses import module_address
from tests.waiting import WAIT_S

HOST = module_address(__name__)
CONFIG = Config().replace(**{"web.token": "secret", "scheduler.max_message_bytes": 1024})
LENGTH = "Content-Length: 4"
CHUNKED = "Transfer-Encoding: chunked"
CHUNKS = b"2\r\n[1\r\n2\r\n2]\r\n0\r\n\r\n"
H2C = ("Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABkAAQCAAAAAAIAAAAA")


class Calls:
    """Notes the arguments of each call, and answers with them."""

    kvs: Any = None

    def __init__(self) -> None:
        self.made: list[bytes] = []

    async def options_of(self, function: str) -> Options:
        return DEFAULTS

    async def signature_of(self, function: str) -> Any:
        return {}

    async def respond(
        self, call: Any, bodies: Any, timeout_s: float | None, accept: str, options: Any, *rest: Any
    ) -> Response:
        self.made.append(b",".join(value.body for value in call.arguments.values))
        return Response(self.made[-1])


@contextmanager
def connection(calls: Any) -> Iterator[tuple[socket.socket, BinaryIO]]:
    """Connect to a new server. At the end, the server has stopped and has handled all requests."""
    view: Any = None
    running = create_server(create_app(CONFIG, view, calls))
    running.config.timeout_graceful_shutdown = int(WAIT_S)  # uvicorn logs an error when it is over
    with listening(HOST, 0) as listener:
        address = listener.getsockname()
        thread = threading.Thread(target=running.run, args=([listener],))
        thread.start()
        try:
            with socket.create_connection(address, WAIT_S) as to, to.makefile("rb") as reader:
                to.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                yield to, reader
        finally:
            running.should_exit = True
            thread.join()


def head(*headers: str, version: str = "1.1", path: str = "/functions/f") -> bytes:
    lines = [f"POST {path} HTTP/{version}", f"Host: {HOST}", "Authorization: Bearer secret", *headers]
    return "\r\n".join([*lines, "", ""]).encode()


def answer(reader: Any) -> tuple[int, bytes]:
    status = int(reader.readline().split()[1])
    return status, reader.read(int(parse_headers(reader).get("content-length", 0)))


def test_each_group_has_a_page_of_its_own() -> None:
    with closing(listening(HOST, PAGE_PORT)) as one, closing(listening(HOST, PAGE_PORT)) as other:
        assert [each.getsockname()[1] for each in (one, other)] == [PAGE_PORT, PAGE_PORT + 1]


def test_a_port_that_was_asked_for_is_not_replaced() -> None:
    with closing(listening(HOST, 8000)), pytest.raises(PortTakenError, match="port 8000"):
        listening(HOST, 8000)


@pytest.mark.parametrize("piece", [1, 10_000])
@pytest.mark.parametrize(
    "sent",
    [
        pytest.param(head(LENGTH, *H2C) + b"[12]", id="h2c"),
        pytest.param(head(CHUNKED, *H2C) + CHUNKS, id="h2c in chunks"),
        pytest.param(head(LENGTH, "Connection: Upgrade", "Upgrade: websocket") + b"[12]", id="websocket"),
        pytest.param(head(LENGTH, "Connection: upgrade", "Upgrade: TLS/1.2") + b"[12]", id="TLS"),
        pytest.param(head(CHUNKED) + CHUNKS, id="chunks"),
        pytest.param(head(CHUNKED) + b"4;a=b\r\n[12]\r\n0\r\nSum: 1\r\n\r\n", id="trailer"),
    ],
)
def test_pipelined_requests_keep_their_bodies(
    sent: bytes, piece: int, caplog: pytest.LogCaptureFixture
) -> None:
    calls, sent = Calls(), sent + sent + head(LENGTH) + b"[34]"
    with caplog.at_level(logging.WARNING), connection(calls) as (to, reader):
        for start in range(0, len(sent), piece):
            to.sendall(sent[start : start + piece])
        assert [answer(reader) for _ in range(3)] == [(200, b"12"), (200, b"12"), (200, b"34")]
    assert calls.made == [b"12", b"12", b"34"]
    assert not caplog.records


@pytest.mark.parametrize(
    ("headers", "body"), [((LENGTH,), b"[12]"), ((CHUNKED,), CHUNKS), ((LENGTH, *H2C), b"[12]")]
)
def test_a_call_waits_for_a_body_that_follows_100_continue(headers: tuple[str, ...], body: bytes) -> None:
    calls = Calls()
    with connection(calls) as (to, reader):
        to.sendall(head("Expect: 100-continue", *headers))
        assert answer(reader) == (100, b"") and not calls.made
        to.sendall(body)
        assert answer(reader) == (200, b"12")


@pytest.mark.parametrize(
    ("sent", "arguments"),
    [
        pytest.param(head(LENGTH, version="1.0") + b"[12]", b"12", id="HTTP/1.0"),
        pytest.param(head(CHUNKED, version="1.0") + CHUNKS, b"12", id="HTTP/1.0 in chunks"),
        pytest.param(head("Content-Length: 0", version="1.0"), b"", id="HTTP/1.0 with an empty body"),
        pytest.param(head("Connection: close", version="1.0"), b"", id="nginx without a body"),
        pytest.param(head(), b"", id="curl without a body"),
        pytest.param(head(*H2C), b"", id="h2c without a body"),
    ],
)
def test_a_complete_request_is_a_call(sent: bytes, arguments: bytes) -> None:
    with connection(Calls()) as (to, reader):
        to.sendall(sent)
        assert answer(reader) == (200, arguments)


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        pytest.param(head(version="1.0") + b"[12]", 411, id="HTTP/1.0 without a length"),
        pytest.param(head(version="1.0", path="/dags/d") + b"[12]", 411, id="the same for a DAG"),
        pytest.param(head(CHUNKED) + b"[12]\r\n", 400, id="no chunk"),
        pytest.param(head("Content-Length: 0", LENGTH) + b"[12]", 400, id="two lengths"),
        pytest.param(head("Content-Length: 1000000000"), 413, id="too large, before it is sent"),
        pytest.param(head("Transfer-Encoding: gzip") + b"[12]", 400, id="unknown coding"),
        pytest.param(head(CHUNKED) + b"800\r\n" + b" " * 0x800 + b"\r\n" + CHUNKS, 413, id="too large"),
    ],
)
def test_a_body_that_cannot_be_read_is_refused(sent: bytes, status: int) -> None:
    calls = Calls()
    with connection(calls) as (to, reader):
        to.sendall(sent)
        assert answer(reader)[0] == status
    assert not calls.made


@pytest.mark.parametrize(
    "sent",
    [
        pytest.param(head(LENGTH), id="no body"),
        pytest.param(head(LENGTH, version="1.0"), id="HTTP/1.0"),
        pytest.param(head(LENGTH, *H2C), id="h2c"),
        pytest.param(head(LENGTH, "Expect: 100-continue"), id="100-continue"),
        pytest.param(head(LENGTH) + b"[]", id="valid JSON so far"),
        pytest.param(head(CHUNKED), id="no chunk"),
        pytest.param(head(CHUNKED) + b"2\r\n[]\r\n", id="no last chunk"),
    ],
)
def test_a_request_that_ends_early_is_no_call(sent: bytes) -> None:
    calls = Calls()
    with connection(calls) as (to, reader):
        to.sendall(head(LENGTH) + b"[34]" + sent)
        assert answer(reader) == (200, b"34")
        to.shutdown(socket.SHUT_WR)
        assert reader.read().strip() in (b"", b"HTTP/1.1 100 Continue")
    assert calls.made == [b"34"]


def test_accepted_connections_have_tcp_keep_alive() -> None:
    with (
        listening(HOST, 0) as listener,
        socket.create_connection(listener.getsockname()),
        listener.accept()[0] as accepted,
    ):
        assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 15


def test_idle_connections_stay_open_for_longer_than_proxies_keep_them() -> None:
    caddy_s, google_s = 120, 600
    assert create_server(Response()).config.timeout_keep_alive > max(caddy_s, google_s)


def test_an_idle_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "IDLE_S", 0.1)
    with connection(Calls()) as (to, reader):
        to.sendall(head())
        assert answer(reader)[0] == 200
        assert reader.read() == b""
