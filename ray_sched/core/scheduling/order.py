"""Step 1: whose call is next?

Each queue offers its first call that an executor can take now (`core/calls/queue.py`). The offers of one kind
of executor are compared as the calls in a queue are: by their accounts, and then by depth. The remaining
offers are of one program, and are compared by these rules:

1. A deferred call that would have to leave its preferred executors comes last, unless it is overdue.
2. Calls that consume large results go before the others, because they free memory.
3. The function with the least executor time is next. Its deferred calls go first, the oldest first.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.queue import CallQueue, FunctionQueue, Lane, WaitingCalls, line_key
from ray_sched.core.executors.executor import Executor
from ray_sched.core.scheduling.deferral import Deferrals
from ray_sched.core.scheduling.filters import Filters, Free
from ray_sched.core.scheduling.function_queues import FunctionQueues

PRODUCER_TURN: Final = 63
"""Rule 2 is skipped once in this many turns, so that a stream of consumers starves no other call."""


class Offer(NamedTuple):
    """A call that could leave its queue now."""

    queue: CallQueue
    call: Call
    free: Free
    """The executors that can take the call."""
    preferred: Executor | None = None
    """Set if the call has waited for this executor. Then the policy has already chosen."""
    is_fallback: bool = False
    """True for the calls of rule 1."""


class CallOrder:
    def __init__(
        self, waiting: WaitingCalls, functions: FunctionQueues, filters: Filters, deferrals: Deferrals
    ) -> None:
        self.batch_due_at = math.inf
        """When the next batch that is not full has waited for long enough."""
        self._waiting = waiting
        self._functions = functions
        self._filters = filters
        self._deferrals = deferrals
        self._turns = Counter[str]()
        """By kind: how often several offers were compared."""

    def next(self, now: float) -> Offer | None:
        """Return the call whose turn it is; None if no executor can take any."""
        self.batch_due_at = math.inf
        for kind, lane in self._waiting.lanes.items():
            if self._filters.has_capacity(kind) and (offers := self._offers(kind, lane, now)):
                return offers[0] if len(offers) == 1 else self._best(offers, lane)
        return None

    def _offers(self, kind: str, lane: Lane, now: float) -> list[Offer]:
        offers = []
        for queue in (*lane, *self._waiting.by_function.values()):
            if (queue.count or queue.due) and queue.kind == kind:
                found = (
                    self._filters.first(queue, now) if queue.count and self._is_ready(queue, now) else None
                )
                if found:
                    offers.append(Offer(queue, *found))
                if queue.due:
                    offers += self._due_offers(queue, found and found[0], now)
        for queue, call, executor in self._deferrals.at_free_executors(kind) if self._waiting.awaited else ():
            offers.append(Offer(queue, call, [executor], executor))
        return [each for each in offers if each.free]  # a later offer may have reserved the last executor

    def _due_offers(self, home: CallQueue, offered: Call | None, now: float) -> Iterator[Offer]:
        for queue in self._deferrals.due_of(home):
            is_fallback = not self._deferrals.is_overdue(queue, call := queue.first(), now)
            would_lose = is_fallback and offered is not None and line_key(call) == line_key(offered)
            if not would_lose and (found := self._filters.first(queue, now)):
                yield Offer(queue, *found, is_fallback=is_fallback)

    def _is_ready(self, queue: CallQueue, now: float) -> bool:
        if type(queue) is not FunctionQueue or (due_at := self._functions.due_at(queue)) <= now:
            return True
        self.batch_due_at = min(self.batch_due_at, due_at)
        return False

    def _best(self, offers: list[Offer], lane: Lane) -> Offer:
        turn = self._turns[lane.any.kind] = self._turns[lane.any.kind] + 1

        def rank(offer: Offer) -> tuple[object, ...]:
            account = offer.queue.line_of(offer.call).account
            is_producer = offer.queue.home is not lane.consumers and bool(turn % PRODUCER_TURN)
            return (
                lane.any.shares.place_of(account),
                -offer.call.header.depth,
                offer.is_fallback,
                is_producer,
                account.rank,
                offer.queue is offer.queue.home,
                offer.call.came_at,
            )

        return min(offers, key=rank)
