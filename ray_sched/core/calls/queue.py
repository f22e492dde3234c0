"""Decides which waiting call is next.

1. The deepest nested calls come first, because functions wait for their results.
2. Among these, the highest priority comes first. But every eighth call is the oldest one of a lower priority.
3. The client with the least executor time comes first, and then its function or DAG with the least
   (`shares.py`). So one with many or long calls does not hold up the others.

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

from ray_sched.core.calls.call import Call, CallerId, count_of
from ray_sched.core.calls.programs import CountsByProgram
from ray_sched.core.calls.shares import Account, FairOrder
from ray_sched.core.executors.executor import Executor
from ray_sched.core.sorted_items import SortedItems

LOW_PRIORITY_TURN: Final = 8
MAX_TAKEN_BYTES: Final = 1 << 20
"""`take` adds no further call once the taken calls have this size."""
MAX_SEARCHED: Final = 16
"""`heads` looks at this many of the highest priorities and at the default one, and at this many functions of
each client."""

LineKey = tuple[int, int, CallerId, str]
"""The depth, the priority, the client and the name of the calls that wait in one line."""
IsAlike = Callable[[Call], bool] | None


class Line(deque[Call]):
    """The calls of one client for one function, at one depth and priority.

    A call that was removed may stay in its line, but not as the first or the last entry.
    """

    __slots__ = ("account",)
    account: Account

    @property
    def client(self) -> Account:
        assert self.account.parent is not None
        return self.account.parent


Clients = FairOrder[FairOrder[Line]]
"""The lines by client, and by function or DAG."""


class _Ranking:
    """The order of several priorities."""

    def __init__(self) -> None:
        self.ranks: dict[int, tuple[float, int, int]] = {}
        """For each priority: when its next call came, a serial number, and the priority."""
        self.by_age: SortedItems[tuple[float, int, int]] = SortedItems()
        self.negated: SortedItems[int] = SortedItems()
        self._serial = 0

    def update(self, priority: int, turns: Clients | None) -> None:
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


class _Priorities(dict[int, Clients]):
    """The calls of one depth, by priority."""

    ranking: _Ranking | None = None
    """The order of the priorities; None while there is at most one."""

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

    def add(self, key: LineKey, line: Line) -> None:
        """Add a line, or rank it again because it has got calls."""
        depth, priority, _, _ = key
        if (priorities := self.get(depth)) is None:
            priorities = self[depth] = _Priorities()
        if (clients := priorities.get(priority)) is None:
            clients = priorities[priority] = FairOrder()
        functions = clients.items.get(line.client) or clients.add(line.client, FairOrder())
        if line.account not in functions.items:
            functions.add(line.account, line)
        if len(priorities) > 1:
            priorities.on_changed(priority)

    def on_taken(self, key: LineKey, line: Line, *, removes: bool) -> None:
        """Rank a line that has lost calls, or remove it."""
        depth, priority, _, _ = key
        priorities = self[depth]
        if removes:
            clients = priorities[priority]
            functions = clients.items[line.client]
            functions.remove(line.account)
            if not functions.items:
                clients.remove(line.client)
            if not clients.items:
                del priorities[priority]
            if not priorities:
                del self[depth]
        if priorities.ranking is not None:
            priorities.on_changed(priority)

    def lines(self) -> Iterator[Line]:
        for priorities in self.values():
            for clients in priorities.values():
                for functions in clients:
                    yield from functions


class CallQueue:
    """The waiting calls that the same executors can run. `shares` has the clients' fair-share accounts."""

    is_pinned = False
    """True if the calls may run only where their function is pinned."""

    def __init__(self, kind: str, shares: Account) -> None:
        self.kind = kind
        self.shares = shares
        self.home: CallQueue = self
        """The queue that the calls have entered first."""
        self._lines: dict[LineKey, Line] = {}
        self._order: _Order | None = None
        """The scheduling order of the lines; None while there is at most one."""
        self.deepest = -1
        """The depth of the deepest call; -1 if the queue is empty."""
        self.count = self._taken = 0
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
        line = self._lines[line_key(call)]
        before = line.index(call) + 1
        line.rotate(-before)
        line.extendleft(reversed(others))
        line.rotate(before)
        for other in others:
            other.queue = self
        self.count += len(others)

    @property
    def highest_priority(self) -> int:
        """The highest priority among the deepest calls. The queue must not be empty."""
        if self._order is None:
            return self.first().header.priority
        return next(self._order[self.deepest].descending())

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

    def heads(self) -> Iterator[Call]:
        """Yield the first call of each `Line`, in scheduling order. `MAX_SEARCHED` bounds the search."""
        if self.deepest >= 0:
            yield self.first()
        for _, priorities in sorted(self._order.items(), reverse=True) if self._order is not None else ():
            for priority in dict.fromkeys([*islice(priorities.descending(), MAX_SEARCHED), 0]):
                for functions in priorities.get(priority, ()):
                    yield from (line[0] for line in islice(functions, MAX_SEARCHED))

    def drop_entry(self, call: Call) -> None:
        """Remove a call from its line, by a search.

        Use this before `take` if the call may be added again.
        """
        self._lines[line_key(call)].remove(call)

    def take(self, call: Call, most: int, run_us: int | None, is_alike: IsAlike = None) -> list[Call]:
        """Remove a call, and return it with the next calls of its line that have the same header.

        Further calls are taken only if `call` is the first of its line, and up to `most` calls in all.
        Each item of a block counts.

        Their account is charged `run_us` for each. If `run_us` is None, nothing is charged.
        """
        key = line_key(call)
        line, taken, call.queue = self._lines[key], [call], None
        if line and line[0] is call:
            line.popleft()
        if line:
            _take_following(line, taken, most, is_alike)
        if run_us is not None:
            line.account.charge(run_us * count_of(taken))
            self._taken += 1
        if not line:
            del self._lines[key]
            line.account.close_line()
        self.count -= len(taken)
        if self._order is not None:
            self._order.on_taken(key, line, removes=not line)
            self.deepest = max(self._order)
            if len(self._lines) == 1:
                self._order.on_taken(*next(iter(self._lines.items())), removes=True)
                self._order = None
        elif not line:
            self.deepest = -1
        return taken


