"""A scheduler group inside your program, for tests and debuggers.

    from ray_sched import Config, connect, local

    group = local.start(Config(host="127.0.0.2"))
    with connect("127.0.0.2") as client:
        ...
    local.stop(group)

All actors and functions run in threads of this process, so breakpoints and prints work in them. This needs
Ray's local mode, which Ray 2.53 is the last version to have.
"""

from __future__ import annotations

import atexit
import contextlib
from typing import Final

import ray

from ray_sched.cluster import local_mode, names
from ray_sched.cluster.group import Group, OnReady
from ray_sched.cluster.launch import ray_cluster
from ray_sched.cluster.launch.bound_ports import check_free
from ray_sched.cluster.launch.policy_check import with_checked_policy
from ray_sched.config import Config
from ray_sched.errors import NoLocalModeError

LAST_VERSION: Final = "2.53"
"""The last version of Ray with a local mode."""
_own_ray: Final = contextlib.ExitStack()
"""Stops Ray; empty if `start` has not started it."""


def start(config: Config | None = None, on_ready: OnReady | None = None) -> Group:
    """Start a group in this process, and wait until it is ready. Several groups can run.

    Args:
        config: The settings. Default: those of `Config()`.
        on_ready: Is called whenever a part of the group is ready.

    Raises:
        NoLocalModeError: This version of Ray has no local mode, or this process is in a Ray cluster.
        ConfigError: The host is not an address of this machine, or the policy cannot be loaded.
        PortTakenError: A port is taken.
        AlreadyRunningError: A group of this name runs here.
        RaySchedError: An actor could not start. This is its error.
    """
    if not local_mode.exists():
        raise NoLocalModeError(
            f"Ray {ray.__version__} has no local mode; the last version that has it is {LAST_VERSION} "
            f"(pip install 'ray=={LAST_VERSION}.*'). To run a group outside your program: ray-sched up"
        )
    if ray.is_initialized() and not local_mode.is_on():
        raise NoLocalModeError(
            "this process is connected to a Ray cluster; call ray.shutdown() before you use local mode"
        )
    config = with_checked_policy(config or Config())
    if names.actor_name(config.group_name, names.INGRESS) not in local_mode.actor_names():
        check_free(config)
    if not ray.is_initialized():
        _own_ray.enter_context(ray_cluster.local_mode())
        atexit.register(_own_ray.close)
    try:
        return Group.start(config, on_ready)
    except BaseException:
        _stop_ray_if_unused()
        raise


def stop(group: Group, timeout_s: float = 10.0) -> None:
    """Stop a group. After the last one, also stop Ray if `start` has started it.

    Raises:
        TimedOutError: The group did not stop within `timeout_s` seconds.
    """
    try:
        group.stop(timeout_s)
    finally:
        _stop_ray_if_unused()


def _stop_ray_if_unused() -> None:
    if not local_mode.actor_names():
        _own_ray.close()
