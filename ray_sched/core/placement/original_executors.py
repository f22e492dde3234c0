"""Which executors of the original Cloudburst get a DAG call, and which arguments can they read?

They do not report their load, and never say when a function of a DAG is done. So DAG calls go at once to the
executors that hold the functions.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.placement.executor import Executor
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.policies import Policy, Request, Rng, any_reachable
from ray_sched.errors import BadMessageError
from ray_sched.wire import cloudburst_pb2 as cb

ONE: Final = (1, 0)
"""The `sizes` of a pool with one executor, which is not overloaded."""


class SharedArgumentError(BadMessageError):
    """An argument is in shared memory, and the executor may be an original one."""


def runs_on_ours(table: ExecutorTable, plan: Plan) -> bool:
    """Return whether a DAG runs on our executors.

    These can run functions that are not pinned there. But a function that is pinned only on original
    executors has to run there.
    """
    if not table.ours:
        return False
    if len(table.ours) == len(table.executors):
        return True
    for name in plan.names:
        holders = table.functions.get(name)
        if holders is not None and not any(executor.takes_runs for executor in holders):
            return False
    return True


def is_held_by_originals(table: ExecutorTable, plan: Plan) -> bool:
    """Return whether one of a DAG's functions is on an executor that has reported as an original one."""
    holders = (executor for name in plan.names for executor in table.functions.get(name) or ())
    return any(executor.reported and not executor.takes_runs for executor in holders)


def pick_holders(
    table: ExecutorTable, policy: Policy, rng: Rng, plan: Plan, requests: Mapping[str, Request]
) -> list[Executor]:
    """Return an executor for each function, up to the first one for which there is none."""
    picked, prefers_code = [], getattr(policy, "prefers_code", False)
    for name, request in plan.requests:
        pool = table.functions.get(name)
        if pool is None:
            break
        if prefers_code and pool.sizes == ONE:
            executor: Executor | None = pool.available.items[0]
        else:
            executor = policy.pick(pool, requests.get(name, request), table, rng)
        if executor is not None and executor.suspected:
            executor = any_reachable(pool, rng)  # the policy also picks overloaded ones at random
        if executor is None:
            break
        picked.append(executor)
    return picked


def check_arguments(executor: Executor, function: str, arguments: cb.Arguments) -> None:
    """Raise an error if the executor would misread the arguments, because it ignores our fields.

    After SharedArgumentError the client sends them again, in the message. BadMessageError is final, so it
    needs the executor's own status: one that is known only from another scheduler may be ours.
    """
    _check_in_message(arguments)
    if executor.takes_runs:
        return
    if executor.reported and arguments.keywords:
        raise BadMessageError(
            f"{function!r} would run on an original executor, which takes no keyword arguments: "
            "give them by position"
        )
    if executor.reported and any(value.type in (cb.JSON, cb.BYTES) for value in arguments.values):
        raise BadMessageError(
            f"{function!r} would run on an original executor, which reads no arguments of HTTP calls: "
            "call it from Python"
        )


def check_dag_arguments(
    plan: Plan, given: Mapping[str, cb.Arguments], continuation: cb.Continuation, picked: Sequence[Executor]
) -> None:
    """As `check_arguments`, for the executor of each function."""
    for name, executor in zip(plan.names, picked, strict=True):
        if name in given:
            check_arguments(executor, name, given[name])
    while continuation.name:  # now, or this DAG would run twice
        for arguments in continuation.call.function_args.values():
            _check_in_message(arguments)
        continuation = continuation.call.continuation


def _check_in_message(arguments: cb.Arguments) -> None:
    if any(value.shared for value in arguments.values):
        raise SharedArgumentError("has arguments in shared memory, which an original executor cannot read")
