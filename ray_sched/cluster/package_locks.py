"""Resolves the requirements of a release to a *lock*: the version and the hash of each package.

The installer resolves them for a new, empty environment. So the result does not depend on what the group has
installed. Every installation of the release uses the lock, and gets the same files or fails.

pip's report is described at https://pip.pypa.io/en/stable/reference/installation-report/.
"""

from __future__ import annotations

import importlib.util
import json
import os
import re
import sys
import sysconfig
import tempfile
from collections.abc import Collection, Mapping, Sequence
from importlib import metadata
from itertools import islice
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

from ray_sched.cluster.app_environments import VirtualEnvironment
from ray_sched.releases.requirements import OF_GROUP, PipLine, variable_names, with_variables
from ray_sched.wire.apps_pb2 import PackageLock

PYTHON: Final[str] = sysconfig.get_config_var("SOABI")
"""This Python and machine, such as `cpython-311-x86_64-linux-gnu`. Others need other wheels."""
WORKING_DIR: Final = "RAY_RUNTIME_ENV_CREATE_WORKING_DIR"
"""Ray sets this variable only while it installs packages."""
_LOCKED_VERSION: Final = re.compile(r"[\w.-]+==\S+")


def resolve(runtime_env: Mapping[str, Any], from_group: Collection[str]) -> PackageLock:
    """Return the lock for the packages in `pip` or `uv`. Raises DeployError with the installer's output.

    The lock leaves out the packages `from_group`.
    """
    options = runtime_env.get("uv") or runtime_env["pip"]
    variables = {WORKING_DIR: os.getcwd(), **os.environ, **runtime_env.get("env_vars", {})}
    lines = [PipLine(each.strip()) for each in options["packages"]]
    with tempfile.TemporaryDirectory(prefix="ray-sched-packages-") as folder:
        scratch = VirtualEnvironment(Path(folder), variables, runtime_env["config"]["setup_timeout_seconds"])
        scratch.create(options.get("pip_version"))
        files = [scratch.write("requirements.txt", options["packages"])]
        files += ["-c", scratch.write("constraints.txt", _constraints())]
        if runtime_env.get("uv"):
            packages = _resolve_with_uv(scratch, files, options, from_group)
        else:
            _provide(scratch, from_group)
            report = scratch.folder / "report.json"
            dry_run = "install", "--dry-run", "--report", report.name
            scratch.pip(*dry_run, "-r", *files, *options["pip_install_options"])
            found = json.loads(report.read_bytes())["install"]
            packages = _locked([each for each in found if _name_of(each) not in from_group], lines, variables)
    if all(_is_setting(line) or line.options.hash for line in lines):  # it may have hashes for any platform
        return PackageLock(lines=options["packages"])
    return PackageLock(lines=[*(line.text for line in lines if _is_setting(line)), *packages], python=PYTHON)


def fits(lock: PackageLock) -> bool:
    """Return whether a lock is for this Python and machine."""
    return lock.python in ("", PYTHON)


def versions_in(lock: PackageLock) -> list[str]:
    """Return requirements with the versions of a lock, without its hashes."""
    return [found[0] for line in lock.lines if (found := _LOCKED_VERSION.match(line))]


def _is_setting(line: PipLine) -> bool:
    """Return whether a line only says where packages come from, or which formats they may have."""
    names_packages = line.name or line.source or line.options.requirement or line.options.constraint
    return not names_packages and "require-hashes" not in line.text


def _constraints() -> list[str]:
    """Return the bounds that an executor needs, because the release's packages hide those of the group."""
    lines = [f"{each.name}=={each.version}" for each in _installed(OF_GROUP)]
    for own in _installed(["ray-sched"]):
        lines += [
            each for each in own.requires or () if "extra ==" not in each and PipLine(each).name != "ray"
        ]
    return lines


def _installed(names: Collection[str]) -> list[metadata.Distribution]:
    """Return the installed packages with these names. ray_sched may also be a plain folder on the path."""
    return [each for name in names for each in islice(metadata.distributions(name=name), 1)]


