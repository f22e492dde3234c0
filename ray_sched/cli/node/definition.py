"""Everything that a node needs to start. `node start` saves it, so that each restart uses the same."""

from __future__ import annotations

import contextlib
import json
import os
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from ray_sched.cli.node.ray_command import RayCommand
from ray_sched.cluster.launch import config_loading
from ray_sched.cluster.launch.policy_check import with_checked_policy
from ray_sched.config import Config, PolicyConfig
from ray_sched.errors import ConfigError
from ray_sched.ray_access.processes import machine_id
from ray_sched.ray_access.running_groups import state_folder
from ray_sched.wire.curve import check_keys

_OF_SESSION: Final = ("SSH_", "XDG_SESSION_", "XDG_RUNTIME_DIR", "DBUS_", "SUDO_", "MOTD_", "SHLVL", "TERM")
"""The beginnings of variables that describe one login."""
_FOR_WORKERS: Final = ("stop_timeout_s",)
"""The settings that a worker reads. Its executors get all others from the head."""


@dataclass(frozen=True)
class NodeDefinition:
    command: list[str]
    settings: dict[str, Any]
    """The content of the file of settings. A later, faulty version of that file cannot prevent a restart."""
    kvs_path: str
    variables: dict[str, str]

    @classmethod
    def of(
        cls, command: Sequence[str], file: str | None, kvs_path: str, environ: Mapping[str, str]
    ) -> NodeDefinition:
        """Return the node that the command line describes. Raises ConfigError."""
        is_head = RayCommand(command).is_head
        if kvs_path and not is_head:
            raise ConfigError("--kvs-path is only valid on the head node, which runs the store")
        settings = config_loading.read_settings(Path(file).expanduser()) if file else {}
        if not is_head:
            settings = {name: settings[name] for name in _FOR_WORKERS if name in settings}
        variables = {name: value for name, value in environ.items() if not name.startswith(_OF_SESSION)}
        path = os.path.abspath(os.path.expanduser(kvs_path)) if kvs_path else ""
        return cls(list(command), settings, path, variables)

    @classmethod
    def load(cls, file: Path) -> NodeDefinition:
        """Return a saved node. Raises ConfigError."""
        try:
            return cls(**json.loads(file.read_text()))
        except (OSError, ValueError, TypeError) as error:
            raise ConfigError(f"{file}: cannot be read ({error}); run `ray-sched node start` again") from None

    def save(self, file: Path) -> None:
        """Replace a file at once. Only this user can read it, because variables may be secret."""
        with tempfile.NamedTemporaryFile("w", dir=file.parent, delete=False) as draft:
            json.dump(asdict(self), draft)
            draft.flush()
            os.fsync(draft.fileno())
        os.replace(draft.name, file)

    def with_variables(self, overrides: Mapping[str, str]) -> NodeDefinition:
        return replace(self, variables={**self.variables, **overrides})

    @property
    def ray(self) -> RayCommand:
        return RayCommand(self.command)

    def config(self) -> Config:
        """Return the settings, and create the folder of the store if it is missing. Raises ConfigError."""
        flags = {"policy.name": ("default", PolicyConfig.name)}  # a worker may lack the head's policy
        if self.ray.is_head:
            ip = self.ray.own_ip()
            flags = {"host": ("ray start", ip), "ray_address": ("ray start", f"{ip}:{self.ray.gcs_port}")}
        if self.kvs_path:
            _make_folder(Path(self.kvs_path).parent)
            flags["kvs.path"] = "--kvs-path", self.kvs_path
        config = config_loading.load(self.settings, self.variables, flags)
        if self.ray.is_head:
            check_keys(config.security.curve)
            config = with_checked_policy(config)
        return config


def node_file(name: str) -> Path:
    """Return the path of one of this machine's files in the state folder."""
    folder = state_folder() / "node"
    folder.mkdir(mode=0o700, exist_ok=True)
    # Machines may share a home folder. The first one owns `node`.
    owner = folder / "owner"
    with contextlib.suppress(OSError):  # it exists, or the disk is full
        owner.symlink_to(machine_id())
    if owner.is_symlink() and os.readlink(owner) != machine_id():
        folder = folder.with_name(f"node@{machine_id()}")
        folder.mkdir(mode=0o700, exist_ok=True)
    return folder / name


def _make_folder(folder: Path) -> None:
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"--kvs-path: cannot create the folder {folder}: {error.strerror}") from None
    if not os.access(folder, os.W_OK):
        raise ConfigError(f"--kvs-path: cannot write to {folder}; if it is a volume, mount it first")
