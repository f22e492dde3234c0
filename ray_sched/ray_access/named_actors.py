"""The names under which Ray knows the actors of groups. Ray is imported only where it is needed."""

from __future__ import annotations

from typing import Final

NAMESPACE: Final = "ray_sched"
INGRESS: Final = "ingress"
"""The role of the actor that programs ask for a group's address. `cluster.names` has all roles."""


def actor_name(group: str, role: str) -> str:
    return f"ray_sched:{group}:{role}"


def group_and_role(name: str) -> tuple[str, str]:
    """Return the parts of an `actor_name`. The group is empty for the name of any other actor."""
    prefix, _, rest = name.partition(":")
    group, _, role = rest.rpartition(":")
    return (group, role) if prefix == "ray_sched" else ("", "")


def roles_by_group() -> dict[str, list[str]]:
    """Return the roles of the running actors for each group, in this process and in its Ray cluster."""
    from ray_sched.ray_access import actor_runtime

    runtimes = actor_runtime.CLUSTER, *actor_runtime.local.values()
    actors = [name for runtime in runtimes for name in runtime.actor_names(NAMESPACE)]
    found: dict[str, list[str]] = {}
    for group, role in map(group_and_role, actors):
        if group:
            found.setdefault(group, []).append(role)
    return found
