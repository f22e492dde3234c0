"""Lets calls wait for the executors that their policy prefers (delay scheduling).

1. Such a call is *deferred*: it moves to a queue for these executors, so the calls behind it go on. The first
   of these executors that has capacity takes it.
2. The queue is *due* when its first call has waited for `wait_s`. The policy is then asked again, as soon as
   another executor is free and the client has no other call for it. The call runs there: it waits only
   once, from the time at which it became ready.
3. Overtaking is bounded. A call is *overdue* after `PATIENCE` times `wait_s`, and then goes before its
   client's other calls. A call with a short wait joins no long queue in which it would become overdue.
4. If the policy has named no executor, the call waits in a queue without executors. The policy is asked again
   for its first call after each event, and periodically for all of them.
5. A nested call waits for at most `NESTED_S`, because its caller occupies an executor.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Collection, Hashable, Iterable, Iterator
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.queue import CallQueue, DeferredQueue, WaitingCalls, line_key
from ray_sched.core.executors.executor import Executor
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.scheduling.filters import Filters
from ray_sched.core.scheduling.function_queues import FunctionQueues
from ray_sched.core.scheduling.policies.guard import Ranking
from ray_sched.policy.default import EARLIER_FAILURES, HEALTH

PATIENCE: Final = 20
LEAST_PATIENCE_S: Final = 1.0
LONG_QUEUE: Final = 64
"""The number of calls for each executor from which a queue is long."""
NESTED_S: Final = 1.0
REVIEW_S: Final = 0.25
"""The policy is asked again after this time, because data and executors come and go."""
UNPLACED_S: Final = 0.05
UNPLACED_CALL_S: Final = 0.001
"""The period of rule 4 is `UNPLACED_S`, plus this time for each waiting call."""
MAX_RECALLED: Final = 2048
"""`recall` searches this many calls of each queue."""
TIMER_S: Final = 0.001
MAX_COMPARED: Final = 4
"""One decision looks at this many due queues, and at as many free executors for which calls wait."""
MAX_QUEUES: Final = 8
"""If this many queues wait for an executor, further calls share queues. A decision visits all of them."""
MAX_ASKED: Final = 16
"""After an event, the policy is asked about this many calls of a queue that `is_mixed`."""


class _Key(NamedTuple):
    """What the calls of a deferred queue have in common.

    Only the first call has a timer, so their `wait_s` must be similar.
    """

    executors: frozenset[Executor]
    reason: str
    is_final: bool
    magnitude: float
    """Equal for waits within a factor of four."""
    depth: int
    calls: Hashable = None
    """Gives calls with an unlimited wait separate queues, since the policy may later place only some."""


class Deferrals:
    def __init__(
        self, executors: ExecutorTable, waiting: WaitingCalls, functions: FunctionQueues, filters: Filters
    ) -> None:
        self.timers: Final[list[tuple[float, int, DeferredQueue]]] = []
        """A heap of `DeferredQueue.due_at`."""
        self._table = executors
        self._waiting = waiting
        self._functions = functions
        self._filters = filters
        self._serials = itertools.count()

    # --- does a call wait? ---

    def should_wait(self, queue: CallQueue, call: Call, ranking: Ranking, now: float) -> bool:
        """Return whether a call waits for the executors of a ranking, which are all busy."""
        wait_s, executors = ranking.wait_s, ranking.executors
        if call.header.depth and now >= call.changed_at + NESTED_S:
            return False
        if wait_s == math.inf:
            return True
        if wait_s <= self._least_wait_s(queue, call) or not executors:
            return False
        if isinstance(queue, DeferredQueue):
            return now < call.changed_at + wait_s
        calls, work_s = self._backlog(executors[0])
        return wait_s >= LEAST_PATIENCE_S or calls < LONG_QUEUE or work_s < _patience_s(wait_s)

    def _least_wait_s(self, queue: CallQueue, call: Call) -> float:
        """Return the shortest `wait_s` that is worth a deferral.

        Deferring makes a function's batches smaller.
        """
        if self._functions.batch_size(queue) <= 1:
            return 0.0
        settings = self._functions.known.settings_of(call.header.name)
        return max(settings.batch_wait_s, self._table.run_us.get(call.header.name, 0) / 1e6)

    def waiting_s(self, executor: Executor) -> float:
        """Return the expected run time of an executor's share of the calls that wait for it."""
        return self._backlog(executor)[1] if executor in self._waiting.awaited else 0.0

    def _backlog(self, executor: Executor) -> tuple[float, float]:
        """Estimate how many calls wait for an executor, and their run time in seconds."""
        calls = work_us = 0.0
        for queue in self._waiting.awaited.get(executor, ()):
            first = queue.first()
            share = queue.items / len(queue.executors)
            calls += share
            work_us += share * self._filters.work_us(first)
        return calls, work_us / 1e6

    def is_overdue(self, queue: DeferredQueue, call: Call, now: float) -> bool:
        """Return whether the call of a due queue goes before the other calls of its client."""
        is_open_ended = queue.is_lost or queue.wait_s == math.inf
        return is_open_ended or now >= queue.since[call] + _patience_s(queue.wait_s)

    def _is_lost(self, queue: DeferredQueue) -> bool:
        call = queue.first()
        return not any(self._filters.allows(each, queue, call) for each in queue.executors)

    # --- into a queue ---

    def defer(self, queue: CallQueue, call: Call, ranking: Ranking, now: float) -> None:
        """Let a call wait for the executors of a ranking. The call is the first of its line in `queue`."""
        key = self._key_for(queue.home, call, ranking)
        if isinstance(queue, DeferredQueue) and _is_same_wait(queue.key, key):
            self._keep(queue, call, ranking, now)
            return
        executors = [each for each in ranking.executors if each in key.executors]
        target = queue.home.deferred.get(key)
        if target is None:
            target = DeferredQueue(queue.home, key, executors, ranking.wait_s, ranking.reason)
        self._waiting.move(call, target, queue.since[call] if isinstance(queue, DeferredQueue) else now)
        if queue is queue.home and self._due_at(target, call, ranking, now) <= now:
            target.home.due[target] = None
        else:
            self._set_timer(target, call, ranking, now)

    def _key_for(self, home: CallQueue, call: Call, ranking: Ranking) -> _Key:
        header, executors = call.header, ranking.executors
        magnitude = math.inf if ranking.wait_s == math.inf else math.frexp(ranking.wait_s)[1] // 2
        key = _Key(frozenset(executors), ranking.reason, ranking.is_final, magnitude, header.depth)
        if not executors:
            return key._replace(calls=line_key(call))
        queues = max([len(self._waiting.awaited.get(each, ())) for each in executors])
        if magnitude == math.inf and not ranking.is_final and queues < MAX_QUEUES - 1:
            return key._replace(calls=(header.name, header.options.SerializeToString()))
        if queues < MAX_QUEUES or key in home.deferred:
            return key
        return key._replace(executors=frozenset(each for each in executors if each.ip == executors[0].ip))

    def _keep(self, queue: DeferredQueue, call: Call, ranking: Ranking, now: float) -> None:
        """Leave a call in its queue after the policy was asked again."""
        if queue.unasked:
            queue.unasked = min(queue.unasked, queue.count) - 1
            self._waiting.move(call, queue, queue.since[call])
            if queue.unasked:
                return
        queue.home.due.pop(queue, None)
        self._set_timer(queue, call, ranking, now)

    def _due_at(self, queue: DeferredQueue, call: Call, ranking: Ranking, now: float) -> float:
        wait_s = min(ranking.wait_s, NESTED_S) if call.header.depth else ranking.wait_s
        if not queue.executors:
            review_s = UNPLACED_S + UNPLACED_CALL_S * (queue.count + len(self._waiting.unplaced))
        else:
            review_s = math.inf if ranking.is_final else REVIEW_S
        return min(call.changed_at + wait_s, now + review_s)

    def _set_timer(self, queue: DeferredQueue, call: Call, ranking: Ranking, now: float) -> None:
        if (due_at := self._due_at(queue, call, ranking, now)) <= now:  # its executors should be free soon
            due_at = now + min(max(ranking.wait_s / 4, TIMER_S), REVIEW_S)
        if due_at < queue.due_at:
            queue.due_at = due_at
            heapq.heappush(self.timers, (due_at, next(self._serials), queue))

    # --- out of a queue ---

    def wake(self, now: float) -> None:
        """Mark the queues that are due. Call this after events, before the next decisions."""
        while self.timers and self.timers[0][0] <= now:
            due_at, _, queue = heapq.heappop(self.timers)
            if queue.count and queue.due_at == due_at:
                queue.due_at = math.inf
                queue.unasked = 0 if queue.executors else queue.count
                queue.home.due[queue] = None
        for queue in _rotate(self._waiting.unplaced):
            if queue.is_mixed:
                queue.unasked = max(queue.unasked, MAX_ASKED)
            queue.home.due[queue] = None

    def tick(self, now: float) -> None:
        """Let the calls go on whose executors are no longer candidates. Call this at each heartbeat."""
        self.wake(now)
        for queue in self._waiting.queues:
            if isinstance(queue, DeferredQueue) and queue.executors:
                queue.is_lost = self._is_lost(queue)
                if queue.is_lost:
                    queue.home.due[queue] = None

    def review_health(self) -> None:
        """Let the policy rank the calls again that avoid an executor, because it may get a call now."""
        for queue in self._waiting.queues:
            if isinstance(queue, DeferredQueue) and queue.reason in (HEALTH, EARLIER_FAILURES):
                queue.home.due[queue] = None

    def recall(self, affinity: str, executors: Iterable[Executor]) -> None:
        """Let the policy rank the calls of an affinity value again, because the value has a new executor.

        Otherwise that executor would soon be idle again, and take over one value after the other.
        """
        waiting = self._waiting
        for queue in {queue: None for each in executors for queue in waiting.awaited.get(each, ())}:
            searched = itertools.islice(queue, MAX_RECALLED if queue.wait_s < math.inf else 0)
            for call in reversed([each for each in searched if each.header.affinity == affinity]):
                waiting.remove(call, may_return=True)
                waiting.add(queue.home, [call], first=True)

    def due_of(self, home: CallQueue) -> list[DeferredQueue]:
        """Return some due queues whose calls were deferred from `home`.

        Successive calls rotate through all.
        """
        return _rotate(home.due)

    def at_free_executors(self, kind: str) -> Iterator[tuple[DeferredQueue, Call, Executor]]:
        """Yield deferred calls that one of their executors can take now."""
        table, awaited = self._table, self._waiting.awaited
        free = table.with_capacity[kind].available.items
        ready: Iterable[Executor] = awaited
        if table.cloudburst:
            free = free + table.free[kind].available.items
        if len(free) < len(awaited):
            ready = filter(awaited.__contains__, [*free, *table.limited_capacity])
        found = (
            self._waiting_for(each, awaited[each])
            for each in ready
            if (each.can_run or each.free) and each.kind == kind
        )
        return itertools.chain.from_iterable(itertools.islice(filter(None, found), MAX_COMPARED))

    def _waiting_for(
        self, executor: Executor, queues: Collection[DeferredQueue]
    ) -> list[tuple[DeferredQueue, Call, Executor]]:
        found = []
        for queue in queues:
            calls = queue.heads() if executor.is_reserved else [queue.first()]
            if call := next((each for each in calls if self._filters.takes(executor, queue, each)), None):
                found.append((queue, call, executor))
        return found


def is_final(queue: DeferredQueue) -> bool:
    """Return whether the policy has named a single executor for the calls of a queue."""
    return isinstance(queue.key, _Key) and queue.key.is_final


def _is_same_wait(before: Hashable, key: _Key) -> bool:
    """Return whether a call can stay in its queue. It can if only the length of its wait has changed."""
    assert isinstance(before, _Key)
    has_same_end = (before.magnitude == math.inf) == (key.magnitude == math.inf)
    return has_same_end and (before.executors, before.is_final) == (key.executors, key.is_final)


def _patience_s(wait_s: float) -> float:
    return max(PATIENCE * wait_s, LEAST_PATIENCE_S)


def _rotate(queues: dict[DeferredQueue, None]) -> list[DeferredQueue]:
    """Return the first `MAX_COMPARED` queues, and move them to the end."""
    first = [*itertools.islice(queues, MAX_COMPARED)]
    for queue in first:
        queues[queue] = queues.pop(queue)
    return first
