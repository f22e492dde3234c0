"""Which executors of the original Cloudburst get a DAG call?

They do not report their load, and never say when a function of a DAG is done. So DAG calls go at once to the
executors that hold the functions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from ray_sched.core.dag_plans import Plan
from ray_sched.core.executor import Executor
from ray_sched.core.executor_table import ExecutorTable
from ray_sched.core.policies import Policy, Request, Rng, any_reachable

ONE: Final = (1, 0)
"""The `sizes` of a pool with one executor, which is not overloaded."""


def runs_on_reporting(table: ExecutorTable, plan: Plan) -> bool:
    """Return whether a DAG runs on executors that report their load.

    These can run functions that are not pinned there. But a function that is pinned only on executors
    that do not report has to run there.
    """
    if not table.reported_at or not (reporting := sum(map(len, table.reporting.values()))):
        return False
    if reporting == len(table.executors):
        return True
    for name in plan.names:
        holders = table.functions.get(name)
        if holders is not None and not any(executor.reports for executor in holders):
            return False
    return True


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
