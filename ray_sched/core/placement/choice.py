"""Which executor gets a call?

Executors that report their load get a call if they have room (`availability.py`): first the one that ran the
function last if it should be idle by now, then an idle one that has the function's code or the data, then the
one that the policy picks (`policies/`). A chain runs on one executor. In other DAGs, the first function needs
room, and the others go to the executors with the least work.

Short calls of one function follow each other to an executor while it has room, so that they share a message.

Original executors get one-shot calls one at a time. For their DAGs see `original_executors.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final

from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.unreceived_calls import can_be_returned
from ray_sched.core.calls.waiting_calls import WaitingCall
from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.placement.availability import LONG_US, ROOM_US
from ray_sched.core.placement.executor import Executor
from ray_sched.core.placement.executor_table import ExecutorPool, ExecutorTable
from ray_sched.core.placement.references import may_refer, references_of
from ray_sched.core.policies import Policy, Request, Rng, any_reachable
from ray_sched.wire import cloudburst_pb2 as cb

SAMPLE_SIZE: Final = 8
"""Executors that are compared to find one with little work, or one that has the code."""
ANSWERED_S: Final = 0.00025
"""After this time and its usual run time, a call probably has its result, although its executor has not
reported that yet. This executor is the fastest one for the next call: its processor caches have the code."""
REPORTED_S: Final = 0.03
"""If it has not reported that by now, it is busy."""
MAX_LAST_EXECUTORS: Final = 100_000
PLENTY: Final = 100
"""With so many waiting calls for each executor, all get enough, in whatever order."""
WAKING_US: Final = 500
"""Calls that came in one message stay together up to this run time: to wake another executor costs as
much."""
request_without_references: Final = lru_cache(maxsize=1024)(Request)
"""Cached, because calls name the same functions again and again."""


def _may_follow(call: WaitingCall) -> bool:
    """Behind a long call, these come back to their client. It sends them again with a priority."""
    return not call.priority and can_be_returned(Destination(*call.to))


class Choice:
    def __init__(self, table: ExecutorTable, policy: Policy, rng: Rng) -> None:
        self._table = table
        self._policy = policy
        self._prefers_code = getattr(policy, "prefers_code", False)
        self._rng = rng
        self._last_executors: dict[str, Executor] = {}
        """The executor that got each function or chain last. It has the code."""

    def for_call(
        self, name: str, kind: str, message: bytes, now: float, call: cb.FunctionCall | None = None
    ) -> Executor | None:
        """Return the executor for a one-shot call; None if it has to wait."""
        if call is not None and call.takes_batch and not call.priority and not call.response_key:
            last = self._being_filled(name, kind, message, now)
            if last is not None and last.left_us < WAKING_US:
                return last
        table = self._table
        room, free = table.room[kind], table.free[kind]
        if len(room.by_ip) == 1 and not free.by_ip:  # it does not matter where the data is
            return self._pick_with_room(room, request_without_references(name), name, now)
        if call is None:
            call = cb.FunctionCall.FromString(message)
        if call.source_hint == cb.STORAGE:
            near = self._pick_near(room, call.locations) or self._pick_near(free, call.locations)
            if near is not None:
                return near
        # On a single machine all executors are as near to the data.
        refers = len((room if room.available.items else free).by_ip) > 1 and may_refer(message)
        request = (
            Request(name, references_of(call.arguments.values))
            if refers
            else request_without_references(name)
        )
        if room.available.items:
            return self._pick_with_room(room, request, name, now)
        executor = self._policy.pick(free, request, table, self._rng)
        if executor is not None and executor.suspected:  # the policy also picks overloaded ones at random
            executor = any_reachable(free, self._rng)
        return executor

    def for_waiting(self, call: WaitingCall, waiting: int, now: float) -> Executor | None:
        """As `for_call`, for the first of so many waiting calls."""
        last = self._being_filled(call.name, call.kind, call.body, now)
        if last is not None and (
            waiting > PLENTY * len(self._table.executors)
            or (call.at == now and last.left_us < WAKING_US and _may_follow(call))
        ):
            return last
        return self.for_call(call.name, call.kind, call.body, now)

    def room_behind(self, call: WaitingCall, waiting: int, now: float) -> int:
        """Return how many calls like this one may follow it to its executor: its share of so many waiting
        ones, if they fit."""
        last = self._being_filled(call.name, call.kind, call.body, now)
        if last is None or not _may_follow(call):
            return 0
        run_us = max(1, self._table.run_us.get(call.name, LONG_US))
        share = max(waiting // len(self._table.executors), (WAKING_US - last.left_us) // run_us)
        return min(share, -((last.left_us - ROOM_US) // run_us))

    def _being_filled(self, name: str, kind: str, message: bytes, now: float) -> Executor | None:
        """Return the executor that has got a call of the function in this turn, if it can take this one,
        too."""
        last = self._last_executors.get(name)
        if last is None or last.sent_at != now or not last.has_room or last.kind != kind:
            return None
        return last if self._prefers_code and not may_refer(message) else None

    def for_chain(self, plan: Plan, requests: Mapping[str, Request], now: float) -> Executor:
        first = plan.functions[plan.sources[0][0]]
        request = first.request
        if requests:  # this executor reads the data of all functions
            request = Request(first.name, [key for each in requests.values() for key in each.references])
        return self._pick_with_room(self._table.room[first.kind], request, plan.name, now)

    def for_branches(
        self, plan: Plan, requests: Mapping[str, Request], executor: Executor | None, now: float
    ) -> tuple[list[Executor], list[int]]:
        """Return the executor of each function, and the number of its run. Each run is counted."""
        table = self._table
        places: dict[int, tuple[Executor, int]] = {}
        reserved = {executor.kind: executor} if executor is not None and executor.is_reserved else {}
        # The sources come first, because they can start at once. Each run counts for the next choice.
        for position in dict.fromkeys([*(position for position, _ in plan.sources), *range(len(plan.names))]):
            function = plan.functions[position]
            room = table.room[function.kind]
            if executor is None and room.available.items:
                request = requests.get(function.name, function.request)
                executor = self._pick_with_room(room, request, function.name, now)
            executor = executor or reserved.get(function.kind) or self._pick_least_busy(function.kind)
            run_us = table.run_us.get(function.name, LONG_US)
            places[position] = executor, table.add_run(executor, run_us, now)
            executor = None
        picked, numbers = zip(*(places[position] for position in range(len(places))), strict=True)
        return [*picked], [*numbers]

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

    def _last_idle(self, kind: str, name: str, now: float) -> Executor | None:
        """Return the executor that ran the function last, if it is of this kind and idle."""
        last = self._last_executors.get(name)
        if last is None or not last.has_room or last.kind != kind:
            return None
        since_s = now - last.sent_at
        is_idle = not last.left_us or last.runs[-1] / 1e6 + ANSWERED_S < since_s < REPORTED_S
        return last if is_idle else None

    def _pick_with_room(self, room: ExecutorPool, request: Request, name: str, now: float) -> Executor:
        """Return one of the pool, which is not empty. An idle one that has the code or the data is
        preferred."""
        last = self._last_idle(room.available.items[0].kind, name, now) if self._prefers_code else None
        if self._prefers_code and not request.references:
            if last is not None:
                return last
            holders = self._table.functions.get(request.function)
            if holders is not None:
                for executor in holders.available.items[:SAMPLE_SIZE]:
                    if executor.has_room and not executor.left_us and executor in room:
                        return executor
        picked = self._policy.pick(room, request, self._table, self._rng) or room.at(0)
        if last is not None and last.ip == picked.ip:  # it has the code, and the data is as near
            return last
        if not picked.left_us:
            return picked
        others = room.by_ip[picked.ip].items if request.references else room.available.items  # with the data
        if len(others) > SAMPLE_SIZE:
            start = int(self._rng.random() * (len(others) - SAMPLE_SIZE + 1))
            others = others[start : start + SAMPLE_SIZE]
        for executor in others:
            if executor.left_us < picked.left_us:
                picked = executor
        return picked

    def _pick_least_busy(self, kind: str) -> Executor:
        """Return the least busy one of a random sample."""
        sample = known = self._table.reporting[kind].items
        if len(known) > SAMPLE_SIZE:
            sample = [known[int(self._rng.random() * len(known))] for _ in range(SAMPLE_SIZE)]
        return min(sample, key=lambda e: (e.suspected, e.is_reserved, e.others + len(e.runs), e.left_us))
