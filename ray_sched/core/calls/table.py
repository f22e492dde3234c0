"""The table of all calls that the Ingress owns, and the one method that changes their states.

Each transition is a record for the journal, and an event for `ray-sched why`. A restarted Ingress repeats the
records through the same method.

A *block* is a chunk of a map's items that is stored as one `Call`. A *row* is the SQLite record of a job.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from itertools import groupby, islice
from operator import attrgetter
from typing import Final

from ray_sched.core.calls import records
from ray_sched.core.calls.call import (
    NO_RESULT,
    AttemptNotes,
    Call,
    CallerId,
    Header,
    Result,
    Target,
    header_of,
)
from ray_sched.core.calls.programs import CountsByProgram
from ray_sched.core.calls.records import ADD, DROP, ITEM, NEEDS, READ, RESTORE, REWRITE, SPLIT, Record
from ray_sched.core.calls.states import (
    END,
    FORGET,
    GONE,
    HAND_OVER,
    HELD,
    HOLD,
    MARKS,
    REMAKE,
    RETRY,
    SEND,
    SHELVE,
    STORE,
    TRANSITIONS,
    Delayed,
    Ended,
    Held,
    RunsSteps,
    State,
    Transition,
)
from ray_sched.wire import blocks
from ray_sched.wire.answer_forms import is_blob
from ray_sched.wire.calls_pb2 import Cancellation

SNAPSHOT_CALLS: Final = 1000
LATEST_ENDED: Final = 300

TransitionLog = defaultdict[tuple[Target, str], list[tuple[Transition, Call, int]]]
"""By target and event: each transition, its call, and how many items the call had."""

_is_followed: Final = attrgetter("header.is_followed")
_LEAVING: Final = FORGET, SHELVE
_WITH_RESULT: Final = END, STORE, HAND_OVER


class IllegalTransitionError(Exception):
    """A bug, or a damaged journal."""


class HeldCalls:
    """An index of the held calls, without the DAGs whose steps run. The earliest comes first."""

    def __init__(self) -> None:
        self.calls: Final[dict[Call, None]] = {}
        self.retrying: dict[Call, Delayed] = {}
        """The calls that wait for their next attempt."""
        self.by_program = CountsByProgram()

    def update(self, call: Call) -> None:
        """Update the index for a call's present state."""
        state = call.state
        if not isinstance(state, Held) or isinstance(state, RunsSteps):
            self.discard(call)
            return
        if call not in self.calls:
            self.calls[call] = None
            self.by_program.add([call], 1)
        if isinstance(state, Delayed) and state.error is not None:
            self.retrying[call] = state
        else:
            self.retrying.pop(call, None)

    def discard(self, call: Call) -> None:
        if call in self.calls:
            del self.calls[call]
            self.retrying.pop(call, None)
            self.by_program.add([call], -1)


class BlockIndex(dict[str, dict[int, Call]]):
    """The parts of each block that are in the table: by root, and by the position of their first item."""

    def add(self, calls: Iterable[Call]) -> None:
        for call in calls:
            root, position = blocks.place_of(call.id)
            if root:
                self.setdefault(root, {})[position] = call

    def discard(self, call: Call) -> None:
        root, position = blocks.place_of(call.id)
        if (parts := self.get(root)) is not None:
            parts.pop(position, None)
            if not parts:
                del self[root]

    def with_item(self, id: str) -> Call | None:
        """Return the part that has the item with this id."""
        root, position = blocks.place_of(id)
        parts = self.get(root, {}).items()
        return next((call for first, call in parts if first <= position < first + call.count), None)

    def parts_of(self, root: str) -> list[Call]:
        """Return the parts of a block, the last one first."""
        parts = self.get(root, {})
        return [parts[first] for first in sorted(parts, reverse=True)]


