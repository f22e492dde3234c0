"""What the client sends, and how it understands answers, without sockets."""

from __future__ import annotations

import random
from typing import Any

import pytest

from ray_sched.errors import BadMessageError, KvsError, LatticeMismatchError, RaySchedError, TimedOutError
from ray_sched.kvs.exchange import Completed, Effect, Exchange, Operation, Reconnect, SendRequest
from ray_sched.kvs.lattices import LWW, SetLattice
from ray_sched.wire import anna_pb2 as anna

ROUTING = "tcp://10.0.0.1:6450"
ONE, TWO = "tcp://10.0.0.2:6200", "tcp://10.0.0.3:6201"


class Client:
    """An exchange with a clock. The test plays the servers."""

    def __init__(self, **settings: Any) -> None:
        settings = {"routing_ports": 1, "timeout_s": 3.0, "retries": 2, **settings}
        self.exchange = Exchange(
            "10.0.0.1", "me", "tcp://me:6480", "tcp://me:6780", rng=random.Random(1), **settings
        )
        self.now = 0.0
        self.requests: list[anna.KeyAddressRequest | anna.KeyRequest] = []
        """The requests of the last step, in order."""
        self.servers: list[str] = []
        """Their addresses."""
        self.reconnected: list[str] = []
        self.completed: list[Completed] = []

    def _take(self, effects: list[Effect]) -> None:
        sent = [effect for effect in effects if isinstance(effect, SendRequest)]
        self.servers = [effect.address for effect in sent]
        self.requests = [
            kind.FromString(effect.message)
            for effect in sent
            for kind in [anna.KeyAddressRequest if ":645" in effect.address else anna.KeyRequest]
        ]
        self.reconnected = [effect.address for effect in effects if isinstance(effect, Reconnect)]
        self.completed += [effect for effect in effects if isinstance(effect, Completed)]

    def start(self, operation: Operation) -> Operation:
        self._take(self.exchange.submit(operation, self.now))
        return operation

    def get(self, *keys: str) -> Operation:
        return self.start(Operation.get(keys))

    def locate(
        self, servers: dict[str, list[str]], request: anna.KeyAddressRequest | None = None, **fields: Any
    ) -> None:
        """Answer a request for addresses, by default the last one."""
        answer = anna.KeyAddressResponse(
            addresses=[anna.KeyAddressResponse.KeyAddress(key=key, ips=ips) for key, ips in servers.items()],
            response_id=(request or self.requests[0]).request_id,
            **fields,
        )
        self._take(self.exchange.on_addresses(answer.SerializeToString(), self.now))

    def answer(self, request: anna.KeyRequest, *tuples: anna.KeyTuple) -> None:
        answer = anna.KeyResponse(type=request.type, tuples=tuples, response_id=request.request_id)
        self._take(self.exchange.on_response(answer.SerializeToString(), self.now))

    def wait(self) -> None:
        """Go on to the next time-out, or to the end of the next backoff."""
        due = self.exchange.next_due()
        assert due is not None
        self.now = due
        self._take(self.exchange.tick(due))

    def error(self) -> RaySchedError:
        (completed,) = self.completed
        assert completed.error is not None
        return completed.error


def found(key: str, value: bytes = b"v", **fields: Any) -> anna.KeyTuple:
    return anna.KeyTuple(key=key, lattice_type=anna.LWW, payload=LWW(1, value).serialize(), **fields)


def test_addresses_are_requested_once() -> None:
    client = Client()
    operation = client.get("k")
    (locate,) = client.requests
    assert (list(locate.keys), locate.response_address) == (["k"], "tcp://me:6780")
    client.locate({"k": [ONE]})
    (get,) = client.requests
    assert (client.servers, get.response_address) == ([ONE], "tcp://me:6480")
    assert list(get.tuples) == [anna.KeyTuple(key="k", address_cache_size=1)]
    client.answer(get, found("k"))
    assert client.completed == [Completed(operation, None)]
    assert operation.results == {"k": LWW(1, b"v")}
    assert client.exchange.next_due() is None
    client.get("k")
    assert client.servers == [ONE]


def test_each_server_gets_one_request_and_may_answer_in_parts() -> None:
    client = Client()
    operation = client.get("a", "b", "c")
    client.locate({"a": [ONE], "b": [TWO], "c": [ONE]})
    one, two = client.requests
    assert client.servers == [ONE, TWO]
    assert [[pair.key for pair in request.tuples] for request in (one, two)] == [["a", "c"], ["b"]]
    client.answer(one, found("a"))
    client.answer(two, found("b"))
    assert not client.completed
    client.answer(one, anna.KeyTuple(key="c", error=anna.KEY_DNE))
    assert client.completed == [Completed(operation, None)]
    assert operation.results == {"a": LWW(1, b"v"), "b": LWW(1, b"v"), "c": None}


