"""Decides when and where the calls of a function with batches or state are sent.

Such a function has queues of its own. So its calls delay no others while a batch fills, or while its
executors are busy.

1. A batch has the calls that wait when an executor gets room, in the order of the queue. They may be of any
   clients, but have one depth, one time limit and one consistency.
2. A batch that is not full waits for `batch_wait_s`, and for an executor that has no other batch.
3. A call is repeated in a batch of its own. So an item that has failed a whole batch does not fail it again.
4. In a DAG, a function that keeps state goes only to executors on which it is pinned.
5. A function that our executors cannot load has a queue, too. Its calls go to original executors.
6. These queues take turns with each other, and with the usual ones. Depth and priority count as in a queue.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, Target
from ray_sched.core.calls.queue import LOW_PRIORITY_TURN, FunctionKey, FunctionQueue, WaitingCalls
from ray_sched.core.catalog.function_settings import traits_of
from ray_sched.core.catalog.known_functions import KnownFunctions
from ray_sched.core.placement.choice import Choice
from ray_sched.core.placement.executor import Address, Executor
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.policies import Request

MAX_BATCH_BYTES: Final = 1 << 24
"""The most bytes of arguments in one batch. A single call may be larger."""


class Taken(NamedTuple):
    """Calls that have left their queue."""

    calls: list[Call]
    executor: Executor
    is_batch: bool


class FunctionQueues:
    """Takes calls from the queues of functions, and chooses their executors.

    - `bytes_of` returns the size of a call's arguments.
    - `is_short` says whether the executor that is reserved for short calls may run a call.
    - `preferred` returns the executor of a call's lock.
    - `request_of` returns what the policy gets for a call.
    - `unrefused` returns the executors for a call while some executors refuse calls.
    """

    def __init__(
        self,
        config: Config,
        waiting: WaitingCalls,
        executors: ExecutorTable,
        choice: Choice,
        bytes_of: Callable[[Call], int],
        is_short: Callable[[Call, str], bool],
        preferred: Callable[[Call], Address | None],
        request_of: Callable[[Call], Request],
        unrefused: Callable[[Call, str], list[Executor]],
    ) -> None:
        self.known = KnownFunctions()
        self.due_at = math.inf
        """When the next batch has waited for long enough."""
        self._waiting = waiting
        self._executors = executors
        self._choice = choice
        self._bytes_of = bytes_of
        self._is_short = is_short
        self._preferred = preferred
        self._request_of = request_of
        self._unrefused = unrefused
        self._size_in_dags = config.executor.batch_size
        self._max_bytes = min(MAX_BATCH_BYTES, config.scheduler.max_message_bytes // 2)
        self._passed = 0
        """How often other calls were sent since the last call from a function's queue."""

    def has_settings(self, function: str) -> bool:
        """Return whether a function has batches or `setup`, or is deployed."""
        settings = self.known.settings_of(function)
        return bool(settings.batch_size or settings.replicas) or self.known.is_deployed(function)

    def needs_steps(self, functions: Iterable[str]) -> bool:
        """Return whether a chain has a function with its own queue, so that no executor can run all of it."""
        return any(self.has_settings(name) or self._keeps_state(name) for name in functions)

    def has_queue(self, target: Target) -> bool:
        """Return whether the calls of a function wait in a queue of their own."""
        batch_size = self.known.settings_of(target.name).batch_size
        return bool(batch_size or target.is_batching or self.is_pinned(target))

    def is_pinned(self, target: Target) -> bool:
        """Return whether calls may run only where their function is pinned."""
        return target.is_step and self._keeps_state(target.name)

    def _keeps_state(self, function: str) -> bool:
        return traits_of(function, self.known.traits).keeps_state

    def holders(self, queue: FunctionQueue) -> list[Executor]:
        """Return our executors on which the function of a queue is pinned."""
        pinned = self._executors.functions.get(queue.key.function, ())
        return [each for each in pinned if each.takes_runs and each.kind == queue.kind]

    def queue_for(self, call: Call, kind: str) -> FunctionQueue:
        """Return the queue of a call whose function has its own."""
        header = call.header
        settings, is_batching = self.known.settings_of(header.name), header.target.is_batching
        is_pinned = self.is_pinned(header.target)
        key = FunctionKey(header.name, kind, is_pinned)
        if settings.batch_size or is_batching:
            is_alone = bool(call.failures or header.fields.repetition)
            limit_ms, consistency = header.options.time_limit_ms, header.fields.consistency
            key = FunctionKey(header.name, kind, is_pinned, is_batching, is_alone, limit_ms, consistency)
        return self._waiting.by_function.get(key) or FunctionQueue(key)

    def queue_for_cloudburst(self, function: str, kind: str) -> FunctionQueue:
        """Return the queue of a function that our executors cannot load."""
        key = FunctionKey(function, kind, is_for_originals=True)
        return self._waiting.by_function.get(key) or FunctionQueue(key)

    def take(self, other: Call | None, now: float) -> Taken | None:
        """Take the calls whose turn it is. `other` is the call that would be sent otherwise."""
        self.due_at, queues = math.inf, self._waiting.by_function
        found: tuple[tuple[int, int], FunctionQueue, Executor] | None = None
        for queue in queues.values():
            rank = _rank(queue.first())
            if (found is None or rank > found[0]) and (place := self._place_for(queue, now)) is not None:
                found = rank, queue, place
        if found is None or (other is not None and self._passed < _turns_before(found[0], _rank(other))):
            self._passed += other is not None
            return None
        _, queue, executor = found
        self._passed = 0
        queues[queue.key] = queues.pop(queue.key)  # the others come next
        if not executor.takes_runs:
            return Taken(self._waiting.take(queue, queue.first(), 1), executor, False)
        if size := self._size_of(queue):
            return Taken(self._take_batch(queue, size), executor, True)
        most = self._choice.share_of(executor, self._executors.usual_us(queue.key.function), queue.count)
        return Taken(self._waiting.take(queue, queue.first(), most), executor, False)

    def _size_of(self, queue: FunctionQueue) -> int:
        """Return the size of a full batch; 0 if the function takes no batches."""
        size = self.known.settings_of(queue.key.function).batch_size
        size = size or (self._size_in_dags if queue.key.is_batching else 0)
        return min(size, 1) if queue.key.is_alone else size

    def _place_for(self, queue: FunctionQueue, now: float) -> Executor | None:
        """Return the executor that may get calls of a queue now."""
        name, table = queue.key.function, self._executors
        # If all original executors have gone, ours give the calls the error that says why they do not load.
        if queue.key.is_for_originals and table.originals_for_one_shots(queue.kind):
            free = table.free[queue.kind].available.items
            return self._choice.by_policy(self._request_of(queue.first()), free) if free else None
        settings, is_small = self.known.settings_of(name), queue.count < self._size_of(queue)
        if is_small and settings.batch_wait_s and now < (due_at := queue.oldest_at + settings.batch_wait_s):
            self.due_at = min(self.due_at, due_at)
            return None
        able = [each for each in self._able(queue) if not (is_small and each.batch_runs)]
        return self._choose(queue, [each for each in able if not each.takes_any] or able)

    def _able(self, queue: FunctionQueue) -> list[Executor]:
        table = self._executors
        if table.restricted and not queue.key.is_pinned:
            return self._unrefused(queue.first(), queue.kind)
        return [
            each
            for each in self._candidates(queue)
            if each.has_capacity
            or (each in table.limited_capacity and (each.takes_any or queue.deepest >= each.least_depth))
        ]

    def _candidates(self, queue: FunctionQueue) -> list[Executor]:
        if queue.key.is_pinned:
            return self.holders(queue)
        kind, table = queue.kind, self._executors
        if not table.limited_capacity:
            return table.with_capacity[kind].available.items
        may_reserve = queue.deepest > 0 or self._is_short(queue.first(), kind)
        deep = [
            each
            for each in table.limited_capacity
            if each.kind == kind and (may_reserve or not each.is_reserved)
        ]
        return table.with_capacity[kind].available.items + deep

    def _choose(self, queue: FunctionQueue, able: list[Executor]) -> Executor | None:
        if len(able) <= 1:
            return able[0] if able else None
        call = queue.first()
        if call.header.lock and (address := self._preferred(call)) is not None:
            able = [each for each in able if each.address == address and not each.runs] or able
        if queue.key.is_pinned and (request := self._request_of(call)).references:
            return self._choice.by_policy(request, able)
        return self._choice.least_busy(queue.key.function, able)

    def _take_batch(self, queue: FunctionQueue, size: int) -> list[Call]:
        calls: list[Call] = []
        depth, room = queue.deepest, self._max_bytes
        while len(calls) < size and queue.deepest == depth:
            room -= self._bytes_of(call := queue.first())
            if calls and room < 0:
                break
            calls += self._waiting.take(queue, call, 1)
        return calls


def _rank(call: Call) -> tuple[int, int]:
    return call.header.depth, call.header.priority


def _turns_before(rank: tuple[int, int], other: tuple[int, int]) -> int:
    """Return how many calls of the usual queues are sent before one of this rank."""
    return 0 if rank > other else 1 if rank == other else LOW_PRIORITY_TURN - 1
