"""Each request that is forwarded gets one reply, and no event is lost."""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any, cast

import pytest

from ray_sched.cluster.actor_client import ActorClient, Worker
from ray_sched.cluster.messages import Event, PinAnswered
from ray_sched.core.executors.executor import Address
from ray_sched.core.stats.history import Ring
from ray_sched.errors import NoResourcesError, NotRunningError
from ray_sched.ingress.forwarding import (
    FLUSH_S,
    MAX_EVENTS,
    MAX_FORWARDED,
    RETRY_S,
    EventForwarding,
    RequestForwarding,
)
from ray_sched.ingress.mailbox import Mailbox
from ray_sched.ingress.request_ports import Peer
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.codec import OK, Reply, refusal
from tests.waiting import eventually

EXECUTOR: Address = ("127.0.38.2", 0)
REQUEST_TIMEOUT_S = 60.0
PORT = ports.DAG_CREATE
PEER = cast(Peer, "a peer")
DOWN = NotRunningError("it is being restarted")


class Forwarders:
    """Both kinds of forwarding, with an actor that answers when the test says so."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, tuple[Any, ...]]] = []
        self.futures: list[Future[Any]] = []
        self._lock = threading.Lock()
        self.mailbox: Mailbox[Callable[[float], None]] = Mailbox()
        self.counts: Counter[str] = Counter()
        self.replies: list[tuple[Peer, Reply]] = []
        self.history = Ring(100)
        self.registered: list[str] = []
        self.worker = Worker("events")
        actor = cast(ActorClient, self)
        self.requests = RequestForwarding(
            REQUEST_TIMEOUT_S,
            actor,
            self.mailbox,
            self.counts,
            lambda peer, reply: self.replies.append((peer, reply)),
            self.history,
            self.registered.append,
        )
        self.events = EventForwarding(
            actor, self.worker, self.mailbox, lambda what, why: self.counts.update([what])
        )

    def ask(self, method: str, *args: Any) -> Future[Any]:
        future: Future[Any] = Future()
        with self._lock:
            self.futures.append(future)
            self.calls.append((method, args))
        return future

    def forward(self, port: int = PORT, now: float = 100.0) -> None:
        self.requests.forward("on_create_dag", port, b"a request", PEER, now)

    def forwarded(self, number: int) -> None:
        """Wait until the actor has this many calls."""
        eventually(lambda: len(self.futures) == number, f"{number} calls")

    def answer(self, number: int, now: float, answer: Reply | Exception = OK) -> None:
        """Let the actor answer a call, and the loop handle that."""
        if isinstance(answer, Exception):
            self.futures[number].set_exception(answer)
        else:
            self.futures[number].set_result(answer)
        acts: list[Callable[[float], None]] = []
        eventually(lambda: bool(acts.extend(self.mailbox.take()) or acts), "the answer comes")
        for act in acts:
            act(now)

    def flushed(self, now: float, number: int) -> list[Event]:
        """Send the batch that is due, which is the actor's call of that number, and return its events."""
        assert self.events.due_at <= time.monotonic() + FLUSH_S or self.events.due_at <= now
        self.events.send(now)
        self.forwarded(number)
        method, (events, _, _) = self.calls[-1]
        assert method == "on_events"
        return list(events)

    def errors(self) -> list[int]:
        return [cb.GenericResponse.FromString(reply.body).error for _, reply in self.replies]

    def close(self) -> None:
        self.requests.close()
        self.worker.close()
        self.mailbox.close()


@pytest.fixture
def ingress() -> Iterator[Forwarders]:
    ingress = Forwarders()
    yield ingress
    ingress.close()


