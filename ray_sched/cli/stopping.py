"""`ray-sched down`: stops a group through its supervisor, or its actors if it has none."""

from __future__ import annotations

import os
import signal
import time
from typing import Final

from ray_sched.cluster.launch import running_groups
from ray_sched.cluster.launch.running_groups import RunningGroup
from ray_sched.config import Config
from ray_sched.errors import NotRunningError, RaySchedError

_POLL_S: Final = 0.1
_CLEAN_UP_S: Final = 1.0


def stop(config: Config, timeout_s: float) -> bool:
    """Stop the group on a host, by force after `timeout_s`. Return False if it had ended with its Ray
    cluster.

    For a group that another machine started, `config` has the Ray cluster. Raises NotRunningError.
    """
    entry = running_groups.find(config.host)
    if entry is None:
        if not config.ray_address:
            raise NotRunningError(
                f"no scheduler group of this user runs on {config.host}, so there is nothing to stop"
            )
        return _stop_actors(config.group_name, config.ray_address, timeout_s)
    if entry.pid:
        _stop_supervisor(entry, timeout_s)
        return True
    address = config.ray_address or entry.ray_address
    may_be_gone = address == entry.ray_address
    was_running = not (may_be_gone and entry.cluster_is_gone()) and _stop_actors(
        entry.group, address, timeout_s, may_be_gone
    )
    running_groups.forget(entry)
    return was_running


def _stop_supervisor(entry: RunningGroup, timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    try:
        os.kill(entry.pid, signal.SIGTERM)
    except PermissionError:
        raise RaySchedError(f"the group's supervisor, process {entry.pid}, belongs to another user") from None
    except ProcessLookupError:
        return
    while entry.alive:
        if time.monotonic() > deadline:
            os.kill(entry.pid, signal.SIGKILL)
            break
        time.sleep(_POLL_S)
    entry.clean_up(_CLEAN_UP_S)
    running_groups.forget(entry)


def _stop_actors(name: str, ray_address: str, timeout_s: float, may_be_gone: bool = False) -> bool:
    """Return false if the group is gone; raise NotRunningError instead unless it `may_be_gone`."""
    from ray_sched.cluster.launch.ray_cluster import connect, disconnect

    connect(ray_address)
    from ray_sched.cluster import names
    from ray_sched.cluster.group import Group

    try:
        if may_be_gone and name not in names.roles_by_group():
            return False
        Group.attach(name).stop(timeout_s)
        return True
    finally:
        disconnect()
