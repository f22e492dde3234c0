"""All that the simulation of faults knows about the inside of the Ingress: the fields of a call, the records
of the journal, and the collections of the owner's parts. Its other files see only what this one returns."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import repeat
from typing import Any, Final, NamedTuple

from ray_sched.core.calls import records
from ray_sched.core.calls import states as events
from ray_sched.core.calls.call import Call
from ray_sched.core.calls.records import Record
from ray_sched.core.calls.states import Sent
from ray_sched.core.calls.table import CallTable
from ray_sched.core.executors.executor import Address
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.ingress.handler import CallHandler
from ray_sched.wire import blocks
from ray_sched.wire import calls_pb2 as pb
from tests.core.checks import unheld

ACCEPTED, REFUSED, SENT_OFF, HANDED_OVER = "accepted", "refused", "sent", "handed over"
CANCELLED, REPEATED, MADE_AGAIN, ENDED, LOADED = "cancelled", "repeated", "made again", "ended", "loaded"
FORGOTTEN = "forgotten"
"""What a record says of a call. `CANCELLED`: while it ran. `LOADED`: it comes from its row."""
_MEANINGS: Final = {
    events.SEND: SENT_OFF,
    events.HAND_OVER: HANDED_OVER,
    events.CANCEL: CANCELLED,
    events.REMAKE: MADE_AGAIN,
    events.FORGET: FORGOTTEN,
}
ALL_EVENTS: Final = (*sorted(events.TRANSITIONS), records.REWRITE, records.ITEM, records.READ)


class Run(NamedTuple):
    """Of a call at a native executor."""

    executor: Address
    session: int
    number: int


class Change(NamedTuple):
    what: str
    id: str
    at: float
    arguments: bytes = b""
    """If it is `ACCEPTED`, or `LOADED` and open."""
    outcome: int = pb.Outcome.DONE
    error: str = ""
    answer: bytes = b""
    run: Run | None = None
    """The one that it had before the change."""
    may_repeat: bool = False
    """Whether it had attempts left, and neither a cancel nor an item ruled them out."""


class Replica:
    """The table that a new process would restore from the records so far."""

    def __init__(self) -> None:
        self._table = CallTable(0)

    def apply(self, record: Record) -> list[Change]:
        event, ids, at, detail, values = record
        changes = []
        for position, id in enumerate(ids):
            call = self._table.calls.get(id)
            if event == records.ADD and values[position]:  # steps have no arguments
                items = blocks.items_in(values[position])
                ids_of_items = blocks.ids_from(id, len(items))
                changes += map(Change, repeat(ACCEPTED), ids_of_items, repeat(at), items)
            elif event == records.RESTORE:
                changes.append(Change(LOADED, id, at, values[position][0]))
            elif event == events.RETRY:
                changes.append(Change(REPEATED, id, at, error=detail[2], run=_run_of(call)))
            elif event == events.END and values is None:
                changes += [Change(REFUSED, each, at) for each in blocks.ids_from(id, call.count)]
            elif event == events.END:
                changes += _ends_of(call, at, *detail, values[position])
            elif event in _MEANINGS:
                changes += [Change(_MEANINGS[event], each, at) for each in blocks.ids_from(id, call.count)]
        self._table.restore([record])
        return changes

    def differences(self, owner: CallOwner) -> list[object]:
        restored, before = _rows(self._table), _rows(owner.table)
        return [] if restored == before else [restored, before]


def event_of(record: Record) -> str:
    return str(record[0])


def _ends_of(call: Call, at: float, outcome: int, error: str, value: Any) -> list[Change]:
    answer = value if isinstance(value, bytes) else value[0]
    has_attempts = call.failures + call.header.fields.repetition < call.header.options.retries
    may_repeat = has_attempts and not call.marks
    items = zip(blocks.ids_from(call.id, call.count), blocks.items_in(answer), strict=True)
    return [Change(ENDED, id, at, b"", outcome, error, own, _run_of(call), may_repeat) for id, own in items]


def _run_of(call: Call) -> Run | None:
    state = call.state
    return Run(state.executor, state.session, call.run) if isinstance(state, Sent) else None


def _rows(table: CallTable) -> list[tuple[Any, ...]]:
    return [
        (id, c.header.raw, c.arguments, c.came_at, c.state, _run_of(c), c.result, c.failures, c.marks,
         c.count, c.inputs, table.unread.get(c) or None)
        for id, c in table.calls.items()
    ]  # fmt: skip


# --- the present state ---


def unsaved(owner: CallOwner) -> list[Record]:
    """Return the records that the journal has not got."""
    return owner.table.records


def runs(owner: CallOwner) -> dict[str, Run]:
    """Return the runs at native executors, by the ids of their calls."""
    return {
        id: run._replace(number=run.number + position)
        for call in owner.table.calls.values()
        if (run := _run_of(call)) is not None
        for position, id in enumerate(blocks.ids_from(call.id, call.count))
    }


def open_calls(owner: CallOwner) -> Iterator[tuple[str, object]]:
    """Yield each open call's id and state."""
    for call in owner.table.calls.values():
        if not call.is_over:
            yield from ((id, call.state) for id in blocks.ids_from(call.id, call.count))