def test_each_request_gets_one_reply_and_has_an_id_under_which_its_end_is_found(ingress: Forwarders) -> None:
    for _ in range(4):
        ingress.forward()
    ingress.forwarded(4)
    assert {call[0] for call in ingress.calls} == {"on_create_dag"}
    assert [call[1][:2] for call in ingress.calls] == [(b"a request", 100.0 + REQUEST_TIMEOUT_S)] * 4
    ids = [arguments[2] for _, arguments in ingress.calls]
    assert len(set(ids)) == 4
    ingress.answer(0, 100.1)
    ingress.answer(1, 100.2, refusal(NoResourcesError("none")))
    ingress.answer(2, 100.3, DOWN)
    ingress.requests.sweep(1e9)
    ingress.answer(3, 2e9)
    assert ingress.counts["late_answers"] == 1
    assert ingress.errors() == [cb.NO_CLOUDBURST_ERROR, *[cb.NO_RESOURCES] * 3]
    refused = "refused: NO_RESOURCES"
    ends = [(100.1, "answered"), (100.2, refused), (1e9, refused), (1e9, refused)]
    for id, (at, end) in zip(ids, ends, strict=True):
        assert ingress.history.about(id) == [
            (100.0, f"a request arrived on port {PORT}, and was forwarded to the Scheduler (request {id})"),
            (at, f"the request is {end} (request {id})"),
        ]


def test_a_request_is_sent_again_until_the_scheduler_has_restarted(ingress: Forwarders) -> None:
    ingress.forward()
    for attempt in range(3):
        ingress.forwarded(attempt + 1)
        ingress.answer(attempt, 101.0 + attempt, DOWN)
        ingress.requests.sweep(101.0 + attempt + RETRY_S)
    ingress.forwarded(4)
    assert not ingress.replies
    ingress.answer(3, 105.0)
    assert ingress.errors() == [cb.NO_CLOUDBURST_ERROR]
    assert [arguments[-1] for _, arguments in ingress.calls] == [False, True, True, True]
    assert len({arguments[:-1] for _, arguments in ingress.calls}) == 1


def test_a_registration_counts_even_if_the_scheduler_answers_too_late(ingress: Forwarders) -> None:
    for _ in range(2):
        ingress.forward()
    ingress.forwarded(2)
    ingress.requests.sweep(1e9)
    ingress.answer(0, 2e9, OK._replace(registered="f"))
    ingress.answer(1, 2e9, refusal(NoResourcesError("none")))
    assert ingress.registered == ["f"]


def test_too_many_requests_of_one_kind_are_refused_and_delay_no_other_kind(ingress: Forwarders) -> None:
    for _ in range(MAX_FORWARDED):
        ingress.forward()
    with pytest.raises(NoResourcesError, match="512 pending requests of this type"):
        ingress.forward()
    ingress.forward(ports.LIST)
    ingress.requests.sweep(1000.0)
    with pytest.raises(NoResourcesError):  # the Scheduler still has those that timed out
        ingress.forward(now=1000.0)
    ingress.forwarded(MAX_FORWARDED + 1)
    ingress.answer(0, 1001.0)
    ingress.forward(now=1001.0)
    ingress.answer(1, 1001.0, DOWN)
    ingress.requests.sweep(1002.0)
    ingress.forward(now=1002.0)


def test_a_failed_batch_is_sent_again_before_later_events(ingress: Forwarders) -> None:
    first, second = (PinAnswered(True, name) for name in ("first", "second"))
    ingress.events.add(first)
    assert ingress.flushed(100.0, 1) == [first]
    ingress.events.add(second)
    assert ingress.events.due_at == math.inf, "one batch is in flight at a time"
    ingress.answer(0, 101.0, DOWN)
    assert ingress.events.due_at == 101.0 + RETRY_S
    assert ingress.flushed(101.0 + RETRY_S, 2) == [first]
    assert ingress.calls[0] == ingress.calls[1], "the number is the same, so the Policy ignores one of them"
    ingress.answer(1, 102.0)
    assert ingress.flushed(102.0, 3) == [second]


def test_an_urgent_event_is_sent_at_once_with_those_before_it(ingress: Forwarders) -> None:
    before = time.monotonic()
    ingress.events.add(PinAnswered(True, "first"))
    assert ingress.events.due_at >= before + FLUSH_S
    ingress.events.add(PinAnswered(True, "second"), urgent=True)
    assert ingress.events.due_at <= before
    assert len(ingress.flushed(100.0, 1)) == 2


def test_the_oldest_events_are_dropped_if_there_are_too_many(ingress: Forwarders) -> None:
    for number in range(MAX_EVENTS + 10):
        ingress.events.add(PinAnswered(True, f"{number}"))
    ingress.events.drop_oldest()
    batch = ingress.flushed(100.0, 1)
    assert (len(batch), batch[-1]) == (MAX_EVENTS, PinAnswered(True, f"{MAX_EVENTS + 9}"))
    assert ingress.counts["events"] == 1
