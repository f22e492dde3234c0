"""Executor tables for tests."""

from __future__ import annotations

from typing import Any

from ray_sched.config import Config, PolicyConfig
from ray_sched.core.executors.executor import Address, Status
from ray_sched.core.executors.executor_table import ExecutorTable
from tests.original import LIMITS

A, B = ("10.0.0.1", 0), ("10.0.0.2", 1)


def table(*, local: bool = False, **policy: object) -> ExecutorTable:
    return ExecutorTable(config_of(PolicyConfig(**{**LIMITS, **policy}), local=local))  # type: ignore[arg-type]


ON_EVERY_MACHINE: dict[str, Any] = {"executor.count": 3}
"""By default, the number of executors depends on the cores, and each table would read their limits."""


def config_of(policy: PolicyConfig, *, local: bool, executor_timeout_s: float = 15.0) -> Config:
    config = Config(mgmt="" if local else "10.0.0.254", policy=policy)
    return config.replace(**ON_EVERY_MACHINE, **{"scheduler.executor_timeout_s": executor_timeout_s})


def status(address: Address = A, *functions: str, **fields: object) -> Status:
    return Status(*address, functions, **fields)  # type: ignore[arg-type]


def holders(t: ExecutorTable, function: str) -> set[Address]:
    return {e.address for e in t.functions.get(function, ())}


def free(t: ExecutorTable, gpu: bool = False) -> set[Address]:
    return {e.address for e in t.free["gpu" if gpu else "cpu"]}
