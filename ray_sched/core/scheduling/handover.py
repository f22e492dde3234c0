"""Sends calls to Cloudburst executors, in the messages of the Cloudburst protocol.

`core/cloudburst` says which calls go there, and follows them.

A *way* is a choice of one executor for each function of a DAG. It is cached with its prepared messages.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from operator import attrgetter
from typing import Final

from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import MAX_CACHED_BYTES, Call, Header
from ray_sched.core.calls.states import HAND_OVER, HandedOver
from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.catalog.registry import is_private
from ray_sched.core.cloudburst import cloudburst_messages
from ray_sched.core.cloudburst.cloudburst_executors import (
    CloudburstExecutors,
    check_arguments,
    check_dag_arguments,
    has_native_fields,
)
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.scheduling.policies import Request, Rng, any_reachable
from ray_sched.core.scheduling.policies.guard import GuardedPolicy
from ray_sched.core.values.references import may_refer, references_of
from ray_sched.errors import NoResourcesError, NoSuchDagError
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse

ONE: Final = (1, 0)
"""The `sizes` of a pool with one executor, which is not overloaded."""
MAX_WAYS: Final = 1024
MAX_KEPT_FUNCTIONS: Final = 50
"""The ways of DAGs with more functions are not cached: they take much memory, and rarely repeat."""

_address_of: Final = attrgetter("address")
_sizes_of: Final = attrgetter("sizes")


class _Way:
    """What the DAG calls with one header on the same executors have in common."""

    def __init__(self, plan: Plan, header: Header, executors: list[Executor], state: HandedOver) -> None:
        self.plan = plan
        self.executors = executors
        self.messages = cloudburst_messages.DagMessages(plan, header, executors)
        self.state = state
        self.last_executors = frozenset(executors[sink].address for sink in plan.sinks)


class Handover:
    def __init__(
        self,
        data: CallData,
        executors: ExecutorTable,
        cloudburst: CloudburstExecutors,
        policy: GuardedPolicy,
        rng: Rng,
    ) -> None:
        self.sent = 0
        """How many calls were sent."""
        self.awaited = data.awaited
        self._data = data
        self._executors = executors
        self._cloudburst = cloudburst
        self._policy = policy
        self._rng = rng
        self._ways: dict[tuple[object, ...], _Way] = {}
        """The latest ways, by their header, the sizes of the pools, and their executors."""

    def forget_ways(self) -> None:
        """Clear the cache of ways, to free old DAGs, headers and executors. Call this at each heartbeat."""
        self._ways.clear()

    def send_call(self, call: Call, executor: Executor, now: float) -> None:
        """Send the call of a function, which is in no queue. Raises BadMessageError.

        A call that refers to a missing result is delayed instead.
        """
        header, arguments = call.header, call.arguments
        if may_refer(arguments) and self.awaited.hold(call, now):
            return
        if arguments:
            check_arguments(executor, header.name, given := parse(cb.Arguments, arguments))
            if not header.is_cloudburst:
                cloudburst_messages.rename_arrays(given)
                arguments = given.SerializeToString()
        message = cloudburst_messages.function_call(header, header.key_of(call.id), arguments)
        self._data.effects.to_cloudburst.append((executor, cloudburst_messages.CALL, message))
        state = HandedOver((executor.address,), (self._executors.free[executor.kind].sizes,))
        self._note(call, [executor], state, frozenset(state.executors), now)
        self._executors.book(executor, now, header.name)

    def send_dag(self, plan: Plan, call: Call, now: float) -> bool:
        """Send a DAG call to the executors that hold its functions.

        A call that refers to a missing result is delayed instead. Returns False if it has to wait until
        executors start. Raises RaySchedError.
        """
        if may_refer(call.arguments) and self.awaited.hold(call, now):
            return True
        header, parsed = call.header, parse(cb.DagCall, call.arguments).function_args
        given = {name: parsed[name] for name in parsed}  # each access to protobuf's map makes new objects
        way = self._choose_way(plan, call, given, now)
        if way is None:
            return False
        if header.is_continued or has_native_fields(given):
            check_dag_arguments(plan, given, header.fields.continuation, way.executors)
        if not header.is_cloudburst:
            for each in given.values():
                cloudburst_messages.rename_arrays(each)
        unix_s = call.came_at + self._data.sessions.unix_offset_s
        way.messages.add(self._data.effects.to_cloudburst, call.id, given, unix_s)
        self._note(call, way.executors, way.state, way.last_executors, now)
        return True

    def _choose_way(
        self, plan: Plan, call: Call, given: Mapping[str, cb.Arguments], now: float
    ) -> _Way | None:
        """Let the policy pick an executor for each function. Returns None if the call has to wait."""
        executors, header = self._executors, call.header
        requests = {}
        if may_refer(call.arguments):
            requests = {name: Request(name, references_of(each.values)) for name, each in given.items()}
        picked = pick_holders(executors, self._policy, self._rng, plan, call, requests)
        if len(picked) < len(plan.names):
            self._check_may_wait(plan, plan.names[len(picked)], now)
            return None
        sizes = (*map(_sizes_of, map(executors.functions.__getitem__, plan.names)),)
        way = self._ways.get(key := (header, sizes, *picked))
        if way is None or way.plan is not plan:
            way = _Way(plan, header, picked, HandedOver((*map(_address_of, picked),), sizes))
            if len(picked) <= MAX_KEPT_FUNCTIONS and len(header.raw) <= MAX_CACHED_BYTES:
                if len(self._ways) >= MAX_WAYS:
                    self.forget_ways()
                self._ways[key] = way
        return way

    def _check_may_wait(self, plan: Plan, function: str, now: float) -> None:
        """Raise RaySchedError unless an executor may come for a function of a DAG."""
        pinned, cloudburst = self._executors.functions, self._cloudburst
        lacks_pin = not all(map(pinned.__contains__, plan.names))
        if cloudburst.in_restart(plan) or (lacks_pin and self._executors.may_come(plan.kinds[0], now)):
            return
        if is_private(plan.name) and function not in pinned:  # its client then registers it again
            raise NoSuchDagError(f"DAG {plan.name!r} has lost its pins: register it again")
        raise NoResourcesError(f"no executor is available for {function!r} of DAG {plan.name!r}: try again")

    def _note(
        self, call: Call, picked: list[Executor], state: HandedOver, last: frozenset[Address], now: float
    ) -> None:
        self._data.table.transition([call], HAND_OVER, now, state)
        self._data.handed_over.add(call, now, last)
        self.sent += 1
        if self._executors.limits_calls:
            self._executors.note_calls(picked)
        if self._data.inputs.is_used:
            self._data.inputs.on_over([call], now)


def given_to_functions(arguments: bytes) -> Mapping[str, cb.Arguments]:
    """Return the arguments of a DAG call, by function. Raises BadMessageError."""
    return parse(cb.DagCall, arguments).function_args


def pick_holders(
    table: ExecutorTable,
    policy: GuardedPolicy,
    rng: Rng,
    plan: Plan,
    call: Call,
    requests: Mapping[str, Request],
) -> list[Executor]:
    """Return an executor for each function, up to the first one for which there is none."""
    picked = []
    colocated = plan.dag.colocated
    machines = _machines_with_all(table, colocated) if colocated else set()
    for name in plan.names:
        pool = holders = table.functions.get(name)
        if pool is None or holders is None:
            break
        if machines and name in colocated:
            pool = holders.only(each for each in _preferred(table, name) if each.ip in machines)
        elif table.retired:
            pool = holders.only(_preferred(table, name) or holders)
        if policy.is_default and pool.sizes == ONE:
            executor: Executor | None = pool.available.items[0]
        else:
            executor = policy.pick(pool, requests.get(name) or Request(name), table, rng, call)
            if executor is not None and executor.suspected:
                executor = any_reachable(pool, rng)  # the policy also picks overloaded ones at random
        if executor is not None and executor.may_exit:
            executor = next(filter(_is_usable, pool), None)
        if executor is None:
            break
        if machines and name in colocated:
            machines = {executor.ip}
        picked.append(executor)
    return picked


def _preferred(table: ExecutorTable, function: str) -> list[Executor]:
    """Return the holders of a function that can take calls, without retired ones if there are others."""
    usable = [*filter(_is_usable, table.functions.get(function, ()))]
    return [each for each in usable if (each.address, function) not in table.retired] or usable


def _machines_with_all(table: ExecutorTable, functions: Iterable[str]) -> set[str]:
    """Return the machines that hold all of these functions: if possible, those that are not overloaded."""
    holders = [_preferred(table, function) for function in functions]
    available = [{each.ip for each in some if not each.overloaded} for some in holders]
    return set.intersection(*available) or set.intersection(*({each.ip for each in some} for some in holders))


def _is_usable(executor: Executor) -> bool:
    return not (executor.suspected or executor.may_exit)