line_key: Callable[[Call], LineKey] = attrgetter("header.depth", "header.priority", "turn", "header.name")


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


class FunctionQueue(CallQueue):
    """Calls of a function with batches or state: see `placement/function_queues.py`."""

    def __init__(self, key: FunctionKey, shares: Account) -> None:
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

    def take(self, call: Call, most: int, run_us: int | None, is_alike: IsAlike = None) -> list[Call]:
        self._oldest_at = None
        return super().take(call, most, run_us, is_alike)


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

    def take(self, call: Call, most: int, run_us: int | None, is_alike: IsAlike = None) -> list[Call]:
        taken = super().take(call, most, run_us, is_alike)
        self.items -= count_of(taken)
        for each in taken:
            del self.since[each]
        if run_us is not None and self.unasked:
            self.is_mixed |= self.unasked < self.count + len(taken)
            self.unasked = 0
        return taken


def _first_in(clients: Clients) -> Call:
    return clients.first().first()[0]


class Lane(NamedTuple):
    """The calls that wait for a kind of executor."""

    any: CallQueue
    native: CallQueue
    """The calls that Cloudburst executors cannot take from a queue."""
    consumers: CallQueue
    """The calls with large results among their inputs."""


class _Lanes(dict[str, Lane]):
    def __missing__(self, kind: str) -> Lane:
        shares = Account()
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
        target.add(source.take(call, 1, None), first=False)
        target.since[call] = since
        if not source.count:
            self._on_empty(source)

    def take(
        self, queue: CallQueue, call: Call, most: int, run_us: int = 0, is_alike: IsAlike = None
    ) -> list[Call]:
        """Take one of a queue's `heads`, and up to `most` calls in all: see `CallQueue.take`."""
        calls = queue.take(call, most, run_us, is_alike)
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
            self._on_taken(queue, queue.take(call, 1, None))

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
