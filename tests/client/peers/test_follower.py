"""A client follows its group to a new address, and continues at another member if its own dies."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from typing import Any

import pytest
import zmq

import ray_sched
from ray_sched.client import connecting
from ray_sched.client.client import Client
from ray_sched.client.functions import RemoteFunction
from ray_sched.client.peers import follower
from ray_sched.client.transport import port_probe
from ray_sched.client.transport.addresses import GroupAddress
from ray_sched.client.transport.port_probe import Liveness, liveness_of
from ray_sched.config import Config
from ray_sched.core.catalog.registry import FUNCTIONS
from ray_sched.errors import NotRunningError, TimedOutError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.relay.server import Relay
from ray_sched.serialization.values import dumps
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import message_types, ports
from ray_sched.wire.membership import Membership
from ray_sched.wire.versions import Versions
from tests.addresses import module_addresses
from tests.client.conftest import MIXED, OK, FakeScheduler
from tests.one_port import Forwarder
from tests.waiting import WAIT_S, eventually

OLD, NEW, THIRD = module_addresses(__name__, 3)
NAME = "head.test"


class Head:
    """A fake scheduler that returns its own address for each call, with a real store and a real relay."""

    def __init__(self, ip: str, members: tuple[str, ...] = (), store: str = "same") -> None:
        self.ip = ip
        self.calls: list[str] = []
        self.is_silent = False
        """Whether it takes calls without a reply."""
        self._stream, self._answered = int(ip.rpartition(".")[2]), 0
        self._stack = stack = ExitStack()
        self._context = stack.enter_context(zmq.Context())
        server = KvsServer(ip, stack.enter_context(closing(Store())))
        server.start()
        stack.callback(server.stop)
        with KvsClient(ip, ip) as kvs:
            kvs.put_bytes(FUNCTIONS + "where", b"code")
        relay = Relay(Config(host=ip))
        relay.start()
        stack.callback(relay.stop, WAIT_S)
        scheduler = stack.enter_context(closing(FakeScheduler(ip)))
        membership = Membership(ip, "", members or (ip,), store)
        scheduler.reply(
            ports.CONNECT, ip.encode(), f"{Versions.here()} {MIXED} durable {membership}".encode()
        )
        scheduler.reply(ports.LIST, b"", b"")
        scheduler.reply(ports.FUNCTION_CREATE, OK, b"")
        scheduler.answers[ports.FUNCTION_CALL] = self._on_request

    def close(self) -> None:
        self._stack.close()

    def _on_request(self, parts: list[bytes]) -> list[bytes] | None:
        if parts[1] == message_types.CONFIRMATION:
            return [pb.Confirmation(stream=self._stream).SerializeToString(), b""]
        if parts[1] == message_types.LOOKUP:
            states = dict.fromkeys({*pb.Lookup.FromString(parts[0]).names} & {*self.calls}, "sent")
            return [pb.CallStates(states=states).SerializeToString(), b""]
        for batch in pb.Submit.FromString(parts[0]).batches if parts[1] == message_types.SUBMIT else ():
            self.calls += batch.ids
            if self.is_silent:
                return None
            header = pb.CallHeader.FromString(batch.header)
            if header.name != "endless":
                self._answer(header, batch.ids[:])
        return [OK, b""]

    def _answer(self, header: pb.CallHeader, ids: list[str]) -> None:
        self._answered += 1
        answers = pb.Answers(caller=header.caller, stream=self._stream, number=self._answered, ids=ids)
        answers.values.extend([dumps(self.ip)] * len(ids))
        with self._context.socket(zmq.PUSH) as socket:
            socket.linger = 1000
            socket.connect(header.reply_to)
            socket.send_multipart([message_types.ANSWERS, answers.SerializeToString()])


StartHead = Callable[..., Head]


@pytest.fixture
def start() -> Iterator[StartHead]:
    with ExitStack() as stack:
        yield lambda *args, **keywords: stack.enter_context(closing(Head(*args, **keywords)))
    port_probe._down.clear()


@pytest.fixture(autouse=True)
def addresses(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses of `NAME`."""
    found, real = [OLD], socket.getaddrinfo

    def getaddrinfo(host: str, *args: Any, **keywords: Any) -> Any:
        return [each for ip in (found if host == NAME else [host]) for each in real(ip, *args, **keywords)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(follower, "CHECK_S", 0.05)
    monkeypatch.setattr(follower, "STORE_SILENT_S", 0.1)
    return found


def connected(host: str) -> closing[Client]:
    return closing(ray_sched.connect(host, timeout_s=WAIT_S))


def where(client: Client) -> Any:
    """Return the scheduler that takes a new call. One that is sent to a scheduler as it dies may fail."""
    with suppress(NotRunningError):
        return RemoteFunction(client, "where")().result(WAIT_S)
    return RemoteFunction(client, "where")().result(WAIT_S)


@pytest.mark.parametrize("host", [NAME, f"{NAME}:{ports.RELAY}"])
def test_calls_jobs_and_the_store_follow_a_name(start: StartHead, addresses: list[str], host: str) -> None:
    old = start(OLD)
    with connected(host) as client:
        assert where(client) == OLD
        old.close()
        new, addresses[:] = start(NEW, store="another"), [NEW]
        client.put("key", 1)  # only the store's silence shows the loss
        with KvsClient(NEW, NEW) as kvs:
            assert kvs.existing(["key"])
        assert where(client) == NEW
        assert RemoteFunction(client, "where").enqueue().id == new.calls[-1]


def test_the_client_of_declared_functions_and_django_follows_after_an_outage(
    start: StartHead, addresses: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_SCHED_HOST", NAME)
    old = start(OLD)
    with closing(connecting.default_client()) as client:
        job = RemoteFunction(client, "where")
        job.enqueue()
        old.close()
        with monkeypatch.context() as hurry, pytest.raises((NotRunningError, TimedOutError)):
            hurry.setattr(client, "_timeout_s", 0.05)
            job.enqueue()
        with pytest.raises(NotRunningError, match="still down"):
            job.enqueue()
        new, addresses[:] = start(NEW), [NEW]
        assert {job.enqueue().id} == {*new.calls}


@pytest.mark.parametrize("port", ["", f":{ports.RELAY}"])
def test_calls_of_a_lost_scheduler_fail_and_only_jobs_are_sent_again(
    start: StartHead, addresses: list[str], port: str
) -> None:
    old = start(OLD)
    with connected(NAME + port) as client:
        assert where(client) == OLD
        accepted = RemoteFunction(client, "endless")()
        eventually(lambda: client.calls.table.sent[accepted.id].is_accepted)
        old.is_silent = True
        unanswered, job = (
            RemoteFunction(client, "where")(),
            RemoteFunction(client, "where").options(detached=True)(),
        )
        eventually(lambda: len(old.calls) == 4)
        new, addresses[:] = start(NEW), [NEW]
        old.close()
        for future in accepted, unanswered:
            with pytest.raises(NotRunningError, match="may have run"):
                future.result(WAIT_S)
        assert job.result(WAIT_S) == NEW
        assert {*new.calls} == {job.id}


def test_a_relay_behind_a_load_balancer_gets_no_call_of_another_one(start: StartHead) -> None:
    old, new = start(OLD), start(NEW)
    balancer = Forwarder(socket.create_server((THIRD, ports.RELAY)), (OLD, ports.RELAY))
    with closing(balancer), connected(f"{THIRD}:{ports.RELAY}") as client:
        old.is_silent = True
        unanswered = RemoteFunction(client, "where")()
        eventually(lambda: old.calls)
        balancer._to = NEW, ports.RELAY
        balancer.cut()
        with pytest.raises(NotRunningError, match="may have run"):
            unanswered.result(WAIT_S)
        assert where(client) == NEW and unanswered.id not in new.calls
        client.put("key", 1)


def test_a_client_stays_with_a_scheduler_that_is_only_slow(start: StartHead, addresses: list[str]) -> None:
    old = start(OLD)
    with connected(NAME) as client:
        addresses[:] = [start(NEW).ip]
        with pytest.raises(TimedOutError, match="no reply"):
            client.delete_dag("without an answer", timeout_s=1.0)
        assert where(client) == old.ip


def test_a_scheduler_whose_relay_runs_is_only_restarting() -> None:
    assert liveness_of(GroupAddress(OLD)) is Liveness.GONE
    relay = Relay(Config(host=OLD))
    relay.start()
    try:
        assert liveness_of(GroupAddress(OLD)) is Liveness.STALLED
    finally:
        relay.stop(WAIT_S)


@pytest.mark.parametrize("host", [f"{OLD}, {NEW},{THIRD}", NAME], ids=["list", "name"])
def test_clients_spread_over_the_hosts_that_answer(start: StartHead, addresses: list[str], host: str) -> None:
    start(OLD), start(NEW)
    addresses[:], chosen = [OLD, NEW, THIRD], set()

    def has_reached_both() -> bool:
        with connected(host) as client:
            chosen.add(client._connection.group_address.host)
        return chosen == {OLD, NEW}

    eventually(has_reached_both)


def test_without_any_scheduler_the_error_names_all_hosts() -> None:
    with pytest.raises(NotRunningError, match=f"(?=.*{OLD})(?=.*{NEW}).*ray-sched up"):
        ray_sched.connect(f"{OLD},{NEW}", timeout_s=0.05)


def test_a_client_continues_at_a_member_of_its_group_and_not_at_a_stranger(start: StartHead) -> None:
    members = OLD, NEW, THIRD
    old, stranger = start(OLD, members), start(THIRD, store="another")
    with connected(OLD) as client:
        old.close()
        with pytest.raises((TimedOutError, NotRunningError)):
            RemoteFunction(client, "where").call(timeout_s=1.0).result(WAIT_S)
        start(NEW, members)
        assert where(client) == NEW and not stranger.calls
