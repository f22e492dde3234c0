"""The transitions of calls, and the records from which a restarted Ingress repeats them."""

from __future__ import annotations

import marshal
from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ray_sched.core.calls import table as events
from ray_sched.core.calls.call import DONE, HELD, PAUSE, QUEUED, SENT
from ray_sched.core.calls.table import FORGOTTEN, SNAPSHOT_CALLS, TRANSITIONS, CallTable
from tests.core.group import header

DETAIL = (PAUSE, 9.0)
WAYS = {QUEUED: [], HELD: [events.HOLD], SENT: [events.SEND], DONE: [events.END]}
LEGAL = {
    QUEUED: {"send": SENT, "hand over": SENT, "expand": HELD, "hold": HELD, "end": DONE},
    HELD: {"retry": HELD, "hold": HELD, "release": QUEUED, "end": DONE, "shelve": FORGOTTEN},
    SENT: {
        "return": QUEUED, "retry": HELD, "hold": HELD, "cancel": SENT, "stream": SENT, "end": DONE,
        "give up": SENT, "forget": FORGOTTEN,
    },
    DONE: {"store": DONE, "remake": HELD, "forget": FORGOTTEN},
}  # fmt: skip


def rows(table: CallTable) -> list[tuple[Any, ...]]:
    return [
        (
            c.id,
            c.header.raw,
            c.arguments,
            c.came_at,
            c.state,
            c.detail,
            c.value,
            c.failures,
            c.marks,
            [*c.history()][:1],
        )
        for c in table.calls.values()
    ]


def restored(records: Iterable[Any]) -> CallTable:
    table = CallTable(10)
    table.restore(marshal.loads(marshal.dumps([*records])))
    assert not table.records, "the journal has them already"
    return table


@pytest.mark.parametrize("state", LEGAL)
def test_only_legal_events_change_a_call(state: str) -> None:
    for event in TRANSITIONS:
        table = CallTable(10)
        calls = table.add(header(), ["1"], [b""], 1.0)
        for earlier in WAYS[state]:
            table.transition(calls, earlier, 2.0, DETAIL)
        records = len(table.records)
        if event in LEGAL[state]:
            table.transition(calls, event, 3.0, DETAIL)
        else:
            with pytest.raises(KeyError):
                table.transition(calls, event, 3.0, DETAIL)
        assert calls[0].state == LEGAL[state].get(event, state)
        assert len(table.records) - records == (event in LEGAL[state])


def test_a_batch_takes_one_record_for_each_transition() -> None:
    table = CallTable(10)
    calls = table.add(header(), ["1", "2"], [b"one", b"two"], 1.0)
    table.transition(calls, events.SEND, 2.0, "there", [7, 8])
    assert [(call.detail, call.value) for call in calls] == [("there", 7), ("there", 8)]
    assert len(table.records) == 2


def test_a_call_keeps_its_arguments_while_it_may_run_again() -> None:
    table = CallTable(10)
    (call,) = calls = table.add(header(), ["1"], [b"given"], 1.0)
    for at, event in enumerate(("send", "return", "send", "retry", "release", "send")):
        table.transition(calls, event, at, DETAIL)
    assert (call.arguments, call.failures, call.sent_at()) == (b"given", 1, 5)
    table.transition(calls, events.END, 6.0, values=[b"result"])
    assert (call.arguments, call.answer) == (b"", b"result")


def test_only_the_latest_forgotten_calls_are_remembered_and_not_their_results() -> None:
    table = CallTable(2)
    calls = table.add(header(), ["1", "2", "3"], [b""] * 3, 1.0)
    table.transition(calls, events.END, 2.0, values=[b"result"] * 3)
    table.transition(calls, events.FORGET, 3.0)
    assert not table.calls
    assert [(call.id, call.value) for call in table.forgotten] == [("2", None), ("3", None)]


@given(st.data())
def test_the_records_restore_the_table_also_after_a_snapshot(data: st.DataObject) -> None:
    table, shortened = CallTable(10), []
    begun = 0
    for step in range(data.draw(st.integers(1, 25))):
        action = (
            data.draw(st.sampled_from(["add", "rewrite", "snapshot", *["change"] * 5]))
            if table.calls
            else "add"
        )
        if action == "add":
            table.add(header(f"f{step % 2}"), [f"{step}a", f"{step}b"], [b"a", b"b"], step)
        elif action == "snapshot":
            shortened, begun = [*table.snapshot()], len(table.records)
        elif action == "rewrite":
            table.rewrite(next(iter(table.calls.values())), header("other"), b"other", step)
        else:
            call = table.calls[data.draw(st.sampled_from([*table.calls]))]
            event = data.draw(st.sampled_from([*LEGAL[call.state]]))
            table.transition([call], event, step, (event, step), [step])
    replayed = restored(table.records)
    assert rows(replayed) == rows(restored(shortened + table.records[begun:])) == rows(table)
    assert [[*c.history()] for c in replayed.calls.values()] == [[*c.history()] for c in table.calls.values()]


def test_a_snapshot_of_many_calls_has_records_of_a_limited_size() -> None:
    table, number = CallTable(10), 2 * SNAPSHOT_CALLS + 1
    table.add(header(), [*map(str, range(number))], [b""] * number, 1.0)
    assert [len(record[1]) for record in table.snapshot()] == [SNAPSHOT_CALLS, SNAPSHOT_CALLS, 1]
    assert rows(restored(table.snapshot())) == rows(table)
