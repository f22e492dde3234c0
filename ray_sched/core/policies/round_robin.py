"""Picks the executors that are not overloaded in turn, separately for each function."""

from __future__ import annotations

from ray_sched.config import PolicyConfig
from ray_sched.core.placement.executor import Executor
from ray_sched.core.placement.executor_pool import ExecutorPool
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.policies import Request, Rng, usable


class RoundRobinPolicy:
    def __init__(self, config: PolicyConfig) -> None:
        self._config = config

    def pick(
        self, candidates: ExecutorPool, request: Request, table: ExecutorTable, rng: Rng
    ) -> Executor | None:
        count = len(candidates.available)
        if rng.random() < self._config.random_threshold or not count:
            count = usable(candidates, self._config)
        if not count:
            return None
        position = candidates.cursor % count
        candidates.cursor = position + 1
        return candidates.at(position)
