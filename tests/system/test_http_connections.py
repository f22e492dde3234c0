"""Requests that follow each other on one connection, to a real group."""

import json
import socket
import uuid
from contextlib import contextmanager

import pytest

import ray_sched
from tests.system.conftest import CONFIG
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture(scope="module", autouse=True)
def functions(client):
    def noted(key, result):
        """Count the run; then fail, or return bytes, or the result."""
        ray_sched.library().counter(key).add(1)
        if result == "fail":
            raise ValueError("as asked")
        return b"%PDF-" if result == "bytes" else "x" * 100_000 if result == "large" else result

    def endless(key):
        try:
            while True:
                yield 1
        finally:
            ray_sched.library().counter(key).add(1)

    client.function(noted, name="noted é")
    client.function(endless, name="endless")


def request(*arguments, path="/functions/noted%20%C3%A9", **headers):
    body = json.dumps(arguments).encode()
    usual = {"Host": CONFIG.host, "Authorization": f"Bearer {CONFIG.web.token}", "Content-Length": len(body)}
    lines = [f"POST {path} HTTP/1.1", *(f"{name}: {value}" for name, value in (usual | headers).items())]
    return "\r\n".join([*lines, "", ""]).encode() + body


@contextmanager
def connection():
    with socket.create_connection((CONFIG.host, CONFIG.web.port), WAIT_S) as to, to.makefile("rb") as reader:
        to.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        yield to, reader


def answer(reader):
    status = int(reader.readline().split()[1])
    headers = dict(line.decode().rstrip().split(": ", 1) for line in iter(reader.readline, b"\r\n"))
    is_from_parser = status == 400 and headers["content-type"].startswith("text/plain")
    assert is_from_parser or headers.pop("date")
    return status, headers, reader.read(int(headers.get("content-length", 0)))


@pytest.mark.parametrize("result", [1, {"a": [None]}, "bytes"])
def test_an_answer_is_the_same_with_a_query(result):
    with connection() as (to, reader):
        to.sendall(
            request("same", result) + request("same", result, path="/functions/noted%20%C3%A9?wait=true")
        )
        first = answer(reader)
        assert first == answer(reader) and first[0] == 200 and "content-security-policy" in first[1]


@pytest.mark.parametrize("piece", [7, 100_000])
@pytest.mark.parametrize(("unusual", "status"), [(2, 200), ("fail", 500), ("large", 200)])
def test_each_request_runs_once_and_is_answered_in_order(client, piece, unusual, status):
    key = uuid.uuid4().hex
    first, *others = (request(key, result) for result in (0, 1, unusual, 3))
    rest = first[-10:] + b"".join(others)
    with connection() as (to, reader):
        to.sendall(first[:-10])
        for start in range(0, len(rest), piece):
            to.sendall(rest[start : start + piece])
        answers = [answer(reader) for _ in range(4)]
    assert [each[0] for each in answers] == [200, 200, status, 200]
    assert [answers[number][2] for number in (0, 1, 3)] == [b"0", b"1", b"3"]
    assert client.counter(key).value == 4


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Authorization": "Bearer wrong"}, 401),
        ({"Origin": "http://other.example"}, 403),
        ({"Content-Type": "multipart/mixed"}, 415),
        ({"Content-Type": "multipart/form-data"}, 400),  # it names no boundary
        ({"Content-Length": 5}, 400),
        ({"Content-Length": "five"}, 400),
    ],
)
def test_a_good_request_admits_no_other_one(client, headers, status):
    key = uuid.uuid4().hex
    with connection() as (to, reader):
        to.sendall(request(key, 1))
        assert answer(reader)[0] == 200
        to.sendall(request(key, 1, **headers))
        assert answer(reader)[0] == status
    assert client.counter(key).value == 1


@pytest.mark.parametrize("path", ["/functions/noted%20%C3%A9", "/functions/noted%20%C3%A9?wait=true"])
def test_a_request_without_the_end_of_its_body_does_not_run(client, path):
    key = uuid.uuid4().hex
    with connection() as (to, reader):
        to.sendall(request(key, 1, path=path, **{"Content-Length": 1000}))
        to.shutdown(socket.SHUT_WR)
        assert reader.read() == b""
    with connection() as (to, reader):
        to.sendall(request(key, 1))
        assert answer(reader)[0] == 200
    assert client.counter(key).value == 1


def test_a_generator_stops_whose_caller_left_before_the_first_item(client):
    key = uuid.uuid4().hex
    with connection() as (to, _):
        to.sendall(request(key, path="/functions/endless"))
    eventually(lambda: client.counter(key).value == 1, "the generator is closed")


def test_a_function_gets_its_arguments_from_a_client_that_offers_http_2(client):
    """Java's HttpClient and `curl --http2` send these headers."""
    client.function(lambda x=0: x, name="with_default")
    offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAMAAABk"}
    with connection() as (to, reader):
        to.sendall(request(12, path="/functions/with_default", **offer))
        assert answer(reader)[::2] == (200, b"12")
