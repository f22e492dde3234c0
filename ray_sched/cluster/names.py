"""Names of a group's actors in Ray, and the handles that belong to them.

Ray is imported only where it is needed: commands use the roles without it.
"""

from __future__ import annotations

from typing import Any, Final

from ray_sched.errors import NotRunningError
from ray_sched.wire.ports import FIRST_PLACED

NAMESPACE: Final = "ray_sched"

KVS: Final = "kvs"
STATS: Final = "stats"
POLICY: Final = "policy"
SCHEDULER: Final = "scheduler"
GOSSIP: Final = "gossip"
INGRESS: Final = "ingress"
WEB: Final = "web"
_EXECUTOR: Final = "executor-"


def executor_role(ip: str, tid: int) -> str:
    return f"{_EXECUTOR}{tid}" if tid >= FIRST_PLACED else f"{_EXECUTOR}{ip}-{tid}"


def is_placed(role: str) -> bool:
    """Return whether Ray chooses the executor's node."""
    return role.removeprefix(_EXECUTOR).isdecimal()


def is_executor(role: str) -> bool:
    return role.startswith(_EXECUTOR)


def executor_number(role: str) -> int:
    return int(role.rpartition("-")[2])


def actor_name(group: str, role: str) -> str:
    return f"ray_sched:{group}:{role}"


def group_and_role(name: str) -> tuple[str, str]:
    """Return the parts of an `actor_name`. The group is empty for the name of any other actor."""
    prefix, _, rest = name.partition(":")
    group, _, role = rest.rpartition(":")
    return (group, role) if prefix == "ray_sched" else ("", "")


def roles_by_group() -> dict[str, list[str]]:
    """Return the roles of the running actors for each group, in this process and in its Ray cluster."""
    from ray_sched.cluster import actor_runtime

    runtimes = actor_runtime.CLUSTER, *actor_runtime.local.values()
    actors = [name for runtime in runtimes for name in runtime.actor_names(NAMESPACE)]
    found: dict[str, list[str]] = {}
    for group, role in map(group_and_role, actors):
        if group:
            found.setdefault(group, []).append(role)
    return found


def find(group: str, role: str) -> Any:
    """Return Ray's handle of a running actor. Raises NotRunningError, NoLocalModeError."""
    from ray_sched.cluster import actor_runtime

    if (actor := actor_runtime.of(group).ray_handle(actor_name(group, role), NAMESPACE)) is None:
        raise _not_running(group, role)
    return actor


def find_for_actor(group: str, role: str) -> Any:
    """Return the handle for another actor, whose calls bypass Ray in local mode. Raises NotRunningError."""
    from ray_sched.cluster import actor_runtime

    if (actor := actor_runtime.of(group).find(actor_name(group, role), NAMESPACE)) is None:
        raise _not_running(group, role)
    return actor


def _not_running(group: str, role: str) -> NotRunningError:
    return NotRunningError(
        f"the Ray cluster that this process is connected to has no {role} of a scheduler group {group!r}; "
        "start the group with: ray-sched up, or call ray.shutdown() if it runs in another Ray cluster"
    )
