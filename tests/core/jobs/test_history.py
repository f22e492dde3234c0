"""The calls of each function, for each minute of the last week."""

from __future__ import annotations

import pytest

from ray_sched.core.stats import tallies
from ray_sched.wire import jobs_pb2 as pb
from tests.world.head import DAY, HOUR, Head

WEEK_MINUTES = 7 * 24 * 60


def history(head: Head, **wanted) -> pb.History:
    request = pb.ReadHistory(**{"minutes": WEEK_MINUTES, **wanted})
    return pb.History.FromString(head.ask(head.handler.jobs.on_history, request))


def counts(head: Head, **wanted) -> dict[str, tuple[int, int, int]]:
    return {
        each.function: (each.calls, each.failed, each.retries) for each in history(head, **wanted).by_function
    }


def test_calls_failures_and_retries_are_counted_for_all_versions_of_a_function(head: Head) -> None:
    head.submit("1", name="f~0123456789ab", detached=False)
    head.submit("2", name="f~ba9876543210")
    head.finish_all()
    head.submit("3", name="g", retries=1)
    head.fail()
    head.later(1)
    head.fail()
    head.submit("4", name="g", delay_s=5)
    head.cancel("4")
    assert counts(head) == {"f": (2, 0, 0), "g": (2, 1, 1)}
    assert counts(head, function="g") == {"g": (2, 1, 1)}


def test_the_wait_for_a_limit_counts_and_a_delay_does_not(head: Head) -> None:
    head.ask(head.handler.jobs.on_limit, pb.SetLimit(name="one", concurrency=1))
    head.submit("1", "2", limit="one")
    head.submit("3", name="late", delay_s=20)
    for _ in range(4):
        head.later(1)
    head.finish_all()
    for _ in range(20):
        head.later(1)
    head.finish_all()
    waits = {each.function: (each.waited_s, each.longest_wait_s) for each in history(head).by_function}
    assert waits == {"f": pytest.approx((4.5, 4.5), abs=0.5), "late": pytest.approx((0, 0), abs=0.1)}


def test_each_call_is_in_its_minute_and_stays_for_a_week(head: Head) -> None:
    head.later(0)
    minutes = []
    for id, interval_s in ("1", 5 * 60), ("2", HOUR), ("3", 0):
        minutes.append(head.unix_s // 60 * 60)
        head.submit(id, detached=False)
        head.finish()
        head.later(interval_s)
    assert [(each.at, each.calls) for each in history(head).by_time] == [(each, 1) for each in minutes]
    assert counts(head, minutes=30) == {"f": (1, 0, 0)}
    assert sum(each.calls for each in history(head, step_minutes=60).by_time) == 3

    head.later(7 * DAY - HOUR / 2)
    head.submit("4", detached=False)
    head.finish()
    assert counts(head) == {"f": (2, 0, 0)}
    assert head.files.jobs._read("SELECT count(*) FROM history") == [(2,)]


@pytest.mark.parametrize("event", ["restart_ingress", "lose_power", "down_and_up"])
def test_the_history_outlives_the_group_and_counts_nothing_twice(head: Head, event: str) -> None:
    head.submit("1", "2", detached=False)
    head.finish_all()
    if event != "down_and_up":
        head.later(tallies.PERIOD_S)
    getattr(head, event)()
    assert counts(head) == {"f": (2, 0, 0)}


def test_very_many_functions_count_together(head: Head, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tallies, "MAX_FUNCTIONS", 2)
    for name in "fghi":
        head.submit(name, name=name, detached=False)
        head.finish()
    assert counts(head) == {"f": (1, 0, 0), "g": (1, 0, 0), tallies.OTHERS: (2, 0, 0)}
