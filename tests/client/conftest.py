"""A Cloudburst scheduler and an Ingress that know nothing but the bytes of the wire protocol."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from typing import NamedTuple

import pytest
import zmq

from ray_sched.client.client import Client
from ray_sched.client.connecting import connect
from ray_sched.core.calls.states import SENT
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import message_types, ports
from ray_sched.wire.codec import WANTS_REASON, Reply
from ray_sched.wire.versions import Versions
from tests.addresses import module_addresses
from tests.waiting import WAIT_S

IP, KVS_IP, LOCAL_IP = module_addresses(__name__, 3)
"""Each process of pytest has its own addresses, because it runs the files of this folder at the same time."""

OK = cb.GenericResponse(success=True).SerializeToString()
MIXED = str(message_types.ExecutorCounts())
"""For the fixture `about`: a group that may have Cloudburst programs."""
OURS = f"{message_types.ONLY_NATIVE} {MIXED}"
"""For the fixture `about`: a group without Cloudburst programs."""


class FakeScheduler:
    """Replies as `answers` say, and records all requests except those to connect."""

    def __init__(self, ip: str) -> None:
        self.answers: dict[int, Callable[[list[bytes]], list[bytes] | None]] = {}
        """By port: functions from the parts of a request to those of its reply, or to None for no reply."""
        self.requests: queue.Queue[tuple[int, list[bytes]]] = queue.Queue()
        self.reply(ports.CONNECT, KVS_IP.encode())
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._ports: dict[zmq.Socket[bytes], int] = {}
        for port in ports.REQUEST_PORTS:
            router: zmq.Socket[bytes] = self._context.socket(zmq.ROUTER)
            router.linger = 0
            router.bind(f"tcp://{ip}:{port}")
            self._ports[router] = port
        self._stop = self._context.socket(zmq.PULL)
        self._stop.bind("inproc://stop")
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def reply(self, port: int, *parts: bytes) -> None:
        """Reply with these parts to all requests to a port."""
        self.answers[port] = lambda request: list(parts)

    def refuse(self, port: int, error: cb.CloudburstError, *reason: bytes) -> None:
        self.reply(port, cb.GenericResponse(error=error).SerializeToString(), *reason)

    def next_request(self, port: int) -> bytes:
        """Return the next request, which must have one part and be for this port."""
        actual_port, parts = self.requests.get(timeout=WAIT_S)
        assert (actual_port, len(parts)) == (port, 1)
        return parts[0]

    def close(self) -> None:
        with self._context.socket(zmq.PUSH) as stop:
            stop.connect("inproc://stop")
            stop.send(b"")
            self._thread.join(WAIT_S)
        self._context.destroy(0)

    def _run(self) -> None:
        poller = zmq.Poller()
        for socket in (*self._ports, self._stop):
            poller.register(socket, zmq.POLLIN)
        while True:
            for socket, _ in poller.poll():
                if socket is self._stop:
                    return
                frames = socket.recv_multipart()
                body = frames.index(b"", 1) + 1
                port, parts = self._ports[socket], frames[body:]
                if port != ports.CONNECT:
                    self.requests.put((port, parts))
                answer = self.answers.get(port)
                reply = answer(parts) if answer else None
                if reply is not None:
                    socket.send_multipart([*frames[:body], *reply])


class SubmittedCall(NamedTuple):
    id: str
    header: pb.CallHeader
    arguments: bytes
    replaces: bool

    @property
    def function_args(self) -> Mapping[str, cb.Arguments]:
        return cb.DagCall.FromString(self.arguments).function_args


class FakeIngress:
    """Takes the typed messages of a client, and sends it answers. Tests may change the public attributes."""

    def __init__(self, scheduler: FakeScheduler, client: Client) -> None:
        self.client = client
        self.refusal: Reply | None = None
        """For all calls that come."""
        self.is_silent = False
        """Whether calls get lost."""
        self.states: dict[str, str] = {}
        """The table. Accepted calls stay in it."""
        self.stream = 1
        self.number = 0
        """That of the latest `Answers`."""
        self.confirmations: list[pb.Confirmation] = []
        self.lookups: list[pb.Lookup] = []
        self.dropped_holds: list[str] = []
        self.registered: list[str] = []
        """The functions that were registered before the call that `next_call` has returned last."""
        self._calls: queue.Queue[tuple[list[str], SubmittedCall]] = queue.Queue()
        self._functions: list[str] = []
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._answers = self._context.socket(zmq.PUSH)
        self._answers.connect(client._connection.reply_to)
        scheduler.answers[ports.FUNCTION_CALL] = self._on_request
        scheduler.answers[ports.FUNCTION_CREATE] = self._on_function

    def next_call(self) -> SubmittedCall:
        self.registered, call = self._calls.get(timeout=WAIT_S)
        return call

    @property
    def has_calls(self) -> bool:
        return not self._calls.empty()

    def answers(self, call: SubmittedCall, value: bytes) -> pb.Answers:
        """Return the next message of the stream."""
        self.number += 1
        caller = call.header.caller
        return pb.Answers(
            caller=caller, stream=self.stream, number=self.number, ids=[call.id], values=[value]
        )

    def send(self, answers: pb.Answers) -> None:
        self._answers.send_multipart([message_types.ANSWERS, answers.SerializeToString()])

    def send_result(self, call: SubmittedCall, value: bytes) -> None:
        self.send(self.answers(call, value))

    def restart(self) -> None:
        self.stream, self.number = self.stream + 1, 0

    def close(self) -> None:
        self._context.destroy(0)

    def _on_function(self, parts: list[bytes]) -> list[bytes]:
        self._functions.append(cb.Function.FromString(parts[0]).name)
        return [OK]

    def _on_request(self, parts: list[bytes]) -> list[bytes] | None:
        body, message_type = parts
        if message_type == message_types.SUBMIT:
            return self._on_submit(pb.Submit.FromString(body))
        if message_type == message_types.CONFIRMATION:
            self.confirmations.append(pb.Confirmation.FromString(body))
            return [pb.Confirmation(stream=self.stream).SerializeToString(), b""]
        if message_type == message_types.LOOKUP:
            lookup = pb.Lookup.FromString(body)
            states = {name: self.states[name] for name in lookup.names if name in self.states}
            self.lookups.append(lookup)
            return [pb.CallStates(states=states).SerializeToString(), b""]
        if message_type == message_types.DROP_HOLDS:
            self.dropped_holds += pb.DropHolds.FromString(body).keys
        return [OK, b""]

    def _on_submit(self, submit: pb.Submit) -> list[bytes] | None:
        refusal, is_silent = self.refusal, self.is_silent
        for batch in submit.batches:
            for id, arguments in zip(batch.ids, batch.arguments, strict=True):
                if not refusal and not is_silent:
                    self.states[id] = SENT
                call = SubmittedCall(id, pb.CallHeader.FromString(batch.header), arguments, batch.replaces)
                functions, self._functions = self._functions, []
                self._calls.put((functions, call))
        return None if is_silent else [refusal.body, refusal.reason.encode()] if refusal else [OK, b""]


@pytest.fixture
def scheduler() -> Iterator[FakeScheduler]:
    scheduler = FakeScheduler(IP)
    yield scheduler
    scheduler.close()


@pytest.fixture(scope="session")
def kvs_server() -> Iterator[None]:
    store = Store()
    server = KvsServer(KVS_IP, store)
    server.start()
    yield
    server.stop()
    store.close()


@pytest.fixture
def kvs(kvs_server: None) -> Iterator[KvsClient]:
    with KvsClient(KVS_IP, LOCAL_IP) as kvs:
        yield kvs


@pytest.fixture
def client(scheduler: FakeScheduler, kvs_server: None) -> Iterator[Client]:
    """The client of a Cloudburst scheduler."""
    client = connect(IP, local_ip=LOCAL_IP, timeout_s=WAIT_S)
    yield client
    client.close()


@pytest.fixture
def about() -> str:
    """What the Ingress says about itself, after its versions."""
    return MIXED


@pytest.fixture
def ingress(scheduler: FakeScheduler, kvs_server: None, about: str) -> Iterator[FakeIngress]:
    """A scheduler like ours, which gives reasons for refusals, with its client."""
    scheduler.answers[ports.CONNECT] = lambda parts: (
        [KVS_IP.encode(), f"{Versions.here()} {about}".encode()] if parts[-1] == WANTS_REASON else None
    )
    client = connect(IP, local_ip=LOCAL_IP, timeout_s=WAIT_S)
    with closing(FakeIngress(scheduler, client)) as ingress, closing(client):
        yield ingress


def requests_until(scheduler: FakeScheduler, last: int) -> tuple[list[str], bytes]:
    """Return the next request to this port, and the names of the functions that are registered before it."""
    names = []
    while True:
        port, (body, *_) = scheduler.requests.get(timeout=WAIT_S)
        if port == last:
            return names, body
        if port == ports.FUNCTION_CREATE:
            names.append(cb.Function.FromString(body).name)
