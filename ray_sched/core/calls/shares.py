"""The account of executor time, which decides whose call is next (start-time fair queuing).

Each kind of executor has a tree of accounts: its priorities, their programs, and their functions. A nested
call belongs to the program at its root (`Call.turn`). `core/scheduling/meter.py` says how much time a call
has used, and `Account.add` charges it.

1. The highest priority is next. But the lower ones together get an eighth of the time, in equal parts for
   each of their programs.
2. Within a priority, the program with the least time is next, and then its function with the least.

An account that begins to wait is raised to the *virtual time*: that of the account which was served last. So
an idle program saves up no credit.
"""

from __future__ import annotations

import enum
import itertools
from collections.abc import Hashable, Iterator
from operator import attrgetter
from typing import Final, Generic, TypeVar

from ray_sched.core.calls.call import Call
from ray_sched.core.sorted_items import SortedItems

T = TypeVar("T")

MAX_CREDIT_US: Final = 1_000_000
"""The most that an account gains while its calls wait but cannot run, for example for a busy node."""
HIGH_PER_LOW: Final = 7
"""The time of the highest priority for each unit of time of the lower ones."""
LOW_TURN_US: Final = 1_000_000
"""The lower priorities get a turn when they are owed this time. So short bursts run by priority alone."""
MAX_OWED_US: Final = 60_000_000
"""Bounds what the lower priorities are owed, and what they owe."""
MAX_UNINDEXED: Final = 32
_Rank = tuple[int, int, "Share"]
_rank_of: Final = attrgetter("rank")
_serials: Final = itertools.count()


class StartMode(enum.Enum):
    """How a call has got its executor."""

    COMPETED = enum.auto()
    CLOSED = enum.auto()
    """The executor was closed to the other calls, for example because it was reserved."""
    GAP = enum.auto()
    """The call fills the gap beside a call with a size that does not fit yet."""


class Share:
    """The executor time of a priority, a program or a function, next to that of its siblings."""

    __slots__ = ("children", "indexes", "is_new", "lines", "rank", "running_us", "virtual_us", "waiting")

    def __init__(self) -> None:
        self.rank: _Rank = 0, next(_serials), self
        """The charged time in microseconds, then a serial number, so that equal accounts take turns."""
        self.running_us = 0
        """The part of the charged time that belongs to unfinished calls."""
        self.lines = 0
        """The number of lines in which its calls wait."""
        self.indexes: set[SortedItems[_Rank]] = set()
        self.is_new = True
        self.children: dict[Hashable, Share] = {}
        self.waiting = 0
        """The number of children that have `lines`."""
        self.virtual_us = 0

    def child(self, name: Hashable) -> Share:
        return self.children.get(name) or self.children.setdefault(name, Share())

    def set_rank(self, charged_us: int, serial: int) -> None:
        rank = charged_us, serial, self
        for ranks in self.indexes:
            ranks.remove(self.rank)
            ranks.add(rank)
        self.rank = rank

    def serve(self, child: Share, *, has_competed: bool) -> None:
        """Advance the virtual time to a child whose call starts, and put it behind its equals."""
        start_us = max(child.rank[0], self.virtual_us - MAX_CREDIT_US)
        if has_competed or self.waiting == bool(child.lines):
            self.virtual_us = max(self.virtual_us, start_us - child.running_us)
        child.set_rank(start_us, next(_serials))

    def forget_idle(self) -> None:
        """Remove the children without calls.

        One that is ahead of the virtual time stays while others wait, so that its usage still counts.
        """
        for name, child in [*self.children.items()]:
            has_debt = self.waiting and child.rank[0] > self.virtual_us
            if child.children:
                child.forget_idle()
            if not (child.lines or child.running_us or child.children or has_debt):
                del self.children[name]


class Account(Share):
    """The account of one function of a program, at one priority. Its methods also change the nodes above."""

    __slots__ = ("_gaps_us", "_levels", "_shares", "of_priority", "priority", "program")

    def __init__(self, shares: Shares, priority: int, program: Share) -> None:
        super().__init__()
        self.priority = priority
        self.of_priority = shares.child(priority)
        self.program = program
        self._shares = shares
        self._gaps_us: int | None = None
        """While its calls fill gaps: up to which virtual time of the priorities they count for rule 1."""
        self._levels = (self, program), (program, self.of_priority), (self.of_priority, shares)
        """Each node from here upwards, with its parent."""

    def open_line(self) -> None:
        if not self.of_priority.lines:
            self._shares.priorities.add(self.priority)
        for node, parent in self._levels:
            if not node.lines:
                parent.waiting += 1
                node.set_rank(max(node.rank[0], parent.virtual_us), node.rank[1])
            node.lines += 1

    def close_line(self) -> None:
        for node, parent in self._levels:
            node.lines -= 1
            if not node.lines:
                parent.waiting -= 1
        if not self.of_priority.lines:
            self._shares.priorities.remove(self.priority)

    def on_turn(self, mode: StartMode = StartMode.COMPETED) -> None:
        """Note that a call starts."""
        if mode is not StartMode.GAP:
            self._gaps_us = None
        elif self._gaps_us is None:
            self._gaps_us = self._shares.virtual_us
        if has_competed := mode is StartMode.COMPETED:
            self._shares.on_turn(self.priority)
        for node, parent in self._levels:
            parent.serve(node, has_competed=has_competed)

    def add(self, charged_us: int, *, running_us: int = 0) -> None:
        """Charge executor time, or refund it. `running_us` changes the part that is for unfinished calls.

        All time is charged here, whatever has occupied the executor.
        """
        for node in self, self.program:
            node.running_us += running_us
            if charged_us:
                node.set_rank(node.rank[0] + charged_us, node.rank[1])
        shares = self._shares
        if self._gaps_us is not None and self.priority < shares.highest and self.of_priority.waiting > 1:
            # The programs of a priority pay together. So only as much counts as each of the others has got.
            charged_us = min(charged_us, max(0, shares.virtual_us + MAX_CREDIT_US - self._gaps_us))
            self._gaps_us += charged_us
        shares.count(self.priority, self.of_priority, charged_us)

    def give_turn_to(self, other: Account) -> None:
        """Note that another function of its graph runs in its place. Otherwise it would keep its turn."""
        self.set_rank(max(self.rank[0], other.rank[0]), next(_serials))

    def on_used(self, used_us: int) -> None:
        """Advance the virtual time after an account's first run.

        Otherwise an endless series of new programs would always be first.
        """
        for node, parent in self._levels:
            if node.is_new:
                node.is_new = False
                parent.virtual_us += min(used_us, MAX_CREDIT_US) // (parent.waiting + 1)


