"""The autoscaler's own copy of the cluster file, which the head node writes at each start.

The autoscaler rereads its file every few seconds, and terminates the workers that no longer fit it, also
busy ones. `ray up` replaces the original before the group drains.
"""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any

import yaml

from ray_sched.cli.node.ray_command import is_loopback_name
from ray_sched.cluster import node_labels
from ray_sched.config import Config
from ray_sched.errors import ConfigError


def write_copy(original: str, copy: Path, config: Config) -> dict[str, str]:
    """Write the file for the autoscaler, and return the variables that go with it. Raises ConfigError."""
    try:
        cluster = yaml.safe_load(Path(original).expanduser().read_bytes())
        provider = cluster["provider"]
        if is_loopback_name(provider.get("head_ip", "")):  # workers would be told to join that address
            provider["head_ip"] = config.host
        # Ray gives the resources of a node type only to the machines that it has launched.
        offered = set() if provider.get("type") == "local" else _add_label_resources(cluster, config)
        copy.write_text(yaml.safe_dump(cluster, sort_keys=False))
    except (OSError, yaml.YAMLError) as error:
        raise ConfigError(f"{original}: cannot be copied to {copy}: {error}") from None
    return {node_labels.OFFERED: " ".join(sorted(offered))}


def _add_label_resources(cluster: dict[str, Any], config: Config) -> set[str]:
    types = cluster.get("available_node_types", {})
    added = [
        (name, node_labels.resource_of(kind.labels))
        for name, node_type in types.items()
        if name != cluster.get("head_node_type")
        for kind in config.kinds.values()
        if kind.labels and node_labels.matches(node_type.get("labels", {}), kind.labels)
    ]
    for name, resource in added:
        types[name]["resources"] = {**types[name].get("resources", {}), resource: 1}
        # Ray restarts running workers if their commands have changed, but not for new resources.
        cluster.setdefault("worker_setup_commands", []).append(shlex.join(["true", name, resource]))
    return {resource for _, resource in added}
