"""Which executors may get a call: free ones, those with room, and overloaded ones."""

from __future__ import annotations

import pytest

from ray_sched.core.placement.availability import COUNT_MASK, ROOM_US
from ray_sched.core.placement.executor import Address
from ray_sched.core.placement.executor_table import ExecutorTable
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
    t.book(t.executors[A])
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


def test_an_executor_whose_send_queue_is_full_is_overloaded_until_that_has_room() -> None:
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


def reporting(*addresses: Address) -> ExecutorTable:
    t = table()
    for address in addresses or (A,):
        t.on_status(status(address), 0.0)
        t.on_load(address, 0, 0, 0, 0.0)
    return t


def with_room(t: ExecutorTable) -> set[Address]:
    check_table(t)
    return {e.address for e in t.room["cpu"]}


def test_an_executor_has_room_when_it_is_idle_and_not_during_a_long_run() -> None:
    t = reporting()
    assert with_room(t) == {A} and free(t) == set()
    assert t.add_run(t.executors[A], ROOM_US, 1.0) == 1
    assert with_room(t) == set()
    t.on_load(A, 1, 1, 0, 1.1)
    assert with_room(t) == set()
    t.on_load(A, 1, 0, 0, 1.2)
    assert with_room(t) == {A}


def test_an_executor_has_room_for_short_runs_that_take_a_millisecond_together() -> None:
    t = reporting()
    for _ in range(10):
        assert with_room(t) == {A}
        t.add_run(t.executors[A], 100, 1.0)
    assert with_room(t) == set()
    t.on_load(A, 7, 0, 0, 1.0)  # it has finished seven runs, and three are in flight
    assert t.executors[A].left_us == 300
    assert with_room(t) == {A}


def test_runs_from_other_schedulers_take_room() -> None:
    t = reporting()
    t.on_load(A, 0, 3, 0, 1.0)
    assert with_room(t) == set()
    t.on_load(A, 0, 0, 0, 1.0)
    assert with_room(t) == {A}


def test_a_run_that_did_not_arrive_within_a_second_is_lost() -> None:
    t = reporting()
    t.add_run(t.executors[A], ROOM_US, 1.0)
    t.on_load(A, 0, 0, 0, 1.5)
    assert with_room(t) == set()
    t.on_load(A, 0, 0, 0, 2.5)
    assert with_room(t) == {A}


def test_the_count_of_runs_wraps_around_after_32_bits() -> None:
    t = reporting()
    t.executors[A].sent = COUNT_MASK
    assert t.add_run(t.executors[A], ROOM_US, 1.0) == 0
    t.on_load(A, COUNT_MASK, 0, 0, 1.1)
    assert with_room(t) == set()
    t.on_load(A, 0, 0, 0, 1.1)
    assert with_room(t) == {A}


def test_while_a_function_waits_for_a_nested_call_there_is_only_room_for_nested_calls() -> None:
    t = reporting()
    t.on_load(A, 0, 0, 1, 1.0)
    assert with_room(t) == set()
    assert [e.address for e in t.deep_room] == [A]
    t.on_load(A, 0, 0, 0, 1.0)
    assert with_room(t) == {A} and not t.deep_room


@pytest.mark.parametrize("how", ["remove", "died", "suspect"])
def test_an_executor_that_is_gone_or_unreachable_has_no_room(how: str) -> None:
    t = reporting(A, B)
    getattr(t, how)(A)
    assert with_room(t) == {B}
