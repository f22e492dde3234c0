"""The nodes of the Ray cluster: what an executor asks for, and whether there is, or can be, a node for it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ray_sched.cluster import node_labels
from ray_sched.config import KindConfig
from ray_sched.ray_access import ray_internals

_HEAD: Final = "node:__internal_head__"
"""The resource that only the head has."""


def living_nodes() -> list[dict[str, Any]]:
    return [node for node in ray.nodes() if node["Alive"]]


def own_labels() -> dict[str, str]:
    """Return the labels of this actor's node. In local mode there are none.

    The node's ID is left out: every status carries the labels, and most nodes have no others.
    """
    if not ray_internals.is_in_mode(ray.WORKER_MODE):
        return {}
    labels = ray.get_runtime_context().get_node_labels()
    return {name: str(value) for name, value in labels.items() if name != "ray.io/node-id"}


def host_node(nodes: Sequence[dict[str, Any]], host: str, here: str) -> dict[str, Any]:
    """Return the node for a group at the address `host`. `here` is the id of this process's node.

    The group's machine is the one with that address, else this one, since loopback has many addresses. If it
    has several nodes, the head comes first: Ray's autoscaler may remove any other.
    """
    addresses = {node["NodeID"]: node["NodeManagerAddress"] for node in nodes}
    machine = host if host in addresses.values() else addresses[here]
    return max(
        (node for node in nodes if node["NodeManagerAddress"] == machine),
        key=lambda node: (_HEAD in node["Resources"], node["NodeID"] == here),
    )


def gpus_of_each(wanted: float, executors: int, gpus: int) -> float:
    """Return the GPUs for each of the executors on a node: as many as wanted, or an equal share."""
    if gpus >= executors:
        return min(wanted, gpus // executors)
    # Ray counts in ten-thousandths, and takes a fraction from a single GPU.
    return min(wanted, 10_000 // math.ceil(executors / gpus) / 10_000) if gpus else 0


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
        "label_selector": dict(kind.labels) if is_own_cluster else node_labels.selector_of(kind),
        "resources": {} if is_own_cluster else _label_resources(kind),
        "runtime_env": environment,
    }
    return {name: value for name, value in options.items() if value}


def _label_resources(kind: KindConfig) -> dict[str, float]:
    """Return the resource with which the autoscaler chooses a node type that has a kind's labels."""
    resource = node_labels.resource_of(node_labels.selector_of(kind))
    if not node_labels.is_offered(resource):
        return {}
    # A node that was started by hand has only the labels, and must get executors, too.
    lacking = {node["NodeID"] for node in living_nodes() if resource not in node["Resources"]}
    return {resource: node_labels.SHARE} if lacking.isdisjoint(suitable_nodes(kind, False)) else {}


def options_beside(kind: KindConfig, node: str) -> dict[str, Any]:
    """Return the options for an executor that uses what another one has reserved on a node."""
    environment = {name: value for name, value in options_of(kind, True).items() if name == "runtime_env"}
    return {**environment, "scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=False)}


def needs_of(kind: KindConfig, is_own_cluster: bool) -> dict[str, float]:
    """Return the resources that one executor reserves."""
    wanted = {"CPU": 0 if is_own_cluster else kind.num_cpus, "GPU": kind.num_gpus, "memory": kind.memory}
    return {name: amount for name, amount in wanted.items() if amount}


def suitable_nodes(kind: KindConfig, is_own_cluster: bool) -> dict[str, dict[str, float]]:
    """Return the nodes that have a kind's labels and are large enough for it: their resources, by id."""
    needs = needs_of(kind, is_own_cluster)
    return {
        node["NodeID"]: node["Resources"]
        for node in living_nodes()
        if node_labels.matches(node["Labels"], node_labels.selector_of(kind))
        and all(node["Resources"].get(name, 0) >= amount for name, amount in needs.items())
    }


def places_of(kind: KindConfig) -> dict[str, float] | None:
    """Return how many executors fit on each node of a Ray cluster; None if Ray may add nodes."""
    needs, suitable = needs_of(kind, False), suitable_nodes(kind, False)
    if ray_internals.may_add_nodes(needs):
        return None
    return {
        node["NodeManagerAddress"]: min(node["Resources"][name] // amount for name, amount in needs.items())
        for node in living_nodes()
        if node["NodeID"] in suitable
    }


def to_add(kind: KindConfig, is_own_cluster: bool) -> str:
    """Return what the user has to add for an executor to start.

    This is empty if a node is large enough, or if Ray may add such a node.
    """
    if suitable_nodes(kind, is_own_cluster):
        return ""
    needs = needs_of(kind, is_own_cluster)
    if not is_own_cluster and ray_internals.may_add_nodes(needs):
        return ""
    described = [
        *([f"{kind.num_cpus:g} CPUs"] if needs.get("CPU", 0) > 1 else []),
        *([f"{kind.num_gpus:g} GPUs" if kind.num_gpus > 1 else "a GPU"] if kind.num_gpus else []),
        *([f"{kind.memory / 1e9:g} GB of memory"] if kind.memory else []),
        *(f"the label {name}={rule}" for name, rule in kind.labels.items()),
    ]
    having = " and ".join(described) or "a CPU"
    return (
        f"use a machine with {having}" if is_own_cluster else f"add a node with {having} to the Ray cluster"
    )
