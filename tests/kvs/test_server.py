"""The server, seen by a client that has only sockets and messages."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import zmq

from ray_sched.cli import key_files
from ray_sched.core.executors.cached_keys import CACHED_KEYS
from ray_sched.errors import KvsError, PortTakenError
from ray_sched.kvs import server as server_module
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.ray_access.processes import raise_file_limit
from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire.authentication import Authenticator
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import FROM_GROUP
from ray_sched.wire.shared_pb2 import StringSet
from ray_sched.wire.sockets import Channels
from tests.waiting import WAIT_S, eventually
from tests.wire.fakes import AnnaClient, Mailbox, Pusher

from .conftest import serve


@pytest.fixture
def cloudburst(ip: str, pusher: Pusher) -> Iterator[AnnaClient]:
    with closing(AnnaClient(ip, ip, pusher)) as client:
        yield client


def value(key: str, payload: bytes = b"v") -> anna.KeyTuple:
    return anna.KeyTuple(key=key, lattice_type=anna.LWW, payload=LWW(1, payload).serialize())


@pytest.mark.usefixtures("server")
def test_it_is_routing_tier_and_storage_server(cloudburst: AnnaClient, ip: str) -> None:
    located = cloudburst.locate("a", "b")
    assert {found.key: list(found.ips) for found in located.addresses} == {
        key: [f"tcp://{ip}:6200"] for key in "ab"
    }
    assert located.all_keys
    assert list(cloudburst.request(anna.PUT, value("a")).tuples) == [
        anna.KeyTuple(key="a", lattice_type=anna.LWW)
    ]
    assert cloudburst.get("a") == value("a")


@pytest.mark.usefixtures("server")
def test_each_key_of_a_request_has_its_own_result(cloudburst: AnnaClient) -> None:
    cloudburst.put("set", anna.SET, anna.SetValue(values=[b"a"]))
    tuples = [value("set"), value("fine"), value("untyped"), value("garbage")]
    tuples[2].lattice_type = anna.NONE
    tuples[3].payload = b"\xff\xff"
    answers = cloudburst.request(anna.PUT, *tuples).tuples
    assert [answer.error for answer in answers] == [anna.LATTICE, anna.NO_ERROR, anna.LATTICE, anna.LATTICE]
    answers = cloudburst.request(anna.GET, *(anna.KeyTuple(key=each.key) for each in tuples)).tuples
    assert [answer.error for answer in answers] == [0, 0, anna.KEY_DNE, anna.KEY_DNE]


@pytest.mark.usefixtures("server")
def test_a_request_that_names_a_large_key_often_gets_a_limited_answer(
    cloudburst: AnnaClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_module, "MAX_ANSWER_BYTES", 5_000)
    cloudburst.request(anna.PUT, value("large", b"x" * 1_000), value("larger", b"x" * 9_000))
    answers = cloudburst.request(anna.GET, *[anna.KeyTuple(key="large")] * 100).tuples
    assert [answer.error for answer in answers] == [anna.NO_ERROR] * 4 + [anna.TIMEOUT] * 96
    assert cloudburst.get("larger").error == anna.NO_ERROR


def test_bad_requests_are_counted(server: KvsServer, cloudburst: AnnaClient, pusher: Pusher) -> None:
    storage = f"tcp://{server.ip}:6200"
    pusher.push(f"tcp://{server.ip}:6450", b"\xff\xff\xff")
    pusher.push(storage, b"\xff\xff\xff")
    pusher.push(storage, anna.KeyRequest(tuples=[anna.KeyTuple(key="k")]).SerializeToString())
    for address in ("", "nonsense", "tcp://*:6460", "ipc:///tmp/x", "tcp://127.0.0.1:99999"):
        request = anna.KeyRequest(type=anna.GET, response_address=address)
        pusher.push(storage, request.SerializeToString())
    assert cloudburst.get("k").error == anna.KEY_DNE
    stats = server.stats()
    assert (stats["bad_messages"], stats["bad_addresses"]) == (3, 5)


def test_a_write_that_cannot_be_committed_is_not_acknowledged(
    ip: str, stack: ExitStack, cloudburst: AnnaClient, tmp_path: Path
) -> None:
    store = Store(str(tmp_path / "store.db"))
    server = serve(ip, stack, store)
    store.close()
    assert cloudburst.request(anna.PUT, value("k")).tuples[0].error == anna.TIMEOUT
    assert cloudburst.get("k").error == anna.KEY_DNE
    assert server.stats()["failed_batches"] == 1


def test_if_one_port_is_taken_the_other_is_freed(ip: str, stack: ExitStack) -> None:
    server = KvsServer(ip, Store())
    with (
        Mailbox({"taken": f"tcp://{ip}:6200"}),
        pytest.raises(PortTakenError, match=rf"port 6200 of {ip} is already in use; another scheduler group"),
    ):
        server.start()
    server.start()
    stack.callback(server.stop)
    with pytest.raises(KvsError, match="already started"):
        server.start()


def test_a_full_store_refuses_a_write(ip: str, stack: ExitStack, cloudburst: AnnaClient) -> None:
    serve(ip, stack, Store(max_bytes=1000))
    assert cloudburst.request(anna.PUT, value("k", bytes(2000))).tuples[0].error == anna.FULL
    assert cloudburst.request(anna.PUT, value("k")).tuples[0].error == anna.NO_ERROR


@pytest.mark.parametrize("has_keys", [True, False])
@pytest.mark.slow
def test_fifteen_hundred_clients_get_answers_over_connections_that_stay_open(
    ip: str, stack: ExitStack, tmp_path: Path, has_keys: bool
) -> None:
    """One socket plays them all, because a client has several threads. Executors send results to clients in
    the same way."""
    raise_file_limit()
    group = client = None
    if has_keys:
        client = Keys.of_client(key_files.new("alice", tmp_path))
        group = Keys.of_group(str(tmp_path))
    server = KvsServer(ip, Store(), group)
    server.start()
    stack.callback(server.stop)
    context = zmq.Context()
    stack.callback(context.destroy, 0)
    authenticator = stack.enter_context(closing(Authenticator(context, client)))
    answers = context.socket(zmq.PULL)
    closed = answers.get_monitor_socket(zmq.EVENT_DISCONNECTED)
    for socket in (closed, answers):  # closed in the other order
        stack.enter_context(socket)
    authenticator.protect(answers, FROM_GROUP)
    requests = Channels(context, 1, keys=client)
    stack.callback(requests.close)
    addresses = []
    for _ in range(1500):
        answers.bind(f"tcp://{ip}:*")
        address = answers.getsockopt_string(zmq.LAST_ENDPOINT)
        addresses.append(address if client is None else client.address_with_key(address))
    assert len({*addresses}) == 1500
    for _ in range(2):
        for address in addresses:
            request = anna.KeyRequest(
                type=anna.GET, tuples=[anna.KeyTuple(key="k")], response_address=address, request_id=address
            )
            assert requests.send(f"tcp://{ip}:6200", request.SerializeToString())
        answered = set()
        while len(answered) < len(addresses):
            assert answers.poll(WAIT_S * 1000), f"{len(answered)} answers came"
            answered.add(anna.KeyResponse.FromString(answers.recv()).response_id)
        assert answered == {*addresses}
    assert not closed.poll(0), "a connection was closed"


@pytest.mark.usefixtures("server")
@pytest.mark.slow
def test_it_answers_at_a_port_that_a_client_with_keys_has_had(ip: str, stack: ExitStack) -> None:
    context = zmq.Context()
    stack.callback(context.destroy, 0)
    requests = stack.enter_context(closing(Channels(context, 1)))
    address = f"tcp://{ip}:6800"
    request = anna.KeyRequest(type=anna.GET, tuples=[anna.KeyTuple(key="k")], response_address=address)

    def ask() -> bool:
        return requests.send(f"tcp://{ip}:6200", request.SerializeToString())

    with zmq.Context() as other, other.socket(zmq.PULL) as encrypted:
        encrypted.curve_secretkey, encrypted.curve_server = zmq.curve_keypair()[1], True
        with encrypted.get_monitor_socket(zmq.EVENT_DISCONNECTED) as refusals:
            encrypted.bind(address)
            assert ask() and refusals.poll(WAIT_S * 1000)
            while refusals.poll(1500):  # the store tries again until it has seen the mismatch itself
                refusals.recv_multipart()
            encrypted.disable_monitor()
    with context.socket(zmq.PULL) as answers:
        answers.bind(address)
        eventually(lambda: ask() and answers.poll(100), "the store connects again")


@pytest.mark.parametrize("size", [3, 3_000_000])
@pytest.mark.slow
def test_a_cloudburst_cache_gets_the_changes_of_the_keys_that_it_lists(
    client: KvsClient, cloudburst: AnnaClient, ip: str, size: int
) -> None:
    def list_keys(*keys: str) -> None:
        listed = anna.LWWValue(timestamp=1, value=StringSet(keys=keys).SerializeToString())
        cloudburst.put(CACHED_KEYS + ip, anna.LWW, listed)

    def updates(count: int) -> list[tuple[str, bytes]]:
        pairs = [request.tuples[0] for request in cache.wait_for("update", count)]
        return [(pair.key, anna.LWWValue.FromString(pair.payload).value) for pair in pairs]

    with Mailbox({"update": f"tcp://{ip}:7150"}, parsers={"update": anna.KeyRequest.FromString}) as cache:
        client.put_bytes("listed", b"old")
        list_keys("listed", "missing")
        assert updates(1) == [("listed", b"old")], "it may have changed before the first list"
        client.put_bytes("not listed", b"other")
        client.put_bytes("listed later", b"changed after the read")
        client.put_bytes("listed", b"n" * size)
        assert updates(2)[1:] == [("listed", b"n" * size)]
        list_keys("listed", "listed later")
        assert updates(3)[2:] == [("listed later", b"changed after the read")]
