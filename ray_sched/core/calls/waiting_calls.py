"""Which waiting call is next?

1. The deepest nested calls come first, because functions wait for their results.
2. Among these, the highest priority comes first. But every eighth call is the oldest one of a lower priority.
3. Clients take turns, and so do the functions and DAGs of each client. So many calls of one do not hold up
   others.

Each kind of executor has a lane, with a queue for one-shot calls and one for DAGs. If both can go on, the one
with the deepest call is next, then the one with the oldest (`dispatch.py`).

Calls are *alike* if they differ only in their ids and arguments. Many of these are added and taken at once.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from ray_sched.core.calls.destination import Plain
from ray_sched.core.calls.programs import first_id, is_program, program_of
from ray_sched.errors import QueueFullError
from ray_sched.wire.kinds import CPU

LOW_PRIORITY_TURN: Final = 8
CallerId = bytes | str
"""A caller's address for results, or its connection."""


class WaitingCall(NamedTuple):
    number: int
    """Counts the calls in the order of their arrival."""
    is_dag: bool
    name: str
    id: str
    body: bytes
    """The `FunctionCall` or `DagCall`."""
    at: float
    """When it arrived, in seconds of the node's monotonic clock."""
    unix_s: float
    to: Plain
    continued: bool = False
    client: CallerId = b""
    depth: int = 0
    priority: int = 0
    kind: str = CPU
    """The kind of executor for a one-shot call. A DAG may be replaced by one for other kinds."""


Turns = OrderedDict[CallerId, OrderedDict[str, deque[WaitingCall]]]
"""The calls by client, and by function or DAG. The first entry is next."""
_NONE: Final[dict[Any, Any]] = {}


