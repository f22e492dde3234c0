"""Decides which waiting call is next.

1. The deepest nested calls come first, because functions wait for their results.
2. Among these, the highest priority comes first. But every eighth call is the oldest one of a lower priority.
3. Clients take turns, and so do the functions and DAGs of each client. So one with many calls does not hold
   up the others. A call that comes back from behind another's slow call has not used its turn.

Each kind of executor has a lane with two queues: one for calls that any executor can run, and one for DAGs,
which only our executors take from a queue. If both queues can go on, the one with the deepest call is next,
and at equal depth the one with the oldest call (`core/dispatch`). Calls with large inputs wait in a further
queue for the machine that has them.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from operator import attrgetter
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call, CallerId, count_of
from ray_sched.core.calls.programs import CountsByProgram
from ray_sched.core.sorted_items import SortedItems

LOW_PRIORITY_TURN: Final = 8
MAX_TAKEN_BYTES: Final = 1 << 20
"""`take` adds no further call once the taken calls have this size."""
MAX_SEARCHED: Final = 16
"""`first_of` looks at this many of the highest priorities, and at the default one. `heads` looks at as many
priorities, and functions of each client."""

LineKey = tuple[int, int, CallerId, str]
"""The depth, the priority, the client and the name of the calls that wait in one line."""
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


class _Order(dict[int, _Priorities]):
    """The order of several lines, by depth."""

    def add(self, key: LineKey, line: deque[Call]) -> None:
        """Add a line, or rank it again because it has got calls."""
        depth, priority, client, name = key
        if (priorities := self.get(depth)) is None:
            priorities = self[depth] = _Priorities()
        if (turns := priorities.get(priority)) is None:
            turns = priorities[priority] = OrderedDict()
        if (functions := turns.get(client)) is None:
            functions = turns[client] = OrderedDict()
        functions[name] = line
        if len(priorities) > 1:
            priorities.on_changed(priority)

    def on_taken(self, key: LineKey, line: deque[Call], is_turn: bool) -> None:
        """Remove a line that is empty now. After its turn, other functions and clients come first."""
        depth, priority, client, name = key
        priorities = self[depth]
        turns = priorities[priority]
        functions = turns[client]
        if not line:
            del functions[name]
        elif is_turn:
            functions.move_to_end(name)
        if not functions:
            del turns[client]
        elif is_turn:
            turns.move_to_end(client)
        if not turns:
            del priorities[priority]
            if not priorities:
                del self[depth]
        if priorities.ranking is not None:
            priorities.on_changed(priority)

    def move_to_front(self, key: LineKey) -> None:
        depth, priority, client, name = key
        priorities = self[depth]
        turns = priorities[priority]
        turns.move_to_end(client, last=False)
        turns[client].move_to_end(name, last=False)
        priorities.on_changed(priority)

    def lines(self) -> Iterator[deque[Call]]:
        for priorities in self.values():
            for turns in priorities.values():
                for functions in turns.values():
                    yield from functions.values()


class CallQueue:
    """The waiting calls that the same executors can run.

    The calls of one client for one function, at one depth and priority, wait in a *line*. A call that was
    removed may stay in its line, but not as the first or the last entry.
    """

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self._lines: dict[LineKey, deque[Call]] = {}
        self._order: _Order | None = None
        """Only while there are several lines."""
        self.deepest = -1
        """The depth of the deepest call; -1 if the queue is empty."""
        self.count = self._taken = 0

    def __iter__(self) -> Iterator[Call]:
        for line in self._lines.values() if self._order is None else self._order.lines():
            yield from (call for call in line if call.queue is self)

    def add(self, calls: Sequence[Call], first: bool) -> None:
        key = _line_key(calls[0])
        if (line := self._lines.get(key)) is None:
            if self._lines and self._order is None:
                self._order = _Order()
                self._order.add(*next(iter(self._lines.items())))
            line = self._lines[key] = deque(calls)
            if key[0] > self.deepest:
                self.deepest = key[0]
        elif first:
            line.extendleft(reversed(calls))
        else:
            line.extend(calls)
        for call in calls:
            call.queue = self
        self.count += len(calls)
        if self._order is not None:
            self._order.add(key, line)

    def add_behind(self, call: Call, others: Sequence[Call]) -> None:
        """Add calls directly behind a waiting call that has the same header."""
        line = self._lines[_line_key(call)]
        before = line.index(call) + 1
        line.rotate(-before)
        line.extendleft(reversed(others))
        line.rotate(before)
        for other in others:
            other.queue = self
        self.count += len(others)

    def restore_turn(self, call: Call) -> None:
        """Let the client and the function of a waiting call come next within their priority."""
        if self._order is not None:
            self._order.move_to_front(_line_key(call))

    def first(self) -> Call:
        """Return the call whose turn it is. The queue must not be empty."""
        if self._order is None:
            [line] = self._lines.values()
            return line[0]
        priorities = self._order[self.deepest]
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
        if self._order is None:
            return None
        priorities = self._order[self.deepest]
        for priority in dict.fromkeys([*islice(priorities.descending(), MAX_SEARCHED), 0]):
            for functions in priorities[priority].values() if priority in priorities else ():
                if is_wanted(call := next(iter(functions.values()))[0]):
                    return call
        return None

    def heads(self) -> Iterator[Call]:
        """Yield the first call of each line, in the order of their turns. Only the first lines count."""
        if self.deepest >= 0:
            yield self.first()
        for _, priorities in sorted(self._order.items(), reverse=True) if self._order is not None else ():
            for priority in islice(priorities.descending(), MAX_SEARCHED):
                for functions in priorities[priority].values():
                    yield from (line[0] for line in islice(functions.values(), MAX_SEARCHED))

    def drop_entry(self, call: Call) -> None:
        """Remove a call from its line, by a search.

        Use this before `take` if the call may be added again.
        """
        self._lines[_line_key(call)].remove(call)

    def take(self, call: Call, most: int, is_turn: bool) -> list[Call]:
        """Remove a call, and return it with the next calls of its line that have the same header.

        Further calls are taken only if `call` is the first of its line, and up to `most` calls in all.
        Each item of a block counts.

        If `is_turn` is true, the other functions and clients come next.
        """
        key = _line_key(call)
        line, taken, call.queue = self._lines[key], [call], None
        if line and line[0] is call:
            line.popleft()
        if line:
            _take_following(line, taken, most)
        if not line:
            del self._lines[key]
        self._taken += is_turn
        self.count -= len(taken)
        if self._order is not None:
            self._order.on_taken(key, line, is_turn)
            self.deepest = max(self._order)
            if len(self._lines) == 1:
                self._order = None
        elif not line:
            self.deepest = -1
        return taken


_line_key: Callable[[Call], LineKey] = attrgetter("header.depth", "header.priority", "turn", "header.name")


def _take_following(line: deque[Call], taken: list[Call], most: int) -> None:
    """Add the calls that may go with the taken one, and drop removed calls from both ends of the line."""
    [call] = taken
    room, size = most - call.count, len(call.arguments) + call.input_bytes
    while line:
        following = line[0]
        if following.queue:
            if following.count > room or size >= MAX_TAKEN_BYTES or following.header is not call.header:
                break
            following.queue = None
            taken.append(following)
            room -= following.count
            size += len(following.arguments) + following.input_bytes
        line.popleft()
    while line and not line[-1].queue:
        line.pop()


class FunctionKey(NamedTuple):
    """What the calls in a `FunctionQueue` have in common. Four of the fields are for batches."""

    function: str
    kind: str
    is_pinned: bool = False
    """True if the calls may run only where the function is pinned."""
    is_batching: bool = False
    """True if a DAG says that the function takes batches."""
    is_alone: bool = False
    time_limit_ms: int = 0
    consistency: int = 0
    is_for_originals: bool = False
    """True if our executors cannot load the function."""


class FunctionQueue(CallQueue):
    """Calls of a function with batches or state: see `placement/function_queues.py`."""

    def __init__(self, key: FunctionKey) -> None:
        super().__init__(key.kind)
        self.key = key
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
    native: CallQueue


class _Lanes(dict[str, Lane]):
    def __missing__(self, kind: str) -> Lane:
        return self.setdefault(kind, Lane(CallQueue(kind), CallQueue(kind)))


class _Figures:
    """What limits and reports need to know of the waiting calls."""

    def __init__(self) -> None:
        self.number: dict[tuple[bool, str, str], int] = {}
        self.bytes = 0
        self.by_program = CountsByProgram()
        self.arrivals = SortedItems[float]()
        self._by_arrival: dict[float, int] = {}
        """How many waiting calls came at each time."""

    def add(self, queue: CallQueue, calls: Sequence[Call], sign: int) -> None:
        """Add calls with one header, or subtract them if `sign` is -1."""
        header = calls[0].header
        self.bytes += sign * sum([len(call.arguments) for call in calls])
        self.by_program.add(calls, sign)
        self.add_arrivals(calls, sign)
        key = header.is_dag, header.name, queue.kind
        if number := self.number.pop(key, 0) + sign * count_of(calls):
            self.number[key] = number

    def add_arrivals(self, calls: Sequence[Call], sign: int) -> None:
        first = calls[0].came_at
        if len(calls) == 1 or all([call.came_at == first for call in calls]):
            self._add_arrival(first, sign * len(calls))
            return
        for at, number in Counter([call.came_at for call in calls]).items():
            self._add_arrival(at, sign * number)

    def _add_arrival(self, at: float, added: int) -> None:
        before = self._by_arrival.pop(at, 0)
        if not before:
            self.arrivals.add(at)
        if after := before + added:
            self._by_arrival[at] = after
        else:
            self.arrivals.remove(at)


class WaitingCalls:
    """The calls of all lanes.

    With room at an executor, calls leave right after they came. So those that find no others enter the
    figures only when somebody reads these, or when something else changes.
    """

    def __init__(self) -> None:
        self.lanes = _Lanes()
        self.near: Final[dict[tuple[str, str], CallQueue]] = {}
        """The queues of calls with large inputs, by kind and machine."""
        self.by_function: dict[FunctionKey, FunctionQueue] = {}
        """The function queues that have calls."""
        self.count = 0
        """The number of waiting calls. Each item of a block counts."""
        self._counted = _Figures()
        self._latest: tuple[CallQueue, Sequence[Call]] | None = None
        """The calls that `_counted` lacks, with their queue."""

    @property
    def _figures(self) -> _Figures:
        if self._latest is not None:
            self._counted.add(*self._latest, 1)
            self._latest = None
        return self._counted

    @property
    def number(self) -> dict[tuple[bool, str, str], int]:
        """The number of waiting calls, by `is_dag`, name and kind."""
        return self._figures.number

    @property
    def by_program(self) -> CountsByProgram:
        return self._figures.by_program

    @property
    def bytes(self) -> int:
        """The size of the waiting calls' arguments."""
        return self._figures.bytes if self.count else 0

    def resize(self, added_bytes: int) -> None:
        """Note that a waiting call is going to get other arguments."""
        self._figures.bytes += added_bytes

    def __iter__(self) -> Iterator[Call]:
        for queue in self.queues:
            yield from queue

    @property
    def oldest_at(self) -> float | None:
        """When the oldest call came."""
        return next(iter(self._figures.arrivals), None)

    @property
    def queues(self) -> list[CallQueue]:
        lanes = [queue for lane in self.lanes.values() for queue in lane]
        return [*lanes, *self.near.values(), *self.by_function.values()]

    def add(self, queue: CallQueue, calls: Sequence[Call], first: bool = False) -> None:
        """Add calls of one client with one header.

        With `first`, they go before the others of their function.
        """
        queue.add(calls, first)
        if type(queue) is FunctionQueue:
            self.by_function[queue.key] = queue
        if self.count or calls[0].header.is_of_map:  # a block changes when it is split
            self.count += count_of(calls)
            self._figures.add(queue, calls, 1)
        else:
            self.count, self._latest = len(calls), (queue, calls)

    def on_split(self, parts: Sequence[Call], bytes_before: int) -> None:
        """Queue the new parts of a split block behind it, if it is queued. `parts[0]` is the block itself."""
        if isinstance(queue := parts[0].queue, CallQueue):
            queue.add_behind(parts[0], parts[1:])
            self.resize(sum([len(part.arguments) for part in parts]) - bytes_before)
            self._figures.add_arrivals(parts[1:], 1)

    def take(self, queue: CallQueue, call: Call, most: int) -> list[Call]:
        """Take the call that `first` or `first_of` has returned, and up to `most` in all with its header."""
        calls = queue.take(call, most, True)
        self._on_taken(queue, calls)
        return calls

    def remove(self, call: Call, *, may_return: bool = False) -> None:
        """Take a call out of its queue, if it is in one.

        The call may be added again only if it was next in its queue, or if `may_return` is true. That takes
        a search.
        """
        if isinstance(queue := call.queue, CallQueue):
            if may_return:
                queue.drop_entry(call)
            self._on_taken(queue, queue.take(call, 1, False))

    def _on_taken(self, queue: CallQueue, calls: list[Call]) -> None:
        if self._latest == (queue, calls):
            self.count, self._latest = 0, None
        else:
            self.count -= count_of(calls)
            self._figures.add(queue, calls, -1)
        if type(queue) is FunctionQueue and not queue.count:
            del self.by_function[queue.key]
