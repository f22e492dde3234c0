"""The table of all calls that the Ingress owns, and the one method that changes their states.

Each transition is a record for the journal, and an event for `ray-sched why`. A restarted Ingress repeats the
records through the same method.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, islice, repeat
from operator import attrgetter
from typing import Any, Final

from ray_sched.core.calls.call import (
    DONE,
    HELD,
    PAUSE,
    QUEUED,
    SENT,
    STEPS,
    Call,
    CallerId,
    Header,
    header_of,
)
from ray_sched.core.calls.programs import CountsByProgram
from ray_sched.wire.answer_forms import is_blob
from ray_sched.wire.calls_pb2 import Outcome

SEND, HAND_OVER, RETURN, EXPAND, RETRY = "send", "hand over", "return", "expand", "retry"
HOLD, RELEASE, CANCEL, STREAM, END, STORE = "hold", "release", "cancel", "stream", "end", "store"
GIVE_UP: Final = "give up"
REMAKE: Final = "remake"
FORGET: Final = "forget"
SHELVE: Final = "shelve"
FORGOTTEN: Final = "forgotten"

TRANSITIONS: Final[dict[str, dict[str, str]]] = {
    SEND: {QUEUED: SENT},
    HAND_OVER: {QUEUED: SENT},  # to original executors
    RETURN: {SENT: QUEUED},  # it has not started
    EXPAND: {QUEUED: HELD},  # a DAG with branches
    RETRY: {SENT: HELD, HELD: HELD},  # an attempt has failed
    HOLD: {QUEUED: HELD, SENT: HELD, HELD: HELD},
    RELEASE: {HELD: QUEUED},
    CANCEL: {SENT: SENT},  # it stays there until its executor has stopped it
    STREAM: {SENT: SENT},  # its caller has got an item
    GIVE_UP: {SENT: SENT},  # on original executors: an error is stored, unless there is a result
    END: {QUEUED: DONE, HELD: DONE, SENT: DONE},
    STORE: {DONE: DONE},  # the store has the result; with a key, or of a job, only the store
    REMAKE: {DONE: HELD},  # its large result is lost; this counts as a failed attempt
    FORGET: {DONE: FORGOTTEN, SENT: FORGOTTEN},  # SENT only to original executors
    SHELVE: {HELD: FORGOTTEN},  # a job that is not nearly due: its row is enough
}
"""By event: the states in which it may happen, and the state that follows."""
_HOLDING: Final = frozenset(event for event, states in TRANSITIONS.items() if HELD in states.values())
MARKS: Final = (CANCEL, STREAM, GIVE_UP)
"""Events that change nothing but `Call.marks`. A call with a mark is not repeated."""
WITHOUT_ARGUMENTS: Final = (HAND_OVER, END)
"""Except for a call that may have to make its large result again, and for a job until its result is
stored."""

ADD, NEEDS, REWRITE, RESTORE = "add", "needs", "rewrite", "restore"
ITEM, READ = "item", "read"
DROP: Final = "drop"
"""The other kinds of records."""
SNAPSHOT_CALLS: Final = 1000
LATEST_ENDED: Final = 300
Record = tuple[Any, ...]


def is_retrying(detail: Any) -> bool:
    """Return whether a call's `detail` is that of a pause after a failed attempt."""
    return type(detail) is tuple and detail[0] == PAUSE and len(detail) > 2


class HeldCalls:
    """An index of the HELD calls, without the DAGs whose steps run. The earliest comes first."""

    def __init__(self) -> None:
        self.calls: dict[Call, None] = {}
        self.retrying: dict[Call, None] = {}
        """Those that wait for their next attempt."""
        self.by_program = CountsByProgram()

    def update(self, call: Call) -> None:
        """Follow a call to its present state."""
        if call.state != HELD or call.detail[0] == STEPS:
            self.discard(call)
            return
        if call not in self.calls:
            self.calls[call] = None
            self.by_program.add([call], 1)
        if is_retrying(call.detail):
            self.retrying[call] = None
        else:
            self.retrying.pop(call, None)

    def discard(self, call: Call) -> None:
        if call in self.calls:
            del self.calls[call]
            self.retrying.pop(call, None)
            self.by_program.add([call], -1)


