"""The roles of a group's actors, and their handles.

Ray is imported only where it is needed: commands use the roles without it.
"""

from __future__ import annotations

from typing import Any, Final

from ray_sched.errors import NotRunningError
from ray_sched.ray_access import named_actors
from ray_sched.wire.ports import FIRST_PLACED

KVS: Final = "kvs"
STATS: Final = "stats"
POLICY: Final = "policy"
SCHEDULER: Final = "scheduler"
GOSSIP: Final = "gossip"
INGRESS: Final = named_actors.INGRESS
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


def find(group: str, role: str) -> Any:
    """Return Ray's handle of a running actor. Raises NotRunningError, NoLocalModeError."""
    from ray_sched.ray_access import actor_runtime

    name = named_actors.actor_name(group, role)
    if (actor := actor_runtime.of(group).ray_handle(name, named_actors.NAMESPACE)) is None:
        raise _not_running(group, role)
    return actor


def find_for_actor(group: str, role: str) -> Any:
    """Return the handle for another actor, whose calls bypass Ray in local mode. Raises NotRunningError."""
    from ray_sched.ray_access import actor_runtime

    name = named_actors.actor_name(group, role)
    if (actor := actor_runtime.of(group).find(name, named_actors.NAMESPACE)) is None:
        raise _not_running(group, role)
    return actor


def _not_running(group: str, role: str) -> NotRunningError:
    return NotRunningError(
        f"the Ray cluster that this process is connected to has no {role} of a scheduler group {group!r}; "
        "start the group with: ray-sched up, or call ray.shutdown() if it runs in another Ray cluster"
    )
