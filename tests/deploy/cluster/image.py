"""The disk with which every machine begins: a bare Debian, on which the setup commands of `cluster.yaml` ran.

`make build/machine/installed` installs or updates it: first Debian, and then the rest with this module. That
needs the package registries, which the machines cannot reach.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Sequence
from typing import Final

import yaml

from tests.deploy.played.containers import GROUP_ID, ROOT, USER_ID

FOLDER: Final = ROOT / "build/machine"
INSTALLED: Final = FOLDER / "installed"
USER: Final = "ubuntu"
HOME: Final = f"/home/{USER}"
PROJECT: Final = f"{HOME}/project"
"""The clone from which `ray up` runs."""
_FOR_REGISTRIES: Final = ("/usr/local/share/ca-certificates", "/etc/pip.conf", "/etc/xdg/pip")
"""How this machine reaches the package registries. The image gets copies, because packages change them."""
_PREPARE: Final = f"""
useradd --create-home --shell /bin/bash --uid {USER_ID} --gid {GROUP_ID} {USER}
echo '{USER} ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/{USER}
install -d -m 700 {HOME}/.ssh
ssh-keygen -q -t ed25519 -N '' -f {HOME}/.ssh/id_ed25519
cp {HOME}/.ssh/id_ed25519.pub {HOME}/.ssh/authorized_keys
systemctl --quiet mask timers.target getty.target
"""


def as_ray_does(command: str) -> list[str]:
    """Return how Ray runs a command through SSH."""
    return ["bash", "--login", "-c", "-i", f"source ~/.bashrc; ({command})"]


def install() -> None:
    home = FOLDER / HOME.lstrip("/")
    INSTALLED.unlink(missing_ok=True)
    if not home.exists():
        _run(["sh", "-ec", _PREPARE])
        subprocess.run(
            ["cp", "-r", "--parents", *filter(os.path.exists, _FOR_REGISTRIES), FOLDER], check=True
        )
    cluster = yaml.safe_load((ROOT / "cluster.yaml").read_text())
    for name in ("project", "ray_sched"):
        shutil.rmtree(home / name, ignore_errors=True)
        shutil.copytree(ROOT, home / name, ignore=shutil.ignore_patterns(*cluster["rsync_exclude"]))
    _run(["chown", "-R", f"{USER_ID}:{GROUP_ID}", HOME])
    kept = ",".join(name for name in os.environ if name.startswith("PIP_") or name.endswith("_CA_BUNDLE"))
    for command in (*cluster["setup_commands"], *cluster["head_setup_commands"]):
        _run(["sudo", "-iu", USER, f"--preserve-env={kept}", *as_ray_does(command)])
    # Only the packages stay. `ray up` has to bring the rest.
    shutil.rmtree(home / "ray_sched")
    shutil.copyfile(FOLDER / "etc/skel/.bashrc", home / ".bashrc")
    INSTALLED.touch()


def _run(command: Sequence[str]) -> None:
    """Run a command in the image, with this machine's network, but with none of its files."""
    script = f'mount -t proc -o ro proc {FOLDER}/proc && exec chroot {FOLDER} "$@"'
    subprocess.run(
        ["unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", script, "sh", *command],
        check=True,
        stdin=subprocess.DEVNULL,
        env={**os.environ, "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
    )


if __name__ == "__main__":
    install()
