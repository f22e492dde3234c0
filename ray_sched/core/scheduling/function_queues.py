"""The queues of functions with batches or state.

Such a function has queues of its own. So its calls delay no others while a batch fills, or while its
executors are busy.

1. A batch has the calls that wait when an executor gets capacity, in the order of the queue. They may be of
   any clients, but have one depth, one size, one time limit and one consistency.
2. A batch that is not full waits for `batch_wait_s`, and for an executor that has no other batch.
3. A call is repeated in a batch of its own. So an item that has failed a whole batch does not fail it again.
4. In a DAG, a function that keeps state goes only to executors on which it is pinned.
5. A function that native executors cannot load has a queue, too. Its calls go to Cloudburst executors.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, Target
from ray_sched.core.calls.queue import CallQueue, FunctionKey, FunctionQueue, WaitingCalls
from ray_sched.core.catalog.function_settings import traits_of
from ray_sched.core.catalog.known_functions import KnownFunctions
from ray_sched.core.executors.executor import Executor
from ray_sched.core.executors.executor_table import ExecutorTable


class FunctionQueues:
    def __init__(self, config: Config, waiting: WaitingCalls, executors: ExecutorTable) -> None:
        self.known = KnownFunctions()
        self._waiting = waiting
        self._executors = executors
        self._size_in_dags = config.executor.batch_size

    def has_settings(self, function: str) -> bool:
        """Return whether a function has batches or `setup`, or is deployed."""
        settings = self.known.settings_of(function)
        return bool(settings.batch_size or settings.replicas) or self.known.is_deployed(function)

    def needs_steps(self, functions: Iterable[str]) -> bool:
        """Return whether a chain has a function with its own queue, so that no executor can run all of it."""
        return any(self.has_settings(name) or self._keeps_state(name) for name in functions)

    def has_queue(self, target: Target) -> bool:
        """Return whether the calls of a function wait in a queue of their own."""
        batch_size = self.known.settings_of(target.name, self.known.releases.draining_kind(target)).batch_size
        return bool(batch_size or target.is_batching or self.is_pinned(target))

    def is_pinned(self, target: Target) -> bool:
        """Return whether calls may run only where their function is pinned."""
        return target.is_step and self._keeps_state(target.name)

    def _keeps_state(self, function: str) -> bool:
        return traits_of(function, self.known.traits).keeps_state

    def holders(self, queue: FunctionQueue) -> list[Executor]:
        """Return native executors on which the function of a queue is pinned."""
        pinned = self._executors.functions.get(queue.key.function, ())
        return [each for each in pinned if each.takes_runs and each.kind == queue.kind]

    def queue_for(self, call: Call, kind: str) -> FunctionQueue:
        """Return the queue of a call whose function has its own."""
        header = call.header
        settings, is_batching = self.known.settings_of(header.name, kind), header.target.is_batching
        is_pinned = self.is_pinned(header.target)
        key = FunctionKey(header.name, kind, is_pinned)
        if settings.batch_size or is_batching:
            is_alone = bool(call.failures or header.fields.repetition)
            limit_ms, consistency = header.options.time_limit_ms, header.fields.consistency
            key = FunctionKey(
                header.name, kind, is_pinned, is_batching, is_alone, limit_ms, consistency, size=header.size
            )
        return self._queue_at(key)

    def queue_for_cloudburst(self, function: str, kind: str) -> FunctionQueue:
        """Return the queue of a function that native executors cannot load."""
        key = FunctionKey(function, kind, is_for_cloudburst=True)
        return self._queue_at(key)

    def _queue_at(self, key: FunctionKey) -> FunctionQueue:
        waiting = self._waiting
        return waiting.by_function.get(key) or FunctionQueue(key, waiting.lanes[key.kind].any.shares)

    def batch_size(self, queue: CallQueue) -> int:
        """Return the size of a full batch; 0 if the calls of a queue form no batches."""
        home = queue.home
        if type(home) is not FunctionQueue or home.key.is_for_cloudburst:
            return 0
        size = self.known.settings_of(home.key.function, home.kind).batch_size
        size = size or (self._size_in_dags if home.key.is_batching else 0)
        return min(size, 1) if home.key.is_alone else size

    def lacks_full_batch(self, queue: CallQueue) -> bool:
        return type(queue) is not CallQueue and queue.count < self.batch_size(queue)

    def due_at(self, queue: FunctionQueue) -> float:
        """Return when the next batch has waited for long enough."""
        wait_s = self.known.settings_of(queue.key.function, queue.kind).batch_wait_s
        return queue.oldest_at + wait_s if wait_s and self.lacks_full_batch(queue) else -math.inf
