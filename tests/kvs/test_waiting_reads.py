"""Reads of keys that do not exist yet."""

from __future__ import annotations

import math
from contextlib import ExitStack

import pytest
import zmq

from ray_sched.kvs import waiting_reads
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.kvs.waiting_reads import POLL_PERIOD_S, POLL_WAIT_S, WaitingReads
from ray_sched.wire import anna_pb2 as anna
from tests.waiting import WAIT_S, eventually

from .conftest import serve


def get(*keys: str, client: str = "a", **fields: object) -> anna.KeyRequest:
    tuples = [anna.KeyTuple(key=key) for key in keys]
    return anna.KeyRequest(type=anna.GET, tuples=tuples, response_address=client, **fields)


def put(key: str, client: str = "a") -> anna.KeyRequest:
    pair = anna.KeyTuple(key=key, lattice_type=anna.LWW, payload=LWW(1, b"v").serialize())
    return anna.KeyRequest(type=anna.PUT, tuples=[pair], response_address=client)


def served(reads: WaitingReads, *requests: anna.KeyRequest, now: float = 0.0) -> list[anna.KeyRequest]:
    to_serve: list[anna.KeyRequest] = []
    for request in requests:
        reads.admit(request, now, to_serve)
    return to_serve


def test_a_poller_waits_until_its_key_comes_or_its_time_is_over() -> None:
    keys: set[str] = set()
    reads = WaitingReads(keys.__contains__)
    assert served(reads, get("k"), get("k")) == [get("k")]
    assert reads.next_end() == POLL_WAIT_S
    assert reads.take_ended(POLL_WAIT_S / 2) == reads.take_for("k") == []
    assert reads.take_ended(POLL_WAIT_S) == [get("k")]
    reads.forget_idle(POLL_WAIT_S)
    assert served(reads, get("k"), now=POLL_WAIT_S) == []
    keys.add("k")
    assert reads.take_for("k") == [get("k")]
    assert reads.next_end() == math.inf
    assert served(reads, get("k"), now=POLL_WAIT_S) == [get("k")]


@pytest.mark.parametrize(
    "requests",
    [
        [get("exists")] * 3,
        [get("k", reads_parts=True)] * 3,
        [get("k"), get("l")] * 3,
        [get("k"), put("l")] * 3,
        [get("k", "exists")] * 3,
        [get("k"), get("k", client="b")],
        [get()] * 3,
    ],
    ids=["it exists", "our client", "keys in turns", "a write between", "two keys", "two clients", "no key"],
)
def test_other_requests_do_not_wait(requests: list[anna.KeyRequest]) -> None:
    assert served(WaitingReads({"exists"}.__contains__), *requests) == requests


def test_a_client_that_asks_seldom_does_not_wait() -> None:
    reads = WaitingReads(lambda key: False)
    for now in (0.0, POLL_PERIOD_S):
        assert served(reads, get("k"), now=now) == [get("k")]


def test_only_the_next_request_of_the_same_client_ends_a_wait() -> None:
    reads = WaitingReads(lambda key: False)
    assert served(reads, get("k"), get("k"), put("l", client="b")) == [get("k"), put("l", client="b")]
    assert served(reads, put("k")) == [get("k"), put("k")]
    assert reads.take_ended(math.inf) == []


def test_only_so_many_requests_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting_reads, "MAX_WAITING", 2)
    reads = WaitingReads(lambda key: False)
    assert served(reads, *(get(key, wait_ms=5) for key in "klm")) == [get("m", wait_ms=5)]


class CloudburstReader:
    """A client that may send further requests before it has an answer."""

    def __init__(self, ip: str, stack: ExitStack) -> None:
        context = zmq.Context()
        stack.callback(context.destroy, 0)
        self._answers, self._requests = context.socket(zmq.PULL), context.socket(zmq.PUSH)
        for socket in (self._answers, self._requests):
            stack.callback(socket.close, 0)
        self._address = f"tcp://{ip}:{self._answers.bind_to_random_port(f'tcp://{ip}')}"
        self._requests.connect(f"tcp://{ip}:6200")

    def send(self, *requests: anna.KeyRequest) -> None:
        for request in requests:
            request.response_address = self._address
            self._requests.send(request.SerializeToString())

    def answer(self) -> tuple[int, int]:
        assert self._answers.poll(WAIT_S * 1000)
        response = anna.KeyResponse.FromString(self._answers.recv())
        return response.type, response.tuples[0].error


FOUND, MISSING, WRITTEN = (anna.GET, anna.NO_ERROR), (anna.GET, anna.KEY_DNE), (anna.PUT, anna.NO_ERROR)


def test_a_poller_needs_two_requests_and_keeps_its_order(
    server: KvsServer, client: KvsClient, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting_reads, "POLL_WAIT_S", 10 * WAIT_S)
    monkeypatch.setattr(waiting_reads, "POLL_PERIOD_S", 20 * WAIT_S)
    cloudburst = CloudburstReader(server.ip, stack)
    cloudburst.send(get("k"), get("k"))
    assert cloudburst.answer() == MISSING
    eventually(lambda: server.stats()["gets"] == 2, "the second GET has arrived")
    assert client.get("k") is client.get("k") is None
    client.remove("k")
    client.put_bytes("k", b"v")
    assert cloudburst.answer() == FOUND

    cloudburst.send(get("l"), get("l"), put("l"), get("l"))
    assert [cloudburst.answer() for _ in range(4)] == [MISSING, MISSING, WRITTEN, FOUND]


def test_a_poller_gets_its_answers_if_nothing_comes_and_reads_open_no_batch(
    ip: str, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = Store()
    monkeypatch.delattr(Store, "batch")
    serve(ip, stack, store)
    cloudburst = CloudburstReader(ip, stack)
    for _ in range(3):
        cloudburst.send(get("k"))
        assert cloudburst.answer() == MISSING
