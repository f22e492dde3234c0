"""The nodes of the Ray cluster: which ones leave, and whether there is, or can be, one for an executor."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from typing import Any

import ray

from ray_sched.config import KindConfig

log = logging.getLogger(__name__)


def living_nodes() -> list[dict[str, Any]]:
    return [node for node in ray.nodes() if node["Alive"]]


def draining_nodes() -> set[str]:
    """Return the ids of the nodes that are about to be taken away. Ray has no public function for it."""
    try:
        from ray._private.state import state

        return {*state.get_draining_nodes()}
    except Exception as error:  # another version of Ray
        log.debug("Ray did not say which nodes are drained: %s", error)
        return set()


def options_of(kind: KindConfig, is_own_cluster: bool) -> dict[str, Any]:
    """Return what an executor asks Ray for. In a group's own Ray cluster, all kinds share the cores."""
    environment = dict(kind.runtime_env)
    if kind.num_cpus >= 2:  # otherwise Ray sets it to 1
        threads = {"OMP_NUM_THREADS": str(int(kind.num_cpus))}
        environment["env_vars"] = threads | environment.get("env_vars", {})
    options = {
        "num_cpus": 0 if is_own_cluster else kind.num_cpus,
        "num_gpus": kind.num_gpus,
        "memory": kind.memory,
        "label_selector": dict(kind.labels),
        "runtime_env": environment,
    }
    return {name: value for name, value in options.items() if value}


def to_add(kind: KindConfig, is_own_cluster: bool) -> str:
    """Return what the user has to add for an executor to start. Empty if a node is large enough for one, and
    if Ray may add such a node."""
    wanted = {"CPU": 0 if is_own_cluster else kind.num_cpus, "GPU": kind.num_gpus, "memory": kind.memory}
    needs = {name: amount for name, amount in wanted.items() if amount}
    for node in living_nodes():
        has_labels = all(_matches(node["Labels"].get(name), str(rule)) for name, rule in kind.labels.items())
        if has_labels and all(node["Resources"].get(name, 0) >= amount for name, amount in needs.items()):
            return ""
    if not is_own_cluster and _may_add_nodes(needs):
        return ""
    described = [
        *([f"{kind.num_cpus:g} CPUs"] if wanted["CPU"] > 1 else []),
        *([f"{kind.num_gpus:g} GPUs" if kind.num_gpus > 1 else "a GPU"] if kind.num_gpus else []),
        *([f"{kind.memory / 1e9:g} GB of memory"] if kind.memory else []),
        *(f"the label {name}={rule}" for name, rule in kind.labels.items()),
    ]
    having = " and ".join(described) or "a CPU"
    return (
        f"use a machine with {having}" if is_own_cluster else f"add a node with {having} to the Ray cluster"
    )


def _matches(value: str | None, rule: str) -> bool:
    """Return whether a label's value fits a rule of Ray: `a`, `!a`, `in(a,b)` or `!in(a,b)`."""
    listed = rule.removeprefix("!").removeprefix("in(").removesuffix(")").split(",")
    return (value in [each.strip() for each in listed]) != rule.startswith("!")


def _may_add_nodes(needs: Mapping[str, float]) -> bool:
    """Return False if Ray's autoscaler has said that it cannot add such a node, or if there is none: then it
    only watches nodes that were started by hand. Ray has no public function for it."""
    try:
        from ray._raylet import GcsClient  # type: ignore[attr-defined]
        from ray.core.generated.autoscaler_pb2 import GetClusterStatusReply
        from ray.experimental.internal_kv import _internal_kv_get

        if first_version := _internal_kv_get("__autoscaling_status"):
            report = json.loads(first_version).get("autoscaler_report", {})
            types = [*report.get("active_nodes", {}), *report.get("pending_launches", {})]
            return not types or any(not name.startswith("node_") for name in types)
        address = ray.get_runtime_context().gcs_address
        reply = GetClusterStatusReply.FromString(GcsClient(address).get_cluster_status(timeout_s=5))
        state = reply.autoscaling_state
        is_refused = any(
            dict(request.resources_bundle) == needs for request in state.infeasible_resource_requests
        )
        return not is_refused or bool(state.pending_instance_requests or state.pending_instances)
    except Exception as error:  # another version of Ray
        log.debug("Ray did not say whether it adds nodes: %s", error)
        return True
