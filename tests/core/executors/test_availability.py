"""Which executors may get a call: free ones, those with capacity, and overloaded ones."""

from __future__ import annotations

from typing import Any

import pytest

from ray_sched.config import Config
from ray_sched.core.executors.availability import CAPACITY_US, LONG_US
from ray_sched.core.executors.executor import Address
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.wire.internal_pb2 import ThreadStatus
from tests.core.checks import check_table
from tests.core.tables import A, B, free, status, table

# --- executors that report no load ---


@pytest.mark.parametrize("local", [False, True])
def test_an_executor_with_functions_is_free_only_in_local_mode(local: bool) -> None:
    t = table(local=local)
    t.on_status(status(A), 0.0)
    assert free(t) == {A}
    t.on_status(status(A, "f"), 1.0)
    assert free(t) == ({A} if local else set())


def test_gpu_executors_are_free_for_gpu_functions_only() -> None:
    t = table()
    t.on_status(status(A, kind="gpu"), 0.0)
    assert (free(t), free(t, gpu=True)) == (set(), {A})
    t.on_status(status(A, kind="cpu"), 1.0)
    assert (free(t), free(t, gpu=True)) == ({A}, set())


def test_a_one_shot_call_occupies_an_executor_until_its_next_status() -> None:
    t = table()
    t.on_status(status(A), 0.0)
    t.book(t.executors[A], 0.0)
    assert free(t) == set()
    t.on_status(status(A), 0.1)
    assert free(t) == {A}


# --- overloaded executors ---


@pytest.mark.parametrize(("utilization", "backs_off"), [(0.7, False), (0.71, True)])
def test_a_busy_executor_backs_off_for_five_seconds(utilization: float, backs_off: bool) -> None:
    t = table()
    t.on_status(status(A, utilization=utilization), 0.0)
    t.on_status(status(A, utilization=0.1), 1.0)
    t.age(4.9)
    assert t.executors[A].overloaded == backs_off
    t.age(5.0)
    assert not t.executors[A].overloaded


@pytest.mark.parametrize("how", ["always", "pinned", "lost by the other one", "the other one left"])
def test_the_only_executor_of_a_function_does_not_back_off(how: str) -> None:
    t = table()
    if how != "pinned":
        t.on_status(status(A, "f"), 0.0)
    if how.endswith(("one", "left")):
        t.on_status(status(B, "f"), 0.0)
    t.on_status(status(A, *t.functions, utilization=0.9), 0.0)
    assert t.executors[A].overloaded == (how != "always")
    if how == "pinned":
        t.pinned(A, "f", 1.0)
    elif how == "lost by the other one":
        t.on_status(status(B), 1.0)
    else:
        t.remove(B)
    assert not t.executors[A].overloaded
    check_table(t)


@pytest.mark.parametrize("limit", [1000, 0])
def test_an_executor_is_overloaded_after_too_many_calls_within_five_seconds(limit: int) -> None:
    t = table(max_recent_calls=limit)
    t.age(100.0)
    t.on_status(status(A, "f"), 100.0)
    executor = t.executors[A]
    t.note_calls([executor] * 1000)
    assert not executor.overloaded
    t.note_calls([executor])
    t.age(104.0)
    assert executor.overloaded == bool(limit)
    t.age(105.5)
    assert not executor.overloaded


def test_a_suspected_executor_is_overloaded_until_it_reports() -> None:
    t = table()
    t.on_status(status(A, "f"), 5.0)
    t.suspect(A)
    assert t.executors[A].overloaded
    t.on_status(status(A, "f"), 5.0)
    assert not t.executors[A].overloaded
    assert t.executors[A].last_seen == 5.0


def test_an_executor_whose_send_queue_is_full_is_overloaded_until_that_has_capacity() -> None:
    t = table(max_recent_calls=1)
    t.on_status(status(A, "f"), 0.0)
    t.suspect(A, full=True)
    t.on_status(status(A, "f"), 1.0)
    t.on_status(status(A, "f", "g"), 1.0)
    assert t.executors[A].overloaded
    t.relieve(A)
    assert not t.executors[A].overloaded
    t.note_calls([t.executors[A]] * 2)
    t.suspect(A)
    t.relieve(A)
    assert t.executors[A].overloaded, "it was also sent too many calls"


# --- executors that report their load ---


def load(t: ExecutorTable, now: float, in_flight: int = 0, address: Address = A, **fields: Any) -> None:
    t.on_load(address, ThreadStatus(running=True, **fields), fields.get("open", 0) + in_flight, now)


def reporting(*addresses: Address) -> ExecutorTable:
    t = ExecutorTable(Config(), places_calls=True)
    for address in addresses or (A,):
        t.on_status(status(address, takes_runs=True), 0.0)
        load(t, 0.0, address=address)
    return t


def with_capacity(t: ExecutorTable) -> set[Address]:
    check_table(t)
    return {e.address for e in t.with_capacity["cpu"]}


