"""A scheduler group inside your program, for tests and debuggers.

    from ray_sched import connect, local

    with local.start({"executor.count": 2}) as group, connect(group.host) as client:
        ...

All actors and functions run in threads of this process, so mocks, breakpoints and prints work in them.
`ray_sched.testing` builds on this module.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import resource
import shutil
import socket
import warnings
from collections.abc import Iterator, Mapping
from typing import Any, Final, Self

from ray_sched.cluster.bulk_imports import without_collections

with without_collections():
    import ray

    from ray_sched.client import connecting
from ray_sched.client import mocked_clocks
from ray_sched.cluster import local_mode, names
from ray_sched.cluster.executors import EXECUTOR_CLASS, start_actor
from ray_sched.cluster.group import Group, OnReady
from ray_sched.cluster.launch import config_loading, ray_cluster
from ray_sched.cluster.launch.bound_ports import check_free
from ray_sched.cluster.launch.own_group import free_host
from ray_sched.cluster.launch.policy_check import with_checked_policy
from ray_sched.cluster.local_mode import LAST_VERSION as LAST_VERSION
from ray_sched.cluster.local_mode import RayLocalRuntime, ThreadRuntime
from ray_sched.config import Config
from ray_sched.errors import RaySchedError
from ray_sched.journal.runtime_folder import remove_files, runtime_folder
from ray_sched.ray_access import actor_runtime, named_actors
from ray_sched.ray_access.processes import raise_file_limit
from ray_sched.runtime import nesting
from ray_sched.runtime.served import forget_setups
from ray_sched.wire.kinds import CPU
from ray_sched.wire.ports import FIRST_PLACED
from ray_sched.wire.process_sockets import visit_sockets

STOP_S: Final = 10.0
_DEFAULTS: Final = {"executor.count": 1, "web.port": 0}
"""For settings in a dictionary. They make a group cheap, and the same on every machine."""
_own_ray: Final = contextlib.ExitStack()
"""Stops Ray; empty if `start` has not started it."""
_file_limit: Final = contextlib.ExitStack()
"""Restores the limit of open files. A group has hundreds, and the usual limit is 1,024."""
_bound: Final[set[str]] = set()
"""The `HOST:PORT`s on which the running groups listen."""


class LocalGroup(Group):
    """A group in this process. As a context manager, it stops at the end of the block."""

    def __init__(self, config: Config, started: Group, clean_up: contextlib.ExitStack) -> None:
        super().__init__(started.name, started.handles, started.addresses)
        self.config = config
        """The group's settings. After a stop, `start(group.config)` starts the same group again."""
        self.host = config.host
        self._clean_up: contextlib.ExitStack | None = clean_up

    @property
    def url(self) -> str:
        """The URL of the web page, with its token; "" if `web.port` is 0."""
        if names.WEB not in self.handles:
            return ""
        return str(self.ask("ready", {names.WEB: ()}, self.config.start_timeout_s)[names.WEB]["url"])

    def stop(self, timeout_s: float = STOP_S) -> None:
        """Stop the group, without waiting for its calls. May be called again. Raises TimedOutError."""
        if (clean_up := self._clean_up) is None:
            return
        self._clean_up = None
        with clean_up:
            try:
                _close_clients(self.config.address)  # while the group still answers them
            finally:
                super().stop(timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()


def start(
    config: Config | Mapping[str, Any] | None = None,
    on_ready: OnReady | None = None,
    *,
    ray_local_mode: bool = True,
) -> LocalGroup:
    """Start a group in this process, and wait until it is ready. Several groups can run.

    Until it stops, `connect()` and decorated functions use the latest one, whatever `RAY_SCHED_HOST` says.

    Args:
        config: A `Config`, by default `Config()`, or a dictionary of [settings](settings.md). With a
            dictionary, the defaults are a free address, 1 executor, and no web page.
            Environment variables are ignored.
        on_ready: Is called whenever a part of the group is ready.
        ray_local_mode: Use Ray's own local mode if Ray has one, and this process is in no Ray cluster. That
            takes seconds, and only `get_scheduler` needs it.

    Raises:
        ConfigError: A setting is invalid, or the policy cannot be loaded.
        PortTakenError: A port is taken.
        AlreadyRunningError: A group of this name runs here.
        RaySchedError: An actor could not start, and this is its error. Or freezegun has frozen the time.
    """
    unused_host = free_host()
    config = with_checked_policy(_supported(_settings(config, unused_host)))
    uses_ray = ray_local_mode and local_mode.exists() and not actor_runtime.is_in_cluster()
    runtime = (RayLocalRuntime if uses_ray else ThreadRuntime)(config.group_name)
    with contextlib.ExitStack() as clean_up:
        clean_up.callback(_restore_process)
        clean_up.callback(forget_setups)
        forget_setups()
        if not actor_runtime.local:
            _file_limit.callback(
                resource.setrlimit, resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)
            )
            raise_file_limit()
        clean_up.enter_context(runtime.installed())
        clean_up.enter_context(mocked_clocks.clock_of_group(config.address))
        check_free(config)
        if uses_ray and not ray.is_initialized():
            _own_ray.enter_context(ray_cluster.local_mode())
            atexit.register(_own_ray.close)
        if config.host == unused_host and not config.kvs.path:
            clean_up.callback(remove_files, config)
        for_actors = clean_up.enter_context(_with_own_folder(config))
        clean_up.enter_context(_as_default(config.address))
        started = Group.start(for_actors, on_ready)
        _bound.update(started.addresses)
        clean_up.callback(_bound.difference_update, started.addresses)
        group = LocalGroup(config, started, clean_up.pop_all())
    try:
        _start_other_kinds(group, for_actors)
    except BaseException:
        group.stop()
        raise
    return group


