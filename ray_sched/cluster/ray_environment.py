"""The versions of Ray that were tested, and the environment variables that Ray reads when it is imported.

The variables must be set before anything imports Ray: `ray_sched.cli.starting` sets them for a group's
supervisor, and `tests/conftest.py` for the tests. Only this module and
`ray_nodes` use private parts of Ray.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from ray_sched.errors import RaySchedError

OLDEST_RAY: Final = "2.53"
NEWEST_RAY: Final = "2.61"
ANY_RAY: Final = "RAY_SCHED_ANY_RAY"

TOKEN: Final = {"RAY_AUTH_MODE": "token"}
"""Ray accepts only clients that send the token in `~/.ray/auth_token`. Without it, everybody who reaches
Ray's ports can run code."""

OWN_CLUSTER: Final = {
    **TOKEN,
    # Ray listens on 127.0.0.1 only, as it does on Windows and macOS.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    # With Ray's default of 15, calls on a busy machine are a third slower.
    "RAY_worker_niceness": "0",
    # By default Ray starts one process for each core at a time, and cores are idle in between.
    "RAY_worker_maximum_startup_concurrency": str(max(5, os.cpu_count() or 1)),
    "RAY_USAGE_STATS_ENABLED": "0",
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
    # It ends innocent executors, and even the store. See `executor.memory_guard`.
    "RAY_memory_monitor_refresh_ms": "0",
    # Processes that a function has started end with its executor.
    "RAY_process_group_cleanup_enabled": "1",
}
"""For a process that starts a Ray cluster for a group."""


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


def set_variables(variables: Mapping[str, str]) -> None:
    """Set environment variables of this process, and make Ray read them if it is imported already."""
    os.environ.update(variables)
    if "ray" in sys.modules:
        from ray._private import ray_constants
        from ray._raylet import Config  # type: ignore[attr-defined]

        Config.initialize("")  # reads RAY_AUTH_MODE
        ray_constants.ENABLE_RAY_CLUSTER = ray_constants.env_bool("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", True)


@contextlib.contextmanager
def without_helpers(later: list[Callable[[], None]]) -> Iterator[None]:
    """Let `ray.init` leave out three processes that no call needs. Each takes a second of CPU time to start.

    `later` gets functions that start those for logs and for `ray status`. The third one serves the dashboard
    and sends usage statistics, which are both turned off.
    """
    from ray._private.node import Node

    def put_off(start: Callable[..., None]) -> Any:
        return lambda *args, **keywords: later.append(partial(start, *args, **keywords))

    names = ("start_monitor", "start_log_monitor", "start_api_server")
    before = {name: getattr(Node, name) for name in names if hasattr(Node, name)}
    try:
        for name, start in before.items():
            setattr(Node, name, (lambda *args, **keywords: None) if name == names[-1] else put_off(start))
        yield
    finally:
        for name, start in before.items():
            setattr(Node, name, start)


class PostponedSerializers:
    """An actor's process that unpickles this object starts without Ray's serializers for other packages.

    To register them, Ray imports pyarrow, NumPy, pydantic and Starlette: a third of an actor's start. No
    actor sends such objects. They are registered when a function on an executor gives an object to Ray.
    """

    def __reduce__(self) -> tuple[Callable[[], None], tuple[()]]:
        return _postpone_serializers, ()


def _postpone_serializers() -> None:
    from ray.util import serialization_addons

    from ray_sched.client import nesting

    register = serialization_addons.apply

    def postpone(context: Any) -> None:
        def serialize(value: Any) -> Any:
            if nesting.caller.get() and vars(context).pop("serialize", None):
                register(context)
            return type(context).serialize(context, value)

        context.serialize = serialize

    serialization_addons.apply = postpone
