"""Locks: the calls with one lock run one at a time, in order.

This module keeps that order. `rules.py` decides when a call joins its lock, takes it, and leaves it.

A call's *depth* is its level of nesting: 0 if a program made it, 1 if a function of depth 0 did, and so on.
"""

from __future__ import annotations

import itertools
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from typing import Final

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.states import (
    REMAKE,
    Delayed,
)
from ray_sched.core.executors.executor import Address
from ray_sched.core.sorted_items import SortedItems
from ray_sched.errors import BadMessageError

MAX_SEARCHED: Final = 1000
"""The most inputs of a call, direct or indirect, that are searched for the call's own lock."""


class Lock:
    __slots__ = ("calls", "depths", "executor", "holder")

    def __init__(self) -> None:
        self.calls: OrderedDict[Call, int] = OrderedDict()
        """The calls in the lock, in order, each with its depth."""
        self.depths: Counter[int] | None = None
        """How many of the calls have each depth above 0."""
        self.holder: Call | None = None
        """The call that has the lock: it is queued or sent."""
        self.executor: Address | None = None

    @property
    def first(self) -> Call:
        return self.holder or next(iter(self.calls))

    def uncount_depth(self, call: Call) -> None:
        """Take a call of the lock out of `depths`."""
        if self.calls[call] and self.depths:
            self.depths -= Counter({self.calls[call]: 1})


class Locks(dict[str, Lock]):
    """The locks that have calls, by name."""

    def __init__(self) -> None:
        self._crowded = SortedItems[tuple[int, str]]()
        """The locks that have several calls, as pairs: the negated number of calls, and the name."""

    def add(self, call: Call, inputs_of: Callable[[Call], Iterable[Call]]) -> Lock:
        """Put a call into its lock, and return that. Raises BadMessageError if it would wait forever."""
        name = call.header.lock
        lock = self.get(name) or Lock()
        if call.inputs:
            _check_inputs(call, lock.calls, inputs_of)
        self[name] = lock
        lock.calls[call] = call.header.depth
        self._on_resized(name, len(lock.calls) - 1, len(lock.calls))
        if call.latest_event == REMAKE:  # later calls of the lock may need its result
            lock.calls.move_to_end(call, last=False)
        return lock

    def remove(self, call: Call) -> None:
        """Take a call out of its lock. A lock without calls ceases to exist."""
        lock = self[call.header.lock]
        lock.uncount_depth(call)
        del lock.calls[call]
        self._on_resized(call.header.lock, len(lock.calls) + 1, len(lock.calls))
        if not lock.calls:
            del self[call.header.lock]

    def _on_resized(self, lock: str, before: int, after: int) -> None:
        if before > 1:
            self._crowded.remove((-before, lock))
        if after > 1:
            self._crowded.add((-after, lock))

    def longest(self, most: int) -> dict[str, Lock]:
        """Return the locks with the most calls, by name."""
        crowded = (name for _, name in itertools.islice(self._crowded, most))
        names = dict.fromkeys([*crowded, *itertools.islice(self, most)])
        return {name: self[name] for name in itertools.islice(names, most)}


def _check_inputs(call: Call, ahead: Iterable[Call], inputs_of: Callable[[Call], Iterable[Call]]) -> None:
    """Raise an error if a call needs the result of a delayed job that would join its lock behind it."""
    seen = {call}
    to_visit = [call]
    while to_visit and len(seen) < MAX_SEARCHED:
        for each in inputs_of(to_visit.pop()):
            if each in seen or each.has_ended or each in ahead:
                continue
            if (
                each.header.lock == call.header.lock
                and isinstance(each.state, Delayed)
                and each.header.is_delayed
            ):
                raise BadMessageError(
                    f"it needs the result of call {each.id}, which would come after it in the lock "
                    f"{call.header.lock!r}: schedule it later, or use another lock"
                )
            seen.add(each)
            to_visit.append(each)