class Shares(Share):
    """The accounts of one kind of executor. The node of a priority counts only its time as a lower one."""

    __slots__ = ("_earned_us", "highest", "lower_are_due", "priorities")

    def __init__(self) -> None:
        super().__init__()
        self.priorities = SortedItems[int]()
        """The priorities of the waiting calls."""
        self.highest = 0
        """The priority that is being served. Calls with a higher one may wait, but cannot run."""
        self.lower_are_due = False
        """True if the priorities below `highest` are next."""
        self._earned_us = 0
        """`HIGH_PER_LOW` times what the lower priorities are owed."""

    def of(self, call: Call) -> Account:
        """Return the account that pays for a call."""
        header = call.header
        program = self.child(header.priority).child(call.turn)
        if (account := program.children.get(header.line)) is None:
            account = program.children[header.line] = Account(self, header.priority, program)
        assert isinstance(account, Account)
        return account

    def place_of(self, account: Account) -> tuple[object, ...]:
        """Return a key that sorts the accounts of different programs and priorities, the next one first."""
        if self.lower_are_due and account.priority < self.highest:
            return 0, account.of_priority.rank, account.program.rank
        return 1, -account.priority, account.program.rank

    def on_turn(self, priority: int) -> None:
        if priority < self.highest and self.lower_are_due:
            return
        if priority < self.highest and not self._has_lower(priority):  # nothing has kept it waiting
            self._set_earned(0)
        self.highest = priority

    def count(self, priority: int, node: Share, charged_us: int) -> None:
        """Count the time of a priority for rule 1."""
        if priority < self.highest:
            node.set_rank(node.rank[0] + charged_us // max(1, node.waiting), node.rank[1])
            self._set_earned(self._earned_us - HIGH_PER_LOW * charged_us)
        elif self._has_lower(priority):
            # Otherwise a program would get more with a lower priority than as one of many with the highest.
            rivals = max(HIGH_PER_LOW, node.waiting)
            self._set_earned(self._earned_us + charged_us * HIGH_PER_LOW // rivals)

    def _has_lower(self, priority: int) -> bool:
        return next(iter(self.priorities), priority) < priority

    def _set_earned(self, earned_us: int) -> None:
        most_us = HIGH_PER_LOW * MAX_OWED_US
        self._earned_us = max(-most_us, min(earned_us, most_us))
        self.lower_are_due = self._earned_us >= HIGH_PER_LOW * LOW_TURN_US

    def forget_idle(self) -> None:
        super().forget_idle()
        if not self.waiting:
            self._set_earned(0)


class FairOrder(Generic[T]):
    """An item for each of some nodes, in the order of their charged times."""

    __slots__ = ("_ranks", "items")

    def __init__(self) -> None:
        self.items: dict[Share, T] = {}
        self._ranks: SortedItems[_Rank] | None = None
        """An index, only for many nodes. Each charge has to update all indexes that have the node."""

    def __iter__(self) -> Iterator[T]:
        ranks = self._ranks or sorted(map(_rank_of, self.items))
        return (self.items[node] for _, _, node in ranks)

    def first(self) -> T:
        return self.items[min(self.items, key=_rank_of)] if self._ranks is None else next(iter(self))

    def add(self, node: Share, item: T) -> T:
        self.items[node] = item
        if self._ranks is not None:
            _index(node, self._ranks)
        elif len(self.items) > MAX_UNINDEXED:
            self._ranks = SortedItems()
            for each in self.items:
                _index(each, self._ranks)
        return item

    def remove(self, node: Share) -> None:
        del self.items[node]
        if self._ranks is not None:
            self._ranks.remove(node.rank)
            node.indexes.remove(self._ranks)


def _index(node: Share, ranks: SortedItems[_Rank]) -> None:
    ranks.add(node.rank)
    node.indexes.add(ranks)
