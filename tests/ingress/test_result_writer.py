"""Results are written until the store takes or refuses them."""

from __future__ import annotations

from concurrent.futures import Future
from typing import Any

import pytest

from ray_sched.config import Config
from ray_sched.core.calls.call import Call
from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.effects import Write
from ray_sched.errors import BadMessageError, KvsError, TimedOutError
from ray_sched.ingress.result_writer import MAX_KEYS, MAX_REQUESTS, ResultWriter
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.fallback_error import BELOW_RESULTS
from ray_sched.kvs.lattices import LWW
from tests.world.messages import header

TTL_S = Config().kvs.result_ttl_s


class Store:
    """Stands in for the client of the store, and answers when a test says so."""

    def __init__(self) -> None:
        self.requests: list[tuple[dict[str, Any], float, bool, Future[None]]] = []
        self.written: list[tuple[str, str]] = []
        self.writer: Any = None

    def last_write(self, key: str, content: bytes) -> LWW:
        return LWW(100, content)

    def put_many_future(self, lattices: dict[str, Any], ttl_s: float, *, replaces: bool) -> Future[None]:
        self.requests.append((lattices, ttl_s, replaces, future := Future()))
        return future

    def write(self, *keys: str) -> None:
        self.writer.write(
            [Write(key, 0, b"result", False, Call(key, header(), b"", 0.0)) for key in keys], []
        )

    def answer(self, error: Exception | None = None) -> list[str]:
        """Answer the oldest request, and return its keys."""
        lattices, _, _, future = self.requests.pop(0)
        future.set_result(None) if error is None else future.set_exception(error)
        return [*lattices]


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Store:
    store = Store()
    monkeypatch.setattr(KvsClient, "of_group", lambda config: store)
    store.writer = ResultWriter(
        Config(), lambda act: act(0.0), lambda write, error, now: store.written.append((write.key, error))
    )
    return store


def test_writes_share_a_request_unless_they_have_the_same_key(store: Store) -> None:
    store.write("a", "b", "a")
    assert not store.written
    assert [store.answer(), store.answer()] == [["a", "b"], ["a"]]
    assert store.written == [("a", ""), ("b", ""), ("a", "")]


def test_the_requests_in_flight_are_limited(store: Store) -> None:
    store.write(*map(str, range(MAX_KEYS * MAX_REQUESTS + 1)))
    assert len(store.requests) == MAX_REQUESTS
    assert [len(store.answer()) for _ in range(MAX_REQUESTS + 1)] == [MAX_KEYS] * MAX_REQUESTS + [1]


@pytest.mark.parametrize("error", [TimedOutError("no answer"), KvsError("it restarts")])
def test_a_write_without_an_answer_is_repeated(store: Store, error: Exception) -> None:
    store.write("a")
    store.answer(error)
    assert not store.written and not store.requests
    store.writer.retry()
    assert (store.answer(), store.written) == (["a"], [("a", "")])


def test_a_refused_key_affects_no_other_call(store: Store) -> None:
    store.write("wrong", "right")
    for error in BadMessageError("refused"), BadMessageError("refused"), None:
        store.answer(error)
    assert store.written == [("wrong", "refused"), ("right", "")]


def test_an_error_for_a_call_that_may_be_lost_expires_and_replaces_no_result(store: Store) -> None:
    writes = [Write("chosen", 0, b"", False), Write("id", 0, b"", True)]
    store.writer.write(writes, [(Destination("lost", "", "lost", False, "base", False), b"error")])
    requests = [([*lattices], ttl_s, replaces) for lattices, ttl_s, replaces, _ in store.requests]
    assert requests == [(["chosen"], 0, True), (["id"], TTL_S, True), (["lost"], TTL_S, False)]


def test_an_error_that_yields_is_older_than_every_result(store: Store) -> None:
    store.writer.write([Write("id", 0, b"error", True, yields=True)], [])
    [(lattices, _, replaces, _)] = store.requests
    assert (lattices, replaces) == ({"id": LWW(BELOW_RESULTS, b"error")}, False)
