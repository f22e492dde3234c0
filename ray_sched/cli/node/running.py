"""`ray-sched node run`: starts Ray, and on the head the group. It returns when one of them has ended.

Nothing is restarted here. The exit code 1 asks the service manager for that. SIGTERM drains the node first.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shlex
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import yaml

from ray_sched.cli import starting
from ray_sched.cli.node import leftovers
from ray_sched.cli.node.definition import NodeDefinition, node_file
from ray_sched.cli.node.progress import report
from ray_sched.cli.node.ray_command import RayCommand, is_loopback_name, ray_program
from ray_sched.cli.stopping import drain_lines
from ray_sched.cluster import node_labels, ray_sessions
from ray_sched.cluster.launch.ray_cluster import first_value
from ray_sched.cluster.launch.supervisor import INTERRUPTED, exit_code
from ray_sched.config import Config
from ray_sched.errors import AlreadyRunningError, ConfigError, NotRunningError, RaySchedError
from ray_sched.journal.runtime_folder import keep_from_ageing
from ray_sched.ray_access import processes, ray_environment, running_groups
from ray_sched.wire.sockets import refuses

_LOCK: Final = "lock"
_CHECK_S: Final = 1.0
_CONNECT_S: Final = 2.0
_ERROR_LINES: Final = 20


def run(node: NodeDefinition) -> int:
    """Run a node until it fails or is stopped, and return the exit code. Raises AlreadyRunningError."""
    pid = os.getpid()
    mark = f"{pid}:{processes.start_time(pid)}"
    processes.raise_file_limit()
    with _only_node():
        try:
            with starting.signals_interrupt():
                os.environ.update(node.ray.variables(node.variables) | {processes.MARK: mark})
                ray_environment.check_version()
                config = node.config()
                return _run_head(node.ray, config) if node.ray.is_head else _run_worker(node.ray, config)
        except KeyboardInterrupt:
            return INTERRUPTED
        except RaySchedError as error:
            report(f"ray-sched: {error}")
            return exit_code(error)
        finally:
            processes.end(mark, grace_s=0.0)


def running_pid() -> int:
    """Return the process that runs this machine's node, or 0."""
    with node_file(_LOCK).open("a+") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            file.seek(0)
            return int(file.read() or 0)
    return 0


def has_crashed() -> bool:
    """Return whether the latest `run` was killed. A clean exit would have emptied its lock file."""
    return not running_pid() and bool(node_file(_LOCK).read_text())


@contextlib.contextmanager
def _only_node() -> Iterator[None]:
    if pid := running_pid():
        raise AlreadyRunningError(f"a node is already running here (process {pid}); use: ray-sched node stop")
    with node_file(_LOCK).open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.truncate(0)
        file.write(str(os.getpid()))
        file.flush()
        yield
        file.truncate(0)


def _start_ray(ray: RayCommand, ip: str, cluster_file: Path | None = None) -> None:
    # Not a pipe: Ray's processes would keep it open.
    with node_file("ray-start.log").open("w+", errors="replace") as output:
        command = ray.words(ip, cluster_file)
        if subprocess.call(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output):
            output.seek(0)
            raise NotRunningError("`ray start` failed:\n" + "".join(output.readlines()[-_ERROR_LINES:]))
    for session in leftovers.sessions_of_node(ray.node_port):  # removing many files must not delay the start
        threading.Thread(target=ray_sessions.adopt, args=(Path(session),), name="old-sessions").start()
        keep_from_ageing(Path(session))  # it has the packages of kinds and releases


def _run_head(ray: RayCommand, config: Config) -> int:
    if (earlier := running_groups.find(config.host)) and earlier.cluster_is_gone():
        running_groups.forget(earlier)
    config = starting.with_store(config, "head")  # the group's name would change with the address
    token = "the token of web.token" if config.web.token else "a new token at each start"
    if config.kvs.path and not config.web.token:
        token = f"the token in {config.kvs.path}-token"
    if config.kvs.path and not config.group:
        # The store lists DAGs under the group's name, which would otherwise change with the address.
        config = config.replace(group=first_value(Path(f"{config.kvs.path}-group"), config.host))
    report(f"Starting Ray and the group on {config.host} ...")
    if is_loopback_name(ray.own_name):
        report(
            f"{ray.own_name} is a loopback address here, so programs on this machine must use {config.host}."
        )
    copy = None
    if ray.cluster_file:
        copy = node_file("cluster.yaml")
        os.environ.update(_copy_cluster_file(ray.cluster_file, copy, config))
    os.environ.update(ray_environment.with_node_seed(os.environ))
    _start_ray(ray, config.host, copy)
    return starting.start(config, detach=False, on_event=_HeadEvents(config, token).show)


