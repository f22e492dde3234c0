"""Calls that wait for the end of async calls neither starve nor keep their executor closed."""

import math

from ray_sched.core.runs.postponed import CLOSED_S, PostponedCalls
from ray_sched.core.runs.requests import RunRequest, run_header


def request() -> RunRequest:
    return RunRequest("id", run_header(b"", ("f",)), b"")


def test_a_call_stays_for_as_long_as_it_has_waited() -> None:
    postponed = PostponedCalls()
    postponed.add(first := request(), 10.0)
    assert postponed.take_due(10.0, math.inf) == [first]
    postponed.add(again := request(), 14.0)
    assert postponed.take_due(17.0, math.inf) == [] and postponed.least_depth == 1
    assert postponed.take_due(18.0, math.inf) == [again]
    postponed.add(last := request(), 19.0)
    assert postponed.take_all(20.0) == [last] and not postponed.least_depth


def test_the_executor_opens_again_for_a_while_after_the_call_has_gone_back() -> None:
    postponed, opens_at = PostponedCalls(), 10.0 + CLOSED_S
    postponed.add(request(), 10.0)
    assert postponed.take_due(10.0, math.inf) and postponed.least_depth == 1
    postponed.take_due(opens_at, math.inf)
    postponed.add(request(), opens_at)
    assert not postponed.least_depth
    postponed.take_due(opens_at + CLOSED_S, math.inf)
    assert postponed.least_depth == 1


def test_a_cancelled_call_goes_back_at_once() -> None:
    postponed = PostponedCalls()
    postponed.add(request(), 10.0)
    postponed.take_all(10.0)
    postponed.add(again := request(), 100.0)
    again.is_cancelled = True
    assert postponed.take_due(100.0, math.inf) == [again]
