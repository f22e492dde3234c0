"""Find the Scheduler of a running group, for Python programs."""

from __future__ import annotations

from typing import Any

from ray_sched.errors import NotRunningError
from ray_sched.ray_access import ray_connection, running_groups


def get_scheduler(group: str | None = None, address: str | None = None, timeout_s: float = 5.0) -> Any:
    """Return the Scheduler's actor handle. Connect this process to the group's Ray cluster if necessary.

    [Its methods](ray.md#methods) take and return Python values: `ray.get(handle.call.remote("square", 3))`.

    Args:
        group: The name of the group, which defaults to its host address. Optional if there is only one group.
        address: `HOST:PORT` of the group's Ray cluster. Default: the cluster that this process is connected
            to, or that of this user's group on this machine.
        timeout_s: The connection timeout in seconds.

    Raises:
        NotRunningError: There is no such group, or there are several and `group` is not set.
        NoLocalModeError: The group is a local one, and this version of Ray has no local mode of its own.
    """
    import ray

    from ray_sched.cluster import names
    from ray_sched.cluster.handle import SchedulerHandle
    from ray_sched.ray_access import actor_runtime, named_actors

    is_local = address is None and (group in actor_runtime.local if group else bool(actor_runtime.local))
    if not ray.is_initialized() and not is_local:
        if address is None:
            entry = running_groups.only(group)
            if not entry.ray_address:
                raise NotRunningError(f"the scheduler group {entry.group!r} is still starting")
            address, group = entry.ray_address, entry.group
        ray_connection.connect(address, timeout_s)
    if group is None:
        groups = sorted(named_actors.roles_by_group())
        if not groups:
            raise NotRunningError("no scheduler group is running in this Ray cluster")
        if len(groups) > 1:
            raise NotRunningError(
                "several scheduler groups are running in this Ray cluster: specify one of "
                f"{', '.join(groups)}"
            )
        group = groups[0]
    return SchedulerHandle(names.find(group, names.SCHEDULER))