class _HeadEvents:
    """Reports the events of the group's supervisor. It omits the HTTP token, because logs are persisted."""

    def __init__(self, config: Config, token: str) -> None:
        self._config = config
        self._token = token
        self._url = ""
        self._store_warnings: list[str] = []

    def show(self, event: Mapping[str, Any]) -> None:
        if "part" in event:
            self._url = event["facts"].get("url", self._url).partition("?")[0]
            self._store_warnings += starting.store_warnings(event["facts"])
        elif "ready" in event:
            lines = [f"The scheduler group on {event['ready']} is ready."]
            if self._url:
                lines.append(f"HTTP and the web page are at {self._url}, with {self._token}.")
            report(
                "\n".join([*lines, *starting.warnings(self._config), *self._store_warnings]), is_ready=True
            )
        elif "stopping" in event:
            report("Stopping the group. Waiting jobs continue at its next start.")
        elif "running" in event:
            report(drain_lines(event))
        elif "error" in event:
            report(f"ray-sched: {event['error']}")


def _run_worker(ray: RayCommand, config: Config) -> int:
    if not running_groups.accepts(ray.head_address, _CONNECT_S):
        report(f"Waiting for the head at {ray.head_address} ...")
        while not running_groups.accepts(ray.head_address, _CONNECT_S):
            time.sleep(_CHECK_S / 2)
    ip = ray.own_ip()
    # A head that refuses connections comes back as a new Ray cluster.
    needed = f"tcp://{ip}:{ray.node_port}", f"tcp://{ray.head_address}"
    try:
        _start_ray(ray, ip)
        report(f"This node has joined the head at {ray.head_address}.", is_ready=True)
        while not any(map(refuses, needed)):
            time.sleep(_CHECK_S)
    except KeyboardInterrupt:
        if running_groups.accepts(ray.head_address, _CONNECT_S) and not any(map(refuses, needed)):
            _drain_worker(ray, needed, config.stop_timeout_s)
        return 0
    raise NotRunningError("Ray has exited on this node or on the head node")


def _drain_worker(ray: RayCommand, needed: tuple[str, ...], drain_s: float) -> None:
    """Let the executors finish their calls and leave. Ray then ends the node."""
    report(f"Waiting up to {drain_s:g} s for the calls that are running on this node.")
    deadline = time.monotonic() + drain_s
    reason = ["--reason=DRAIN_NODE_REASON_PREEMPTION", "--reason-message=ray-sched stops this node"]
    with subprocess.Popen(
        [ray_program(), "drain-node", f"--address={ray.head_address}", *reason],
        env={**os.environ, "RAY_ADDRESS": ray.head_address},
    ) as request:
        try:
            while not any(map(refuses, needed)):
                if request.poll() or time.monotonic() > deadline:
                    report("The node was not drained. Calls that are still running here are interrupted.")
                    return
                time.sleep(_CHECK_S / 4)
        finally:
            request.kill()


def _copy_cluster_file(original: str, copy: Path, config: Config) -> dict[str, str]:
    """Write the file for the autoscaler, and return the variables that go with it. Raises ConfigError.

    The autoscaler rereads its file every few seconds, and terminates the workers that no longer fit it, also
    busy ones. `ray up` replaces the original before the group drains.
    """
    try:
        cluster = yaml.safe_load(Path(original).expanduser().read_bytes())
        provider = cluster["provider"]
        if is_loopback_name(provider.get("head_ip", "")):  # workers would be told to join that address
            provider["head_ip"] = config.host
        # Ray gives the resources of a node type only to the machines that it has launched.
        offered = set() if provider.get("type") == "local" else _add_label_resources(cluster, config)
        copy.write_text(yaml.safe_dump(cluster, sort_keys=False))
    except (OSError, yaml.YAMLError) as error:
        raise ConfigError(f"{original}: cannot be copied to {copy}: {error}") from None
    return {node_labels.OFFERED: " ".join(sorted(offered))}


def _add_label_resources(cluster: dict[str, Any], config: Config) -> set[str]:
    types = cluster.get("available_node_types", {})
    selectors = {
        node_labels.resource_of(each): each for each in map(node_labels.selector_of, config.kinds.values())
    }
    added = [
        (name, resource)
        for name, node_type in types.items()
        if name != cluster.get("head_node_type")
        for resource, selector in selectors.items()
        if selector and node_labels.matches(node_type.get("labels", {}), selector)
    ]
    for name, resource in added:
        types[name]["resources"] = {**types[name].get("resources", {}), resource: 1}
        # Ray restarts running workers if their commands have changed, but not for new resources.
        cluster.setdefault("worker_setup_commands", []).append(shlex.join(["true", name, resource]))
    return {resource for _, resource in added}
