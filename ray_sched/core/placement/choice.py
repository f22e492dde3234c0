"""Chooses the executor for a call.

Our executors get a call if they have room (`availability.py`): first the one that ran the function last if it
is idle, then an idle one that has the function's code or the data, then the one that the policy picks
(`policies/`). A chain runs on one executor.

Original executors get one-shot calls one at a time. For their DAGs see
`core/cloudburst/original_executors.py`.
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from ray_sched.core.calls.call import Header
from ray_sched.core.placement.availability import RESERVED_ROOM_US
from ray_sched.core.placement.executor import Executor
from ray_sched.core.placement.executor_table import ExecutorPool, ExecutorTable
from ray_sched.core.policies import CallPolicy, Request, Rng, any_reachable
from ray_sched.wire.blocks import MAX_ITEMS
from ray_sched.wire.codec import BATCH_CALLS

SAMPLE_SIZE: Final = 8
"""How many executors are compared to find one with little work, or one that has the code."""
MAX_LAST_EXECUTORS: Final = 100_000
WAKING_US: Final = 500
"""Calls of a batch stay together up to this run time, because waking another executor costs as much."""
BLOCK_US: Final = 20_000
"""The run time to aim at for a block of a map. A block costs the Ingress as much as a single call."""
_load_of: Final = attrgetter("foreign_runs", "left_us")
"""How long the runs of other schedulers take is not known, so they count most."""
_IDLE: Final = (0, 0)


class Choice:
    def __init__(self, table: ExecutorTable, policy: CallPolicy, rng: Rng) -> None:
        self._table = table
        self._policy = policy
        self._prefers_code = getattr(policy, "prefers_code", False)
        self._rng = rng
        self._last_executors: dict[str, Executor] = {}
        """The executor that got each function or chain last. It has the code."""

    def for_call(self, header: Header, request: Request, kind: str, takes_originals: bool) -> Executor | None:
        """Return the executor for a call; None if it has to wait."""
        has_places = request.references or (takes_originals and header.has_locations)
        last = self._last_executors.get(header.name)
        is_idle = last and last.has_capacity and not (last.left_us or last.foreign_runs)
        if not (last and is_idle and last.kind == kind and self._prefers_code):
            last = None
        elif not has_places:
            return last
        room, free = self._table.with_capacity[kind], self._table.free[kind]
        if takes_originals and (locations := header.fields.locations):
            near = self._pick_near(room, locations) or self._pick_near(free, locations)
            if near is not None:
                return near
        if room.available.items:
            return self._pick_with_room(room, request, last)
        executor = self._policy.pick(free, request, self._table, self._rng)
        if executor is not None and executor.suspected:  # the policy also picks overloaded ones at random
            executor = any_reachable(free, self._rng)
        return executor

    def share_of(self, executor: Executor, run_us: int, waiting: int) -> int:
        """Return how many calls of this run time an executor gets at once.

        That is its share of the `waiting` calls, as far as they fit.
        """
        table = self._table
        if waiting == 1 or table.limits_calls or not self._prefers_code or executor.least_depth:
            return 1
        run_us = max(1, run_us)
        share = max(waiting // (len(table.reporting[executor.kind]) or 1), WAKING_US // run_us)
        return max(1, min(share, -(-table.capacity_us(executor) // run_us), BATCH_CALLS))

    def items_for(self, executor: Executor, header: Header, run_us: int, waiting: int) -> int:
        """Return how many items of a map an executor gets at once.

        That is at most half of its share, so that the last blocks are small, and all executors finish
        together.
        """
        table = self._table
        if table.limits_calls or not self._prefers_code or executor.least_depth or not executor.reports:
            return 1
        if header.chunk_size:
            return header.chunk_size
        run_us = max(1, run_us)
        share = max(waiting // (2 * len(table.reporting[executor.kind]) or 1), WAKING_US // run_us)
        most_us = RESERVED_ROOM_US if executor.is_reserved else BLOCK_US
        return max(1, min(share, most_us // run_us, MAX_ITEMS))

    def least_busy(self, name: str, candidates: Iterable[Executor]) -> Executor | None:
        """Return the executor for a function with batches or state."""
        last = self._last_executors.get(name)
        return min(candidates, key=lambda each: (_load_of(each), each is not last), default=None)

    def by_policy(self, request: Request, candidates: Iterable[Executor]) -> Executor | None:
        """Return the executor that the policy picks among a few."""
        return self._policy.pick(ExecutorPool().only(candidates), request, self._table, self._rng)

    def last_executor(self, name: str) -> Executor | None:
        return self._last_executors.get(name)

    def set_last(self, name: str, executor: Executor) -> None:
        if len(self._last_executors) >= MAX_LAST_EXECUTORS:
            self._last_executors.clear()
        self._last_executors[name] = executor

    def _pick_near(self, candidates: ExecutorPool, locations: Iterable[str]) -> Executor | None:
        near = [ip for ip in locations if ip in candidates.by_ip]
        if not near:
            return None
        neighbours = candidates.by_ip[near[int(self._rng.random() * len(near))]]
        return neighbours[int(self._rng.random() * len(neighbours))]

    def _pick_with_room(self, room: ExecutorPool, request: Request, last: Executor | None) -> Executor:
        """Return an executor of the pool, which is not empty. Prefer an idle one with the code or the data.

        `last` is the executor that ran the function last, if it is idle.
        """
        if self._prefers_code and not request.references:
            if last is not None:
                return last
            holders = self._table.functions.get(request.function)
            if holders is not None:
                for executor in holders.available.items[:SAMPLE_SIZE]:
                    if executor.has_capacity and _load_of(executor) == _IDLE and executor in room:
                        return executor
        picked = self._policy.pick(room, request, self._table, self._rng) or room.at(0)
        if last is not None and last.ip == picked.ip:  # it has the code, and the data is as near
            return last
        if _load_of(picked) == _IDLE:
            return picked
        others = room.by_ip[picked.ip].items if request.references else room.available.items  # with the data
        if len(others) > SAMPLE_SIZE:
            start = int(self._rng.random() * (len(others) - SAMPLE_SIZE + 1))
            others = others[start : start + SAMPLE_SIZE]
        return min([picked, *others], key=_load_of)
