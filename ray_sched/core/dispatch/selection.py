"""Selects the next call to send, and its executor. The rules themselves are in `core/placement`.

A call goes to the first of these that has capacity: an executor near its large inputs, the executor that ran
the last call of its lock, the executor that is reserved for short calls, the one that `Choice` picks.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import repeat
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, Header
from ray_sched.core.calls.queue import CallQueue, WaitingCalls
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.catalog.plans import Plans
from ray_sched.core.dispatch.routes import Route
from ray_sched.core.dispatch.run_sender import RunSender
from ray_sched.core.placement.availability import LONG_US
from ray_sched.core.placement.choice import Choice
from ray_sched.core.placement.displaced_calls import DisplacedCalls, Found
from ray_sched.core.placement.executor import Executor
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.placement.function_queues import FunctionQueues
from ray_sched.core.placement.near_data import NearData
from ray_sched.core.placement.references import may_refer, references_of
from ray_sched.core.placement.reserve import Reserves
from ray_sched.core.placement.rules import Rules
from ray_sched.core.policies import Request
from ray_sched.core.values.inputs import Inputs

_UNKNOWN_US: Final = repeat(LONG_US)
_without_references: Final = lru_cache(maxsize=1024)(Request)


class ExecutorSelector:
    def __init__(
        self,
        config: Config,
        executors: ExecutorTable,
        waiting: WaitingCalls,
        sessions: Sessions,
        inputs: Inputs,
        rules: Rules,
        plans: Plans,
        choice: Choice,
        sender: RunSender,
    ) -> None:
        self.reserves = Reserves(executors)
        self.near_data = NearData(waiting, executors, inputs.bytes_by_machine)
        self.displaced = DisplacedCalls(config, waiting, executors, sessions, choice, self._is_short)
        self.functions = FunctionQueues(
            config, waiting, executors, choice, sender.bytes_of, self._is_short, rules.executor_of,
            lambda call: self._request_with_references(call, call.header.name), self.displaced.executors_for,
        )  # fmt: skip
        self._refuses_when_overloaded = config.policy.overload == "refuse"
        self._executors = executors
        self._waiting = waiting
        self._inputs = inputs
        self._rules = rules
        self._plans = plans
        self._choice = choice
        self._arguments_of = sender.arguments_of

    def work_us(self, functions: Sequence[str]) -> int:
        """Return the expected run time of these functions. One that has never run counts as long."""
        return sum(map(self._executors.run_us.get, functions, _UNKNOWN_US))

    # --- the next call ---

    def can_skip_queue(self, header: Header, queue: CallQueue) -> object:
        """Return whether a native executor would take a new call from its queue right away."""
        executors = self._executors
        # Each of these could make `send_waiting` choose another call, another executor, or none.
        if self._waiting.count or self._inputs.of or executors.cloudburst or executors.restricted:
            return False
        return (
            type(queue) is CallQueue
            and not header.is_of_map
            and executors.with_capacity[queue.kind].available.items
        )

    def next_call(self, now: float) -> Found | None:
        """Return the queue and the call whose turn it is, and the executor if only one can take the call."""
        # This comes before the count is checked, because it also removes the empty queues of machines.
        found: Found | None = self.near_data.next(now) if self._waiting.near else None
        if not self._waiting.count:
            return None
        found = found or self._next_with_capacity()
        return self.displaced.correct(found) if self._executors.restricted else found

    def _next_with_capacity(self) -> Found | None:
        lanes = self._waiting.lanes
        for kind, (for_any, for_native) in lanes.items():
            has_capacity = self._executors.with_capacity[kind].available.items
            if has_capacity and for_native.deepest >= 0:
                if for_any.deepest < 0:
                    return for_native, for_native.first(), None
                # the deepest call first, then the oldest
                ready = [(queue, queue.first(), None) for queue in (for_any, for_native)]
                return min(ready, key=lambda each: (-each[1].header.depth, each[1].came_at))
            if for_any.deepest >= 0 and (has_capacity or self._has_cloudburst_capacity(kind)):
                return for_any, for_any.first(), None
        # The remaining executors take only some calls: deeply nested ones, or short ones.
        for executor in self._executors.limited_capacity:
            for queue in lanes[executor.kind]:
                if queue.deepest >= (0 if executor.takes_any else max(1, executor.least_depth)):
                    return queue, queue.first(), executor
            if not executor.least_depth:  # it is reserved
                admitted = [(q, call, executor) for q in lanes[executor.kind] if (call := self._admitted(q))]
                if admitted:
                    return min(admitted, key=lambda each: each[1].came_at)
        return None

    def _has_cloudburst_capacity(self, kind: str) -> bool:
        free = self._executors.free[kind]
        return bool(free.available.items or (not self._refuses_when_overloaded and len(free)))

    def _admitted(self, queue: CallQueue) -> Call | None:
        """Return a call that the executor for short calls may run."""
        admits = self.reserves[queue.kind].admits
        return queue.first_of(lambda call: admits(call.turn, self.work_us(self._functions_of(call.header))))

    def _functions_of(self, header: Header) -> tuple[str, ...]:
        if not header.is_dag:
            return (header.name,)
        plan = self._plans.of(header.name, header.target.generation)
        return () if plan is None else plan.names

    def _is_short(self, call: Call, kind: str) -> bool:
        return self.reserves[kind].admits(call.turn, self._executors.usual_us(call.header.name))

    # --- its executor ---

    def choose(
        self, queue: CallQueue, call: Call, request: Request, run_us: int, now: float
    ) -> Executor | None:
        """Return the executor for a call; None if the policy refuses all."""
        header = call.header
        kind = queue.kind
        if call.inputs and (executor := self.near_data.nearest(call, kind)):
            return executor
        if header.lock and (executor := self._executor_of_lock(call, kind)):
            return executor
        if not header.depth and (executor := self.reserves[kind].executor_for(call.turn, run_us, now)):
            return executor
        return self._choice.for_call(header, request, kind, queue is self._waiting.lanes[kind].any)

    def most_for(self, executor: Executor, header: Header, run_us: int) -> int:
        """Return how many calls, or items of a map, an executor gets at once."""
        if header.is_of_map:
            return self._choice.items_for(executor, header, run_us, self._waiting.count)
        return self._choice.share_of(executor, run_us, self._waiting.count)

    def _executor_of_lock(self, call: Call, kind: str) -> Executor | None:
        """Return the executor that ran the last call with this lock, if it is idle."""
        address = self._rules.executor_of(call)
        last = None if address is None else self._executors.executors.get(address)
        return last if last and last.has_capacity and last.kind == kind and not last.runs else None

    def request_of(self, call: Call, route: Route, kind: str) -> Request:
        """Return the request for the policy. With one machine, it needs no references to data."""
        if len(self._executors.with_capacity[kind].by_ip or self._executors.free[kind].by_ip) <= 1:
            return _without_references(route.functions[0])
        return self._request_with_references(call, route.functions[0])

    def _request_with_references(self, call: Call, function: str) -> Request:
        arguments = self._arguments_of(call)
        if not may_refer(arguments):
            return _without_references(function)
        given = call.header.parse_arguments(arguments)
        return Request(function, [key for each in given for key in references_of(each.values)])
