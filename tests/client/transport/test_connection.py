"""Requests, replies and results on the sockets of a client."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import zmq

from ray_sched.client.transport import connection as module
from ray_sched.client.transport import port_sockets
from ray_sched.client.transport.connection import Connection
from ray_sched.errors import BadMessageError, ConfigError, NotRunningError, TimedOutError
from ray_sched.wire.codec import WORKING
from ray_sched.wire.readiness import has_message
from tests.addresses import module_addresses
from tests.waiting import WAIT_S, eventually

IP, LOCAL_IP = module_addresses(__name__, 2)
PORT = 5003


@contextmanager
def listening() -> Iterator[zmq.Socket[bytes]]:
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.linger, router.rcvtimeo = 0, int(WAIT_S * 1000)
        router.bind(f"tcp://{IP}:{PORT}")
        yield router


@pytest.fixture
def connection() -> Iterator[Connection]:
    connection = Connection(IP, LOCAL_IP)
    yield connection
    connection.close()


@pytest.fixture
def server(connection: Connection) -> Iterator[zmq.Socket[bytes]]:
    """A server that has replied once, so that short time-outs do not include the time to connect."""
    with listening() as server:
        reply = request(connection, b"first")
        server.send_multipart(server.recv_multipart())
        assert reply.result(WAIT_S) == [b"first"]
        yield server


@contextmanager
def executor(connection: Connection) -> Iterator[zmq.Socket[bytes]]:
    """A socket that sends results to the client."""
    with zmq.Context() as context, context.socket(zmq.PUSH) as executor:
        executor.linger = 0
        executor.connect(connection.reply_to)
        yield executor


def request(connection: Connection, body: bytes, attempts: int = 1) -> Future[list[bytes]]:
    """Send a request in another thread."""
    replied: Future[list[bytes]] = Future()

    def send() -> None:
        try:
            replied.set_result(connection.request(PORT, [body], "request", WAIT_S, attempts=attempts))
        except Exception as error:
            replied.set_exception(error)

    threading.Thread(target=send, daemon=True).start()
    return replied


def test_a_read_is_repeated_and_the_reply_to_an_earlier_attempt_counts(
    server: zmq.Socket[bytes], connection: Connection
) -> None:
    reply = request(connection, b"?", attempts=100)
    first, second = server.recv_multipart(), server.recv_multipart()
    assert first[-1] == second[-1] == b"?"
    assert first[1] != second[1]
    server.send_multipart([*first[:-1], b"late"])
    assert reply.result(WAIT_S) == [b"late"]


def test_replies_may_come_in_any_order(server: zmq.Socket[bytes], connection: Connection) -> None:
    with pytest.raises(TimedOutError):
        connection.request(PORT, [b"given up"], "request", 0.1)
    late = server.recv_multipart()
    replies = [request(connection, body) for body in (b"one", b"two")]
    requests = [server.recv_multipart() for _ in replies]
    for received in (late, *reversed(requests)):
        server.send_multipart([*received[:-1], b"for " + received[-1]])
    assert [reply.result(WAIT_S) for reply in replies] == [[b"for one"], [b"for two"]]


@pytest.mark.slow
def test_replies_that_have_arrived_count_even_if_this_process_reads_them_late(
    server: zmq.Socket[bytes], connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ray_sched.client.transport.port_sockets.BATCH", 1)
    replies: queue.Queue[object] = queue.Queue()

    def on_reply(reply: object) -> None:
        replies.put(reply)
        time.sleep(0.7)

    for _ in range(3):
        connection.send_request(PORT, [b"?"], "request", 0.5, on_reply)
    requests = [server.recv_multipart() for _ in range(3)]
    for request in requests:
        server.send_multipart(request)
    assert [replies.get(timeout=WAIT_S) for _ in range(3)] == [[b"?"]] * 3


def test_a_request_is_not_sent_after_its_time_out(connection: Connection) -> None:
    with pytest.raises(TimedOutError, match=rf"request: no reply from tcp://{IP}:{PORT} within 0\.1 s"):
        connection.request(PORT, [b"nobody is there"], "request", 0.1)
    with listening() as server:
        request(connection, b"now")
        assert server.recv_multipart()[-1] == b"now"


def test_a_reply_of_too_many_parts_is_refused(server: zmq.Socket[bytes], connection: Connection) -> None:
    reply = request(connection, b"?")
    server.send_multipart([*server.recv_multipart(), b"", b""])
    assert isinstance(reply.exception(WAIT_S), BadMessageError)


def test_closing_ends_all_requests(server: zmq.Socket[bytes], connection: Connection) -> None:
    reply = request(connection, b"?")
    server.recv_multipart()
    connection.close()
    assert "closed" in str(reply.exception(WAIT_S))
    with pytest.raises(NotRunningError, match="the client is closed"):
        connection.request(PORT, [b"?"], "request", WAIT_S)


def test_results_are_received_and_invalid_messages_are_ignored(connection: Connection) -> None:
    results: queue.Queue[tuple[str, bytes]] = queue.Queue()
    connection.subscribe(lambda id, value: results.put((id, value)))
    with executor(connection) as sender:
        for parts in ([b"alone"], [b"1", b"2", b"3"], [b"id", b"value"], [b"\xff", b""]):
            sender.send_multipart(parts)
        assert [results.get(timeout=WAIT_S) for _ in range(2)] == [("id", b"value"), ("\ufffd", b"")]


def test_too_large_results_close_their_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port_sockets, "MAX_VALUE_BYTES", 1000)
    connection = Connection(IP, LOCAL_IP)
    results: queue.Queue[str] = queue.Queue()
    connection.subscribe(lambda id, value: results.put(id))
    with executor(connection) as sender:
        monitor = sender.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        sender.send_multipart([b"large", bytes(2000)])
        assert monitor.poll(WAIT_S * 1000), "the connection is still open"
        sender.send_multipart([b"small", b""])
        assert results.get(timeout=WAIT_S) == "small"
        sender.disable_monitor()
        monitor.close(0)
    connection.close()


def test_a_waiting_thread_receives_for_all_threads(connection: Connection) -> None:
    results = {name: threading.Event() for name in ("mine", "yours")}
    connection.subscribe(lambda id, value: results[id].set())
    with executor(connection) as sender:
        sender.send_multipart([b"mine", b""])
        connection.receive_until(results["mine"].is_set, WAIT_S)
        assert results["mine"].is_set()
        sender.send_multipart([b"yours", b""])
        assert results["yours"].wait(WAIT_S)


def test_a_thread_that_begins_to_wait_while_its_result_is_handled_is_woken(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "IDLE_S", 10 * WAIT_S)
    handling, waiting, done = threading.Event(), threading.Event(), threading.Event()

    def on_result(id: str, value: bytes) -> None:
        handling.set()
        assert waiting.wait(WAIT_S)
        done.set()

    def is_done() -> bool:
        was_done = done.is_set()
        waiting.set()
        return was_done

    connection.subscribe(on_result)
    with executor(connection) as socket:
        socket.send_multipart([b"id", b"value"])
        assert handling.wait(WAIT_S)
        waiter = threading.Thread(target=connection.receive_until, args=(is_done, None), daemon=True)
        waiter.start()
        waiter.join(WAIT_S)
        assert not waiter.is_alive()


def test_an_address_of_another_machine_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"192\.0\.2\.1"):
        Connection(IP, "192.0.2.1")


def test_a_reply_that_came_while_the_program_was_busy_is_in_time(connection: Connection, server) -> None:
    is_busy, may_go_on, replies = threading.Event(), threading.Event(), queue.Queue()
    connection.subscribe(lambda call_id, value: is_busy.set() or may_go_on.wait(WAIT_S))
    with executor(connection) as results:
        results.send_multipart([b"id", b"first result"])
        assert is_busy.wait(WAIT_S)
        connection.send_request(PORT, [b"call"], "call", 0.0, replies.put)
        server.send_multipart([*server.recv_multipart()[:-1], b"accepted"])
        eventually(lambda: has_message(connection._ports[PORT]._socket), "the reply has arrived")
        may_go_on.set()
        assert replies.get(timeout=WAIT_S) == [b"accepted"]


def test_a_request_waits_for_as_long_as_the_scheduler_says_that_it_works(
    server: zmq.Socket[bytes], connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, replies = SimpleNamespace(monotonic=lambda: now), queue.Queue()
    now = time.monotonic()
    monkeypatch.setattr(module, "time", clock)
    connection.send_request(PORT, [b"?"], "request", 5.0, replies.put)
    client, *envelope, _ = server.recv_multipart()
    for _ in range(3):
        now += 4.0
        server.send_multipart([client, WORKING, b"", b""])
        later = request(connection, b"later")  # its reply follows, so the message has arrived then
        server.send_multipart(server.recv_multipart())
        later.result(WAIT_S)
    server.send_multipart([client, *envelope, b"done"])
    assert replies.get(timeout=WAIT_S) == [b"done"]