def test_keys_that_the_routing_tier_left_out_are_requested_one_by_one() -> None:
    client = Client()
    client.get("a", "b", "c")
    client.locate({"b": [ONE]})
    for_a, for_c = client.requests
    assert [list(request.keys) for request in (for_a, for_c)] == [["a"], ["c"]]
    client.locate({"a": [ONE]}, for_a)
    client.locate({"c": [ONE]}, for_c)
    (get,) = client.requests
    assert sorted(pair.key for pair in get.tuples) == ["a", "b", "c"]


@pytest.mark.parametrize("error", [anna.NO_ERROR, anna.WRONG_THREAD])
def test_outdated_addresses_are_requested_again(error: int) -> None:
    client = Client()
    client.get("k")
    client.locate({"k": [ONE]})
    client.answer(client.requests[0], found("k", invalidate=error == anna.NO_ERROR, error=error))
    if error == anna.NO_ERROR:
        assert client.completed
        client.get("k")
    else:
        client.wait()
        assert 0 < client.now < 1
    assert client.servers == [ROUTING]


def test_a_silent_server_is_located_again_and_gets_a_new_connection() -> None:
    client = Client()
    operation = client.get("a", "k")
    client.locate({"a": [TWO], "k": [ONE]})
    other, first = client.requests
    client.answer(other, found("a"))
    client.wait()
    assert (client.now, client.reconnected) == (3.0, [ONE])
    client.wait()
    assert list(client.requests[0].keys) == ["k"]  # only what is missing
    client.locate({"k": [ONE]})
    assert client.servers == [ONE]
    client.answer(first, found("k", b"late"))  # it counts all the same
    assert client.completed == [Completed(operation, None)]
    assert operation.results["k"] == LWW(1, b"late")


def test_a_large_request_may_take_longer() -> None:
    client = Client()
    client.start(Operation.put({"k": LWW(1, bytes(50 << 20))}))
    client.locate({"k": [ONE]})
    client.wait()
    assert client.now > 50 and client.reconnected == [ONE]


def test_without_any_answer_it_gives_up_after_the_last_try() -> None:
    client = Client(retries=30, timeout_s=1.0)
    client.get("k")
    pauses = []
    while client.exchange._operations:
        timed_out = client.now
        client.wait()
        if client.requests:
            pauses.append(client.now - timed_out)
    assert len(pauses) == 30
    assert 0 < pauses[0] < 0.05
    assert 0.2 < max(pauses) < 1.0
    error = client.error()
    assert isinstance(error, TimedOutError)
    assert f"from the key-value store at {ROUTING} to a GET of 'k' in 31 tries of 1 s" in str(error)


@pytest.mark.parametrize("servers", [{"a": [], "b": []}, {}])
def test_keys_without_servers_are_tried_again(servers: dict[str, list[str]]) -> None:
    client = Client(retries=1)
    client.get("a", "b")
    client.locate(servers, error=anna.NO_SERVERS)
    client.wait()
    for request in client.requests:
        client.locate({key: servers[key] for key in request.keys if servers}, request, error=anna.NO_SERVERS)
    error = client.error()
    assert isinstance(error, KvsError) and f"the routing tier at {ROUTING} knows no server" in str(error)


@pytest.mark.parametrize(
    ("answer", "kind", "text"),
    [
        (
            anna.KeyTuple(key="k", error=anna.LATTICE),
            LatticeMismatchError,
            "'k' does not accept a LWW lattice",
        ),
        # This is how Anna refuses a value of another type.
        (anna.KeyTuple(key="k"), LatticeMismatchError, "'k' does not accept a LWW lattice"),
        (anna.KeyTuple(key="k", error=anna.FULL), KvsError, "the key-value store is full"),
        (anna.KeyTuple(key="k", error=anna.DISK_FULL), KvsError, "the disk is full"),
        (anna.KeyTuple(key="k", error=77), KvsError, "error 77 for 'k'"),
    ],
)
def test_errors_of_the_server(answer: anna.KeyTuple, kind: type[RaySchedError], text: str) -> None:
    client = Client()
    client.start(Operation.put({"k": LWW(1, b"")}))
    client.locate({"k": [ONE]})
    client.answer(client.requests[0], answer)
    assert isinstance(client.error(), kind) and text in str(client.error())


