"""The backoffs between attempts that a user has chosen: with `retry_delay_s`, or by raising `Retry`."""

from __future__ import annotations

import math
import random

import pytest

from ray_sched.core.backoff import retry_delay_s
from ray_sched.errors import RaySchedError
from tests.core.jobs.actions import YEAR, both_ways, step
from tests.world.head import DAY, HOUR, Head
from tests.world.messages import DIAMOND


@pytest.mark.parametrize(
    ("option", "failures", "least_s", "most_s"),
    [
        ([10], 1, 10, 15),
        ([10], 3, 20, 60),
        ([10], 10_000, HOUR / 2, HOUR),
        ([DAY], 5, DAY, 2 * DAY),
        ([10, 60], 3, 20, 60),
        ([10, 60], 9, 30, 60),
        ([60, 60], 2, 60, 60),
        ([0], 4, 0, 0),
    ],
)
def test_backoffs_double_and_vary_within_the_option(
    option: list[float], failures: int, least_s: float, most_s: float
) -> None:
    rng = random.Random(1)
    delays_s = [retry_delay_s(failures, rng.random(), option) for _ in range(200)]
    margin_s = (most_s - least_s) / 10
    assert least_s <= min(delays_s) <= least_s + margin_s
    assert most_s - margin_s <= max(delays_s) <= most_s


@pytest.mark.parametrize(("option", "state"), [([], "failed"), ([10], "done")])
def test_five_retries_outlast_a_server_that_is_away_for_ten_seconds(
    head: Head, option: list[float], state: str
) -> None:
    head.submit("mail", retries=5, retry_delay_s=option)
    back_at = head.now + 10
    while head.now < back_at + 10:
        if head.running:
            head.fail() if head.now < back_at else head.finish()
        head.later(0.5)
    assert head.states()["mail"][0] == state


@pytest.mark.parametrize("restart", [Head.settle, Head.restart_ingress, Head.lose_power, Head.down_and_up])
@pytest.mark.parametrize("is_raised", [False, True])
@pytest.mark.parametrize("lock", ["", "kept in memory"])
def test_a_long_backoff_outlasts_restarts(head: Head, restart: object, is_raised: bool, lock: str) -> None:
    head.submit("job", retries=1, retry_delay_s=[1] if is_raised else [DAY, DAY], lock=lock)
    head.fail(DAY if is_raised else None)
    restart(head)  # type: ignore[operator]
    assert head.watch("job") == "held"
    head.later(DAY - 10)
    head.later(1)
    assert head.running == []
    head.later(10)
    assert head.finish_all() == ["job"]


@both_ways
def test_a_raised_backoff_takes_its_time_after_the_clock_was_set_back(head: Head, how: str) -> None:
    head.submit("job", retries=1)
    head.fail(DAY)
    step(head, -YEAR, how)
    head.later(DAY - HOUR)
    assert head.running == []
    head.later(HOUR + 1)
    assert head.finish_all() == ["job"]


def test_a_step_of_a_dag_chooses_the_backoff_of_the_whole(head: Head) -> None:
    head.submit("dag", name=DIAMOND, retries=1)
    head.fail(HOUR)
    assert head.jobs()["dag"].due_at == pytest.approx(head.unix_s + HOUR, abs=1)


@pytest.mark.parametrize("after_s", [math.nan, math.inf, -1])
def test_a_raised_backoff_that_is_no_time_is_ignored(head: Head, after_s: float) -> None:
    head.submit("job", retries=1)
    head.fail(after_s)
    head.later(1)
    assert head.finish_all() == ["job"]


@pytest.mark.parametrize("option", [[math.nan], [-1], [2, 1], [1, 2, 3]], ids=str)
def test_a_wrong_option_is_refused(head: Head, option: list[float]) -> None:
    with pytest.raises(RaySchedError, match="retry_delay_s must be the initial and the maximum"):
        head.submit("job", retries=1, retry_delay_s=option)


def test_the_backoff_of_a_plain_call_outlasts_a_restart_of_the_ingress(head: Head) -> None:
    head.submit("call", detached=False, retries=1)
    head.fail(HOUR)
    head.restart_ingress()
    head.later(HOUR - 10)
    assert head.running == []
    head.later(10)
    assert head.finish_all() == ["call"]
