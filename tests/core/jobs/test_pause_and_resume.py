"""`ray-sched pause` and `resume`: which calls are held, and what a pause survives."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from ray_sched.core.catalog.updates import Update
from ray_sched.core.limits.limits import ALL_JOBS, PAUSE_PREFIX
from ray_sched.core.slices import SLICE
from ray_sched.errors import RaySchedError
from ray_sched.ingress import call_reports
from ray_sched.wire import blocks, jobs_pb2
from ray_sched.wire import cloudburst_pb2 as cb
from tests.world.head import Head
from tests.world.messages import ADDRESS, CHAIN, CLIENT, DIAMOND, PEER, arguments, header
from tests.world.node import Node

PLAIN: dict[str, Any] = {"detached": False, "caller": CLIENT, "reply_to": ADDRESS}
HTTP: dict[str, Any] = PLAIN | {"as_json": True, "is_awaited_over_http": True}


def set_paused(head: Head, name: str, *, is_paused: bool = True, is_known: bool = True) -> bool:
    message = jobs_pb2.SetPause(name=name, is_paused=is_paused, is_known=is_known)
    return cb.GenericResponse.FromString(head.ask(head.handler.jobs.on_pause, message)).success


def pause(head: Head, name: str) -> None:
    """Pause while the executor runs the oldest of its runs."""
    for run in head.node.open[:1]:
        head.node.outcomes.start(run)
    assert set_paused(head, name)


def resume(head: Head, name: str) -> bool:
    return set_paused(head, name, is_paused=False)


def set_limit(head: Head, name: str, concurrency: int) -> None:
    head.ask(head.handler.jobs.on_limit, jobs_pb2.SetLimit(name=name, concurrency=concurrency))


def held(head: Head) -> dict[str, int]:
    return {each["name"]: each["held"] for each in call_reports.status(head.owner, head.now)["pauses"]}


@pytest.mark.parametrize(
    ("name", "fields"),
    [
        ("f", {}),
        ("f", {"name": "f~hash"}),
        ("f", {"lock": "one"}),
        ("f", PLAIN),
        ("api", {"limit": "api"}),
        ("django/default/mail", {"queue": "django/default/mail"}),
        (ALL_JOBS, {}),
    ],
)
def test_a_pause_holds_waiting_and_new_calls_in_order(head: Head, name: str, fields: dict[str, Any]) -> None:
    set_limit(head, "api", 2)
    head.submit("running", "first", "second", **fields)
    pause(head, name)
    head.submit("new", **fields)
    head.submit("other", name="g", **PLAIN)
    assert head.finish_all() == ["running", "other"]
    assert held(head) == {name: 3}
    assert resume(head, name)
    assert head.finish_all() == ["first", "second", "new"]
    assert not resume(head, name)
    assert not (held(head) or head.owner.rules.waiting or head.owner.rules.bytes)


@pytest.mark.parametrize("restart", [Head.restart_ingress, Head.lose_power, Head.down_and_up])
def test_a_pause_and_its_end_survive_restarts(head: Head, restart: Callable[[Head], None]) -> None:
    pause(head, "f")
    head.submit("job", lock="one")
    head.submit("next", name="g", lock="one")
    restart(head)
    head.later(1)
    assert (head.running, held(head)) == ([], {"f": 1})
    assert head.states() == {"job": ("waiting", 0), "next": ("waiting", 0)}
    resume(head, "f")
    assert head.finish_all() == ["job", "next"]
    restart(head)
    assert held(head) == {}


def test_pause_returns_when_the_executor_has_returned_what_it_has_not_started(head: Head) -> None:
    head.submit("sent")
    head.node.is_cut = True
    head.replies.clear()
    message = jobs_pb2.SetPause(name="f", is_paused=True, is_known=True)
    head.handler.jobs.on_pause(message.SerializeToString(), PEER, head.now)
    head.later(1)
    assert (head.running, head.replies) == (["sent"], [])
    [run], head.node.is_cut = head.node.open, False
    head.later(1)
    assert len(head.replies) == 1
    assert not head.node.outcomes.start(run)
    assert head.states() == {"sent": ("waiting", 0)}


def test_nothing_is_sent_while_a_long_queue_is_searched(head: Head) -> None:
    ids = [f"job{number}" for number in range(3 * SLICE)]
    head.submit(*ids)
    pause(head, "f")
    assert head.finish_all() == ids[:1]
    resume(head, "f")
    assert (head.running, held(head)) == (ids[1:2], {})


def test_retries_and_due_jobs_are_held(head: Head) -> None:
    head.submit("failing", retries=1)
    head.submit("delayed", delay_s=100)
    pause(head, "f")
    head.fail()
    for _ in range(3):
        head.later(50)
    assert (head.running, held(head)) == ([], {"f": 2})


def test_a_call_stays_until_all_its_pauses_have_ended(head: Head) -> None:
    pause(head, "f")
    pause(head, ALL_JOBS)
    head.submit("job", "cancelled")
    assert head.cancel("cancelled")
    resume(head, "f")
    assert (head.running, held(head)) == ([], {ALL_JOBS: 1})
    assert call_reports.one_call(head.owner, "job", head.now).waits_for == "the end of the pause of all jobs"
    resume(head, ALL_JOBS)
    assert head.finish_all() == ["job"]


def test_the_pause_of_an_app_follows_its_releases(head: Head) -> None:
    def deploy(number: int, *functions: str) -> None:
        head.nodes[0] = Node(("10.0.0.1", 0), kind=f"shop@{number}")
        head.handler.learn(Update(1, number, kinds=dict.fromkeys(functions, f"shop@{number}")), head.now)
        head.settle()

    deploy(1, "f")
    pause(head, "shop")
    head.submit("old")
    head.submit("added", name="g")
    deploy(2, "f", "g")
    assert (head.running, held(head)) == ([], {"shop": 2})
    resume(head, "shop")
    assert head.finish_all() == ["old", "added"]


@pytest.mark.parametrize("dag", [CHAIN, DIAMOND])
@pytest.mark.parametrize("name", ["b", None])
def test_a_dag_that_has_begun_finishes_and_others_are_held(head: Head, dag: str, name: str | None) -> None:
    head.submit("begun", "waiting", name=dag)
    pause(head, name or dag)
    head.submit("new", name=dag)
    head.finish_all()
    assert head.states() == {"begun": ("done", 1), "waiting": ("waiting", 0), "new": ("waiting", 0)}
    resume(head, name or dag)
    head.finish_all()
    assert {*head.states().values()} == {("done", 1)}


def test_a_nested_call_passes_only_while_a_paused_call_may_wait_for_it(head: Head) -> None:
    head.nodes[1] = Node(("10.0.0.1", 1))
    head.submit("outer")
    pause(head, "f")
    head.submit("nested job", depth=1)
    head.submit("awaited", depth=1, **PLAIN)
    assert head.running == ["outer", "awaited"]
    head.finish()
    head.submit("of another function", depth=1, **PLAIN)
    assert held(head) == {"f": 2}


def test_the_items_of_a_block_are_held_and_can_be_cancelled(head: Head) -> None:
    head.submit("running", name="g")
    block = blocks.joined([arguments(number).SerializeToString() for number in range(3)])
    assert not head.owner.submit(header(chunk_size=0), ["map"], [block], head.now)
    pause(head, "f")
    assert head.cancel_now(blocks.item_id("map", 1))
    assert (head.finish_all(), held(head)) == (["running"], {"f": 2})
    resume(head, "f")
    assert head.finish_all() == [blocks.item_id("map", 0), blocks.item_id("map", 2)]


def test_http_requests_fail_instead_of_waiting(head: Head) -> None:
    head.submit("done", key="known", **HTTP)
    head.finish()
    head.submit("running", "waiting", **HTTP)
    pause(head, "f")
    head.submit("new", **HTTP)
    assert head.error("waiting") == head.error("new") == "'f' is paused: try again later"
    with pytest.raises(RaySchedError, match="'f' is paused"):
        head.submit("with a key", key="new", **HTTP)
    assert head.submit("repeated", key="known", **HTTP) == "done"


def test_held_calls_count_against_the_size_of_the_queue(stopped: Head) -> None:
    head = stopped.up(**{"scheduler.max_waiting_calls": 1})
    pause(head, "f")
    head.submit("held")
    with pytest.raises(RaySchedError, match="the queue is full"):
        head.submit("refused")


def test_up_paused_holds_the_jobs_on_the_disk_until_they_are_resumed(head: Head) -> None:
    head.submit("running", "job")
    head.files.start_paused.touch()
    head.restart_ingress()
    head.restart_ingress()
    assert (head.finish_all(), held(head)) == (["running"], {ALL_JOBS: 1})
    resume(head, ALL_JOBS)
    head.restart_ingress()
    assert (head.finish_all(), held(head)) == (["job"], {})


def test_an_unknown_name_is_not_paused_and_no_limit_passes_for_a_pause(head: Head) -> None:
    assert not set_paused(head, "typo", is_known=False)
    assert set_paused(head, CHAIN, is_known=False)
    assert held(head) == {CHAIN: 0}
    with pytest.raises(RaySchedError, match="must not begin with"):
        set_limit(head, PAUSE_PREFIX + CHAIN, 1)
