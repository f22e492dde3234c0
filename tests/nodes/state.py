"""Helpers that read the state of the scheduler and of Ray."""

from __future__ import annotations

from typing import Any

import ray

import ray_sched
from ray_sched.client.client import Client
from ray_sched.cluster import names
from ray_sched.cluster.reservations import group_name, listed
from ray_sched.core.executors.executor import Address, Pin
from tests.waiting import WAIT_S


def policy_status(group: str) -> dict[str, Any]:
    """Return the Policy's status; empty while Ray restarts it."""
    try:
        status: dict[str, Any] = ray.get(names.find(group, names.POLICY).status.remote(), timeout=WAIT_S)
    except (ray.exceptions.RayActorError, ray.exceptions.GetTimeoutError):
        return {}
    return status


def executors(group: str) -> set[Address]:
    """Return the executors that the scheduler knows."""
    return {(e["ip"], e["tid"]) for e in policy_status(group).get("executors", [])}


def held(group: str) -> dict[str, dict[str, Any]]:
    """Return the status of each executor: one with functions or calls does not leave."""
    actors = {at: names.find(group, names.executor_role(*at)) for at in executors(group)}
    return {f"{ip}:{tid}": ray.get(a.status.remote(), timeout=WAIT_S) for (ip, tid), a in actors.items()}


def pins(group: str) -> set[str]:
    """Return the names that the placement groups of the held pins have."""
    return {
        group_name(Pin(*pin.split("/"), (executor["ip"], executor["tid"])), group)
        for executor in policy_status(group).get("executors", [])
        for pin in executor["pinned_for"]
    }


def reserved() -> set[str]:
    """Return the names of the pins that have capacity in Ray."""
    return {name for name, info in listed().items() if info["state"] == "CREATED"}


def all_reserved() -> set[str]:
    """Return these and the names of those that still wait for capacity."""
    return set(listed())


def answer(client: Client, dag: str, args: dict[str, list[Any]]) -> Any:
    """Return the DAG's result; None if it cannot be called now."""
    try:
        return client.call_dag(dag, args, direct_response=True).get(timeout_s=2.0)
    except (ray_sched.NoResourcesError, ray_sched.TimedOutError, ray_sched.ExecutionError):
        return None


def supply(group: str) -> dict[str, Any]:
    """Return how many executors without a GPU are wanted, there, and starting."""
    found: dict[str, Any] = policy_status(group).get("supply", {}).get("CPU", {})
    return {"wanted": -1, "there": -1, "starting": -1, **found}
