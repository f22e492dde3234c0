"""Plays machines of AWS: a bare Debian, on which Ray runs the commands of `cluster.yaml`.

`python -m tests.deploy.played.machines` installs one in `build/machine`, which needs the package registries.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import yaml
from ray.autoscaler._private.monitor import BASE_READONLY_CONFIG

from tests.deploy.played.containers import GROUP_ID, OWN_TMP, ROOT, USER_ID

FOLDER: Final = ROOT / "build/machine"
INSTALLED: Final = FOLDER / "installed"
CLUSTER: Final[dict[str, Any]] = yaml.safe_load((ROOT / "cluster.yaml").read_text())
USER: Final = CLUSTER["auth"]["ssh_user"]
TOKEN: Final = "0123456789abcdef" * 4
FOR_PACKAGES: Final = ("/usr/local/share/ca-certificates", "/etc/pip.conf", "/etc/xdg/pip")
"""How this machine reaches the package registries. The new system gets copies, because packages change these
files."""


def as_ray_does(command: str) -> list[str]:
    """Return how Ray runs a command through SSH."""
    return ["bash", "--login", "-c", "-i", f"source ~/.bashrc; ({command})"]


class Machine:
    home = Path("/home", USER)
    env = {"USER": USER}  # noqa: RUF012

    def mounts(self, folder: Path) -> Sequence[str]:
        return ["--bind", str(FOLDER), "/", *OWN_TMP]


def install() -> None:
    """Make what an image of Debian has, copy files as Ray does, and run the setup commands."""
    subprocess.run(
        ["debootstrap", "--variant=minbase", "--include=sudo,hostname", "bookworm", FOLDER], check=True
    )
    _run_as_root(
        f"useradd --create-home --shell /bin/bash --uid {USER_ID} --gid {GROUP_ID} {USER} && "
        f"echo '{USER} ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/{USER}"
    )
    subprocess.run(["cp", "-r", "--parents", *filter(os.path.exists, FOR_PACKAGES), FOLDER], check=True)
    for target, source in CLUSTER["file_mounts"].items():
        path = FOLDER / target.lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        if source == ".":
            shutil.copytree(ROOT, path, ignore=shutil.ignore_patterns(*CLUSTER["rsync_exclude"]))
        else:
            path.write_text(TOKEN)
            path.chmod(0o600)
    # Ray writes how its autoscaler gets further machines. There are none.
    (FOLDER / "home" / USER / "ray_bootstrap_config.yaml").write_text(yaml.safe_dump(BASE_READONLY_CONFIG))
    _run_as_root(f"chown -R {USER_ID}:{GROUP_ID} /home/{USER}")
    for command in CLUSTER["setup_commands"]:
        sys.stdout.write(f"{command}\n")
        _run(
            ["sudo", "-iu", USER, f"--preserve-env={','.join(_registry_variables())}", *as_ray_does(command)]
        )
    INSTALLED.touch()


def _registry_variables() -> list[str]:
    return [name for name in os.environ if name.startswith("PIP_") or name.endswith("_CA_BUNDLE")]


def _run_as_root(command: str) -> None:
    _run(["sh", "-c", command])


def _run(command: Sequence[str]) -> None:
    """Run a command in the new system, with this machine's network, but with none of its files."""
    script = f'mount -t proc -o ro proc {FOLDER}/proc && exec chroot {FOLDER} "$@"'
    subprocess.run(
        ["unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", script, "sh", *command],
        check=True,
        env={**os.environ, "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
    )


if __name__ == "__main__":
    install()
