"""The transitions of calls, and the records from which a restarted Ingress repeats them."""

from __future__ import annotations

import marshal
from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ray_sched.core.calls import states as events
from ray_sched.core.calls.call import NO_RESULT, Call, Result
from ray_sched.core.calls.states import (
    GONE,
    IN_QUEUE,
    MARKS,
    SUCCEEDED,
    TRANSITIONS,
    Delayed,
    Ended,
    HandedOver,
    NeedsArguments,
    NeedsInputs,
    NeedsRules,
    Queued,
    RunsSteps,
    Sent,
    State,
)
from ray_sched.core.calls.table import SNAPSHOT_CALLS, CallTable, IllegalTransitionError
from tests.world.messages import header

THERE = "10.0.0.1", 0
AFTER: dict[str, State] = {
    "send": Sent(THERE, 5, ((1, 0),)), "hand over": HandedOver((THERE,), ((1, 0),)), "return": IN_QUEUE,
    "expand": RunsSteps(3, b"dag"), "retry": Delayed(9.0, "it broke"), "hold": Delayed(9.0),
    "release": IN_QUEUE, "end": Ended(1, "it broke"), "store": SUCCEEDED, "remake": NeedsInputs(),
    "forget": GONE, "shelve": GONE,
}  # fmt: skip
WHILE_HELD = {"retry", "hold", "release", "end"}
LEGAL = {
    Queued: {"send", "hand over", "expand", "hold", "end"},
    Delayed: {*WHILE_HELD, "shelve"},
    RunsSteps: WHILE_HELD,
    NeedsInputs: WHILE_HELD,
    Sent: {"return", "retry", "hold", "cancel", "stream", "end"},
    HandedOver: {"return", "give up", "end", "forget"},
    Ended: {"end", "store", "remake", "forget"},
}
WAYS = [[], ["hold"], ["expand"], ["end", "remake"], ["send"], ["hand over"], ["end"]]


def apply(table: CallTable, call: Call, event: str, at: float) -> None:
    if event in MARKS:
        table.mark(call, event, at)
    elif event == "send":
        table.transition([call], event, at, AFTER[event], runs=[7])
    else:
        results = [Result(b"result", at > 9, 0, b"copy" * (at > 9))] if event in ("end", "store") else None
        table.transition([call], event, at, AFTER[event], results=results)


def history(call: Call) -> list[tuple[Any, ...]]:
    return [(each.event, each.at, each.state) for each in call.history()]


def rows(table: CallTable) -> list[tuple[Any, ...]]:
    return [
        (c.id, c.header.raw, c.arguments, c.came_at, c.state, c.result, c.failures, c.marks, history(c)[:1],
         isinstance(c.state, Sent) and c.run)
        for c in table.calls.values()
    ]  # fmt: skip


def restored(records: Iterable[Any]) -> CallTable:
    table = CallTable(10)
    table.restore(marshal.loads(marshal.dumps([*records])))
    assert not table.records, "the journal has them already"
    return table


@pytest.mark.parametrize("way", WAYS, ids=str)
def test_only_legal_events_change_a_call(way: list[str]) -> None:
    for event in TRANSITIONS:
        table = CallTable(10)
        (call,) = table.add(header(), ["1"], [b""], 1.0)
        for earlier in way:
            apply(table, call, earlier, 2.0)
        before, records = call.state, len(table.records)
        if event in LEGAL[type(before)]:
            apply(table, call, event, 3.0)
            assert (call.state, len(table.records)) == (AFTER.get(event, before), records + 1)
        else:
            with pytest.raises(IllegalTransitionError):
                apply(table, call, event, 3.0)
            assert (call.state, len(table.records)) == (before, records)


def test_an_event_leads_only_to_its_state() -> None:
    table = CallTable(10)
    with pytest.raises(IllegalTransitionError):
        table.transition(table.add(header(), ["1"], [b""], 1.0), events.HOLD, 2.0, SUCCEEDED)


def test_a_batch_takes_one_record_and_one_state_for_each_transition() -> None:
    table = CallTable(10)
    one, two = calls = table.add(header(), ["1", "2"], [b"one", b"two"], 1.0)
    table.transition(calls, events.SEND, 2.0, AFTER["send"], runs=[7, 8])
    assert (one.run, two.run, len(table.records)) == (7, 8, 2) and one.latest is two.latest


def test_a_call_keeps_its_arguments_while_it_may_run_again() -> None:
    table = CallTable(10)
    (call,) = table.add(header(), ["1"], [b"given"], 1.0)
    for at, event in enumerate(("send", "return", "send", "retry", "release", "send")):
        apply(table, call, event, at)
    assert (call.arguments, call.failures, call.sent_at()) == (b"given", 1, 5)
    apply(table, call, "end", 6.0)
    assert (call.arguments, call.answer) == (b"", b"result")


def test_only_the_latest_forgotten_calls_are_remembered_and_not_their_results() -> None:
    table = CallTable(2)
    calls = table.add(header(), ["1", "2", "3"], [b""] * 3, 1.0)
    table.transition(calls, events.END, 2.0, SUCCEEDED, results=[Result(b"result")] * 3)
    table.transition(calls, events.FORGET, 3.0, GONE)
    assert not table.calls
    assert [(call.id, call.result) for call in table.forgotten] == [("2", NO_RESULT), ("3", NO_RESULT)]


@pytest.mark.parametrize(
    ("event", "detail", "values", "state"),
    [
        ("send", ((THERE,), 5, ((1, 0),), ""), [7], AFTER["send"]),
        ("hand over", ((THERE,), 0, ((1, 0),)), None, AFTER["hand over"]),
        ("hold", ("pause", 9.0), None, Delayed(9.0)),
        ("hold", ("pause", 9.0, ""), None, Delayed(9.0, "")),
        ("hold", ("arguments", 9.0), None, NeedsArguments(9.0)),
        ("hold", ("inputs",), None, NeedsInputs()),
        ("hold", ("rules",), None, NeedsRules()),
        ("expand", ("steps", 3, b"dag"), None, RunsSteps(3, b"dag")),
        ("end", (0, ""), [b"result"], SUCCEEDED),
        ("end", (1, "it broke"), [(b"result", 2, b"lattice")], Ended(1, "it broke")),
    ],
)
def test_records_have_the_form_of_released_journals(
    event: str, detail: Any, values: Any, state: State
) -> None:
    table = restored([("add", ["1"], 1.0, header().raw, [b""]), (event, ["1"], 2.0, detail, values)])
    assert table.calls["1"].state == state
    ((_, _, _, _, [fields]),) = table.snapshot()
    assert fields == (b"", 1.0, state.phase, detail, values and values[0], 0, (), (2.0, event, detail))


@pytest.mark.heavy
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
            apply(table, call, data.draw(st.sampled_from(sorted(LEGAL[type(call.state)]))), step)
    replayed = restored(table.records)
    assert rows(replayed) == rows(restored(shortened + table.records[begun:])) == rows(table)
    assert [*map(history, replayed.calls.values())] == [*map(history, table.calls.values())]


def test_a_snapshot_of_many_calls_has_records_of_a_limited_size() -> None:
    table, number = CallTable(10), 2 * SNAPSHOT_CALLS + 1
    table.add(header(), [*map(str, range(number))], [b""] * number, 1.0)
    assert [len(record[1]) for record in table.snapshot()] == [SNAPSHOT_CALLS, SNAPSHOT_CALLS, 1]
    assert rows(restored(table.snapshot())) == rows(table)
