"""Python environments for the requirements of releases, in a group that has its own Ray cluster.

Ray would copy the group's whole environment for each list of packages, and keep the copy only as long as the
cluster. `down` would have to delete all copies, and `up` to install everything again. Such a group has one
machine, so it builds the environments itself, in its state folder.

Each is a plain virtual environment with all packages of a lock (`package_locks.py`). The group's packages
come last on its search path, for Ray, ray_sched, and whatever the requirements do not reach.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shlex
import shutil
import site
import subprocess
import sys
import sysconfig
import threading
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from ray_sched.errors import DeployError
from ray_sched.ray_access.processes import machine_id
from ray_sched.ray_access.running_groups import state_folder
from ray_sched.releases.requirements import OF_GROUP, without_group_packages

KEPT: Final = 5
"""How many unused environments a group keeps for rollbacks."""
_BUILT: Final = "built"
"""The file that marks a complete environment. Its time is that of the last use."""

_locks: Final[dict[Path, threading.Lock]] = {}
"""By folder: held while an environment is built or deleted."""


class VirtualEnvironment:
    """A virtual environment. Its methods raise DeployError with the output of a command, or OSError."""

    def __init__(self, folder: Path, variables: Mapping[str, str], timeout_s: float) -> None:
        self.folder = folder
        self.python = str(folder / "bin/python")
        bases = dict.fromkeys(("base", "platbase"), str(folder))
        self.packages = Path(sysconfig.get_path("purelib", "posix_prefix", bases))
        self.variables = variables
        self._timeout_s = timeout_s

    def create(self, pip_version: str | None) -> None:
        """Create the environment with only pip, which reads the same configuration as the group's."""
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir(mode=0o700, parents=True)
        self.run(sys.executable, "-m", "virtualenv", "--no-periodic-update", "--no-setuptools", ".")
        (self.folder / "pip.conf").symlink_to(Path(sys.prefix, "pip.conf"))
        if pip_version:
            self.pip("install", f"pip{pip_version}")

    def write(self, name: str, lines: Iterable[str]) -> str:
        """Write a requirements file, and return its name."""
        (self.folder / name).write_text("\n".join(lines), "utf-8-sig")
        return name

    def pip(self, *arguments: str) -> None:
        # Without -I, pip would count the packages on PYTHONPATH as installed.
        self.run(self.python, "-I", "-m", "pip", "--disable-pip-version-check", *arguments)

    def run(self, *command: str) -> None:
        try:
            subprocess.run(
                command,
                cwd=self.folder,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                errors="replace",
                timeout=self._timeout_s,
                check=True,
            )
        except subprocess.CalledProcessError as error:
            raise DeployError(error.stdout) from None
        except subprocess.TimeoutExpired:
            raise DeployError(f"the installation did not finish within {self._timeout_s} s") from None


class AppEnvironment(VirtualEnvironment):
    """The environment for a `runtime_env` whose mapping `pip` has the lines of a lock."""

    def __init__(self, group: str, runtime_env: Mapping[str, Any]) -> None:
        self._runtime_env = runtime_env
        content = json.dumps(
            [runtime_env["pip"], sys.version, sys.base_prefix, site_folders()], sort_keys=True
        )
        super().__init__(
            _folder_of(group) / hashlib.sha256(content.encode()).hexdigest()[:16],
            {**os.environ, **runtime_env.get("env_vars", {})},
            runtime_env["config"]["setup_timeout_seconds"],
        )

    @property
    def is_built(self) -> bool:
        return (self.folder / _BUILT).exists()

    def runtime_env(self) -> dict[str, Any]:
        """Return the `runtime_env` of a process in this environment."""
        others = {name: value for name, value in self._runtime_env.items() if name != "pip"}
        variables = dict(others.get("env_vars", {}))
        variables["PATH"] = f"{self.folder}/bin:{variables.get('PATH', '${PATH}')}"
        variables["VIRTUAL_ENV"] = str(self.folder)
        return {**others, "py_executable": shlex.quote(self.python), "env_vars": variables}

    def build(self) -> None:
        """Install the packages, unless that is done. Raises DeployError with pip's output, or OSError."""
        with _locks.setdefault(self.folder, threading.Lock()):
            if self.is_built:
                return
            try:
                self._install(self._runtime_env["pip"])
            except (DeployError, OSError):
                shutil.rmtree(self.folder, ignore_errors=True)
                raise
            os.sync()  # after a power failure, the mark must not exist without the packages
            (self.folder / _BUILT).touch()

    def note_use(self) -> None:
        """Make this the latest environment that was used."""
        with contextlib.suppress(OSError):  # it is not built
            os.utime(self.folder / _BUILT)

    def _install(self, options: Mapping[str, Any]) -> None:
        self.create(options.get("pip_version"))
        file = self.write("requirements.txt", without_group_packages(options["packages"]))
        self.pip("install", "-r", file, *options["pip_install_options"])
        for module in (name.replace("-", "_") for name in OF_GROUP):
            if (self.packages / module / "__init__.py").exists():
                raise DeployError(f"a package has its own copy of {module}: remove it from the requirements")
        lines = [f"import site; site.addsitedir({each!a})\n" for each in site_folders()]
        (self.packages / "~group.pth").write_text("".join(lines))  # Python reads these files in order
        if options.get("pip_check"):
            self.pip("check")


def remove_unused(group: str, used: Collection[AppEnvironment]) -> None:
    """Delete a group's other environments in the background, except for the `KEPT` latest ones."""
    others = {*_folder_of(group).glob("*")} - {each.folder for each in used}
    for folder in sorted(others, key=_used_at, reverse=True)[KEPT:]:
        lock = _locks.setdefault(folder, threading.Lock())
        if lock.acquire(blocking=False):
            with contextlib.suppress(OSError):
                (folder / _BUILT).unlink()
            threading.Thread(target=_delete, args=(folder, lock), name="packages", daemon=True).start()


def _delete(folder: Path, held: threading.Lock) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    held.release()


def _used_at(folder: Path) -> float:
    try:
        return (folder / _BUILT).stat().st_mtime
    except OSError:  # it is incomplete
        return 0.0


def _folder_of(group: str) -> Path:
    return state_folder().absolute() / "packages" / f"{group}-{machine_id()}"


def site_folders() -> list[str]:
    """Return the folders of the group's packages, in the order of the search path."""
    return [each for each in sys.path if each in (*site.getsitepackages(), site.getusersitepackages())]
