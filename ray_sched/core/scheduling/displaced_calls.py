"""Finds a process for calls that an executor has refused, because they cannot run beside its other calls.

Only executors know which calls can share a process (`executor/run/occupancy.py`). An executor's refusal holds
for all calls with the same `SharingKey`, until the executor reports another `occupancy`.

1. A refused call goes to another executor. The calls behind it in the queue do not wait for it.
2. If it finds none, it is *blocked*. An executor whose calls are short is then *closed*: it gets only deeper
   calls, until its calls have ended. The longer the wait, the longer the calls that count as short.
3. After `EXTRA_AFTER_S`, the Policy starts an *extra executor*. It reserves nothing, and takes only refused
   calls. It replaces capacity and adds none: a call gets no more extra executors than it has refusals.
4. A call may use `executor.max_extra_processes` of them for each ordinary executor, and one more for each
   level of its nesting. So the deepest call always gets a process, and there is no deadlock. The reader of a
   stream may wait for a call of any depth, so after `STREAM_S` each process with a stream adds one, too.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.call import Call
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.executors.executor import NO_CALLS, Executor, SharingKey
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.wire import kinds

REVIEW_S: Final = 0.02
"""The period of `review`. No executor is closed sooner, so that a program can fill a process that it gets."""
EXTRA_AFTER_S: Final = 0.25
REQUEST_S: Final = 5.0
"""How long the request for an extra executor lasts. The call may have found another process meanwhile."""
STREAM_S: Final = 10.0


class DisplacedCalls:
    """Applies the rules of this module.

    `may_use_reserved` says whether the executor that is reserved for short calls may run a call.
    """

    def __init__(
        self,
        config: Config,
        waiting: WaitingCalls,
        table: ExecutorTable,
        sessions: Sessions,
        may_use_reserved: Callable[[Call, str], bool],
    ) -> None:
        self._reviewed_at = -math.inf
        self._extras_each = config.executor.max_extra_processes
        self._start_timeout_s = config.executor.load_timeout_s
        self._waiting = waiting
        self._table = table
        self._sessions = sessions
        self._may_use_reserved = may_use_reserved
        self._blocked_since: dict[tuple[str, SharingKey], float] = {}
        """Since when calls have been blocked (rule 2), by kind of executor and `SharingKey`."""
        self._requests: dict[str, tuple[int, float]] = {}
        """By kind: how many extra executors were last requested, and when."""
        self._missing_since: dict[str, float] = {}
        """By kind: since when the same extra executor has been requested in vain."""

    @property
    def due_at(self) -> float:
        """When the next `review` is due."""
        return self._reviewed_at + REVIEW_S

    # --- choosing executors ---

    def is_displaced(self, call: Call) -> bool:
        """Return whether refusals restrict a call's executors, so that `executors_for` has to choose them."""
        key = call.header.sharing_key
        last = self._table.last_executors.get(call.header.name)
        is_on_extra = last is not None and last.is_extra and bool(self._calls_of(last))
        return is_on_extra or any(key in executor.refused for executor in self._table.restricted)

    def executors_for(self, call: Call, kind: str) -> list[Executor]:
        """Return the best executors that may get a call now."""
        table = self._table
        others = [each for each in {**table.limited_capacity, **table.restricted} if each.kind == kind]
        able = [
            each for each in {*table.with_capacity[kind].available.items, *others} if self._takes(each, call)
        ]
        able.sort(key=lambda each: each.address)
        # The async calls of a program stay together, so that it occupies few processes.
        last = self._table.last_executors.get(call.header.name)
        if last in able and last.is_extra and self._calls_of(last):
            return [last]
        return [each for each in able if not each.is_extra] or able

    def _takes(self, executor: Executor, call: Call) -> bool:
        depth, kind = call.header.depth, executor.kind
        if not executor.can_run or not _would_take(executor, call) or depth < executor.closed_below:
            return False
        if executor.is_reserved:
            return self._may_use_reserved(call, kind)
        if not executor.is_extra:
            return True
        if self._calls_of(executor):
            return executor is self._table.last_executors.get(call.header.name) or bool(
                self._refusals(call, kind)
            )
        return bool(self._refusals(call, kind)) and self._is_below_limit(call, kind)

    def _refusals(self, call: Call, kind: str) -> int:
        """Return how many ordinary executors refuse a call."""
        return sum(not each.is_extra and refuses(each, call) for each in self._restricted(kind))

    def _is_below_limit(self, call: Call, kind: str) -> bool:
        """Return whether a call may occupy a further extra executor: see rule 4."""
        limit = self._extras_each * len(self._table.reporting[kind]) + call.header.depth
        if self._reviewed_at - call.changed_at >= STREAM_S:
            limit += sum(map(self._has_stream, self._restricted(kind)))
        return sum(1 for each in self._extras(kind) if each.occupancy or self._calls_of(each)) < limit

    def _restricted(self, kind: str) -> list[Executor]:
        return [each for each in self._table.restricted if each.kind == kind]

    def _extras(self, kind: str) -> list[Executor]:
        return [each for each in self._restricted(kind) if each.is_extra]

    def _calls_of(self, executor: Executor) -> dict[int, Call]:
        session = self._sessions.by_address.get(executor.address)
        return {} if session is None else session.calls

    def _has_stream(self, executor: Executor) -> bool:
        return any(call.header.fields.stream for call in self._calls_of(executor).values())

    # --- calls that find no executor ---

    def review(self, now: float) -> None:
        """Find the blocked calls. Close executors for them, and request extra ones."""
        self._reviewed_at = now
        blocked = {(kind, call.header.sharing_key): call for kind, call in self._blocked_calls()}
        self._blocked_since = {place: self._blocked_since.get(place, now) for place in blocked}
        closed: dict[Executor, int] = {}
        lacking: set[str] = set()
        for place in sorted(blocked, key=self._blocked_since.__getitem__):
            kind, call = place[0], blocked[place]
            waited_s = now - self._blocked_since[place]
            if waited_s >= REVIEW_S and (executor := self._to_close(call, kind, waited_s, closed, now)):
                closed[executor] = call.header.depth + 1
            if waited_s >= EXTRA_AFTER_S and self._is_below_limit(call, kind):
                lacking.add(kind)
        for executor in [*self._table.restricted]:
            self._table.close(executor, closed.get(executor, 0))
        self._request(lacking, now)

    def _blocked_calls(self) -> Iterator[tuple[str, Call]]:
        for queue in self._waiting.queues if self._table.restricted else ():
            for call in queue.heads():
                usable = sum(_would_take(each, call) for each in self._extras(queue.kind) if each.runs)
                if usable < self._refusals(call, queue.kind) and not self.executors_for(call, queue.kind):
                    yield queue.kind, call

    def _to_close(
        self, call: Call, kind: str, waited_s: float, taken: dict[Executor, int], now: float
    ) -> Executor | None:
        """Return the executor that is likely to be free for a blocked call soonest: see rule 2.

        The limit grows half as fast as the age of a call. So a call that never ends soon reopens its
        executor.
        """
        sent_after = now - waited_s / 2 - EXTRA_AFTER_S

        def has_only_short_calls(executor: Executor) -> bool:
            oldest = next(iter(self._calls_of(executor).values()), None)
            return oldest is not None and (oldest.sent_at() or now) >= sent_after

        refusing = [each for each in self._restricted(kind) if refuses(each, call) and each not in taken]
        candidates = filter(has_only_short_calls, refusing)
        return min(
            candidates, key=lambda each: (not each.closed_below, len(self._calls_of(each))), default=None
        )

    def _request(self, lacking: set[str], now: float) -> None:
        """Request one further executor of each kind. Several blocked calls may be able to share it."""
        for kind in lacking:
            number = len(self._extras(kind)) + 1
            if kind not in self._missing_since or self._requests[kind][0] != number:
                self._missing_since[kind] = now
            self._requests[kind] = number, now
        self._requests = {kind: each for kind, each in self._requests.items() if now - each[1] < REQUEST_S}
        self._missing_since = {kind: self._missing_since[kind] for kind in sorted(lacking)}

    def needed(self) -> dict[str, int]:
        """Return how many extra executors are needed, by the names that `kinds.of_extra` makes."""
        needed = {kind: number for kind, (number, _) in self._requests.items()}
        for kind in {each.kind for each in self._table.restricted if each.is_extra}:
            in_use = [each for each in self._extras(kind) if self._was_used(each)]
            needed[kind] = max(needed.get(kind, 0), len(in_use))
        return {kinds.of_extra(kind): number for kind, number in needed.items() if number}

    def _was_used(self, executor: Executor) -> bool:
        return bool(self._calls_of(executor)) or self._reviewed_at - executor.sent_at < REQUEST_S

    def unservable_calls(self, now: float) -> list[Call]:
        """Return the nested calls whose extra executor does not start.

        They must fail, to avoid a deadlock.
        """
        failed = {kind for kind, since in self._missing_since.items() if now - since > self._start_timeout_s}
        blocked = self._blocked_calls() if failed else ()
        return [call for kind, call in blocked if kind in failed and call.header.depth]


def refuses(executor: Executor, call: Call) -> bool:
    return executor.least_depth >= NO_CALLS or call.header.sharing_key in executor.refused


def _would_take(executor: Executor, call: Call) -> bool:
    """Return whether an executor takes a call when it has the capacity."""
    return not refuses(executor, call) and (executor.takes_any or call.header.depth >= executor.least_depth)
