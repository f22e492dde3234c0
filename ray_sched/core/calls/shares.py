"""Fair shares of executor time, as in start-time fair queuing.

Each client has an account, and so has each of its functions. The account with the least time is next. A call
is charged its expected run time when it leaves the queue, and `core/scheduling/meter.py` corrects that.

An account that begins to wait is raised to the *virtual time*: that of the account which was served last. So
an idle client saves up no credit.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from operator import attrgetter
from typing import Final, Generic, TypeVar

from ray_sched.core.calls.call import Call, CallerId
from ray_sched.core.sorted_items import SortedItems

T = TypeVar("T")

MAX_CREDIT_US: Final = 1_000_000
"""The most that an account gains while its calls wait but cannot run, for example with a low priority."""
MAX_UNINDEXED: Final = 32
_Rank = tuple[int, int, "Account"]
_rank_of: Final = attrgetter("rank")
_serials: Final = itertools.count()


class Account:
    """The executor time of a client, or of one of its functions. Their root is the kind of executor."""

    __slots__ = (  # noqa: RUF023  # its own fields, then those about its children
        "parent", "rank", "running_us", "lines", "indexes", "_is_new", "_levels",
        "children", "_waiting", "_virtual_us",
    )  # fmt: skip

    def __init__(self, parent: Account | None = None) -> None:
        self.parent = parent
        self.rank: _Rank = 0, next(_serials), self
        """The charged time in microseconds, then a serial number, so that equal accounts take turns."""
        self.running_us = 0
        """The part of the charged time that is an estimate for unfinished calls."""
        self.lines = 0
        """The number of lines in which calls of the account wait."""
        self.indexes: set[SortedItems[_Rank]] = set()
        self._is_new = True
        self._levels: list[tuple[Account, Account]] = [(self, parent), *parent._levels] if parent else []
        """This account and its ancestors below the root, each with its parent."""
        self.children: dict[CallerId, Account] = {}
        self._waiting = 0
        self._virtual_us = 0

    def of(self, call: Call) -> Account:
        """Return the account of a call's function. This account must be a root."""
        return self._child(call.turn)._child(call.header.name)

    def _child(self, name: CallerId) -> Account:
        return self.children.get(name) or self.children.setdefault(name, Account(self))

    # Each of these methods also applies to the account of the client.

    def open_line(self) -> None:
        for account, parent in self._levels:
            if not account.lines:
                parent._waiting += 1
                account._set(max(account.rank[0], parent._virtual_us), account.rank[1])
            account.lines += 1

    def close_line(self) -> None:
        for account, parent in self._levels:
            account.lines -= 1
            if not account.lines:
                parent._waiting -= 1

    def charge(self, expected_us: int) -> None:
        """Charge calls whose turn it is."""
        for account, parent in self._levels:
            start_us = max(account.rank[0], parent._virtual_us - MAX_CREDIT_US)
            parent._virtual_us = max(parent._virtual_us, start_us - account.running_us)
            account._set(start_us + expected_us, next(_serials))

    def correct(self, *, charged_us: int = 0, running_us: int = 0) -> None:
        """Add to the charged time, and to the part of it that is an estimate."""
        for account, _ in self._levels:
            account.running_us += running_us
            if charged_us:
                account._set(account.rank[0] + charged_us, account.rank[1])

    def on_used(self, used_us: int) -> None:
        """Advance the virtual time after an account's first run.

        Otherwise an endless series of new clients would always be first.
        """
        for account, parent in self._levels:
            if account._is_new:
                account._is_new = False
                parent._virtual_us += min(used_us, MAX_CREDIT_US) // (parent._waiting + 1)

    def _set(self, charged_us: int, serial: int) -> None:
        rank = charged_us, serial, self
        for ranks in self.indexes:
            ranks.remove(self.rank)
            ranks.add(rank)
        self.rank = rank

    def forget_idle(self) -> None:
        """Remove the child accounts without calls.

        An account that is ahead of the virtual time stays while others wait, so that its usage still counts.
        """
        for name, child in [*self.children.items()]:
            has_debt = self._waiting and child.rank[0] > self._virtual_us
            if not (child.lines or child.running_us or has_debt):
                del self.children[name]
            elif child.children:
                child.forget_idle()


class FairOrder(Generic[T]):
    """An item for each of some accounts, in the order of their charged times."""

    __slots__ = ("_ranks", "items")

    def __init__(self) -> None:
        self.items: dict[Account, T] = {}
        self._ranks: SortedItems[_Rank] | None = None
        """An index, only for many accounts. Each charge has to update all indexes that have the account."""

    def __iter__(self) -> Iterator[T]:
        ranks = self._ranks or sorted(map(_rank_of, self.items))
        return (self.items[account] for _, _, account in ranks)

    def first(self) -> T:
        return self.items[min(self.items, key=_rank_of)] if self._ranks is None else next(iter(self))

    def add(self, account: Account, item: T) -> T:
        self.items[account] = item
        if self._ranks is not None:
            _index(account, self._ranks)
        elif len(self.items) > MAX_UNINDEXED:
            self._ranks = SortedItems()
            for each in self.items:
                _index(each, self._ranks)
        return item

    def remove(self, account: Account) -> None:
        del self.items[account]
        if self._ranks is not None:
            self._ranks.remove(account.rank)
            account.indexes.remove(self._ranks)


def _index(account: Account, ranks: SortedItems[_Rank]) -> None:
    ranks.add(account.rank)
    account.indexes.add(ranks)
