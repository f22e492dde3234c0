"""The systemd service that starts a node at boot and after a failure."""

from __future__ import annotations

import contextlib
import os
import pwd
import re
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from ray_sched.cluster.launch.supervisor import INTERRUPTED
from ray_sched.config import Config
from ray_sched.errors import RaySchedError
from ray_sched.ray_access.processes import MAX_FILES

SERVICE: Final = "ray-sched-node"
_UNIT_FILE: Final = Path(f"/etc/systemd/system/{SERVICE}.service")
_NEEDRESTART_FILE: Final = Path(f"/etc/needrestart/conf.d/{SERVICE}.conf")
_NEEDRESTART: Final = f"""\
# Written by `ray-sched node start`: an automatic update of a library must not restart the cluster.
$nrconf{{override_rc}}{{qr(^{SERVICE})}} = 0;
"""
_BOOTED: Final = Path("/run/systemd/system")
"""It exists if systemd is the init system: see sd_booted(3)."""
_OF_EVERY_SERVICE: Final = ("PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "LANGUAGE")
"""The variables of a login for which systemd has defaults, besides `LC_*`: see systemd.exec(5)."""


def unit(command: Sequence[str], config: Config) -> str:
    """Return the unit that runs a command as this user, in the current folder."""
    store = _quoted(os.path.dirname(config.kvs.path)) if config.kvs.path else ""
    return f"""\
# Written by `ray-sched node start`. For changes, use `systemctl edit {SERVICE}`.
[Unit]
Description=ray-sched node
Wants=network-online.target
After=network-online.target
RequiresMountsFor={store}
StartLimitIntervalSec=0

[Service]
Type=exec
User={os.getuid()}
WorkingDirectory={os.getcwd().replace("%", "%%")}
# SELinux does not let systemd itself run a program in a home folder.
ExecStart=/usr/bin/env {" ".join(_quoted(word.replace("$", "$$")) for word in command)}
Restart=on-failure
RestartSec=1
LimitNOFILE={MAX_FILES}
TasksMax=infinity
# Only the main process gets SIGTERM. It drains the node while Ray still runs.
KillMode=mixed
TimeoutStopSec={2 * config.stop_timeout_s + 10:.0f}
SuccessExitStatus={INTERRUPTED}
# An executor that uses up the memory is restarted; systemd would stop the whole node.
OOMPolicy=continue

[Install]
WantedBy=multi-user.target
"""


def install(text: str) -> None:
    """Write the unit, and let it start at boot. Raises RaySchedError without systemd or sudo."""
    if not _BOOTED.is_dir():
        raise RaySchedError("systemd is not running on this machine")
    run_as_root("tee", str(_UNIT_FILE), stdin=text)
    run_as_root("systemctl", "enable", SERVICE)  # this reloads all units
    if _NEEDRESTART_FILE.parent.is_dir() and not _NEEDRESTART_FILE.exists():
        with contextlib.suppress(RaySchedError):  # sudo may allow only the commands above
            run_as_root("tee", str(_NEEDRESTART_FILE), stdin=_NEEDRESTART)
    # Otherwise logind removes the user's shared memory, with its large values, at each logout.
    linger = ["loginctl", "enable-linger", pwd.getpwuid(os.getuid()).pw_name]
    subprocess.run(as_root(*linger), capture_output=True, check=False)  # without logind, nothing is removed


def begin_restart() -> subprocess.Popen[bytes]:
    """Return a process that ends when the service has started anew. Killing it cancels nothing."""
    return subprocess.Popen(as_root("systemctl", "restart", SERVICE))


def begin_disable() -> subprocess.Popen[bytes]:
    """Return a process that ends when the service has stopped. It then does not start at boot."""
    return subprocess.Popen(as_root("systemctl", "disable", "--quiet", "--now", SERVICE))


def is_in_use() -> bool:
    """Return whether the service runs, is about to restart, or starts at the next boot."""
    return is_active() or _property("UnitFileState") == "enabled"


def is_active() -> bool:
    return _property("ActiveState") in ("active", "activating", "deactivating")


def unit_variables() -> dict[str, str]:
    """Return what `Environment=` and `EnvironmentFile=` set for the service, as after `systemctl edit`."""
    with contextlib.suppress(RaySchedError, ValueError):
        words = shlex.split(_property("Environment"))
        for line in _property("EnvironmentFiles").splitlines():
            with contextlib.suppress(OSError, ValueError):  # it may be optional, or only for root
                lines = Path(line.rpartition(" (ignore_errors=")[0]).read_text().splitlines()
                words += [each.strip() for each in map(_unquoted, lines) if re.match(r"\s*\w+=", each)]
        return {name: value for name, _, value in (word.partition("=") for word in words)}
    return {}


def _unquoted(assignment: str) -> str:
    return re.sub(r"""^(\s*\w+=)(["'])(.*)\2\s*$""", r"\1\3", assignment)


def without_defaults(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of the running service that an operator has set, also with `EnvironmentFile=`."""
    defaults = {name for name in environ if name in _OF_EVERY_SERVICE or name.startswith("LC_")}
    defaults -= unit_variables().keys()
    return {name: value for name, value in environ.items() if name not in defaults}


def main_pid() -> int:
    return int(_property("MainPID") or 0)


def as_root(*command: str) -> list[str]:
    """Return a command that runs as root, or fails without asking for a password."""
    return [*command] if os.geteuid() == 0 else ["sudo", "--non-interactive", *command]


def _property(name: str) -> str:
    if not _BOOTED.is_dir() or not _UNIT_FILE.exists():
        return ""
    command = ["systemctl", "show", "--value", f"--property={name}", SERVICE]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode == 0:
        return done.stdout.strip()
    return run_as_root(*command).stdout.strip()  # without D-Bus, only root can ask


def run_as_root(
    *command: str, stdin: str = "", allowed: Sequence[int] = (0,)
) -> subprocess.CompletedProcess[str]:
    """Run a command as root. Raises RaySchedError unless its exit code is `allowed`."""
    try:
        done = subprocess.run(as_root(*command), input=stdin, capture_output=True, text=True, check=False)
    except OSError as error:
        raise RaySchedError(f"cannot run {error.filename}: {error.strerror}") from None
    if done.returncode not in allowed:
        raise RaySchedError(f"`{' '.join(as_root(*command))}` failed: {done.stderr.strip()}")
    return done


def _quoted(word: str) -> str:
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"'
