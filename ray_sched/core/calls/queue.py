"""Decides which waiting call is next.

1. The account of executor time chooses a priority and a program (`shares.py`).
2. The program's deepest nested calls come first, because functions wait for their results.
3. Among these, the function with the least executor time comes first.

The calls of a queue can run on the same executors. Each kind of executor has a `Lane` of queues, and some
functions have their own. A call that waits for certain executors moves on to a `DeferredQueue`.
`core/scheduling/order.py` chooses between the queues.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from itertools import islice
from operator import attrgetter
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call, CallerId, Size, count_of
from ray_sched.core.calls.programs import CountsByProgram
from ray_sched.core.calls.shares import Account, FairOrder, Shares
from ray_sched.core.executors.executor import Executor
from ray_sched.core.sorted_items import SortedItems

MAX_TAKEN_BYTES: Final = 1 << 20
"""`take` adds no further call once the taken calls have this size."""
MAX_SEARCHED: Final = 16
"""`heads` looks at this many of the highest priorities and at the default one, and at this many functions of
each program."""

LineKey = tuple[int, int, CallerId, Hashable]
"""The depth, the priority, the program and the `Header.line` of the calls that wait in one line."""
IsAlike = Callable[[Call], bool] | None


class Line(deque[Call]):
    """The calls of one program for one function, at one depth and priority.

    A call that was removed may stay in its line, but not as the first or the last entry.
    """

    __slots__ = ("account",)
    account: Account


Programs = FairOrder[FairOrder[Line]]
"""The lines by program, and by function or DAG."""


class _Priorities(dict[int, Programs]):
    """The lines of one depth, by priority."""

    def __init__(self) -> None:
        self.negated = SortedItems[int]()
        self._turns = FairOrder[int]()

    def add(self, line: Line) -> None:
        account = line.account
        if (programs := self.get(account.priority)) is None:
            programs = self[account.priority] = FairOrder()
            self.negated.add(-account.priority)
            self._turns.add(account.of_priority, account.priority)
        functions = programs.items.get(account.program) or programs.add(account.program, FairOrder())
        functions.add(account, line)

    def remove(self, line: Line) -> None:
        account = line.account
        programs = self[account.priority]
        functions = programs.items[account.program]
        functions.remove(account)
        if not functions.items:
            programs.remove(account.program)
        if not programs.items:
            del self[account.priority]
            self.negated.remove(-account.priority)
            self._turns.remove(account.of_priority)

    def first(self, shares: Shares) -> Line:
        priority = -next(iter(self.negated))
        if shares.lower_are_due:
            priority = next((each for each in self._turns if each < shares.highest), priority)
        return self[priority].first().first()

    def searched(self) -> Iterator[Line]:
        highest = [-each for each in islice(self.negated, MAX_SEARCHED)]
        for priority in dict.fromkeys([*highest, 0]):
            for functions in self.get(priority, ()):
                yield from islice(functions, MAX_SEARCHED)


class _Order(dict[int, _Priorities]):
    """The order of several lines, by depth. An executor whose function waits needs the deep ones."""

    def add(self, key: LineKey, line: Line) -> None:
        if key[0] not in self:
            self[key[0]] = _Priorities()
        self[key[0]].add(line)

    def remove(self, key: LineKey, line: Line) -> None:
        self[key[0]].remove(line)
        if not self[key[0]]:
            del self[key[0]]

    def firsts(self, shares: Shares) -> list[Line]:
        """Return the first line of each depth, in scheduling order."""
        firsts = [self[depth].first(shares) for depth in sorted(self, reverse=True)]
        return firsts if len(firsts) == 1 else sorted(firsts, key=lambda line: shares.place_of(line.account))

    def lines(self) -> Iterator[Line]:
        for priorities in self.values():
            for programs in priorities.values():
                for functions in programs:
                    yield from functions


class CallQueue:
    """The waiting calls that the same executors can run. `shares` has their accounts."""

    is_pinned = False
    """True if the calls may run only where their function is pinned."""

    def __init__(self, kind: str, shares: Shares) -> None:
        self.kind = kind
        self.shares = shares
        self.home: CallQueue = self
        """The queue that the calls have entered first."""
        self._lines: dict[LineKey, Line] = {}
        self._order: _Order | None = None
        """The scheduling order of the lines; None while there is at most one."""
        self.deepest = -1
        """The depth of the deepest call; -1 if the queue is empty."""
        self.count = 0
        self.deferred: dict[Hashable, DeferredQueue] = {}
        """The queues to which calls have moved on from here."""
        self.due: dict[DeferredQueue, None] = {}
        """The `deferred` queues about which the policy has to be asked again."""

    def __iter__(self) -> Iterator[Call]:
        for line in self._lines.values() if self._order is None else self._order.lines():
            yield from (call for call in line if call.queue is self)

    def line_of(self, call: Call) -> Line:
        return self._lines[line_key(call)]

    def add(self, calls: Sequence[Call], first: bool) -> None:
        key = line_key(calls[0])
        if (line := self._lines.get(key)) is None:
            if self._lines and self._order is None:
                self._order = _Order()
                self._order.add(*next(iter(self._lines.items())))
            line = self._lines[key] = Line(calls)
            line.account = self.shares.of(calls[0])
            line.account.open_line()
            if key[0] > self.deepest:
                self.deepest = key[0]
            if self._order is not None:
                self._order.add(key, line)
        elif first:
            line.extendleft(reversed(calls))
        else:
            line.extend(calls)
        for call in calls:
            call.queue = self
        self.count += len(calls)

    def add_behind(self, call: Call, others: Sequence[Call]) -> None:
        """Add calls directly behind a waiting call that has the same header."""
        line = self._lines[line_key(call)]
        before = line.index(call) + 1
        line.rotate(-before)
        line.extendleft(reversed(others))
        line.rotate(before)
        for other in others:
            other.queue = self
        self.count += len(others)

    def first(self) -> Call:
        """Return the call whose turn it is. The queue must not be empty."""
        if self._order is None:
            [line] = self._lines.values()
            return line[0]
        return self._order.firsts(self.shares)[0][0]

    def heads(self) -> Iterator[Call]:
        """Yield the first call of each `Line`, the next ones first. `MAX_SEARCHED` bounds the search."""
        if self._order is None:
            yield from [line[0] for line in self._lines.values()]
            return
        yield from [line[0] for line in self._order.firsts(self.shares)]
        for _, priorities in sorted(self._order.items(), reverse=True):
            yield from (line[0] for line in priorities.searched())

    def put_first(self, call: Call) -> None:
        """Move a waiting call to the front of its line, by a search."""
        line = self.line_of(call)
        line.remove(call)
        line.appendleft(call)
        while not line[-1].queue:
            line.pop()

    def drop_entry(self, call: Call) -> None:
        """Remove a call from its line, by a search.

        Use this before `take` if the call may be added again.
        """
        self._lines[line_key(call)].remove(call)

    def take(self, call: Call, most: int, is_alike: IsAlike = None) -> list[Call]:
        """Remove a call, and return it with the next calls of its line that have the same header.

        Further calls are taken only if `call` is the first of its line, and up to `most` calls in all.
        Each item of a block counts.
        """
        key = line_key(call)
        line, taken, call.queue = self._lines[key], [call], None
        if line and line[0] is call:
            line.popleft()
        if line:
            _take_following(line, taken, most, is_alike)
        self.count -= len(taken)
        if not line:
            self._close(key)
        return taken

    def _close(self, key: LineKey) -> None:
        line = self._lines.pop(key)
        line.account.close_line()
        if self._order is None:
            self.deepest = -1
            return
        self._order.remove(key, line)
        self.deepest = max(self._order)
        if len(self._lines) == 1:
            self._order.remove(*next(iter(self._lines.items())))
            self._order = None


line_key: Callable[[Call], LineKey] = attrgetter("header.depth", "header.priority", "turn", "header.line")


def _take_following(line: Line, taken: list[Call], most: int, is_alike: IsAlike) -> None:
    """Add the calls that may go with the taken one, and drop removed calls from both ends of the line."""
    [call] = taken
    capacity, size = most - call.count, len(call.arguments) + call.input_bytes
    while line:
        following = line[0]
        if following.queue:
            if following.count > capacity or size >= MAX_TAKEN_BYTES or following.header is not call.header:
                break
            if is_alike is not None and not is_alike(following):
                break
            following.queue = None
            taken.append(following)
            capacity -= following.count
            size += len(following.arguments) + following.input_bytes
        line.popleft()
    while line and not line[-1].queue:
        line.pop()


class FunctionKey(NamedTuple):
    """What the calls in a `FunctionQueue` have in common. Only calls with equal keys can form a batch."""

    function: str
    kind: str
    is_pinned: bool = False
    """True if the calls may run only where the function is pinned."""
    is_batching: bool = False
    """True if a DAG says that the function takes batches."""
    is_alone: bool = False
    time_limit_ms: int = 0
    consistency: int = 0
    is_for_cloudburst: bool = False
    """True if native executors cannot load the function."""
    size: Size | None = None


class FunctionQueue(CallQueue):
    """Calls of a function with batches or state: see `placement/function_queues.py`."""

    def __init__(self, key: FunctionKey, shares: Shares) -> None:
        super().__init__(key.kind, shares)
        self.is_pinned = key.is_pinned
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

    def take(self, call: Call, most: int, is_alike: IsAlike = None) -> list[Call]:
        self._oldest_at = None
        return super().take(call, most, is_alike)


class DeferredQueue(CallQueue):
    """Calls that wait for certain `executors`: see `core/scheduling/deferral.py`."""

    def __init__(
        self, home: CallQueue, key: Hashable, executors: Sequence[Executor], wait_s: float, reason: str
    ) -> None:
        super().__init__(home.kind, home.shares)
        self.home = home
        self.is_pinned = home.is_pinned
        self.key = key
        self.executors = executors
        self.wait_s = wait_s
        self.reason = reason
        self.since: dict[Call, float] = {}
        """When each call was deferred."""
        self.items = 0
        """The number of calls. Each item of a block counts."""
        self.due_at = math.inf
        self.is_mixed = False
        """True if the policy has placed a call after it has passed over an earlier one."""
        self.is_lost = False
        """True if none of the executors was a candidate at the last heartbeat."""
        self.unasked = 0
        """While the policy is asked again about all calls: how many are left."""

    def add(self, calls: Sequence[Call], first: bool) -> None:
        super().add(calls, first)
        self.items += count_of(calls)

    def add_behind(self, call: Call, others: Sequence[Call]) -> None:
        super().add_behind(call, others)
        self.since.update(dict.fromkeys(others, self.since[call]))

    def take(self, call: Call, most: int, is_alike: IsAlike = None) -> list[Call]:
        taken = super().take(call, most, is_alike)
        self.items -= count_of(taken)
        for each in taken:
            del self.since[each]
        return taken

    def on_placed(self, taken: int) -> None:
        """Note that the policy has found an executor for calls that were just taken."""
        if self.unasked:
            self.is_mixed |= self.unasked < self.count + taken
            self.unasked = 0


class Lane(NamedTuple):
    """The calls that wait for a kind of executor."""

    any: CallQueue
    native: CallQueue
    """The calls that Cloudburst executors cannot take from a queue."""
    consumers: CallQueue
    """The calls with large results among their inputs."""


class _Lanes(dict[str, Lane]):
    def __missing__(self, kind: str) -> Lane:
        shares = Shares()
        return self.setdefault(kind, Lane(*[CallQueue(kind, shares) for _ in Lane._fields]))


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
    """All queued calls, with statistics about them.

    A call that finds the queues empty usually leaves at once. So it is added to the statistics lazily: when
    they are read, or at the next change.
    """

    def __init__(self) -> None:
        self.lanes = _Lanes()
        self.by_function: dict[FunctionKey, FunctionQueue] = {}
        """The function queues that have calls, or deferred calls."""
        self.awaited: Final[dict[Executor, dict[DeferredQueue, None]]] = {}
        """The queues that wait for each executor."""
        self.unplaced: Final[dict[DeferredQueue, None]] = {}
        """The queues for whose calls the policy has named no executor."""
        self.count = 0
        """The number of waiting calls. Each item of a block counts."""
        self._counted = _Figures()
        self._latest: tuple[CallQueue, Sequence[Call]] | None = None
        """The latest calls and their queue, if they are not in the statistics (`_counted`) yet."""

    @property
    def _figures(self) -> _Figures:
        self._count_latest()
        return self._counted

    def _count_latest(self) -> None:
        if self._latest is not None:
            self._counted.add(*self._latest, 1)
            self._latest = None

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
        homes = [*(queue for lane in self.lanes.values() for queue in lane), *self.by_function.values()]
        return [queue for home in homes for queue in (*home.deferred.values(), home)]

    def add(self, queue: CallQueue, calls: Sequence[Call], first: bool = False) -> None:
        """Add calls of one program with one header.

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

    def move(self, call: Call, target: DeferredQueue, since: float) -> None:
        """Move a call to the end of its line in `target`. It must be the first of a line, or in no queue."""
        if call.queue is None:
            self.add(target.home, [call])
        self._count_latest()
        source = call.queue
        assert isinstance(source, CallQueue)
        if not target.count:
            target.home.deferred[target.key] = target
            for executor in target.executors:
                self.awaited.setdefault(executor, {})[target] = None
            if not target.executors:
                self.unplaced[target] = None
        target.add(source.take(call, 1), first=False)
        target.since[call] = since
        if not source.count:
            self._on_empty(source)

    def take(self, queue: CallQueue, call: Call, most: int, is_alike: IsAlike = None) -> list[Call]:
        """Take one of a queue's `heads`, and up to `most` calls in all: see `CallQueue.take`."""
        calls = queue.take(call, most, is_alike)
        if type(queue) is DeferredQueue:
            queue.on_placed(len(calls))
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
            self._on_taken(queue, queue.take(call, 1))

    def _on_taken(self, queue: CallQueue, calls: list[Call]) -> None:
        if self._latest == (queue, calls):
            self.count, self._latest = 0, None
        else:
            self.count -= count_of(calls)
            self._figures.add(queue, calls, -1)
        if not queue.count:
            self._on_empty(queue)

    def _on_empty(self, queue: CallQueue) -> None:
        home = queue.home
        if type(queue) is DeferredQueue:
            del home.deferred[queue.key]
            home.due.pop(queue, None)
            self.unplaced.pop(queue, None)
            for executor in queue.executors:
                del self.awaited[executor][queue]
                if not self.awaited[executor]:
                    del self.awaited[executor]
        if type(home) is FunctionQueue and not home.count and not home.deferred:
            del self.by_function[home.key]
