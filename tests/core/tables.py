"""Executor tables and dispatchers for tests."""

from __future__ import annotations

import random
from typing import Any

from ray_sched.config import Config, PolicyConfig
from ray_sched.core.calls.dispatch import Dispatcher
from ray_sched.core.catalog.dag_plans import plan_of
from ray_sched.core.placement.executor import Address, Status
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.policies import load_policy
from ray_sched.core.stats.arrivals import Arrivals
from ray_sched.wire import cloudburst_pb2 as cb
from tests.original import LIMITS

A, B = ("10.0.0.1", 0), ("10.0.0.2", 1)
DEFAULTS = PolicyConfig()


def table(*, local: bool = False, **policy: object) -> ExecutorTable:
    return ExecutorTable(config_of(PolicyConfig(**{**LIMITS, **policy}), local=local))  # type: ignore[arg-type]


def config_of(policy: PolicyConfig, *, local: bool, executor_timeout_s: float = 15.0) -> Config:
    config = Config(mgmt="" if local else "10.0.0.254", policy=policy)
    return config.replace(**{"scheduler.executor_timeout_s": executor_timeout_s})


def status(address: Address = A, *functions: str, **fields: object) -> Status:
    return Status(*address, functions, **fields)  # type: ignore[arg-type]


def holders(t: ExecutorTable, function: str) -> set[Address]:
    return {e.address for e in t.functions.get(function, ())}


def free(t: ExecutorTable, gpu: bool = False) -> set[Address]:
    return {e.address for e in t.free["gpu" if gpu else "cpu"]}


class Scheduler:
    """A dispatcher that knows some DAGs, and its table of executors."""

    def __init__(
        self, *dags: cb.Dag, policy: PolicyConfig = DEFAULTS, local: bool = True, **options: Any
    ) -> None:
        self.table = ExecutorTable(config_of(policy, local=local, executor_timeout_s=1e9))
        self.plans = {dag.name: plan_of(dag) for dag in dags}
        self.dispatcher = Dispatcher(
            self.table, self.plans, load_policy(policy), random.Random(1), Arrivals(), **options
        )

    def executor(self, tid: int, *functions: str, **fields: Any) -> None:
        """An executor at 10.0.0.1 reports its status."""
        self.table.on_status(Status("10.0.0.1", tid, functions, **fields), 0.0)