def stop(group: Group, timeout_s: float = STOP_S) -> None:
    """Stop a group. After the last one, also stop Ray if `start` has started it.

    Raises:
        TimedOutError: The group did not stop within `timeout_s` seconds.
    """
    group.stop(timeout_s)


def _settings(config: Config | Mapping[str, Any] | None, unused_host: str) -> Config:
    if config is None or isinstance(config, Config):
        return config or Config()
    if not isinstance(config, Mapping):
        raise TypeError(f"config must be a Config or a dictionary of settings, got {config!r}")
    defaults = Config(host=unused_host).replace(**_DEFAULTS)
    return config_loading.load(config, {}, {}, defaults)


def _supported(config: Config) -> Config:
    """Warn of the settings that need processes, and return the settings without a Ray cluster."""
    ignored = [
        f"executor.kinds.{name}.runtime_env" for name, kind in config.kinds.items() if kind.runtime_env
    ]
    if config.ray_address:
        ignored.append("ray_address")
    if ignored:
        warnings.warn(f"a local group runs in this process, and ignores {', '.join(ignored)}", stacklevel=3)
    return config.replace(ray_address="")


@contextlib.contextmanager
def _with_own_folder(config: Config) -> Iterator[Config]:
    """Yield the settings with a runtime folder for this group alone, and remove the folder afterwards.

    Journals are named after their group. A development group or an earlier test may have the same name.
    """
    shared = runtime_folder(config.executor.runtime_dir)
    own = shared / f"{config.host}-local"
    if not config.kvs.path:  # a killed program may have left its jobs
        shutil.rmtree(own, ignore_errors=True)
    results = config.executor.result_dir or str(shared)  # unread ones outlive the group
    try:
        yield config.replace(**{"executor.runtime_dir": str(own), "executor.result_dir": results})
    finally:
        shutil.rmtree(own, ignore_errors=True)


def _start_other_kinds(group: LocalGroup, config: Config) -> None:
    """Start the executors that Ray would place: `count` of each kind, and at least one."""
    kinds = [
        name for name, kind in config.executor.kinds.items() if name != CPU for _ in range(kind.count or 1)
    ]
    for tid, kind in enumerate(kinds, FIRST_PLACED):
        role = names.executor_role(config.host, tid)
        name = named_actors.actor_name(group.name, role)
        group.handles[role] = start_actor(EXECUTOR_CLASS, name, {}, (config, tid, kind, config.host))
        if failure := group.ask("begin", {role: ()}, config.start_timeout_s)[role]:
            raise RaySchedError(f"an executor of the kind {kind!r} did not start: {failure['error']}")


@contextlib.contextmanager
def _as_default(address: str) -> Iterator[None]:
    nesting.local_hosts.append(address)
    try:
        yield
    finally:
        nesting.local_hosts.remove(address)
        _close_clients(address)  # a function may have connected during the stop


def _close_clients(address: str) -> None:
    connecting.close_default_client(address)
    connecting.close_shared(address)


def _restore_process() -> None:
    if not any(isinstance(each, RayLocalRuntime) for each in actor_runtime.local.values()):
        _own_ray.close()
    if not actor_runtime.local:
        _file_limit.close()


def _release_inherited_ports() -> None:
    """Release the groups' ports in a forked process. The worker of a pool may outlive its test."""

    def release(inherited: socket.socket) -> None:
        name = inherited.getsockname()
        # The name of a local channel's Unix socket ends with the address of its port.
        address = "{}:{}".format(*name) if isinstance(name, tuple) else os.fsdecode(name)
        if address.endswith(addresses):
            with socket.socket() as unbound:  # the descriptor's owner may still close it
                os.dup2(unbound.fileno(), inherited.fileno(), inheritable=False)

    if addresses := tuple(_bound):
        visit_sockets(release)
        _bound.clear()


os.register_at_fork(after_in_child=_release_inherited_ports)