class CallTable:
    """All calls, with their indexes.

    `on_ruled` is called after each transition of a call with a lock or a limit, and of any other call among
    `held_by_rules`. It must make no transition.
    """

    def __init__(
        self,
        remembered: int,
        on_ruled: Callable[[Call, float], None] = lambda call, now: None,
        *,
        held_by_rules: Container[Call] = (),
        has_ledger: bool = False,
    ) -> None:
        self.calls: dict[str, Call] = {}
        """The calls by id, the oldest first."""
        self.held = HeldCalls()
        self.blocks = BlockIndex()
        self.records: list[Record] = []
        """The records that the journal lacks. They must be written before any effect of their changes."""
        self.forgotten: deque[Call] = deque(maxlen=remembered)
        """The latest calls that have left the table, or were refused, without arguments and results."""
        self.unread: dict[Call, dict[int, bytes]] = {}
        """The items of each stream that its caller may lack: serialized `Progress` messages, by number.

        The executor does not keep them.
        """
        self.changed: Final[dict[Call, bool]] = {}
        """The calls with `is_kept` that were added or have changed. The ledger empties this.

        The value is False if a call was only rewritten, and so has its earlier state.
        """
        self.with_files: Final[dict[Call, None]] = {}
        """The calls that have got or lost large arguments. `GivenValues` empties this."""
        self.ended = 0
        """How many calls have ended. Steps do not count."""
        self.latest_ended: deque[Call] = deque(maxlen=LATEST_ENDED)
        self.log: TransitionLog = defaultdict(list)
        """The transitions that are not counted yet. `CallStats` empties this."""
        self._on_ruled = on_ruled
        self._held_by_rules = held_by_rules
        self._has_ledger = has_ledger

    def add(
        self, header: Header, ids: list[str], arguments: list[bytes], now: float, turn: CallerId = b""
    ) -> list[Call]:
        """Add new calls, which are `Queued`. Their ids must not be in the table."""
        calls = []
        for position, id in enumerate(ids):
            call = self.calls[id] = Call(id, header, arguments[position], now, turn)
            calls.append(call)
        self.records.append((ADD, ids, now, header.raw, arguments))
        if header.is_indexed:
            self._index(header, calls)
        return calls

    def _index(self, header: Header, calls: list[Call]) -> None:
        if header.is_kept and self._has_ledger:
            self.changed.update(dict.fromkeys(calls, True))
        if header.has_files:
            self.with_files.update(dict.fromkeys(calls))
        if header.is_of_map:
            self._add_blocks(calls)

    def _add_blocks(self, calls: list[Call]) -> None:
        for call in calls:
            call.count = blocks.count_in(call.arguments or call.answer)
        self.blocks.add(calls)

    def split(self, call: Call, sizes: list[int], now: float) -> list[Call]:
        """Split an open block into parts of the given sizes, and return them. The block becomes the first."""
        items, (root, first) = blocks.items_in(call.arguments), blocks.place_of(call.id)
        parts, start = [call], sizes[0]
        for size in sizes[1:]:
            id, arguments = blocks.item_id(root, first + start), blocks.joined(items[start : start + size])
            part = self.calls[id] = Call(id, call.header, arguments, call.came_at, call.turn)
            part.count, part.state, part.run, part.latest = size, call.state, call.run + start, call.latest
            parts.append(part)
            start += size
        call.count, call.arguments = sizes[0], blocks.joined(items[: sizes[0]])
        self.blocks.add(parts)
        self.records.append((SPLIT, [part.id for part in parts], now, None, sizes))
        return parts

    def load_delayed(self, call: Call, failures: int, state: Delayed, now: float) -> None:
        """Add a delayed job that was read from SQLite. Its id must not be in the table."""
        call.failures, call.state, call.latest = failures, state, Transition(HOLD, now, state, None)
        self._load(call)

    def load_ended(
        self, call: Call, failures: int, state: Ended, result: Result, ended_at: float, now: float
    ) -> None:
        """Add an ended call that was read from SQLite. Its result needs no further write."""
        call.failures, call.state, call.result = failures, state, result
        call.latest = Transition(STORE, now, state, Transition(END, ended_at, state, None))
        self._load(call)

    def _load(self, call: Call) -> None:
        self.calls[call.id] = call
        self.held.update(call)
        self._note_files(call)
        self.records.append((RESTORE, [call.id], 0.0, call.header.raw, [records.fields_of(call)]))

    def drop(self, id: str) -> None:
        """Remove a call in any state, if it is there, while the table is restored. This makes no record."""
        if (call := self.calls.pop(id, None)) is not None:
            self.held.discard(call)
            self.blocks.discard(call)
            self.unread.pop(call, None)

    def set_inputs(self, calls: Sequence[Call], inputs: list[tuple[str, ...]], now: float) -> None:
        for call, ids in zip(calls, inputs, strict=True):
            call.inputs = ids
        self.records.append((NEEDS, [call.id for call in calls], now, None, inputs))

    def add_item(self, call: Call, number: int, progress: bytes, now: float) -> None:
        self.unread.setdefault(call, {})[number] = progress
        self.records.append((ITEM, [call.id], now, number, progress))

    def drop_items(self, call: Call, read: int, now: float) -> None:
        """Drop the items of a stream whose numbers are below `read`."""
        items = self.unread.get(call, {})
        if any(number < read for number in items):
            self.unread[call] = {number: item for number, item in items.items() if number >= read}
            self.records.append((READ, [call.id], now, read, None))

    def transition(
        self,
        calls: Sequence[Call],
        event: str,
        now: float,
        state: State,
        *,
        runs: list[int] | None = None,
        results: Sequence[Result] | None = None,
    ) -> None:
        """Move calls to one `state`.

        SEND has one of the `runs` for each call, END and STORE one of the `results`.
        Raises IllegalTransitionError, and has then changed nothing.
        """
        before, after = TRANSITIONS[event]
        ids, is_followed = [], False
        for call in calls:
            if not (isinstance(call.state, before) and isinstance(state, after)):
                raise _illegal(call, event, state)
            ids.append(call.id)
            if call.header.is_followed:
                is_followed = True
        values = runs if results is None else records.values_of(results)
        self.records.append((event, ids, now, state.detail, values))
        if event in _LEAVING:
            self._remove(calls, event)
        else:
            entry = None
            for call in calls:
                if entry is None or entry.before is not call.latest:
                    entry = Transition(event, now, state, call.latest)
                call.state, call.latest = state, entry
                self.log[call.header.target, event].append((entry, call, call.count))
            if runs:
                for position, call in enumerate(calls):
                    call.run = runs[position]
            elif event in _WITH_RESULT:
                self._set_results(calls, event, results)
            elif event in (RETRY, REMAKE):
                for call in calls:
                    call.failures, call.result = call.failures + 1, NO_RESULT
                    call.notes = call.notes and AttemptNotes(arguments=call.notes.arguments)
        if self.held.calls or state.phase is HELD or is_followed:
            self._tell_others(calls, event, state, now)

    def mark(self, call: Call, event: str, now: float, scope: Cancellation.Scope | None = None) -> None:
        """Note one of the `MARKS`, which keep the state. Raises IllegalTransitionError."""
        if not isinstance(call.state, TRANSITIONS[event].before):
            raise _illegal(call, event, call.state)
        self.records.append((event, [call.id], now, scope, None))
        call.marks += (event,)
        call.latest = Transition(event, now, call.state, call.latest, scope)

    def _set_results(self, calls: Sequence[Call], event: str, results: Sequence[Result] | None) -> None:
        for position, call in enumerate(calls):
            header = call.header
            call.result, call.notes = results[position] if results else NO_RESULT, None
            if not ((header.is_job or header.retries) and _needs_arguments(call, event)):
                call.arguments = b""
                if header.has_files:
                    self.with_files[call] = None
            if event == END and not header.is_step:
                self.ended += call.count
                self.latest_ended.append(call)

    def _remove(self, calls: Sequence[Call], event: str) -> None:
        for call in calls:
            del self.calls[call.id]
            if call.header.is_indexed or call.marks:
                self._remove_from_indexes(call)
            call.state, call.result, call.arguments = GONE, NO_RESULT, b""
        if event == FORGET:
            self.forgotten.extend(calls)

    def _remove_from_indexes(self, call: Call) -> None:
        if call.header.is_of_map:
            self.blocks.discard(call)
        if call.arguments:
            self._note_files(call)
        self.unread.pop(call, None)

    def _tell_others(self, calls: Sequence[Call], event: str, state: State, now: float) -> None:
        if self.held.calls or state.phase is HELD:
            for call in calls:
                self.held.update(call)
                if call in self._held_by_rules and not call.header.is_ruled:
                    self._on_ruled(call, now)
        for call in filter(_is_followed, calls):
            if event not in _LEAVING:
                self._note_change(call, is_transition=True)
            if call.header.is_ruled:
                self._on_ruled(call, now)

    def _note_change(self, call: Call, *, is_transition: bool) -> None:
        if self._has_ledger and call.header.is_kept:
            self.changed[call] = is_transition or self.changed.get(call, False)

    def _note_files(self, call: Call) -> None:
        if call.header.has_files:
            self.with_files[call] = None

    def rewrite(self, call: Call, header: Header, arguments: bytes, now: float) -> None:
        """Give a call another header and other arguments."""
        self._note_files(call)
        call.header, call.arguments = header, arguments
        self._note_files(call)
        self.records.append((REWRITE, [call.id], now, header.raw, arguments))
        self._note_change(call, is_transition=False)

    # --- the journal ---

    def snapshot(self) -> Iterator[Record]:
        """Yield records that take the place of all earlier ones."""
        return self._states_of([*self.calls.values()])

    def snapshot_of(self, ids: Sequence[str]) -> Iterator[Record]:
        """Yield records that replace all earlier records of these calls.

        Some calls may have left the table.
        """
        if gone := [id for id in ids if id not in self.calls]:
            yield DROP, gone, 0.0, None, None
        yield from self._states_of([self.calls[id] for id in ids if id in self.calls])

    def _states_of(self, calls: list[Call]) -> Iterator[Record]:
        for header, group in groupby(calls, attrgetter("header")):
            while some := [*islice(group, SNAPSHOT_CALLS)]:
                yield RESTORE, [call.id for call in some], 0.0, header.raw, [*map(records.fields_of, some)]
        if some := [call for call in calls if call.inputs]:
            yield NEEDS, [call.id for call in some], 0.0, None, [call.inputs for call in some]
        for call in filter(self.unread.__contains__, calls):
            yield from ((ITEM, [call.id], 0.0, *item) for item in self.unread[call].items())

    def restore(self, earlier: Iterable[Record]) -> None:
        """Replay the records of an earlier process."""
        for record in earlier:
            if record[0] in TRANSITIONS:
                self._repeat_transition(record)
            else:
                self._repeat_other(record)
            self.records.clear()
            self.log.clear()  # the earlier process has counted them
        self.with_files.clear()  # `Recovery` goes through the calls that are left

    def _repeat_transition(self, record: Record) -> None:
        event, ids, at, detail, values = record
        calls = [self.calls[id] for id in ids]
        if event in MARKS:
            for call in calls:
                self.mark(call, event, at, detail)
        elif event == SEND:
            self.transition(calls, event, at, records.state_after(event, detail), runs=values)
        else:
            results = None if values is None else [*map(records.result_in, values)]
            self.transition(calls, event, at, records.state_after(event, detail), results=results)

    def _repeat_other(self, record: Record) -> None:
        event, ids, at, detail, values = record
        if event == ADD:
            self.add(header_of(detail), ids, values, at)
        elif event == NEEDS:
            self.set_inputs([self.calls[id] for id in ids], values, at)
        elif event == REWRITE:
            self.rewrite(self.calls[ids[0]], header_of(detail), values, at)
        elif event == SPLIT:
            self.split(self.calls[ids[0]], values, at)
        elif event == ITEM:
            self.add_item(self.calls[ids[0]], detail, values, at)
        elif event == READ:
            self.drop_items(self.calls[ids[0]], detail, at)
        elif event == RESTORE:
            header = header_of(detail)
            for id, fields in zip(ids, values, strict=True):
                self._restore_call(Call(id, header, b"", 0.0), fields)
        elif event == DROP:
            for id in ids:
                self.drop(id)
        else:
            raise IllegalTransitionError(f"unknown journal event {event!r}")

    def _restore_call(self, call: Call, fields: object) -> None:
        if (earlier := self.calls.get(call.id)) is not None:  # the call keeps its position
            self.held.discard(earlier)
            self.unread.pop(earlier, None)
        records.set_fields(call, fields)
        self.calls[call.id] = call
        self.held.update(call)
        if call.header.is_of_map:
            self._add_blocks([call])


def _illegal(call: Call, event: str, state: State) -> IllegalTransitionError:
    if not isinstance(state, TRANSITIONS[event].after):
        return IllegalTransitionError(f"{event!r} does not lead to {state}")
    return IllegalTransitionError(f"illegal event {event!r} for call {call.id} in state {call.state}")


def _needs_arguments(call: Call, event: str) -> bool:
    """Return whether a call that is over may run again."""
    if call.header.is_job and event != HAND_OVER and (event == END or not call.has_succeeded):
        return True  # `retry` runs a failed job again, and a job fails if its result cannot be stored
    return bool(call.header.retries) and is_blob(call.answer)  # a lost result is made again
