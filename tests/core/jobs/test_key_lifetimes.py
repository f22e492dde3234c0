"""The option `key_ttl_s`."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from ray_sched.core.calls.effects import Write
from ray_sched.wire import calls_pb2 as pb
from tests.world.head import DAY, FOR_STORE, HOUR, Head
from tests.world.messages import DIAMOND

Restart = Callable[[Head], None]
restarts = pytest.mark.parametrize(
    "restart", [Head.settle, Head.restart_ingress, Head.lose_power, Head.down_and_up]
)


def holder(head: Head, id: str, **fields: object) -> str:
    """Submit a job with the key, and return the id of the job that runs for it."""
    return head.submit(id, **{"key": "k", "key_ttl_s": 0, **fields}) or id  # type: ignore[arg-type]


@pytest.mark.parametrize("name", ["f", DIAMOND])
def test_with_zero_only_one_waits(head: Head, name: str) -> None:
    assert holder(head, "1", name=name) == "1"
    assert head.running
    assert [holder(head, id, name=name, delay_s=10) for id in "234"] == ["2", "2", "2"]
    head.finish_all()
    assert holder(head, "5", name=name) == "2"
    head.later(10)
    assert holder(head, "6", name=name) == "6"
    head.finish_all()
    assert head.states() == dict.fromkeys("126", ("done", 1))
    assert not head.owner.results.keys.latest


@restarts
def test_with_zero_a_restart_leaves_the_key_with_the_one_that_waits(head: Head, restart: Restart) -> None:
    holder(head, "paused", retries=1)
    head.fail(DAY)
    restart(head)
    assert holder(head, "waits", delay_s=HOUR) == "waits"
    restart(head)
    assert holder(head, "later") == "waits"


def test_a_call_that_its_executor_returns_has_not_started(head: Head) -> None:
    holder(head, "returned")
    call = head.calls["returned"]
    head.owner.take_back(call, head.now + 10, head.now)
    head.node.outcomes.end(head.node.open[0], pb.Outcome(kind=pb.Outcome.RETURNED))
    assert holder(head, "later") == "returned"


@restarts
@pytest.mark.parametrize("ttl_s", [60, 30 * DAY])
@pytest.mark.parametrize("is_job", [False, True])
def test_a_key_lasts_for_its_time(head: Head, restart: Restart, ttl_s: float, is_job: bool) -> None:
    holder(head, "first", key_ttl_s=ttl_s, detached=is_job)
    head.finish(17)
    restart(head)
    head.later(ttl_s - 10)
    assert holder(head, "joins") == "first"
    head.later(11)
    assert holder(head, "new") == "new"


def test_a_short_time_ends_before_a_long_one_that_began_earlier(head: Head) -> None:
    head.submit("long", key="other")
    holder(head, "short", key_ttl_s=1)
    head.finish_all()
    head.now, head.unix_s = head.now + 1.5, head.unix_s + 1.5  # without a heartbeat
    assert holder(head, "new") == "new"


def test_the_result_lasts_as_long_as_the_key(head: Head) -> None:
    holder(head, "job", key_ttl_s=30 * DAY)
    head.is_store_stuck = True
    head.finish(FOR_STORE)
    writes: list[Write] = [write for write in head.writes if write.call is not None]
    assert [write.ttl_s(int(DAY)) for write in writes] == [30 * DAY]
