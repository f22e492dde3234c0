"""Python environments for the requirements of releases, in a group that has its own Ray cluster.

Ray would copy the group's whole environment for each list of packages, and keep the copy only as long as the
cluster. `down` would have to delete all copies, and `up` to install everything again. Such a group has one
machine, so it builds the environments itself, in its state folder. Each has only the additional packages, and
finds the others in the group's environment.
"""

from __future__ import annotations

import contextlib
import functools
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
import venv
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

from ray_sched.cluster.launch.processes import machine_id
from ray_sched.cluster.launch.running_groups import state_folder
from ray_sched.code.requirements import OF_GROUP
from ray_sched.errors import DeployError

KEPT: Final = 5
"""How many unused environments a group keeps for rollbacks."""
_BUILT: Final = "built"
"""The file that marks a complete environment. Its time is that of the last use."""

_locks: Final[dict[Path, threading.Lock]] = {}
"""By folder: held while an environment is built or deleted."""


class AppEnvironment:
    """The environment for a `runtime_env` with the mapping `pip`."""

    def __init__(self, group: str, runtime_env: Mapping[str, Any]) -> None:
        self._runtime_env = runtime_env
        content = json.dumps([runtime_env["pip"], _group_environment()], sort_keys=True)
        self.folder = _folder_of(group) / hashlib.sha256(content.encode()).hexdigest()[:16]
        self._python = str(self.folder / "bin/python")
        bases = dict.fromkeys(("base", "platbase"), str(self.folder))
        self._packages = Path(sysconfig.get_path("purelib", "posix_prefix", bases))

    @property
    def is_built(self) -> bool:
        return (self.folder / _BUILT).exists()

    def runtime_env(self) -> dict[str, Any]:
        """Return the `runtime_env` of a process in this environment."""
        others = {name: value for name, value in self._runtime_env.items() if name != "pip"}
        variables = dict(others.get("env_vars", {}))
        variables["PATH"] = f"{self.folder}/bin:{variables.get('PATH', '${PATH}')}"
        variables["VIRTUAL_ENV"] = str(self.folder)
        return {**others, "py_executable": shlex.quote(self._python), "env_vars": variables}

    def build(self) -> None:
        """Install the packages, unless that is done. Raises DeployError with pip's output, or OSError."""
        with _locks.setdefault(self.folder, threading.Lock()):
            if self.is_built:
                return
            try:
                self._create()
                self._install(self._runtime_env["pip"])
                self._remove_group_packages()
            except (DeployError, OSError):
                shutil.rmtree(self.folder, ignore_errors=True)
                raise
            os.sync()  # after a power failure, the mark must not exist without the packages
            (self.folder / _BUILT).touch()

    def note_use(self) -> None:
        """Make this the latest environment that was used."""
        with contextlib.suppress(OSError):  # it is not built
            os.utime(self.folder / _BUILT)

    def _create(self) -> None:
        venv.create(self.folder, clear=True, symlinks=True)
        lines = [f"import site; site.addsitedir({each!a})\n" for each in site_folders()]
        (self._packages / "group.pth").write_text("".join(lines))
        (self.folder / "pip.conf").symlink_to(Path(sys.prefix, "pip.conf"))

    def _install(self, options: Mapping[str, Any]) -> None:
        if version := options.get("pip_version"):
            self._pip("install", f"pip{version}")
        file = self.folder / "requirements.txt"
        file.touch(mode=0o600)
        file.write_text("\n".join(options["packages"]), "utf-8-sig")
        self._pip("install", "-r", file.name, *options["pip_install_options"])
        if options.get("pip_check"):
            self._pip("check")

    def _remove_group_packages(self) -> None:
        """Remove copies of Ray and ray_sched. pip installs one from a URL even if the group has it."""
        for name in OF_GROUP:
            module = name.replace("-", "_")
            if any(self._packages.glob(f"{module}-*-info")):
                self._pip("uninstall", "--yes", name)
            if (self._packages / module / "__init__.py").exists():
                raise DeployError(f"a package has its own copy of {module}: remove it from the requirements")

    def _pip(self, *arguments: str) -> None:
        timeout_s = self._runtime_env["config"]["setup_timeout_seconds"]
        try:
            subprocess.run(
                [self._python, "-m", "pip", "--disable-pip-version-check", *arguments],
                cwd=self.folder,
                env={**os.environ, **self._runtime_env.get("env_vars", {})},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                errors="replace",
                timeout=timeout_s,
                check=True,
            )
        except subprocess.CalledProcessError as error:
            raise DeployError(error.stdout) from None
        except subprocess.TimeoutExpired:
            raise DeployError(f"pip did not finish within {timeout_s} s") from None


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


@functools.cache
def _group_environment() -> list[str]:
    """Return what identifies the group's Python and packages. pip leaves out what it finds there."""
    installed = [str(each) for folder in site_folders() for each in Path(folder).glob("*-info")]
    return [sys.version, sys.base_prefix, *sorted(installed)]
