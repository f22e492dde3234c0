"""The logs of a group's processes, on all nodes of its Ray cluster.

Ray names a log file after its worker process, and other programs may use the same cluster. So each process of
a group leaves its worker id in a folder beside the logs. A short task on each node reads their files.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import ray
from ray.exceptions import RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ray_sched.cluster import ray_sessions
from ray_sched.cluster.ray_nodes import living_nodes
from ray_sched.errors import BadMessageError
from ray_sched.observe import log_files
from ray_sched.ray_access import actor_runtime, ray_internals

NODES_S: Final = 20.0
"""Time that the nodes have to answer. Each may have to start a process for that."""


def note_process(group: str) -> None:
    """Count this process's log files among those of a group."""
    if (logs := ray_internals.logs_folder()) is not None:
        with contextlib.suppress(OSError):  # a process must start on a full disk, too
            _workers(logs, group).mkdir(exist_ok=True)
            (_workers(logs, group) / ray.get_runtime_context().get_worker_id()).touch()


def of_app(group: str, app: str) -> str:
    """Return the name under which the executors of an app count as a group of their own."""
    return f"{group}@{app}"


def read(
    group: str, offsets: Mapping[str, log_files.Offsets], last: int | None
) -> tuple[list[str], dict[str, log_files.Offsets], list[str]]:
    """Read the logs of all nodes, as `log_files.read` does for one.

    Returns the lines, the offsets by node id, and the addresses of the nodes that have not answered.
    Raises BadMessageError in local mode.
    """
    if not actor_runtime.is_in_cluster() or group in actor_runtime.local:
        raise BadMessageError("a local group has no log files: see the output of the program that runs it")
    here, nodes = ray.get_runtime_context().get_node_id(), living_nodes()
    addresses = {node["NodeID"]: node["NodeManagerAddress"] for node in nodes}
    asked = {}
    for node in addresses.keys() - {here}:
        on_node = _read_there.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False))
        asked[node] = on_node.remote(group, offsets.get(node, {}), last)
    answers = {here: _read_here(group, offsets.get(here, {}), last)}
    ray.wait([*asked.values()], num_returns=len(asked), timeout=NODES_S)
    for node, answer in asked.items():
        try:
            answers[node] = ray.get(answer, timeout=0)
        except RayError:
            ray.cancel(answer)
    lines = log_files.latest([line for found, _ in answers.values() for line in found], last)
    ends = {**offsets, **{node: own for node, (_, own) in answers.items()}}
    return [text for _, text in lines], ends, [addresses[node] for node in asked if node not in answers]


def _read_here(
    group: str, offsets: log_files.Offsets, last: int | None
) -> tuple[list[log_files.Line], log_files.Offsets]:
    if (logs := ray_internals.logs_folder()) is None:
        return [], {}
    files = ray_sessions.log_files_of(_workers(logs, group))
    if last:  # whoever follows the logs has seen the earlier files
        files += ray_sessions.earlier_log_files(
            logs.parent, group, {node["NodeID"] for node in living_nodes()}
        )
    return log_files.read(files, offsets, last)


_read_there: Final = ray.remote(num_cpus=0, max_retries=0)(_read_here)


def _workers(logs: Path, group: str) -> Path:
    return ray_sessions.worker_list(logs.parent, group, ray.get_runtime_context().get_node_id())