class CallQueue:
    """The waiting calls that the same executors can run."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self._calls: dict[int, dict[int, Turns]] = {}
        """By depth and priority."""
        self.deepest = -1
        """The depth of the deepest call; -1 if the queue is empty."""
        self._taken = 0

    def __iter__(self) -> Iterator[WaitingCall]:
        for priorities in self._calls.values():
            for turns in priorities.values():
                for functions in turns.values():
                    for calls in functions.values():
                        yield from calls

    def add(self, calls: Sequence[WaitingCall]) -> None:
        """Add calls that are alike."""
        call = calls[0]
        try:
            self._calls[call.depth][call.priority][call.client][call.name].extend(calls)
        except KeyError:
            self.deepest = max(self.deepest, call.depth)
            turns = self._calls.setdefault(call.depth, {}).setdefault(call.priority, OrderedDict())
            turns.setdefault(call.client, OrderedDict())[call.name] = deque(calls)

    def behind(self, call: WaitingCall) -> Sequence[WaitingCall]:
        """Return the calls that are like one that was taken."""
        return (
            self._calls.get(call.depth, {})
            .get(call.priority, _NONE)
            .get(call.client, _NONE)
            .get(call.name, ())
        )

    def first(self) -> WaitingCall:
        """Return the call whose turn it is. Raises KeyError if the queue is empty."""
        priorities = self._calls[self.deepest]
        if len(priorities) == 1:
            return _first_in(*priorities.values())
        highest = max(priorities)
        if (self._taken + 1) % LOW_PRIORITY_TURN:
            return _first_in(priorities[highest])
        return min((_first_in(turns) for p, turns in priorities.items() if p != highest), key=lambda c: c.at)

    def first_of(self, is_wanted: Callable[[WaitingCall], bool]) -> WaitingCall | None:
        """Return the first wanted one among the next calls of the clients."""
        if self.deepest < 0:
            return None
        if is_wanted(call := self.first()):
            return call
        for _, turns in sorted(self._calls[self.deepest].items(), reverse=True):
            for functions in turns.values():
                if is_wanted(call := next(iter(functions.values()))[0]):
                    return call
        return None

    def take(self, call: WaitingCall, number: int = 1) -> None:
        """Remove the call that `first` or `first_of` has returned, or so many from it on."""
        self._taken += number
        priorities = self._calls[call.depth]
        turns = priorities[call.priority]
        functions = turns[call.client]
        calls = functions[call.name]
        for _ in range(number):
            calls.popleft()
        if calls:
            functions.move_to_end(call.name)
        else:
            del functions[call.name]
        if functions:
            turns.move_to_end(call.client)
            return
        del turns[call.client]
        if not turns:
            del priorities[call.priority]
            if not priorities:
                del self._calls[call.depth]
                self.deepest = max(self._calls, default=-1)


def _first_in(turns: Turns) -> WaitingCall:
    functions = turns[next(iter(turns))]
    return functions[next(iter(functions))][0]


def _size(calls: Sequence[WaitingCall]) -> int:
    return sum([len(call.body) for call in calls])


class Lane(NamedTuple):
    """The calls that wait for a kind of executor."""

    one_shot: CallQueue
    dags: CallQueue


class _Lanes(dict[str, Lane]):
    def __missing__(self, kind: str) -> Lane:
        return self.setdefault(kind, Lane(CallQueue(kind), CallQueue(kind)))


class WaitingCalls:
    """The calls of all lanes."""

    def __init__(self, max_calls: int, max_bytes: int) -> None:
        self._max_calls = max_calls
        self._max_bytes = max_bytes
        self.lanes = _Lanes()
        self.count = 0
        self.number: dict[tuple[bool, str, str], int] = {}
        """The same by `is_dag`, `name` and `kind`."""
        self.bytes = 0
        self.unsaved: list[WaitingCall] = []
        """New calls. Whoever writes them to a file clears this list."""
        self._by_id: dict[str, WaitingCall] = {}
        """The calls that can be cancelled, because their callers wait for a reply, by their first ids."""
        self._cancelled: set[int] = set()
        """The numbers of cancelled calls that are still in a queue."""

    def __iter__(self) -> Iterator[WaitingCall]:
        for queue in self.queues:
            yield from (call for call in queue if call.number not in self._cancelled)

    @property
    def queues(self) -> list[CallQueue]:
        return [queue for lane in self.lanes.values() for queue in lane]

    def add(self, queue: CallQueue, *calls: WaitingCall) -> None:
        """Add new calls that are alike, all or none. Raises QueueFullError, but never for nested calls, which
        block an executor."""
        if not calls[0].depth and (
            self.count + len(calls) > self._max_calls or self.bytes + _size(calls) > self._max_bytes
        ):
            raise QueueFullError(
                f"the queue is full: {self.count} calls of {self.bytes} bytes wait for executors; try again "
                "later, or raise scheduler.max_waiting_calls or scheduler.max_waiting_bytes"
            )
        self.restore(queue, *calls)
        self.unsaved += calls

    def restore(self, queue: CallQueue, *calls: WaitingCall) -> None:
        """Add calls that were accepted before, also if the queue is full."""
        queue.add(calls)
        self.count += len(calls)
        key = calls[0].is_dag, calls[0].name, calls[0].kind
        self.number[key] = self.number.get(key, 0) + len(calls)
        self.bytes += _size(calls)
        for call in calls:
            if call.to[-1]:
                self._by_id[first_id(call.to[0])] = call

    def take(self, queue: CallQueue, call: WaitingCall | None = None) -> WaitingCall | None:
        """Take a call out of a queue, by default the next one. Return None if that call was cancelled."""
        call = call or queue.first()
        queue.take(call)
        if call.number in self._cancelled:
            self._cancelled.discard(call.number)
            return None
        self._removed(call)
        return call

    def take_behind(self, queue: CallQueue, taken: WaitingCall, most: int) -> list[WaitingCall]:
        """Take calls that are like one that was taken; none if other calls wait for their turn."""
        behind = queue.behind(taken)
        if not behind or most <= 0 or len(behind) < self.count or self._cancelled:
            return []
        calls = [*islice(behind, most)]
        queue.take(taken, len(calls))
        self._removed(*calls)
        return calls

    def has(self, id: str) -> bool:
        """Return whether a call waits whose caller waits for a reply."""
        return first_id(id) in self._by_id

    def cancel(self, id: str) -> list[WaitingCall]:
        """Take a call, or all calls of a program, out of the queue."""
        calls = [self._by_id[first_id(id)]] if self.has(id) else []
        if not calls and is_program(id):
            calls = [call for call_id, call in self._by_id.items() if program_of(call_id) == id]
        for call in calls:
            self._removed(call)
            self._cancelled.add(call.number)
        return calls

    def _removed(self, *calls: WaitingCall) -> None:
        self.count -= len(calls)
        key = calls[0].is_dag, calls[0].name, calls[0].kind
        if left := self.number.pop(key) - len(calls):
            self.number[key] = left
        self.bytes -= _size(calls)
        for call in calls:
            self._by_id.pop(first_id(call.to[0]), None)

    def oldest_at(self) -> float | None:
        """Return when the oldest call arrived. This reads all calls."""
        return min((call.at for call in self), default=None)