def _provide(scratch: VirtualEnvironment, names: Collection[str]) -> None:
    """Record packages of the group as installed, so that pip looks only for those of their extras."""
    for each in _installed(names):
        lines = ["Metadata-Version: 2.1", f"Name: {each.name}", f"Version: {each.version}"]
        lines += [f"Provides-Extra: {extra}" for extra in each.metadata.get_all("Provides-Extra") or ()]
        lines += [f"Requires-Dist: {needed}" for needed in each.requires or () if "extra ==" in needed]
        folder = scratch.packages / f"{each.name.replace('-', '_')}-{each.version}.dist-info"
        folder.mkdir()
        (folder / "METADATA").write_text("\n".join(lines))


def _resolve_with_uv(
    scratch: VirtualEnvironment, files: Sequence[str], options: Mapping[str, Any], left_out: Collection[str]
) -> list[str]:
    python = sys.executable
    if options.get("uv_version") or not importlib.util.find_spec("uv"):
        scratch.pip("install", f"uv{options.get('uv_version') or ''}")
        python = scratch.python
    lock = scratch.folder / "lock.txt"
    scratch.run(
        python, "-m", "uv", "pip", "compile", *files, "--python", scratch.python, "--output-file", lock.name,
        "--quiet", "--generate-hashes", "--no-header", "--no-annotate",
        *(f"--no-emit-package={name}" for name in left_out),
        *(with_variables(each, scratch.variables) for each in options.get("uv_pip_install_options", ())),
    )  # fmt: skip
    lines = lock.read_text().replace("\\\n", "").splitlines()
    return [" ".join(line.split()) for line in lines if line and not line.startswith("#")]


def _locked(found: Sequence[Any], lines: Sequence[PipLine], variables: Mapping[str, str]) -> list[str]:
    """Return a line for each package in pip's report.

    pip takes `--hash` only if all packages have one, and a repository has none. A file of `-r URL` may name
    an index. In both cases, each line has its file's URL, with the hash as a fragment.
    """
    by_url = not all(map(_hash_of, found)) or any(line.options.requirement for line in lines)
    locked = []
    for package in sorted(found, key=_name_of):
        name, digest = _name_of(package), _hash_of(package)
        if package["download_info"].get("dir_info", {}).get("editable"):
            line = f"-e {_url_of(package, lines, variables)}"
        elif by_url or package["is_direct"]:
            line = f"{name} @ {_url_of(package, lines, variables)}"
        else:
            line = f"{name}=={package['metadata']['version']}"
        locked.append(line if by_url else f"{line} --hash=sha256:{digest}")
    return locked


def _name_of(package: Any) -> str:
    return PipLine(package["metadata"]["name"]).name


def _hash_of(package: Any) -> str:
    return str(package["download_info"].get("archive_info", {}).get("hashes", {}).get("sha256", ""))


def _url_of(package: Any, lines: Sequence[PipLine], variables: Mapping[str, str]) -> str:
    """Return the URL of a package's file or commit.

    It has the names of variables, as the requirements do. pip reports their values, and omits credentials.
    """
    info = package["download_info"]
    repository = info.get("vcs_info")
    url = f"{repository['vcs']}+{info['url']}" if repository else info["url"]
    for source in [line.source for line in lines if "${" in line.source]:
        written = source.partition("#")[0]
        if ":" not in with_variables(written, variables):
            written = f"file://{written}"
        if repository and "@" in _without_credentials(written):  # a branch or a tag
            written = written.rpartition("@")[0]
        if _without_credentials(with_variables(written, variables)) == _without_credentials(url):
            url = written
            break
    else:
        for name in variable_names(line.text for line in lines):
            if value := variables.get(name):  # for example, a token in the path of an index
                url = re.sub(rf"(?<!\w){re.escape(value)}(?!\w)", f"${{{name}}}", url)
    parts = {"sha256": _hash_of(package), "subdirectory": info.get("subdirectory")}
    fragment = "&".join(f"{name}={value}" for name, value in parts.items() if value)
    return url + (f"@{repository['commit_id']}" if repository else "") + (f"#{fragment}" if fragment else "")


def _without_credentials(url: str) -> str:
    return unquote(re.sub(r"://[^/]*@", "://", url))
