"""The versions of Ray that were tested, and the environment variables that Ray reads when it is imported.

`supervisor.spawn` sets them for a group's supervisor, and `tests/conftest.py` for the tests. A user's process
has them only while it needs them.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Mapping
from typing import Final

from ray_sched.config.cores import usable_cores
from ray_sched.errors import RaySchedError
from ray_sched.ray_access import ray_internals

OLDEST_RAY: Final = "2.53"
NEWEST_RAY: Final = "2.61"
ANY_RAY: Final = "RAY_SCHED_ANY_RAY"

TOKEN: Final = {"RAY_AUTH_MODE": "token"}
"""Ray accepts only clients that send the token in `~/.ray/auth_token`. Without it, everybody who reaches
Ray's ports can run code."""

WITHOUT_UV: Final = {"RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0"}
"""Under `uv run`, Ray would upload the current folder and start each worker through uv.

That fails in a subfolder of the project, and in a large folder.
See https://github.com/ray-project/ray/pull/50462.
"""

NO_USAGE_REPORTS: Final = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_USAGE_STATS_REPORT_URL": "none"}
"""A head node would still report once that its statistics are disabled. It cannot without a valid URL.

See https://github.com/ray-project/ray/pull/43538.
"""

SYSTEM_RESOLVER: Final = {"GRPC_DNS_RESOLVER": "native"}
"""gRPC's own resolver asks the name server for `LOCALHOST`. If that server is silent, Ray never connects."""

HASH_SEED: Final = "PYTHONHASHSEED"
"""Python reads it when a process starts. All processes of a group get the same value."""
_NODE_SEED: Final = "_RAY_SCHED_NODE_SEED"

_STARTS_AT_ONCE: Final = "RAY_worker_maximum_startup_concurrency"
_IN_ADVANCE: Final = "RAY_enable_worker_prestart"
_ACTORS_FOR_CALLS: Final = 5
"""The actors that start first, with one executor."""
_CONTROL_ACTORS: Final = 7

EVERY_NODE: Final = {
    **TOKEN,
    **WITHOUT_UV,
    **NO_USAGE_REPORTS,
    # With Ray's default of 15, calls on a busy machine are a third slower.
    "RAY_worker_niceness": "0",
    # A node often connects to its object store before that listens. By default it tries again after 1 s.
    "RAY_raylet_client_connect_timeout_milliseconds": "20",
    "RAY_raylet_client_num_connect_attempts": "500",
    # Ray times each event of its loops. That is a tenth of what an idle actor uses.
    "RAY_event_stats": "0",
    # What functions print is kept in files of this size, two for each process.
    "RAY_ROTATION_MAX_BYTES": "50000000",
    "RAY_ROTATION_BACKUP_COUNT": "1",
    # Without this, Ray's processes overwrite their environment with their titles, and `processes` cannot find
    # them.
    "SPT_NOENV": "1",
    # The default of later versions; older ones warn that it will change.
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
    # Ray's monitor may end the wrong executor, or the store. See `executor.process.memory_guard`.
    "RAY_memory_monitor_refresh_ms": "0",
}
"""The variables of every Ray node that this package starts."""

OWN_CLUSTER: Final = {
    **EVERY_NODE,
    # Ray listens on 127.0.0.1 only, as it does on Windows and macOS.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    # By default Ray starts one process for each core at a time, and cores are idle in between.
    _STARTS_AT_ONCE: str(_ACTORS_FOR_CALLS),
    # By default Ray starts a worker for each core, and `ray.init` waits for them. See `for_own_cluster`.
    "RAY_prestart_worker_first_driver": "0",
    _IN_ADVANCE: "0",
    # With a limit, Ray's control store allocates all these requests in advance.
    "RAY_gcs_max_active_rpcs_per_handler": "-1",
    # By default Ray drops lines from the group's log if they differ from others only in their numbers.
    "RAY_DEDUP_LOGS": "0",
}
"""The variables for a process that starts a Ray cluster for a group."""

_OF_OTHER_CLUSTER: Final = (
    "RAY_JOB_CONFIG_JSON_ENV_VAR",
    "RAY_ADDRESS",
    "RAY_JOB_ID",
    "RAY_RAYLET_PID",
    "RAY_REDIS_ADDRESS",
)
"""Variables that a job, a task or an actor inherits from its Ray cluster.

They would give a new cluster the packages and the storage of the old one.
"""
_ALL_DEVICES: Final = "RAY_EXPERIMENTAL_NOSET_"
"""The prefix of the variables with which a job sees all GPUs. Each executor would see all of them, too."""


def for_own_cluster(inherited: Mapping[str, str], executors: int = 0) -> dict[str, str]:
    """Return the whole environment of a process that starts a Ray cluster for a group.

    Ray starts a worker for each core in advance if all of them become actors: others would stay for ever.
    They start as soon as the node is up, which `ray.init` notices up to a second later.
    """
    kept = {
        name: value
        for name, value in inherited.items()
        if name not in _OF_OTHER_CLUSTER and not name.startswith(_ALL_DEVICES)
    }
    cores = usable_cores()
    starts = {
        _STARTS_AT_ONCE: str(max(_ACTORS_FOR_CALLS, cores)),
        _IN_ADVANCE: "1" if cores <= _CONTROL_ACTORS + executors else "0",
    }
    seed = inherited.get(HASH_SEED) or new_hash_seed()
    return {**kept, **OWN_CLUSTER, **starts, HASH_SEED: seed}


def new_hash_seed() -> str:
    """Return a random seed. With a known one, HTTP requests could have keys that collide."""
    return str(1 + secrets.randbelow(2**32 - 1))


def with_node_seed(inherited: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with which all processes of a head node get the group's seed."""
    return dict.fromkeys((HASH_SEED, _NODE_SEED), inherited.get(HASH_SEED) or new_hash_seed())


def node_has_seed() -> bool:
    """Return whether Ray's node gives this process's seed to its workers."""
    return _NODE_SEED in os.environ and os.environ[_NODE_SEED] == os.environ.get(HASH_SEED)


def check_version() -> None:
    """Raise RaySchedError if this version of Ray was not tested, unless ANY_RAY is set."""
    from importlib.metadata import version  # slow to import

    installed = version("ray")
    if not os.environ.get(ANY_RAY) and not _minor(OLDEST_RAY) <= _minor(installed) <= _minor(NEWEST_RAY):
        raise RaySchedError(
            f"ray_sched was tested with Ray {OLDEST_RAY} to {NEWEST_RAY}, not with Ray {installed}: "
            f"pip install 'ray=={NEWEST_RAY}.*', or set {ANY_RAY}=1 to try it"
        )


def _minor(release: str) -> tuple[int, ...]:
    return tuple(int(number) for number in release.split(".")[:2])


def variables(values: Mapping[str, str]) -> contextlib.ExitStack:
    """Set environment variables, also for a Ray that is imported already.

    Returns a context that restores them at its exit.
    """
    restore = contextlib.ExitStack()
    restore.callback(ray_internals.reread_variables)
    for name in values:
        if name in os.environ:
            restore.callback(os.environ.update, {name: os.environ[name]})
        else:
            restore.callback(os.environ.pop, name, None)
    os.environ.update(values)
    ray_internals.reread_variables()
    return restore
