"""The `ray start` command of a node. This is the one home of Ray's ports and variables in a cluster."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from ray_sched.errors import ConfigError
from ray_sched.ray_access import ray_environment

GCS_PORT: Final = 6379
PORTS: Final = {
    "node-manager-port": 6380,
    "object-manager-port": 6381,
    "min-worker-port": 10002,
    "max-worker-port": 10999,
    "metrics-export-port": 8090,
}
"""Ray would choose random ports, which may be those of executors."""

_VARIABLES: Final = {
    **ray_environment.EVERY_NODE,
    # A raylet ends when it finds that the head has been replaced. By default it checks once a minute.
    "RAY_raylet_liveness_self_check_interval_ms": "5000",
}
_OF_HEAD: Final = {
    # Without CPUs, Ray would start the group's actors one after the other.
    "RAY_worker_maximum_startup_concurrency": "8",
}
_AUTOSCALER: Final = {
    # `ray up` asks for version 2. That one never starts the last worker of a local cluster, and does not
    # update a worker that has joined by itself. Version 1 ignores labels: see `cluster/node_labels.py`.
    "RAY_enable_autoscaler_v2": "0",
}
_OF_LOCAL_HEAD: Final = {
    # The autoscaler would abandon a node permanently if it is switched off for 15 minutes.
    "AUTOSCALER_NODE_START_WAIT_S": str(10**9),
}


class RayCommand:
    """A `ray start` command as the user gave it. Raises ConfigError if it is another command."""

    def __init__(self, words: Sequence[str]) -> None:
        if len(words) < 2 or (Path(words[0]).name, words[1]) != ("ray", "start"):
            raise ConfigError(f"the command after -- must begin with `ray start`, got {' '.join(words)!r}")
        self._flags = [word for word in words[2:] if word != "--block"]
        self.is_head = "--head" in self._flags
        if self.is_head == bool(self._value("address")):
            raise ConfigError(
                "`ray start` requires either --head, or --address with the address of the head node"
            )
        self.cluster_file = self._value("autoscaling-config")
        self.node_port = self._port("node-manager-port", PORTS["node-manager-port"])
        self._head_host, _, port = self._value("address").partition(":")
        self.gcs_port = _port_number("address", port) if port else self._port("port", GCS_PORT)
        if not self.is_head and not self._head_host:
            raise ConfigError(f"--address must name the head, got {self._value('address')!r}")

    @property
    def head_address(self) -> str:
        """`HOST:PORT` of the head that a worker joins."""
        return f"{self._head_host}:{self.gcs_port}"

    @property
    def own_name(self) -> str:
        """The hostname or address that the user has given to this node, or an empty string."""
        return self._value("node-ip-address") or self._provider().get("head_ip") or ""

    def own_ip(self) -> str:
        """Return the present address of this machine, which may change between starts. Raises ConfigError."""
        name = self.own_name
        try:
            if name and not is_loopback_name(name):
                return socket.gethostbyname(name)
            if not self.is_head:
                return _ip_towards(self._head_host)
        except (OSError, UnicodeError) as error:
            hosts = " or ".join(filter(None, (name, self._head_host)))
            raise ConfigError(f"cannot find or reach {hosts}: {error}") from None
        for worker in self._provider().get("worker_ips") or ():
            with contextlib.suppress(OSError, UnicodeError):  # its name may be unknown while it is off
                if not (ip := _ip_towards(worker)).startswith("127."):
                    return ip
        from ray.util import get_node_ip_address

        ip = str(get_node_ip_address())
        if name and ip.startswith("127."):
            raise ConfigError(
                f"{name} is a loopback address on this machine (see /etc/hosts), so no other machine could "
                "connect; use this machine's IP address instead"
            )
        return ip

    def words(self, ip: str, cluster_file: Path | None = None) -> list[str]:
        """Return the whole command for a node at this address. The user's flags replace the defaults."""
        defaults = [f"--{name}={port}" for name, port in PORTS.items()]
        if self.is_head:
            # Executors on the head would slow down the scheduler.
            defaults += ["--num-cpus=0", f"--port={GCS_PORT}", "--disable-usage-stats"]
        resolved = [f"--node-ip-address={ip}"]
        if not self.is_head:
            resolved.append(f"--address={self.head_address}")
        if cluster_file:
            resolved.append(f"--autoscaling-config={cluster_file}")
        return [ray_program(), "start", *defaults, *self._flags, *resolved]

    def variables(self, inherited: Mapping[str, str]) -> dict[str, str]:
        """Return the whole environment of the node. The user's variables replace the defaults."""
        defaults = _VARIABLES | _OF_HEAD if self.is_head else _VARIABLES
        if self._provider().get("type") == "local":
            defaults = defaults | _OF_LOCAL_HEAD
        required = _AUTOSCALER if self.cluster_file else {}
        return {**defaults, **inherited, **required}

    def _provider(self) -> dict[str, Any]:
        return dict(read_cluster_file(self.cluster_file)["provider"]) if self.cluster_file else {}

    def _port(self, flag: str, default: int) -> int:
        given = self._value(flag)
        return _port_number(flag, given) if given else default

    def _value(self, flag: str) -> str:
        """Return the last value of a flag, or an empty text."""
        found = ""
        for word, following in zip(self._flags, [*self._flags[1:], ""], strict=False):
            name, equals, value = word.partition("=")
            if name == f"--{flag}":
                found = value if equals else following
        return found


def is_loopback_name(name: str) -> bool:
    """Return whether a hostname resolves to loopback, as a machine's own name does on Debian."""
    if name and name.lower() != "localhost":
        with contextlib.suppress(OSError, UnicodeError):
            ip = socket.gethostbyname(name)
            return ip != name and ip.startswith("127.")
    return False


def _ip_towards(host: str) -> str:
    with socket.socket(type=socket.SOCK_DGRAM) as route:  # it sends nothing
        route.connect((host, GCS_PORT))
        return str(route.getsockname()[0])


def read_cluster_file(file: str) -> dict[str, Any]:
    """Return the cluster file that `ray up` has copied to the head. Raises ConfigError."""
    from ray_sched.config.yaml_files import read_yaml

    content = read_yaml(Path(file).expanduser())
    if not isinstance(content, dict) or not isinstance(content.get("provider"), dict):
        raise ConfigError(f"{file}: not a Ray cluster file, because it has no provider")
    return content


def ray_program() -> str:
    """Return the path of `ray` in this Python environment, which need not be activated."""
    return shutil.which("ray", path=os.path.dirname(sys.executable)) or "ray"


def _port_number(flag: str, text: str) -> int:
    if not text.isdecimal() or not 0 < int(text) < 2**16:
        raise ConfigError(f"--{flag} must have a port from 1 to 65535, got {text!r}")
    return int(text)
