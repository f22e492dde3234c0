"""Jobs whose executor finds bytecode of another Python."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from ray_sched.core.slices import finish
from ray_sched.serialization.values import failure
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import jobs_pb2
from tests.world.head import HOUR, Head
from tests.world.messages import CHAIN, DIAMOND

REASON = "it is bytecode of Python 3.11"


def refuse_one(head: Head) -> None:
    outcome = pb.Outcome(kind=pb.Outcome.FAILED, value=failure(REASON), error=REASON, needs_other_python=True)
    head.now += 0.01
    head.node.outcomes.end(head.node.open[0], outcome)
    head.settle()


def refuse_all(head: Head) -> None:
    for _ in range(10):
        if head.running:
            refuse_one(head)
    assert not head.running


@pytest.mark.parametrize(
    "remedy",
    [
        Head.down_and_up,
        Head.restart_ingress,
        Head.lose_power,
        lambda head: head.ask(head.handler.jobs.on_run_now, jobs_pb2.RunNow(ids=["job"])),
        lambda head: [head.handler.on_registered(name) for name in ("f", "a")],
    ],
    ids=["down and up", "restart", "power loss", "run now", "registration"],
)
@pytest.mark.parametrize("name", ["f", CHAIN, DIAMOND])
def test_the_job_waits_without_using_an_attempt(
    head: Head, name: str, remedy: Callable[[Head], object]
) -> None:
    head.submit("job", name=name)
    refuse_all(head)
    head.handler.on_registered("unrelated")
    head.later(HOUR)
    assert not head.running
    assert head.states() == {"job": ("waiting", 0)}
    assert f"waits for code that can run here: {REASON}" in str(finish(head.handler.why("job", head.now)))
    remedy(head)
    head.later(1)
    head.finish_all()
    assert head.states() == {"job": ("done", 1)}


def test_a_dag_that_has_begun_fails_instead_of_running_a_function_twice(head: Head) -> None:
    head.submit("job", name=DIAMOND)
    head.finish()
    refuse_all(head)
    assert head.states() == {"job": ("failed", 1)}


def test_a_registration_during_the_run_is_not_missed(head: Head) -> None:
    head.submit("job")
    head.handler.on_registered("f")
    refuse_one(head)
    assert head.finish_all() == ["job"]


def test_the_job_keeps_its_place_in_its_lock_until_it_is_cancelled(head: Head) -> None:
    head.submit("first", lock="order")
    head.submit("second", name="g", lock="order")
    refuse_all(head)
    assert head.states() == {"first": ("waiting", 0), "second": ("waiting", 0)}
    assert head.cancel("first")
    head.handler.on_registered("f")
    head.later(1)
    assert head.finish_all() == ["second"]
