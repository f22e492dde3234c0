"""What an executor reports of its load, and when."""

from __future__ import annotations

import pytest

from ray_sched.core.runs.load import LATE_S, MAX_CACHE_EVENTS, REPEATS_S, ExecutorLoad, Utilization
from ray_sched.wire import internal_pb2 as internal


def test_utilization_is_the_busy_share_of_each_period() -> None:
    utilization = Utilization(0.0)
    utilization.begin(1.0)
    utilization.end(3.0)
    assert utilization.take(4.0) == 0.5
    assert utilization.take(5.0) == 0.0
    assert utilization.take(5.0) == 0.0


def test_unfinished_work_counts_in_each_period() -> None:
    utilization = Utilization(0.0)
    utilization.begin(5.0)
    assert utilization.take(10.0) == 0.5
    assert utilization.take(20.0) == 1.0
    utilization.end(21.0)
    assert utilization.take(30.0) == pytest.approx(0.1)


def report(load: ExecutorLoad, now: float, runs: int = 0) -> dict[str, int]:
    """Return the run times of the next report."""
    status = internal.ThreadStatus()
    status.MergeFromString(load.take_runs(runs, now))
    return {each.function: each.microseconds for each in status.run_times}


def test_an_interrupted_run_among_short_ones_does_not_make_the_function_long() -> None:
    load = ExecutorLoad()
    for run_s in [0.00002] * 10 + [0.004] + [0.00002] * 10:
        load.ran("f", run_s, 1.0)
        assert load.usual_s("f") < 0.0001
    assert load.usual_s("f") == pytest.approx(0.00002, rel=0.2)


def test_a_function_is_late_after_its_usual_time_unless_it_is_new_or_long() -> None:
    load = ExecutorLoad()
    load.ran("short", 0.2, 1.0)
    load.ran("long", 5.0, 1.0)
    late_s = [load.late_after_s(name) - LATE_S for name in ("short", "long", "new")]
    assert late_s == pytest.approx([0.2, 0.0, 0.0], abs=1e-5)


def test_a_report_is_due_at_once_after_long_or_changed_runs_but_not_after_short_ones() -> None:
    load = ExecutorLoad()
    load.ran("f", 0.0001, 1.0)
    assert load.due_at == 1.0, "its run time is new"
    assert report(load, 1.0) == {"f": 101}
    load.ran("f", 0.0001, 1.001)
    assert load.due_at == 1.0 + REPEATS_S[0]
    for _ in range(5):
        load.ran("f", 0.0001, 1.002)
    assert load.due_at == 1.002, "its runs took half a millisecond together"
    assert report(load, 1.002) == {}


def test_a_first_run_that_loads_modules_does_not_count_for_long() -> None:
    load = ExecutorLoad()
    load.ran("f", 0.2, 1.0)
    assert report(load, 1.0) == {"f": 200_001}
    load.ran("f", 0.001, 2.0)
    assert report(load, 2.0) == {"f": 1001}


def test_an_idle_executor_repeats_its_report() -> None:
    load = ExecutorLoad()
    load.ran("f", 1.0, 0.0)
    report(load, 0.0, runs=1)
    assert load.due_at is None
    for interval_s in (*REPEATS_S, None):
        report(load, 1.0)
        assert load.due_at == (None if interval_s is None else 1.0 + interval_s)


def test_the_next_status_has_the_latest_cache_events_in_order() -> None:
    load = ExecutorLoad()
    for number in range(MAX_CACHE_EVENTS):
        load.cache.fetched(str(number), 1e9, is_cached=False)
    load.cache.evicted("old")
    load.cache.fetched("new", 0.002, is_cached=True)
    events = internal.ThreadStatus.FromString(load.take_runs(0, 1.0)).cache_events
    assert len(events) == MAX_CACHE_EVENTS
    assert events[-2:] == [
        internal.CacheEvent(key="old"),
        internal.CacheEvent(key="new", is_cached=True, fetch_us=2000),
    ]
    assert load.take_runs(0, 2.0) == b""


def test_queued_calls_go_back_after_every_fifth_failure_in_a_row() -> None:
    load = ExecutorLoad()
    failed = [*range(1, 13), *range(14, 20)]  # run 13 succeeds
    assert [number for number in failed if load.failed(number, 1.0)] == [5, 10, 18]