class CallTable:
    def __init__(self, remembered: int) -> None:
        self.calls: dict[str, Call] = {}
        """By id, the oldest first."""
        self.held = HeldCalls()
        self.records: list[Record] = []
        """What the journal does not have yet. It has to be written before any effect of these changes."""
        self.forgotten: deque[Call] = deque(maxlen=remembered)
        """The latest calls that have left the table, or were refused, without arguments and results."""
        self.unread: dict[Call, dict[int, bytes]] = {}
        """The items of each stream that its caller may lack: serialized `Progress` messages, by number. Their
        executor does not keep them."""
        self.changed: dict[Call, None] | None = None
        """The calls with `is_kept` that were added or have changed. Whoever sets this empties it."""
        self.on_ruled: Callable[[Sequence[Call], float], None] = lambda calls, now: None
        """Gets calls with a lock or a limit after their transitions."""
        self.ended = 0
        """How many calls have ended. Steps do not count."""
        self.latest_ended: deque[Call] = deque(maxlen=LATEST_ENDED)

    def add(
        self, header: Header, ids: list[str], arguments: list[bytes], now: float, turn: CallerId = b""
    ) -> list[Call]:
        """Add new calls, which are QUEUED. Their ids must not be in the table."""
        calls = [*map(Call, ids, repeat(header), arguments, repeat(now), repeat(turn))]
        self.calls.update(zip(ids, calls, strict=True))
        self.records.append((ADD, ids, now, header.raw, arguments))
        if header.is_kept and self.changed is not None:
            self.changed.update(dict.fromkeys(calls))
        return calls

    def insert(self, call: Call) -> None:
        """Add a call in any state. Its id must not be in the table."""
        self.calls[call.id] = call
        self.held.update(call)
        self.records.append((RESTORE, [call.id], 0.0, call.header.raw, [_fields_of(call)]))

    def drop(self, id: str) -> None:
        """Remove a call in any state, if it is there, while the table is restored. This makes no record."""
        if (call := self.calls.pop(id, None)) is not None:
            self.held.discard(call)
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
        self, calls: Sequence[Call], event: str, now: float, detail: Any = None, values: Any = None
    ) -> None:
        """Move calls to their next state, with one `detail` for all and a list of `values`, one for each.

        Raises KeyError if the event is not legal for a call.
        """
        following, ids, followed = TRANSITIONS[event], [], []
        for call in calls:
            call.state = following[call.state]
            ids.append(call.id)
            if call.header.is_followed:
                followed.append(call)
        self.records.append((event, ids, now, detail, values))
        if event == FORGET:
            for call in calls:
                del self.calls[call.id]
                call.value, call.arguments = None, b""
                if call.marks:
                    self.unread.pop(call, None)
            self.forgotten.extend(calls)
        elif event == SHELVE:
            for id in ids:
                del self.calls[id]
        elif event in MARKS:
            for call in calls:
                call.marks += (event,)
                call.events = call.events, now, event, detail
        else:
            is_retry, needs_arguments = event in (RETRY, REMAKE), event not in WITHOUT_ARGUMENTS
            if followed and event in (END, STORE) and calls[0].header.is_job:  # a failed one can be run again
                needs_arguments = event == END or detail[0] != Outcome.DONE
            if followed and self.changed is not None:
                self.changed.update({call: None for call in followed if call.header.is_kept})
            for call, value in zip(calls, values or repeat(None), strict=False):
                call.detail, call.value, call.events = detail, value, (call.events, now, event, detail)
                call.failures += is_retry
                if not needs_arguments and not (call.header.retries and _has_blob(call)):
                    call.arguments = b""
            if event == END and calls and not calls[0].header.is_step:
                self.ended += len(calls)
                self.latest_ended.extend(calls)
        if event in _HOLDING or (self.held.calls and HELD in following):
            for call in calls:
                self.held.update(call)
        if followed and (ruled := [call for call in followed if call.header.is_ruled]):
            self.on_ruled(ruled, now)

    def rewrite(self, call: Call, header: Header, arguments: bytes, now: float) -> None:
        """Give a call another header and other arguments."""
        call.header, call.arguments = header, arguments
        self.records.append((REWRITE, [call.id], now, header.raw, arguments))
        if header.is_kept and self.changed is not None:
            self.changed[call] = None

    # --- the journal ---

    def snapshot(self) -> Iterator[Record]:
        """Yield records that take the place of all earlier ones."""
        return self._states_of([*self.calls.values()])

    def snapshot_of(self, ids: Sequence[str]) -> Iterator[Record]:
        """Yield records that take the place of all earlier ones of some calls, which may have left."""
        if gone := [id for id in ids if id not in self.calls]:
            yield DROP, gone, 0.0, None, None
        yield from self._states_of([self.calls[id] for id in ids if id in self.calls])

    def _states_of(self, calls: list[Call]) -> Iterator[Record]:
        for header, group in groupby(calls, attrgetter("header")):
            while some := [*islice(group, SNAPSHOT_CALLS)]:
                yield RESTORE, [call.id for call in some], 0.0, header.raw, [*map(_fields_of, some)]
        if some := [call for call in calls if call.inputs]:
            yield NEEDS, [call.id for call in some], 0.0, None, [call.inputs for call in some]
        for call in filter(self.unread.__contains__, calls):
            yield from ((ITEM, [call.id], 0.0, *item) for item in self.unread[call].items())

    def restore(self, records: Iterable[Record]) -> None:
        """Repeat the records of an earlier process."""
        for event, ids, at, detail, values in records:
            if event == ADD:
                self.add(header_of(detail), ids, values, at)
            elif event == NEEDS:
                self.set_inputs([self.calls[id] for id in ids], values, at)
            elif event == REWRITE:
                self.rewrite(self.calls[ids[0]], header_of(detail), values, at)
            elif event == ITEM:
                self.add_item(self.calls[ids[0]], detail, values, at)
            elif event == READ:
                self.drop_items(self.calls[ids[0]], detail, at)
            elif event == RESTORE:
                self._restore_calls(header_of(detail), ids, values)
            elif event == DROP:
                for id in ids:
                    self.drop(id)
            else:
                self.transition([self.calls[id] for id in ids], event, at, detail, values)
            self.records.clear()

    def _restore_calls(self, header: Header, ids: list[str], states: list[Record]) -> None:
        for id, (arguments, came_at, *fields, latest) in zip(ids, states, strict=True):
            if (earlier := self.calls.get(id)) is not None:  # the call keeps its position
                self.held.discard(earlier)
                self.unread.pop(earlier, None)
            call = self.calls[id] = Call(id, header, arguments, came_at)
            call.state, call.detail, call.value, call.failures, call.marks = fields
            call.events = latest and (None, *latest)
            self.held.update(call)


def _fields_of(c: Call) -> Record:
    return c.arguments, c.came_at, c.state, c.detail, c.value, c.failures, c.marks, c.events and c.events[1:]


def _has_blob(call: Call) -> bool:
    return call.state == DONE and call.value is not None and is_blob(call.answer)