def test_an_executor_has_capacity_when_it_is_idle_and_not_during_a_long_run() -> None:
    t = reporting()
    assert with_capacity(t) == {A} and free(t) == set()
    t.add_runs(t.executors[A], 10 * CAPACITY_US, 1, 1.0)
    assert with_capacity(t) == set()
    load(t, 1.0, open=1)
    assert with_capacity(t) == set()
    load(t, 1.2)
    assert with_capacity(t) == {A}


def test_an_executor_has_capacity_for_short_runs_that_take_a_millisecond_together() -> None:
    t = reporting()
    for _ in range(10):
        assert with_capacity(t) == {A}
        t.add_runs(t.executors[A], 100, 1, 1.0)
    assert with_capacity(t) == set()
    load(t, 1.0, in_flight=3)  # it has finished seven runs
    assert t.executors[A].left_us == 300
    assert with_capacity(t) == {A}


@pytest.mark.parametrize("fields", [{"open": 3}, {"is_late": True}])
def test_runs_from_other_schedulers_and_late_functions_take_the_capacity(fields: dict[str, int]) -> None:
    t = reporting()
    load(t, 1.0, **fields)
    assert with_capacity(t) == set()
    load(t, 1.0)
    assert with_capacity(t) == {A}


def test_while_a_function_waits_for_a_nested_call_there_is_only_capacity_for_nested_calls() -> None:
    t = reporting()
    load(t, 1.0, least_depth=1)
    assert with_capacity(t) == set()
    assert [e.address for e in t.limited_capacity] == [A]
    load(t, 1.0)
    assert with_capacity(t) == {A} and not t.limited_capacity


def test_the_first_run_on_a_new_executor_does_not_make_a_function_long() -> None:
    t = reporting()
    t.set_run_time("short", 2000)
    load(
        t,
        1.0,
        run_times=[
            {"function": name, "microseconds": 500_000, "is_first": True} for name in ("short", "new")
        ],
    )
    assert t.run_us == {"short": 2000, "new": 500_000}


@pytest.mark.parametrize("how", ["remove", "died", "suspect"])
def test_an_executor_that_is_gone_or_unreachable_has_no_capacity(how: str) -> None:
    t = reporting(A, B)
    getattr(t, how)(A)
    assert with_capacity(t) == {B}


# --- sending ahead ---


def measure(t: ExecutorTable, round_trip_s: float) -> int:
    """Let a run of 10 ms end after this round trip. Return the round trip that the table assumes, in us."""
    t.add_runs(t.executors[A], 10_000, 1, 0.0)
    load(t, 0.010 + round_trip_s, last_run_age_us=10_000)
    return t.executors[A].round_trip_us


def test_the_round_trip_falls_at_once_and_rises_slowly() -> None:
    t = reporting()
    measured = [measure(t, seconds) for seconds in (0.004, 0.002, 0.050, 0.002)]
    assert measured == pytest.approx([4000, 2000, 2250, 2000], abs=2)


def test_a_distant_executor_has_capacity_for_the_runs_of_a_round_trip() -> None:
    t = reporting()
    round_trip_us = measure(t, 0.002)
    assert t.capacity_us(t.executors[A]) == CAPACITY_US + round_trip_us


@pytest.mark.parametrize(
    ("run_us", "has_next_call", "is_sent_ahead"),
    [(10_000, True, True), (10_000, False, False), (LONG_US, True, False)],
)
def test_the_next_run_is_sent_so_that_it_arrives_just_before_the_end(
    run_us: int, has_next_call: bool, is_sent_ahead: bool
) -> None:
    t = reporting()
    measure(t, 0.002)
    t.add_runs(t.executors[A], run_us, 1, 1.0)
    due = 1.0 + (run_us - CAPACITY_US) / 1e6  # both runs take equally long to get there
    t.look_ahead(due - 0.0001, lambda executor: has_next_call)
    assert with_capacity(t) == set()
    t.look_ahead(due + 0.0001, lambda executor: has_next_call)
    assert with_capacity(t) == ({A} if is_sent_ahead else set())


def test_the_next_run_is_sent_in_the_last_tenth_of_a_long_one() -> None:
    t = reporting()
    measure(t, 0.002)
    t.add_runs(t.executors[A], 100_000, 1, 1.0)
    t.look_ahead(1.089, lambda executor: True)
    assert with_capacity(t) == set()
    t.look_ahead(1.091, lambda executor: True)
    assert with_capacity(t) == {A}


def test_only_one_long_run_is_sent_ahead_and_the_next_one_after_a_status() -> None:
    t = reporting()
    measure(t, 0.002)
    for now in 1.0, 1.009:
        t.add_runs(t.executors[A], 10_000, 1, now)
    t.look_ahead(1.0119, lambda executor: True)
    assert with_capacity(t) == set()
    load(t, 1.012, open=1, last_run_age_us=1000)
    t.look_ahead(1.0189, lambda executor: True)
    assert with_capacity(t) == set()
    t.look_ahead(1.0191, lambda executor: True)
    assert with_capacity(t) == {A}
