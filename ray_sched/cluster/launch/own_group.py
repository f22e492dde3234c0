"""`ray_sched.start`: a group that belongs to one program.

Its supervisor is a process of its own, as with `ray-sched up`. So the program need not import Ray, may use
another Ray cluster, and cannot leave the group behind, however it ends.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

import ray_sched
from ray_sched.cluster.launch import config_loading
from ray_sched.cluster.launch.policy_check import with_checked_policy
from ray_sched.code import notebook
from ray_sched.config import Config
from ray_sched.errors import ConfigError, NotRunningError

if TYPE_CHECKING:
    from ray_sched.client.client import Client
    from ray_sched.code.surroundings import EnvChoice

_started_in_cells: list[tuple[notebook.CellRun, _Group]] = []
CALLS_FIRST_S: Final = 5.0
"""Time in which the first calls of `start()` may keep all cores, before the remaining actors start."""


def start(
    config: str | os.PathLike[str] | Mapping[str, Any] | None = None,
    *,
    executors: int | None = None,
    prints: bool = True,
    env: EnvChoice | None = None,
    initializer: Callable[..., object] | None = None,
    initargs: Iterable[Any] = (),
) -> Client:
    """Start a group on this machine, and return its client.

    The group stops when the client is closed or the program exits. A further `start` warns if this client is
    no longer reachable, or if its notebook cell runs again.

    `client.group.url` is the URL of its web page, and `client.group.host` is its IP address.

    The group is [private](security.md): only this Unix user and root can connect. If you set `host` to a
    network address, anyone who can reach it can connect. The store is temporary, unless you set `kvs.path`.

    Args:
        config: [Settings](settings.md): a YAML file, or a dictionary such as `{"web.port": 0}`.
        executors: The number of executors. Default: one per CPU core, and at least 3.
        prints: Forward the output and log records of remote functions to this program's stderr.
        env: See `connect`. Executors also inherit this program's current environment variables.
        initializer: See `connect`.
        initargs: The arguments of `initializer`.

    Raises:
        ConfigError: A setting is invalid, or the policy cannot be loaded.
        NotRunningError: The group failed to start.

    Example:
        ```python
        with ray_sched.start() as client:
            assert client.submit(pow, 2, 10).result() == 1024
        ```
    """
    nesting = sys.modules.get("ray_sched.runtime.nesting")
    if nesting and nesting.is_importing():  # an executor imports the module that has started its group
        return ray_sched.connect()
    if sys.platform != "linux":
        raise NotRunningError("groups run on Linux only: start one there, and use ray_sched.connect(HOST)")
    flags = {} if executors is None else {"executor.count": ("executors", executors)}
    # This variable names a group that exists.
    variables = {name: value for name, value in os.environ.items() if name != "RAY_SCHED_HOST"}
    source = config if config is None or isinstance(config, Mapping) else os.fspath(config)
    unused_host = free_host()
    settings = config_loading.load(source, variables, flags, Config(host=unused_host))
    if settings.ray_address:
        raise ConfigError("start() does not support ray_address: use ray-sched up and connect()")
    cell = notebook.current_cell()
    _warn_if_run_again(cell)
    group = _Group(with_checked_policy(settings), is_last=settings.group_name == unused_host)
    try:
        # Only now, while the supervisor imports Ray.
        from ray_sched.client.connecting import connect
        from ray_sched.client.transport.presence import at_exit

        group.wait_for("usable")
        client = connect(
            settings.address, timeout_s=settings.start_timeout_s / 4, prints=prints, env=env,
            initializer=initializer, initargs=initargs,
        )  # fmt: skip
    except BaseException:
        group.stop()
        raise
    client.group = group
    if cell is not None:
        _started_in_cells.append((cell, group))
    at_exit(group.stop)
    return client


def _warn_if_run_again(cell: notebook.CellRun | None) -> None:
    """Warn of each group that an earlier run of a notebook's cell has started, and that still runs."""
    for earlier, group in _started_in_cells:
        if cell and cell.cell == earlier.cell and cell.number != earlier.number and group.is_running():
            from ray_sched.runtime import program_warnings  # the first `start` must not wait for this import

            program_warnings.warn(
                "the group of an earlier start() still runs: stop it with "
                f"`ray-sched down --host {group.host}`, and call client.close() before you replace a client",
                stacklevel=3,
            )


def free_host() -> str:
    """Return a random one of 16 million loopback addresses."""
    return ".".join(map(str, [127, *random.SystemRandom().sample(range(1, 255), 3)]))


class _Group:
    def __init__(self, config: Config, *, is_last: bool) -> None:
        """`is_last` is True if no other group or program will ever have this group's address."""
        from ray_sched.cluster.launch import supervisor
        from ray_sched.ray_access import (
            ray_environment,  # these need Linux
            running_groups,  # these need Linux
        )

        ray_environment.check_version()
        self.host = config.host
        self._config = config
        self._is_last = is_last
        self._pid = os.getpid()
        self._log = running_groups.log_file(config.host)
        self._owns_log = not self._log.exists()
        self._supervisor, self._events = supervisor.spawn(config, drain_s=0.0, calls_first_s=CALLS_FIRST_S)
        self._known: dict[str, Any] = {}
        self._lock = threading.Lock()

    @property
    def url(self) -> str:
        self.wait_for("ready")
        return str(self._known.get("url", ""))

    def is_running(self) -> bool:
        return os.getpid() == self._pid and self._supervisor.poll() is None

    def wait_for(self, name: str) -> None:
        """Wait for an event of the supervisor, which has a time limit. Raises NotRunningError."""
        with self._lock:
            while name not in self._known:
                line = b"" if self._events.closed else self._events.readline()
                event: Any = json.loads(line) if line else {"error": f"its process exited; see {self._log}"}
                if "error" in event:
                    raise NotRunningError(f"the group did not start: {event['error']}")
                self._known |= event | event.get("facts", {})

    def stop(self) -> None:
        from ray_sched.cluster.launch.supervisor import KILL
        from ray_sched.runtime import spans

        process = self._supervisor
        if os.getpid() != self._pid or self._events.closed:
            return
        config = self._config
        if config.kvs.path or not self._is_last or spans.are_on():  # the actors have something to save
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(config.stop_timeout_s)
        process.send_signal(KILL)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(config.stop_timeout_s)
        assert process.stdin is not None
        process.stdin.close()
        self._events.close()
        if self._is_last:
            from ray_sched.journal.runtime_folder import remove_files

            remove_files(config)
        if "usable" in self._known and self._owns_log:
            self._log.unlink(missing_ok=True)
