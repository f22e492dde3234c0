"""The states of a job's row, without a ledger or a disk."""

from __future__ import annotations

import pytest

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.table import IllegalTransitionError
from ray_sched.core.jobs import durability
from ray_sched.core.jobs.durability import TRANSITIONS, UNTRACKED, Durability
from tests.world.messages import header

STATES = {state for moves in TRANSITIONS.values() for state in moves}


def job(id: str = "a") -> Call:
    return Call(id, header("f"), b"", 1.0)


def play(rows: Durability, call: Call, events: str) -> int:
    """Apply events as the ledger does, and return how many commits have had the call's row."""
    writes = 0
    for event in events.split():
        if event in ("begin", "last"):
            writes += call in rows.begin_commit(is_last=event == "last")
        elif event == "fail":
            rows.fail_commit([call])
        else:
            rows.apply(call, event)
    return writes


def reachable_from(state: str, events=TRANSITIONS) -> set[str]:
    found = {state}
    for _ in STATES:
        found |= {TRANSITIONS[event].get(each, each) for event in events for each in found}
    return found


@pytest.mark.parametrize(
    ("events", "state", "writes"),
    [
        ("accept change begin commit", "persisted", 1),
        ("accept change change change begin commit begin", "persisted", 1),
        ("accept change begin change commit", "urgent", 1),
        ("load change begin change commit", "dirty", 1),
        ("accept change begin fail begin commit", "persisted", 2),
        ("load begin", "persisted", 0),
        ("load shelve change begin commit shelve", "shelved", 1),
        # An end waits for the store, except in the last commit.
        ("load end begin", "unstored", 0),
        ("load change end begin", "unstored", 0),
        ("load end begin change begin commit drop", "untracked", 1),
        ("load change begin end fail begin", "unstored", 1),
        ("load end last commit", "unstored", 1),
        # An urgent row does not wait, until its latest change is on disk.
        ("accept end begin", "writing early", 1),
        ("accept end begin commit begin", "unstored", 1),
        ("accept change begin fail end begin", "writing early", 2),
        ("accept change begin commit end begin", "unstored", 1),
        ("load end expedite begin fail begin commit change begin", "writing", 3),
        # The end frees a lock while an older row is in flight. The next holder must not be written first.
        ("load change begin end expedite commit begin", "writing early", 2),
        ("accept change drop begin", "untracked", 0),
        ("accept change begin drop fail begin", "untracked", 1),
    ],
)
def test_a_row_is_written_when_it_is_due(events: str, state: str, writes: int) -> None:
    rows = Durability()
    call = job()
    assert play(rows, call, events) == writes
    assert rows.states.get(call, UNTRACKED) == state


def test_each_state_can_be_reached_and_dropped() -> None:
    assert reachable_from(UNTRACKED) == STATES
    assert TRANSITIONS[durability.DROP] == dict.fromkeys(STATES - {UNTRACKED}, UNTRACKED)


def test_a_call_may_change_in_each_state_and_at_any_point_of_a_commit() -> None:
    changes = durability.CHANGE, durability.END, durability.EXPEDITE
    assert all(TRANSITIONS[event].keys() == STATES - {UNTRACKED} for event in changes)
    during_commit = set().union(*[reachable_from(s, changes) for s in TRANSITIONS[durability.BEGIN].values()])
    assert TRANSITIONS[durability.COMMIT].keys() == TRANSITIONS[durability.FAIL].keys() == during_commit


def test_a_change_is_persisted_only_by_a_commit_that_began_after_it() -> None:
    without_begin = TRANSITIONS.keys() - {durability.BEGIN, durability.DROP}
    for state in {*TRANSITIONS[durability.CHANGE].values(), *TRANSITIONS[durability.END].values()}:
        assert durability.PERSISTED not in reachable_from(state, without_begin)


@pytest.mark.parametrize("event", TRANSITIONS)
@pytest.mark.parametrize(
    "before", ["", "accept", "accept end", "accept change begin", "load", "load shelve", "load change",
               "load end", "load change begin"],
)  # fmt: skip
def test_the_indexes_follow_the_state_and_an_illegal_event_changes_nothing(before: str, event: str) -> None:
    rows = Durability()
    call = job()
    play(rows, call, before)
    state = rows.states.get(call, UNTRACKED)
    if state in TRANSITIONS[event]:
        rows.apply(call, event)
        state = TRANSITIONS[event][state]
    else:
        with pytest.raises(IllegalTransitionError, match=f"{event}.*{state}"):
            rows.apply(call, event)
    assert rows.states == ({} if state == UNTRACKED else {call: state})
    assert (call in rows.unstored) == (state.startswith("unstored") or state == "writing early")
    assert (call in rows.shelved) == (state == "shelved")
    assert rows.queue.keys() <= rows.states.keys()


def test_new_rows_keep_their_order_through_a_failed_commit() -> None:
    rows = Durability()
    first, second, third = calls = [*map(job, "abc")]
    play(rows, first, "accept change")
    play(rows, second, "accept change")
    failed = rows.begin_commit(is_last=False)
    play(rows, third, "accept change")
    play(rows, second, "change")
    rows.fail_commit(failed)
    assert rows.begin_commit(is_last=False) == calls
