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
from collections.abc import Iterator, Sequence
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.queue import CallQueue, DeferredQueue, FunctionQueue, Lane, WaitingCalls, line_key
from ray_sched.core.calls.shares import StartMode
from ray_sched.core.executors.executor import Executor
from ray_sched.core.scheduling.deferral import Deferrals
from ray_sched.core.scheduling.filters import Filters, Free
from ray_sched.core.scheduling.function_queues import FunctionQueues

PRODUCER_TURN: Final = 63
"""Rule 2 is skipped once in this many turns, so that a stream of consumers starves no other call."""
TOGETHER_S: Final = 1.0
_cpus_of: Final = attrgetter("header.options.num_cpus")
_origin_of: Final = attrgetter("turn", "header.name", "header.depth", "header.priority")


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
    mode: StartMode = StartMode.COMPETED


class CallOrder:
    def __init__(
        self, waiting: WaitingCalls, functions: FunctionQueues, filters: Filters, deferrals: Deferrals
    ) -> None:
        self.batch_due_at = math.inf
        """When the next batch that is not full has waited for long enough."""
        self._waiting = waiting
        self._functions = functions
        self._filters = filters
        self._sizes = filters.sizes
        self._deferrals = deferrals
        self._turns = Counter[str]()
        """By kind: how often several offers were compared."""
        self._lower_turn_at: dict[str, float] = {}
        """By kind: when the lower priorities last had a turn beside calls with a size."""

    def next(self, now: float) -> Offer | None:
        """Return the call whose turn it is; None if no executor can take any."""
        self.batch_due_at = math.inf
        if self._sizes.is_active:
            self._sizes.update(now)
        for kind, lane in self._waiting.lanes.items():
            if not self._filters.has_capacity(kind):
                continue
            offers = self._offers(kind, lane, now)
            if self._sizes.is_active:
                if offer := self._with_sizes(offers, kind, lane, now):
                    return offer
            elif offers:
                return offers[0] if len(offers) == 1 else self._best(offers, lane)
        return None

    def _with_sizes(self, offers: list[Offer], kind: str, lane: Lane, now: float) -> Offer | None:
        """Let a call that does not fit at its turn reserve a node. That call is next once it fits."""
        best = self._best(offers, lane) if offers else None
        ahead = self._blocked_ahead(best, kind, lane, now)
        if best is not None and self._prolongs_lower_turn(best, ahead, lane, now):
            return self._with_sizes(self._offers(kind, lane, now), kind, lane, now)
        reserved = self._sizes.reservations_of(kind)
        for _, reservation in sorted(reserved.items(), reverse=True):
            offer = self._offer_of(reservation.queue, reservation.call, now)
            if any(each.ip == reservation.ip for each in offer.free):
                return offer._replace(mode=StartMode.CLOSED)
        highest = max(reserved, default=-math.inf)
        if any(self._reserves(each, best) for each in ahead if each.call.header.priority > highest):
            return self._with_sizes(self._offers(kind, lane, now), kind, lane, now)
        return best and self._largest_like(best, now)._replace(
            mode=StartMode.GAP if ahead else StartMode.COMPETED
        )

    def _prolongs_lower_turn(self, best: Offer, ahead: list[Offer], lane: Lane, now: float) -> bool:
        """Let the lower priorities fill a node at the start of their turn, if the highest needs all of it.

        Otherwise the shortest calls would fill the gap beside the first one, and use up the time of all.
        """
        shares, kind = lane.any.shares, lane.any.kind
        if best.call.header.priority >= shares.highest or self._sizes.reservations_of(kind):
            return False
        if shares.lower_are_due:
            self._lower_turn_at[kind] = now
            return False
        shares.lower_are_due = bool(ahead) and self._lower_turn_at.get(kind) == now
        return shares.lower_are_due

    def _blocked_ahead(self, best: Offer | None, kind: str, lane: Lane, now: float) -> list[Offer]:
        """Return the calls with a size that would go before the best offer if they fitted, in order."""
        rank = partial(self._rank, lane)
        if best is not None:
            return sorted((each for each in self._blocked(kind, now) if rank(each) < rank(best)), key=rank)
        blocked = self._blocked(kind, now) if self._sizes.shares_memory(kind) else ()  # another kind may pass
        return sorted(
            (e for e in blocked if e.call is e.queue.first() and e.call.header.options.memory), key=rank
        )

    def _reserves(self, blocked: Offer, passing: Offer | None) -> bool:
        queue, call = blocked.queue, blocked.call
        if passing is not None and self._sizes.lets_pass(call, passing.call):
            return False
        wanted = _wanted_by(queue)
        return self._sizes.reserve(
            call,
            queue,
            lambda each: (not wanted or each in wanted) and self._filters.allows(each, queue, call),
        )

    def _offer_of(self, queue: CallQueue, call: Call, now: float) -> Offer:
        """Return a call with its free executors. For a deferred call, only those count for which it waits."""
        if not (wanted := _wanted_by(queue)):
            return Offer(queue, call, self._filters.free(queue, call, now))
        free = [each for each in wanted if self._filters.takes(each, queue, call)]
        return Offer(queue, call, free, free[0] if free else None)

    def _largest_like(self, offer: Offer, now: float) -> Offer:
        """Return the largest call that fits, of those that a program has made of one function together.

        Small calls then remain to fill the gaps beside large ones (first fit decreasing).
        """
        queue, call = offer.queue, offer.call
        if queue is not queue.home or self._sizes.has_reserved(call):
            return offer
        larger = [
            each
            for each in dict.fromkeys(queue.heads())
            if _cpus_of(each) > _cpus_of(call)
            and _origin_of(each) == _origin_of(call)
            and abs(each.came_at - call.came_at) <= TOGETHER_S
        ]
        for each in sorted(larger, key=_cpus_of, reverse=True):
            if free := self._filters.free(queue, each, now):
                return Offer(queue, each, free)
        return offer

    def _blocked(self, kind: str, now: float) -> Iterator[Offer]:
        """Yield the first calls with a size for which no executor is free."""
        for queue in self._waiting.queues:
            if queue.kind != kind or not queue.count or not self._is_ready(queue, now):
                continue
            if (wanted := _wanted_by(queue)) and not any(each.can_run for each in wanted):
                continue  # it would also wait without a size
            for call in dict.fromkeys(each for each in queue.heads() if each.header.size is not None):
                if not (offer := self._offer_of(queue, call, now)).free:
                    yield offer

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
        self._turns[lane.any.kind] += 1
        return min(offers, key=partial(self._rank, lane))

    def _rank(self, lane: Lane, offer: Offer) -> tuple[object, ...]:
        account = offer.queue.line_of(offer.call).account
        is_producer = offer.queue.home is not lane.consumers and bool(
            self._turns[lane.any.kind] % PRODUCER_TURN
        )
        return (
            lane.any.shares.place_of(account),
            -offer.call.header.depth,
            offer.is_fallback,
            is_producer,
            account.rank,
            offer.queue is offer.queue.home,
            offer.call.came_at,
        )


def _wanted_by(queue: CallQueue) -> Sequence[Executor]:
    return queue.executors if isinstance(queue, DeferredQueue) else ()