def test_a_key_that_an_original_anna_cannot_delete() -> None:
    client = Client()
    client.start(Operation.remove({"k": LWW(1, b"")}))
    client.locate({"k": [ONE]})
    client.answer(client.requests[0], anna.KeyTuple(key="k"))
    assert "Anna deletes only values from `put`" in str(client.error())


def test_an_original_anna_says_of_an_empty_value_that_it_does_not_exist() -> None:
    client = Client()
    operation = client.get("deleted", "set", "on disk", "never")
    client.locate({key: [ONE] for key in operation.tuples})
    client.answer(
        client.requests[0],
        anna.KeyTuple(key="never", error=anna.KEY_DNE),
        anna.KeyTuple(
            key="deleted", error=anna.KEY_DNE, lattice_type=anna.LWW, payload=LWW(5, b"").serialize()
        ),
        anna.KeyTuple(key="set", error=anna.KEY_DNE, lattice_type=anna.SET),
        anna.KeyTuple(key="on disk", error=anna.KEY_DNE, lattice_type=anna.LWW),
    )
    assert operation.results == {
        "deleted": LWW(5, b""),
        "set": SetLattice(frozenset()),
        "on disk": LWW(0, b""),
        "never": None,
    }


def test_answers_that_make_no_sense() -> None:
    client = Client()
    client.get("k")
    assert client.exchange.on_response(b"\xff\xff", 0.0) == []
    assert client.exchange.on_addresses(b"\xff\xff", 0.0) == []
    client.locate({"k": [ONE]})
    (get,) = client.requests
    client.answer(anna.KeyRequest(type=anna.GET, request_id="another client's"), found("k"))
    client.answer(get, anna.KeyTuple(key="k", lattice_type=anna.LWW, payload=b"\xff\xff"))
    assert isinstance(client.error(), BadMessageError)


def test_servers_of_all_keys_are_requested_once() -> None:
    client = Client()
    client.get("a")
    client.locate({"a": [ONE]}, all_keys=True)
    client.get("b")
    assert client.servers == [ONE]


def test_all_routing_threads_are_used() -> None:
    client = Client(routing_ports=4)
    used = set()
    for number in range(100):
        client.get(f"k{number}")
        used |= {*client.servers}
    assert used == {f"tcp://10.0.0.1:{port}" for port in range(6450, 6454)}


# --- replicas ---


def with_replicas(operation: Operation) -> tuple[Client, str]:
    """Return a client that has asked one of the key's two servers, and the other server."""
    client = Client()
    client.start(operation)
    client.locate({"k": [ONE, TWO]})
    return client, ({ONE, TWO} - {*client.servers}).pop()


WRITTEN = anna.KeyTuple(key="k", lattice_type=anna.LWW)
MISSING = anna.KeyTuple(key="k", error=anna.KEY_DNE)
FOUND = anna.KeyTuple(key="k", lattice_type=anna.LWW, payload=LWW(1, b"v").serialize())


@pytest.mark.parametrize("second_answers", [True, False])
def test_a_write_goes_to_each_replica_that_answers(second_answers: bool) -> None:
    client, other = with_replicas(Operation.put({"k": LWW(1, b"v")}))
    client.answer(client.requests[0], WRITTEN)
    assert (client.servers, client.completed) == ([other], [])
    client.answer(client.requests[0], WRITTEN) if second_answers else client.wait()
    assert [each.error for each in client.completed] == [None]


def test_a_replica_that_has_timed_out_is_left_out() -> None:
    client, other = with_replicas(Operation.put({"k": LWW(1, b"v")}))
    client.wait()
    client.wait()
    client.locate({"k": [ONE, TWO]})
    assert client.servers == [other]
    client.answer(client.requests[0], WRITTEN)
    assert [each.error for each in client.completed] == [None]


@pytest.mark.parametrize("answers", [[FOUND], [MISSING, FOUND], [MISSING, MISSING]])
def test_a_read_asks_replicas_until_one_has_the_key(answers: list[anna.KeyTuple]) -> None:
    client, _ = with_replicas(operation := Operation.get(["k"]))
    for answer in answers:
        assert client.completed == []
        client.answer(client.requests[0], answer)
    assert len(client.completed) == 1
    assert operation.results == {"k": LWW(1, b"v") if FOUND in answers else None}


def test_an_operation_lasts_for_its_least_time() -> None:
    client, operation = Client(), Operation.put({"k": LWW(1, b"v")})
    operation.min_s = 0.07
    client.start(operation)
    client.locate({"k": [ONE]})
    client.answer(client.requests[0], WRITTEN)
    assert client.completed == []
    client.wait()
    assert (client.now, len(client.completed)) == (0.07, 1)
