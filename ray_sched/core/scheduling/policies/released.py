"""The built-in policies with the interface of `pick.py`. Policies of other packages extend them."""

from __future__ import annotations

from typing import ClassVar

from ray_sched import policy
from ray_sched.config import PolicyConfig
from ray_sched.core.executors.executor import Executor
from ray_sched.core.executors.executor_pool import ExecutorPool
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.scheduling.policies.guard import GuardedPolicy
from ray_sched.core.scheduling.policies.pick import Request, Rng


class _BuiltIn:
    _successor: ClassVar[type[policy.Policy]]

    def __init__(self, config: PolicyConfig) -> None:
        self._config = config
        self._guarded = GuardedPolicy(self._successor(), config)

    def pick(
        self, candidates: ExecutorPool, request: Request, table: ExecutorTable, rng: Rng
    ) -> Executor | None:
        return self._guarded.pick(candidates, request, table, rng)


class LocalityPolicy(_BuiltIn):
    _successor = policy.Policy
    prefers_code = True


class _Random(_BuiltIn):
    _successor = policy.RandomPolicy


class _RoundRobin(_BuiltIn):
    _successor = policy.RoundRobinPolicy


RandomPolicy = _Random
RoundRobinPolicy = _RoundRobin
