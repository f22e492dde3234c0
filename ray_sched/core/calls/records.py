"""Converts between the typed record of a call and the journal, which takes only tuples and built-in types.

A record is `(event, ids, time, detail, values)`. For a transition, `detail` has the fields of the new state,
and `values` has a run's number or a result for each call. A change of this form needs a new protocol number
(`wire/versions.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from ray_sched.core.calls.call import Call, Result
from ray_sched.core.calls.states import (
    DONE,
    FORGOTTEN,
    GONE,
    HAND_OVER,
    IN_QUEUE,
    MARKS,
    QUEUED,
    SEND,
    SENT,
    TRANSITIONS,
    Delayed,
    Ended,
    HandedOver,
    NeedsArguments,
    NeedsInputs,
    NeedsRules,
    RunsSteps,
    Sent,
    State,
    Transition,
)
from ray_sched.core.executors.executor import Address

Record = tuple[str, list[str], float, Any, Any]

ADD, NEEDS, REWRITE, RESTORE = "add", "needs", "rewrite", "restore"
ITEM, READ, DROP, SPLIT = "item", "read", "drop", "split"
"""The events of records that are not transitions."""

_HELD: Final[dict[str, type[State]]] = {
    each.reason: each for each in (Delayed, NeedsArguments, NeedsInputs, NeedsRules, RunsSteps)
}


def state_after(event: str, detail: Any) -> State:
    """Return the state after a recorded transition. The event must not be one of the `MARKS`."""
    return _state_in(TRANSITIONS[event].after.phase, detail)


def _state_in(phase: str, detail: Any) -> State:
    if phase == QUEUED:
        return IN_QUEUE
    if phase == FORGOTTEN:
        return GONE
    if phase == DONE:
        return Ended(*detail)
    if phase == SENT:
        executors, session, *rest = detail
        return Sent(executors[0], session, *rest) if session else HandedOver(executors, *rest)
    reason, *fields = detail
    return _HELD[reason](*fields)


def placed_calls(records: Iterable[Record]) -> Iterator[tuple[str, tuple[Address, ...]]]:
    """Yield the id of each call that was sent or handed over, with its executors."""
    for event, ids, _, detail, _ in records:
        if event in (SEND, HAND_OVER):
            yield from ((id, detail[0]) for id in ids)


def values_of(results: Sequence[Result]) -> list[object]:
    """Return results, as the journal has them."""
    return [
        (each.answer, each.lattice_type, each.stored) if each.is_kept else each.answer for each in results
    ]


def result_in(value: Any) -> Result:
    if isinstance(value, tuple):
        answer, lattice_type, stored = value
        return Result(answer, True, lattice_type, stored)
    return Result(value or b"")


def fields_of(call: Call) -> tuple[object, ...]:
    """Return a call as one of the values of a RESTORE record. It has only the latest entry of the history."""
    state, latest = call.state, call.latest
    value: object = None
    if isinstance(state, Sent):
        value = call.run
    elif isinstance(state, Ended):
        [value] = values_of([call.result])
    entry = None
    if latest is not None:
        entry = latest.at, latest.event, latest.scope if latest.event in MARKS else latest.state.detail
    return (
        call.arguments,
        call.came_at,
        state.phase,
        state.detail,
        value,
        call.failures,
        call.marks,
        entry,
    )


def set_fields(call: Call, fields: Any) -> None:
    """Give a new call what `fields_of` has returned."""
    call.arguments, call.came_at, phase, detail, value, call.failures, call.marks, entry = fields
    call.state = state = _state_in(phase, detail)
    if isinstance(state, Sent):
        call.run = value
    elif isinstance(state, Ended):
        call.result = result_in(value)
    if entry is not None:
        at, event, scope = entry
        call.latest = Transition(event, at, state, None, scope if event in MARKS else None)
