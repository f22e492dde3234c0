"""Picks a random executor that is not overloaded."""

from __future__ import annotations

from ray_sched.config import PolicyConfig
from ray_sched.core.placement.executor import Executor
from ray_sched.core.placement.executor_pool import ExecutorPool
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.policies import Request, Rng, any_usable


class RandomPolicy:
    def __init__(self, config: PolicyConfig) -> None:
        self._config = config

    def pick(
        self, candidates: ExecutorPool, request: Request, table: ExecutorTable, rng: Rng
    ) -> Executor | None:
        available = candidates.available.items
        if rng.random() < self._config.random_threshold or not available:
            return any_usable(candidates, self._config, rng)
        return available[int(rng.random() * len(available))]