def being_stored(owner: CallOwner) -> list[str]:
    """Return the calls whose large results a machine has yet to store. They may still fail or run again."""
    return [call.id for call in owner.blobs.copies]


def without_holders(owner: CallOwner) -> list[str]:
    """Return the calls that should have left the table."""
    return unheld(owner)


def large_results(owner: CallOwner) -> list[tuple[str, str, str]]:
    """Return the id and the caller of each call with a large result, and the result's name."""
    return [(call.id, call.header.caller, blob.name) for call, blob in owner.blobs.of.items()]


def used_limits_and_locks(owner: CallOwner) -> list[object]:
    rules = owner.rules
    return [
        *rules.locks, *rules.waiting, *rules._lingering, *[rules.bytes] * bool(rules.bytes),
        *[name for name, each in rules.limits.items() if each.holders or each.unstarted or each.waiting],
    ]  # fmt: skip


def leaks(handler: CallHandler, accepted: Collection[str]) -> dict[str, object]:
    """Return what the Ingress still has, by subject. `accepted` has the calls that it has not refused."""
    owner, waiting, results = handler.owner, handler.owner.dispatcher.waiting, handler.owner.results
    ledger = handler.jobs.ledger
    left = {
        "calls": [(call.id, call.state, call.holders) for call in owner.table.calls.values()],
        "holds": [call.id for call in owner.table.forgotten if call.holders and call.id in accepted],
        "sessions": owner.sessions.by_address,
        "queue": waiting.count or waiting.bytes or waiting.number or [*waiting],
        "pauses": owner.rules.paused or owner.rules.waiting or owner.rules._paused_calls,
        "blocks": owner.table.blocks,
        "timers": owner.delays.timers,
        "DAGs": owner.dag_runs.by_name,
        "keys": results.keys._calls or results.keys.latest or results.keys._ended,
        "waiting callers": results._watchers or results.watching or results._unwritten,
        "inputs": [owner.inputs.bytes] * bool(owner.inputs.bytes) or _filled(owner.inputs),
        "large results": _filled(owner.blobs) + _filled(results.futures),
        "producers": _filled(owner.pacing),
        "large arguments": owner.given.of or owner.table.with_files,
        "streams": results.callers._streams or results.callers._bytes or owner.table.unread,
        "jobs": _filled(ledger) + _filled(ledger.durability) + _filled(ledger._inputs),
    }
    return {name: what for name, what in left.items() if what}


def _filled(part: object) -> list[str]:
    """Return the names of an object's collections that are not empty."""
    return [name for name, value in vars(part).items() if isinstance(value, Collection) and value]
