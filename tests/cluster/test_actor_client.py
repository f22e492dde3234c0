"""Calls between actors: what fails is logged, and calls to an actor that has ended fail."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import pytest
from ray.exceptions import ActorDiedError

from ray_sched.cluster import local_mode
from ray_sched.cluster.actor_client import ActorClient, Worker
from ray_sched.errors import NoResourcesError
from ray_sched.ray_access import named_actors
from tests.waiting import WAIT_S, eventually

GROUP, ROLE = "test_actor_client", "busy"


class Busy:
    """Has one thread, which `block` keeps busy."""

    def __init__(self) -> None:
        self.is_blocked, self.unblock = threading.Event(), threading.Event()

    def fail(self, error: Exception) -> None:
        raise error

    def block(self) -> None:
        self.is_blocked.set()
        self.unblock.wait(WAIT_S)

    def stop(self) -> None:
        self.unblock.set()


@pytest.fixture
def actor() -> Iterator[Any]:
    with local_mode.ThreadRuntime(GROUP).installed():
        actor = local_mode.adapted(Busy)(named_actors.actor_name(GROUP, ROLE))
        yield actor
        actor.stop()


@pytest.fixture
def worker() -> Iterator[Worker]:
    worker = Worker("test")
    yield worker
    worker.close()


def test_a_notification_that_fails_is_logged_unless_it_is_refused(
    actor: Any, caplog: pytest.LogCaptureFixture
) -> None:
    client = ActorClient(GROUP, ROLE, unanswered=1)
    assert client.notify("fail", NoResourcesError("try again"))
    eventually(lambda: client.notify("fail", ZeroDivisionError("secret")), "the first one is answered")
    eventually(lambda: bool(caplog.records), "an error is logged")
    (record,) = caplog.records
    assert record.__dict__["fields"] == {"of": ROLE, "error": "ZeroDivisionError"}
    assert "secret" not in caplog.text


def test_a_worker_logs_a_call_that_fails_and_makes_the_next(
    worker: Worker, caplog: pytest.LogCaptureFixture
) -> None:
    made = threading.Event()
    worker.run(lambda: 1 // 0)
    worker.run(made.set)
    assert made.wait(WAIT_S)
    assert [record.levelname for record in caplog.records] == ["ERROR"]


def test_a_call_fails_if_the_actor_ends_before_it_begins(actor: Any, worker: Worker) -> None:
    client = ActorClient(GROUP, ROLE)
    client.ask("block")
    assert actor.is_blocked.wait(WAIT_S)
    errors: list[BaseException | None] = []
    worker.ask(client, "block", (), lambda result, error: errors.append(error))
    worker.run(actor.stop)
    eventually(lambda: bool(errors), "the call fails")
    assert isinstance(errors[0], ActorDiedError)
