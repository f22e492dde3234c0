"""Decides which waiting call is next.

1. The deepest nested calls come first, because functions wait for their results.
2. Among these, the highest priority comes first. But every eighth call is the oldest one of a lower priority.
3. Clients take turns, and so do the functions and DAGs of each client. So one with many calls does not hold
   up the others.

Each kind of executor has a lane with two queues: one for calls that any executor can run, and one for DAGs,
which only our executors take from a queue. If both queues can go on, the one with the deepest call is next,
and at equal depth the one with the oldest call (`owner/dispatch`). Calls with large inputs wait in a further
queue for the machine that has them.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call, CallerId, count_of
from ray_sched.core.calls.programs import CountsByProgram
from ray_sched.core.sorted_items import SortedItems

LOW_PRIORITY_TURN: Final = 8
MAX_TAKEN_BYTES: Final = 1 << 20
"""`take` adds no further call once the taken calls have this size."""
MAX_SEARCHED: Final = 16
"""`first_of` looks at this many of the highest priorities, and at the default one."""

Turns = OrderedDict[CallerId, OrderedDict[str, deque[Call]]]
"""The calls by client, and by function or DAG. The first entry is next."""


class _Ranking:
    """The order of several priorities."""

    def __init__(self) -> None:
        self.ranks: dict[int, tuple[float, int, int]] = {}
        """For each priority: when its next call came, a serial number, and the priority."""
        self.by_age: SortedItems[tuple[float, int, int]] = SortedItems()
        self.negated: SortedItems[int] = SortedItems()
        self._serial = 0

    def update(self, priority: int, turns: Turns | None) -> None:
        if (before := self.ranks.pop(priority, None)) is None:
            self.negated.add(-priority)
            serial = self._serial = self._serial + 1
        else:
            self.by_age.remove(before)
            serial = before[1]
        if turns is not None:
            rank = self.ranks[priority] = _first_in(turns).came_at, serial, priority
            self.by_age.add(rank)
        else:
            self.negated.remove(-priority)


class _Priorities(dict[int, Turns]):
    """The calls of one depth, by priority."""

    ranking: _Ranking | None = None
    """Only while there are several priorities."""

    def descending(self) -> Iterator[int]:
        return iter(self) if self.ranking is None else (-each for each in self.ranking.negated)

    def oldest_besides(self, highest: int) -> int:
        """Return the lower priority whose next call is the oldest."""
        assert self.ranking is not None
        return next(priority for _, _, priority in self.ranking.by_age if priority != highest)

    def on_changed(self, priority: int) -> None:
        """Rank a priority whose calls have changed."""
        if len(self) == 1:
            self.ranking = None
        elif self.ranking is not None:
            self.ranking.update(priority, self.get(priority))
        else:
            self.ranking = _Ranking()
            for each, turns in self.items():
                self.ranking.update(each, turns)


class CallQueue:
    """The waiting calls that the same executors can run.

    A call that was removed may stay in its deque, but not as the first or the last entry.
    """

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self._calls: dict[int, _Priorities] = {}
        """The calls by depth."""
        self.deepest = -1
        """The depth of the deepest call; -1 if the queue is empty."""
        self.count = self._taken = 0

    def __iter__(self) -> Iterator[Call]:
        for priorities in self._calls.values():
            for turns in priorities.values():
                for functions in turns.values():
                    for calls in functions.values():
                        yield from (call for call in calls if call.queue is self)

    def add(self, calls: Sequence[Call], first: bool) -> None:
        header = calls[0].header
        self.deepest = max(self.deepest, header.depth)
        if (priorities := self._calls.get(header.depth)) is None:
            priorities = self._calls[header.depth] = _Priorities()
        if (turns := priorities.get(header.priority)) is None:
            turns = priorities[header.priority] = OrderedDict()
        if (functions := turns.get(calls[0].turn)) is None:
            functions = turns[calls[0].turn] = OrderedDict()
        if (others := functions.get(header.name)) is None:
            functions[header.name] = deque(calls)
        elif first:
            others.extendleft(reversed(calls))
        else:
            others.extend(calls)
        for call in calls:
            call.queue = self
        self.count += len(calls)
        if len(priorities) > 1:
            priorities.on_changed(header.priority)

    def add_behind(self, call: Call, others: Sequence[Call]) -> None:
        """Add calls directly behind a waiting call that has the same header."""
        calls = self._calls[call.header.depth][call.header.priority][call.turn][call.header.name]
        before = calls.index(call) + 1
        calls.rotate(-before)
        calls.extendleft(reversed(others))
        calls.rotate(before)
        for other in others:
            other.queue = self
        self.count += len(others)

    def first(self) -> Call:
        """Return the call whose turn it is. Raises KeyError if the queue is empty."""
        priorities = self._calls[self.deepest]
        if len(priorities) == 1:
            return _first_in(*priorities.values())
        highest = next(priorities.descending())
        if (self._taken + 1) % LOW_PRIORITY_TURN:
            return _first_in(priorities[highest])
        return _first_in(priorities[priorities.oldest_besides(highest)])

    def first_of(self, is_wanted: Callable[[Call], bool]) -> Call | None:
        """Return the first call for which `is_wanted` is true, among the next call of each client."""
        if self.deepest < 0:
            return None
        if is_wanted(call := self.first()):
            return call
        priorities = self._calls[self.deepest]
        for priority in dict.fromkeys([*islice(priorities.descending(), MAX_SEARCHED), 0]):
            for functions in priorities[priority].values() if priority in priorities else ():
                if is_wanted(call := next(iter(functions.values()))[0]):
                    return call
        return None

    def drop_entry(self, call: Call) -> None:
        """Remove a call from its deque, by a search.

        Use this before `take` if the call may be added again.
        """
        self._calls[call.header.depth][call.header.priority][call.turn][call.header.name].remove(call)

    def take(self, call: Call, most: int, is_turn: bool) -> list[Call]:
        """Remove a call, and return it with the next calls of its function that have the same header.

        Further calls are taken only if `call` is the first of its function, and up to `most` calls in all.
        Each item of a block counts.

        If `is_turn` is true, the other functions and clients come next.
        """
        header = call.header
        priorities = self._calls[header.depth]
        turns = priorities[header.priority]
        functions = turns[call.turn]
        calls = functions[header.name]
        taken, size, call.queue = [call], len(call.arguments) + call.input_bytes, None
        room = most - call.count
        while calls:
            following = calls[0]
            if following.queue:
                if following.count > room or size >= MAX_TAKEN_BYTES or following.header is not header:
                    break
                following.queue = None
                taken.append(following)
                room -= following.count
                size += len(following.arguments) + following.input_bytes
            calls.popleft()
        while calls and not calls[-1].queue:
            calls.pop()
        self._taken += is_turn
        self.count -= len(taken)
        if not calls:
            del functions[header.name]
        elif is_turn:
            functions.move_to_end(header.name)
        if not functions:
            del turns[call.turn]
        elif is_turn:
            turns.move_to_end(call.turn)
        if not turns:
            del priorities[header.priority]
            if not priorities:
                del self._calls[header.depth]
                self.deepest = max(self._calls, default=-1)
        if priorities.ranking is not None:
            priorities.on_changed(header.priority)
        return taken


class FunctionKey(NamedTuple):
    """What the calls in a `FunctionQueue` have in common. The last four fields are for batches."""

    function: str
    kind: str
    is_pinned: bool = False
    """True if the calls may run only where the function is pinned."""
    is_batching: bool = False
    """True if a DAG says that the function takes batches."""
    is_alone: bool = False
    time_limit_ms: int = 0
    consistency: int = 0


class FunctionQueue(CallQueue):
    """Calls of a function with batches, `setup` or state: see `placement/function_queues.py`."""

    def __init__(self, key: FunctionKey) -> None:
        super().__init__(key.kind)
        self.key = key
        self.has_setup = False
        self._oldest_at: float | None = None

    @property
    def oldest_at(self) -> float:
        """When the oldest call came. The queue must not be empty."""
        if self._oldest_at is None:
            self._oldest_at = min(call.came_at for call in self)
        return self._oldest_at

    def add(self, calls: Sequence[Call], first: bool) -> None:
        super().add(calls, first)
        if self._oldest_at is not None:
            self._oldest_at = min(self._oldest_at, calls[0].came_at)

    def take(self, call: Call, most: int, is_turn: bool) -> list[Call]:
        self._oldest_at = None
        return super().take(call, most, is_turn)


def _first_in(turns: Turns) -> Call:
    functions = turns[next(iter(turns))]
    return functions[next(iter(functions))][0]


class Lane(NamedTuple):
    """The calls that wait for a kind of executor."""

    any: CallQueue
    ours: CallQueue


class _Lanes(dict[str, Lane]):
    def __missing__(self, kind: str) -> Lane:
        return self.setdefault(kind, Lane(CallQueue(kind), CallQueue(kind)))


class WaitingCalls:
    """The calls of all lanes."""

    def __init__(self) -> None:
        self.lanes = _Lanes()
        self.near: dict[tuple[str, str], CallQueue] = {}
        """The queues of calls with large inputs, by kind and machine."""
        self.by_function: dict[FunctionKey, FunctionQueue] = {}
        """The function queues that have calls."""
        self.count = 0
        """The number of waiting calls. Each item of a block counts."""
        self.number: dict[tuple[bool, str, str], int] = {}
        """The number of waiting calls, by `is_dag`, name and kind."""
        self.bytes = 0
        """The size of the waiting calls' arguments."""
        self.by_program = CountsByProgram()
        self._by_arrival: dict[float, int] = {}
        """How many waiting calls came at each time."""
        self._arrivals = SortedItems[float]()

    def __iter__(self) -> Iterator[Call]:
        for queue in self.queues:
            yield from queue

    @property
    def oldest_at(self) -> float | None:
        """When the oldest call came."""
        return next(iter(self._arrivals), None)

    @property
    def queues(self) -> list[CallQueue]:
        lanes = [queue for lane in self.lanes.values() for queue in lane]
        return [*lanes, *self.near.values(), *self.by_function.values()]

    def add(self, queue: CallQueue, calls: Sequence[Call], first: bool = False) -> None:
        """Add calls of one client with one header.

        With `first`, they go before the others of their function.
        """
        queue.add(calls, first)
        self._count(queue, calls, 1)

    def on_split(self, parts: Sequence[Call], bytes_before: int) -> None:
        """Queue the new parts of a split block behind it, if it is queued. `parts[0]` is the block itself."""
        if isinstance(queue := parts[0].queue, CallQueue):
            queue.add_behind(parts[0], parts[1:])
            self.bytes += sum([len(part.arguments) for part in parts]) - bytes_before
            self._count_arrivals(parts[1:], 1)

    def take(self, queue: CallQueue, call: Call, most: int) -> list[Call]:
        """Take the call that `first` or `first_of` has returned, and up to `most` in all with its header."""
        calls = queue.take(call, most, True)
        self._count(queue, calls, -1)
        return calls

    def remove(self, call: Call, *, may_return: bool = False) -> None:
        """Take a call out of its queue, if it is in one.

        The call may be added again only if it was next in its queue, or if `may_return` is true. That takes
        a search.
        """
        if isinstance(queue := call.queue, CallQueue):
            if may_return:
                queue.drop_entry(call)
            self._count(queue, queue.take(call, 1, False), -1)

    def _count(self, queue: CallQueue, calls: Sequence[Call], sign: int) -> None:
        header, added = calls[0].header, sign * count_of(calls)
        self.count += added
        self.bytes += sign * sum([len(call.arguments) for call in calls])
        self.by_program.add(calls, sign)
        self._count_arrivals(calls, sign)
        key = header.is_dag, header.name, queue.kind
        if number := self.number.pop(key, 0) + added:
            self.number[key] = number
        if type(queue) is FunctionQueue:
            if queue.count:
                self.by_function[queue.key] = queue
            else:
                del self.by_function[queue.key]

    def _count_arrivals(self, calls: Sequence[Call], sign: int) -> None:
        first = calls[0].came_at
        if len(calls) == 1 or all([call.came_at == first for call in calls]):
            self._count_arrival(first, sign * len(calls))
            return
        for at, number in Counter([call.came_at for call in calls]).items():
            self._count_arrival(at, sign * number)

    def _count_arrival(self, at: float, added: int) -> None:
        before = self._by_arrival.pop(at, 0)
        if not before:
            self._arrivals.add(at)
        if after := before + added:
            self._by_arrival[at] = after
        else:
            self._arrivals.remove(at)
