"""What a draining group still serves, and what it leaves to other members."""

from __future__ import annotations

from contextlib import closing

import pytest

from ray_sched.config import Config
from ray_sched.core.lifecycle.mode import LAST_PHASE_S, SHORT_S
from ray_sched.errors import RaySchedError
from ray_sched.ingress.handler import LEAVE_S
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.message_types import LEAVE
from tests.world.head import Head
from tests.world.messages import ADDRESS, CLIENT, DIAMOND
from tests.world.node import Node

PLAIN = {"detached": False, "caller": CLIENT, "reply_to": ADDRESS}
MOVABLE = {**PLAIN, "may_move": True}


@pytest.fixture
def stopped(tmp_path):
    with closing(Head(tmp_path)) as head:
        yield head


@pytest.fixture
def head(stopped):
    """Has two executors. One has just started a job of `report`. The function `mail` is known to be short."""
    stopped.up().submit("long", name="report")
    stopped.nodes[1] = Node(("10.0.0.1", 1))
    stopped.settle()
    stopped.handler.table.set_run_time("mail", 100_000)
    return stopped


def drain(head, left_s):
    running = head.handler.drain(head.now, left_s)
    head.settle()
    return running


def served(head):
    """Let the second executor work, and return what it has run."""
    ids = []
    while runs := head.nodes[1].open:
        ids.append(runs[0].id)
        head.nodes[1].succeed(runs[0])
        head.settle()
    return sorted(ids)


def test_short_work_is_served_until_the_long_call_ends(head):
    head.later(SHORT_S)
    assert drain(head, 600) == 1 and head.handler.takes_calls
    head.submit("call", name="mail", **PLAIN)
    head.submit("new function", **PLAIN)
    head.submit("job", name="mail")
    head.submit("delayed", name="mail", delay_s=1.0)
    head.submit("next report", name="report")
    with pytest.raises(RaySchedError, match="the group was stopped"):
        head.submit("long call", name="report", **PLAIN)
    head.later(1.0)
    assert served(head) == ["call", "delayed", "job", "new function"]
    assert head.finish() == "long"
    assert drain(head, 500) == 0 and not head.handler.takes_calls
    head.down_and_up()
    assert head.running == ["next report"]


@pytest.mark.parametrize("earlier", [[], [600]], ids=["default grace period", "end of a long one"])
def test_the_last_phase_starts_nothing(head, earlier):
    for left_s in *earlier, Config().stop_timeout_s:
        assert drain(head, left_s) == 1
    head.submit("job", name="mail")
    with pytest.raises(RaySchedError, match="the group was stopped"):
        head.submit("call", name="mail", **PLAIN)
    assert served(head) == []


def test_service_resumes_if_a_short_function_takes_long(head):
    head.handler.table.set_run_time("report", 1000)
    drain(head, 600)
    head.submit("job", name="mail")
    assert served(head) == []
    head.later(SHORT_S)
    drain(head, 595)
    assert served(head) == ["job"]


def test_a_job_of_unknown_length_starts_only_while_most_of_the_grace_period_is_left(head):
    drain(head, LAST_PHASE_S + 10)
    head.submit("early")
    assert served(head) == ["early"]
    head.later(9)
    drain(head, LAST_PHASE_S + 1)
    head.submit("late", name="other")
    head.submit("short", name="mail")
    assert served(head) == ["short"]


def test_a_member_returns_the_calls_that_can_move_and_finishes_the_others(stopped):
    head = stopped.up(is_durable=False, join="10.0.0.9")
    head.handler.members += ("10.0.0.9",)
    head.submit("retried", retries=1, **MOVABLE)
    head.fail(after_s=0.5)
    head.submit("running", "waiting", "input", "needed", **MOVABLE)
    head.submit("dag", name=DIAMOND, **MOVABLE)
    head.submit("dependent", inputs=["input"], **MOVABLE)
    head.submit("older client", inputs=["needed"], **PLAIN)
    head.submit("stored", result_key="result", **MOVABLE)
    assert drain(head, 20) == 5 and not head.handler.takes_calls
    for id in "waiting", "input", "dag", "dependent":
        error = cb.Value.FromString(*head.answers[id]).error
        assert (error.cause, error.input_id) == (cb.RemoteError.NOT_STARTED, "")
    head.later(0.5)
    assert sorted(head.finish_all()) == ["needed", "older client", "retried", "running", "stored"]


def test_an_idle_member_sends_its_clients_away_and_gives_them_time(stopped):
    head = stopped.up(is_durable=False, join="10.0.0.9")
    head.handler.members += ("10.0.0.9",)
    head.submit("call", **MOVABLE)
    head.finish()
    assert drain(head, 20) is None and head.answers[LEAVE.decode()]
    head.later(LEAVE_S)
    assert drain(head, 19) == 0
