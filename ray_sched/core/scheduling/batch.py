"""Step 4: how many calls go in this message?

A call is sent together with its client's next calls of that function, if they look the same to the policy:
they have the same header, and the same inputs if the policy has read these. Their number depends on the run
time and on `chunksize`, whatever the policy.

A function with `batch_size` gets the calls of all clients. The policy is asked for each call that differs.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, count_of
from ray_sched.core.calls.queue import CallQueue, DeferredQueue, FunctionQueue, IsAlike, WaitingCalls
from ray_sched.core.calls.shares import StartMode
from ray_sched.core.executors.availability import BLOCK_US, RESERVED_CAPACITY_US
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.scheduling.blocks import BlockSplitter
from ray_sched.core.scheduling.function_queues import FunctionQueues
from ray_sched.core.scheduling.order import Offer
from ray_sched.core.scheduling.preferences import Preferences
from ray_sched.core.scheduling.rank import Assignment, Ranker
from ray_sched.wire.blocks import MAX_ITEMS
from ray_sched.wire.codec import BATCH_CALLS

WAKING_US: Final = 500
"""Calls stay together up to this run time, because waking another executor costs as much."""
MAX_BATCH_BYTES: Final = 1 << 24
"""The most bytes of arguments in one batch. A single call may be larger."""
MAX_SKIPPED: Final = 256
"""A batch ends after this many calls that prefer other executors."""


class Batcher:
    """Takes calls from their queues. `bytes_of` returns the size of a call's arguments."""

    def __init__(
        self,
        config: Config,
        executors: ExecutorTable,
        waiting: WaitingCalls,
        splitter: BlockSplitter,
        functions: FunctionQueues,
        ranker: Ranker,
        preferences: Preferences,
        bytes_of: Callable[[Call], int],
    ) -> None:
        self._max_bytes = min(MAX_BATCH_BYTES, config.scheduler.max_message_bytes // 2)
        self._table = executors
        self._waiting = waiting
        self._splitter = splitter
        self._functions = functions
        self._ranker = ranker
        self._preferences = preferences
        self._bytes_of = bytes_of

    def separate(self, offer: Offer, now: float) -> None:
        """Cut the first item off a block if the policy has to place its items one by one."""
        block = offer.call
        if not block.header.chunk_size and self._preferences.has_mixed_items(block, offer.queue.kind):
            self._splitter.shorten(block, 1, now)

    def take(
        self, offer: Offer, assignment: Assignment, run_us: int, now: float, *, alone: bool
    ) -> list[Call]:
        """Take a call, and those behind it that fit. `run_us` is the expected run time of each."""
        queue, call = offer.queue, offer.call
        if size := self._functions.batch_size(queue):
            return self._take_batch(offer, assignment, size, run_us, now)
        most = 1 if alone else self._most(offer, assignment, max(1, run_us))
        self._splitter.shorten(call, most, now)
        is_alike = None
        if most > 1 and offer.preferred is None and (assignment.depends_on_inputs or call.header.retries):
            is_alike = partial(self._preferences.are_alike, call, assignment.depends_on_inputs)
        return self._take(queue, call, _mode_of(offer, assignment), run_us, most, is_alike)

    def _take(
        self,
        queue: CallQueue,
        call: Call,
        mode: StartMode,
        run_us: int,
        most: int = 1,
        is_alike: IsAlike = None,
    ) -> list[Call]:
        """Take calls of one line, and charge their expected time."""
        account = queue.line_of(call).account
        calls = self._waiting.take(queue, call, most, is_alike)
        account.on_turn(mode)
        account.add(run_us * count_of(calls))
        return calls

    def _most(self, offer: Offer, assignment: Assignment, run_us: int) -> int:
        """Return how many calls, or items of a map, an executor gets at once."""
        table, queue, header, executor = self._table, offer.queue, offer.call.header, assignment.executor
        is_of_function = type(queue.home) is FunctionQueue
        waiting = queue.count if is_of_function else self._waiting.count
        if waiting == 1 or table.limits_calls or executor.least_depth or not executor.reports:
            return 1
        is_sized_call = header.size is not None and not header.is_of_map  # a block holds its size once
        if is_sized_call or self._preferences.health.is_in_doubt(header.name, executor):
            return 1
        share = waiting // (len(table.reporting[executor.kind]) or 1)
        if is_of_function or not header.is_of_map:
            fitting = -(-table.capacity_us(executor) // run_us)
            return max(1, min(max(share, WAKING_US // run_us), fitting, BATCH_CALLS))
        if header.chunk_size:
            return header.chunk_size
        # Half of its share, so that the last blocks are small, and all executors finish together.
        fitting = (RESERVED_CAPACITY_US if executor.is_reserved else BLOCK_US) // run_us
        return max(1, min(max(share // 2, WAKING_US // run_us), fitting, MAX_ITEMS))

    def _take_batch(
        self, offer: Offer, assignment: Assignment, size: int, run_us: int, now: float
    ) -> list[Call]:
        """Take up to `size` calls that the function gets as one batch."""
        first, mode = offer.call, _mode_of(offer, assignment)
        calls = self._take(offer.queue, first, mode, run_us)
        left_bytes = self._max_bytes - self._bytes_of(first)
        for _ in range(size + MAX_SKIPPED):
            queue = offer.queue if offer.queue.count else offer.queue.home
            if len(calls) == size or not queue.count:
                break
            call = queue.first()
            if call.header.depth != first.header.depth or self._bytes_of(call) > left_bytes:
                break
            has_chosen = isinstance(queue, DeferredQueue) and offer.preferred is not None
            if (
                has_chosen
                or self._is_like(first, call, offer, assignment)
                or self._ranker.accepts(queue, call, assignment.executor, now)
            ):
                left_bytes -= self._bytes_of(call)
                calls += self._take(queue, call, mode if mode is StartMode.GAP else StartMode.CLOSED, run_us)
            elif call.queue is queue:
                break
        return calls

    def _is_like(self, first: Call, call: Call, offer: Offer, assignment: Assignment) -> bool:
        if call.header is not first.header and call.header.options != first.header.options:
            return False
        return self._preferences.are_alike(first, assignment.depends_on_inputs or bool(offer.preferred), call)


def _mode_of(offer: Offer, assignment: Assignment) -> StartMode:
    is_closed = assignment.executor.least_depth
    return StartMode.CLOSED if is_closed and offer.mode is StartMode.COMPETED else offer.mode
