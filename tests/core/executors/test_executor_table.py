"""Which executors exist and what they hold, according to statuses, pins and other schedulers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from ray_sched.core.executors.executor import Address, Executor, Status
from ray_sched.core.executors.executor_table import NATIVE_GRACE_S, ExecutorTable
from ray_sched.wire.internal_pb2 import ThreadStatus
from tests.core.checks import check_table
from tests.core.tables import A, B, free, holders, status, table

# --- statuses and pins ---


@pytest.mark.parametrize(("named", "grace_s"), [(False, 1.0), (True, NATIVE_GRACE_S)])
def test_a_new_pin_survives_a_status_that_was_sent_before_it(named: bool, grace_s: float) -> None:
    t = table()
    t.on_status(status(A), 0.0)
    t.pinned(A, "f", 1.0, named=named)
    t.on_status(status(A), 0.9 + grace_s)
    assert holders(t, "f") == {A} and free(t) == set()
    t.on_status(status(A), 1.0 + grace_s)
    assert holders(t, "f") == set() and free(t) == {A}


@pytest.mark.parametrize("named", [False, True])
def test_only_the_pin_of_a_cloudburst_executor_is_confirmed_by_the_next_status(named: bool) -> None:
    """Native executors may be unpinned and pinned again before their statuses arrive."""
    t = table()
    t.on_status(status(A), 0.0)
    t.pinned(A, "f", 1.0, named=named)
    assert t.on_status(status(A, "f"), 1.1), "the Policy waits for this status"
    assert not t.on_status(status(A, "f"), 1.15), "and for no further one"
    t.on_status(status(A), 1.2)
    assert holders(t, "f") == ({A} if named else set())


# --- other schedulers ---


def test_locations_from_other_schedulers_are_merged_unless_the_executor_reports_here() -> None:
    t = table()
    t.on_status(status(A), 2.0)
    t.merge_locations([("f", A), ("f", B)], 9.0)
    assert holders(t, "f") == {B} and free(t) == {A}


def test_a_location_is_removed_when_no_other_scheduler_lists_it() -> None:
    t = table()
    t.merge_locations([("f", A), ("g", A), ("f", B)], 1.0, "one")
    t.merge_locations([("f", A)], 1.0, "other")
    assert t.merge_locations([], 2.0, "one") == [B]
    assert (holders(t, "f"), holders(t, "g")) == ({A}, set())
    t.merge_locations([("g", B)], 3.0, "other")
    assert (holders(t, "f"), holders(t, "g"), [*t.executors]) == (set(), {B}, [B])


def test_other_schedulers_do_not_bring_back_an_executor_that_left() -> None:
    t = table()
    t.on_status(status(A, "f"), 0.0)
    t.on_status(status(A, running=False), 1.0)
    t.merge_locations([("f", A)], 2.0)
    assert A not in t.executors
    t.on_status(status(A, "f"), 3.0)
    assert holders(t, "f") == {A}


def test_locations_from_other_schedulers_are_not_passed_on() -> None:
    t = table()
    t.on_status(status(A, "f"), 0.0)
    t.merge_locations([("f", A), ("g", A), ("f", B)], 1.0)
    assert sorted(t.locations()) == [("f", A)]
    t.pinned(A, "g", 1.5)
    t.on_status(status(B, "f"), 2.0)
    assert sorted(t.locations()) == [("f", A), ("f", B), ("g", A)]
    t.unpinned(A, "g")
    t.merge_locations([("g", A)], 3.0)
    assert sorted(t.locations()) == [("f", A), ("f", B)]


# --- executors that are gone ---


def test_an_executor_that_is_not_running_is_removed_with_its_functions_and_cached_keys() -> None:
    t = table()
    t.on_status(status(A, "f"), 0.0)
    t.cached_keys.set(A[0], ["k"])
    assert t.on_status(status(A, running=False), 1.0)
    assert not t.executors and not t.functions and not t.cached_keys.ips
    assert t.has_left(A)
    assert not t.on_status(status(A, running=False), 2.0)


def test_an_executor_is_removed_before_it_has_been_silent_for_the_time_out() -> None:
    t = table()
    t.on_status(status(A, "f"), 0.0)
    t.on_status(status(B, "f"), 0.0)
    for second in range(15):
        assert t.remove_silent(float(second), 1.0) == []
        t.on_status(status(B, "f"), float(second))
    assert t.remove_silent(15.0, 1.0) == [A]  # the next check would be too late
    assert holders(t, "f") == {B}


def test_time_in_which_this_process_was_suspended_does_not_count_as_silence() -> None:
    t = table()
    t.on_status(status(A, "f"), 0.0)
    for now in (1.0, 100.0, 101.0):
        assert t.remove_silent(now) == []


@pytest.mark.parametrize("local", [False, True])
def test_a_dead_executor_holds_and_gets_nothing_until_its_next_process_reports(
    local: bool,
) -> None:
    t = table(local=local)
    t.on_status(status(A, "f"), 0.0)
    t.died(A)
    check_table(t)
    assert holders(t, "f") == free(t) == set()
    assert not t.has_left(A), "messages in flight are for its next process"
    assert t.on_status(status(A), 1.0)
    assert free(t) == {A}


@pytest.mark.parametrize("first", [0, 7])
def test_the_first_status_of_a_new_process_reveals_the_end_of_the_last_one(first: int) -> None:
    t = table()
    assert t.missed_end(status(A, process=8)) is None
    t.on_status(status(A, "f", process=first), 0.0)
    assert t.missed_end(status(A, process=first)) is None
    assert t.missed_end(status(A, "f", process=8)) == status(A, process=8, running=False)
    assert t.missed_end(status(A, process=8, running=False)) is None, "this status is the end itself"


def test_a_table_can_be_restored_from_another_one() -> None:
    t = table()
    t.on_status(status(A, "f"), 1.0)
    t.merge_locations([("g", B)], 1.0)
    other = table()
    other.restore(t.statuses())
    assert sorted(other.locations()) == [("f", A)]
    assert other.remove_silent(100.0) == [A], "it was silent for too long"


# --- the short cut for unchanged statuses ---


def repeat(t: ExecutorTable, address: Address, function: str, now: float) -> object:
    """Let an executor report what it reported before, and be busy or not."""
    known = t.executors.get(address)
    if known is None:
        return None
    utilization = 0.9 if function == "f" else 0.0
    again = Status(*address, tuple(known.functions), utilization, kind=known.kind, process=known.process)
    return t.on_status(again, now)


def call(t: ExecutorTable, address: Address, function: str, now: float) -> object:
    executor = t.executors.get(address)
    if executor is None:
        return None
    t.note_calls([executor])
    return t.add_runs(executor, 500, 1, now) if executor.reports else t.book(executor, now)


ACTS: tuple[Callable[[ExecutorTable, Address, str, float], object], ...] = (
    repeat,
    repeat,  # the most frequent event
    call,
    lambda t, address, function, now: t.unpinned(address, function),
    lambda t, address, function, now: t.pinned(address, function, now, named=int(now) % 2 == 0),
    lambda t, address, function, now: t.merge_locations([(function, address)], now),
    lambda t, address, function, now: t.suspect(address, full=function == "f"),
    lambda t, address, function, now: t.relieve(address),
    lambda t, address, function, now: t.on_load(
        address, ThreadStatus(running=True, open=int(now) % 3), 0, now
    ),
    lambda t, address, function, now: (t.age(now), t.remove_silent(now)),
)
ADDRESSES, FUNCTIONS = st.sampled_from([A, B]), st.sampled_from("fg")
STATUSES = st.builds(
    lambda address, functions, **fields: Status(*address, tuple(functions), **fields),
    ADDRESSES,
    st.lists(FUNCTIONS, max_size=2),
    utilization=st.sampled_from([0.0, 0.9]),
    running=st.sampled_from([True, True, True, False]),
    kind=st.sampled_from(["cpu", "gpu"]),
    process=st.sampled_from([0, 0, 1, 2]),
    takes_runs=st.booleans(),
)


@pytest.mark.heavy
@given(
    st.lists(
        st.tuples(st.sampled_from([0.0, 0.1, 3.0]), STATUSES | st.sampled_from(ACTS), ADDRESSES, FUNCTIONS),
        max_size=40,
    ),
    st.booleans(),
)
@example([(0.0, each, A, "g") for each in (status(A, "f"), call, repeat)], False)
@settings(max_examples=200)
def test_the_short_cut_for_unchanged_statuses_has_no_other_effect(events: list[Any], local: bool) -> None:
    short, long = (table(local=local, max_recent_calls=2) for _ in range(2))
    long.on_unchanged_status = lambda *_: False  # type: ignore[method-assign]
    now = 0.0
    for stall_s, event, address, function in events:
        now += stall_s
        outcomes, fields = [], []
        for t in (short, long):
            if isinstance(event, Status):
                outcomes.append((t.missed_end(event), t.on_status(event, now)))
            else:
                outcomes.append(event(t, address, function, now))
            executors = t.executors.values()
            fields.append(
                {e.address: {name: getattr(e, name) for name in Executor.__slots__} for e in executors}
            )
        assert outcomes[0] == outcomes[1]
        assert fields[0] == fields[1]
        check_table(short)
