"""The packages of a release. They extend the `runtime_env` of its kind, which Ray installs and caches.

Ray does not say whether an actor waits for capacity or for pip. So tasks without resources install the
packages before the release's first executor starts. No old executor is stopped for a slow or failing
installation, and further executors find the packages on their nodes.

A group with its own Ray cluster runs pip itself: see `app_environments.py`.
"""

from __future__ import annotations

import importlib
import logging
import math
import os
import re
import socket
import textwrap
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

import ray
from ray.exceptions import RayTaskError, RuntimeEnvSetupError
from ray.runtime_env import RuntimeEnv

from ray_sched.cluster import ray_nodes
from ray_sched.cluster.app_environments import AppEnvironment, site_folders
from ray_sched.cluster.ray_environment import ANY_RAY
from ray_sched.code.requirements import PipLine, local_path, without_group_packages
from ray_sched.config import Config, KindConfig
from ray_sched.errors import DeployError, InvalidArgumentError

log = logging.getLogger(__name__)

_OTHER_PYTHON: Final = ("conda", "container", "image_uri", "py_executable")
"""The fields of a `runtime_env` with which an executor would not see the packages."""
_PIP_OPTIONS: Final = ("--disable-pip-version-check",)
"""Ray's default also disables pip's cache. Each restart of a node would download and build everything."""
_PIP_FOR_SOME_HASHES: Final = ">=26.3"
"""Older versions of pip check hashes only if all packages have them."""
_REPOSITORY: Final = re.compile(r"(git|hg|svn|bzr)\+")
_TOKEN_AS_USER: Final = re.compile(r"://\$\{\w+\}:(?!\$\{)")
"""pip prints a user name that is followed by a password, and Ray logs what pip prints."""
_IN_WORKING_DIR: Final = "${RAY_RUNTIME_ENV_CREATE_WORKING_DIR}"
"""Ray sets this variable only while it installs packages."""
_MIN_TIMEOUT_S: Final = 3600
"""The minimum for Ray's timeout of an installation.

Ray's own timeout leaves a half-built environment. So pip continues after a deployment's timeout.
"""
_MAX_TIMEOUT_S: Final = (2**31 - 1) // 1000
"""`subprocess` counts milliseconds in 32 bits."""
_RETRY_S: Final = 30.0
_ERROR_LINES: Final = 25


def with_requirements(kind: KindConfig, requirements: Sequence[str], timeout_s: float) -> KindConfig:
    """Return a kind that also installs these requirements. Raises InvalidArgumentError."""
    requirements = without_group_packages(requirements)  # version 0.6.0 has stored and sent such lines
    if not requirements:
        return kind
    environment = dict(kind.runtime_env)
    if field := next(filter(environment.get, _OTHER_PYTHON), None):
        raise InvalidArgumentError(
            f"requirements cannot be added to a kind whose runtime_env has `{field}`: install the packages "
            "there, or use another kind"
        )
    installer = "uv" if environment.get("uv") else "pip"
    try:  # Ray converts a list or a file name to a mapping
        options = dict(RuntimeEnv(**environment).get(installer) or {})
    except (ValueError, TypeError) as error:
        raise InvalidArgumentError(f"the kind's runtime_env is invalid: {error}") from None
    of_kind = options.get("packages", [])
    # Ray would open the URL of a line that begins with `-r` as a file.
    of_release = [f" {each}" if PipLine(each).options.requirement else each for each in requirements]
    options["packages"] = [*of_kind, *of_release, *_own_requirements()]
    if installer == "pip":
        options.setdefault("pip_install_options", [*_PIP_OPTIONS])
        if any(map(_TOKEN_AS_USER.search, requirements)):
            options["pip_install_options"] = [*options["pip_install_options"], "--quiet"]
        if of_kind or any(_REPOSITORY.match(PipLine(each).source) for each in requirements):
            options = _allowing_missing_hashes(options)
    timeout = {"setup_timeout_seconds": min(max(math.ceil(timeout_s), _MIN_TIMEOUT_S), _MAX_TIMEOUT_S)}
    config = {**environment.get("config", {}), **timeout}
    return replace(kind, runtime_env={**environment, installer: options, "config": config})


def _allowing_missing_hashes(options: dict[str, Any]) -> dict[str, Any]:
    """Return options with which pip checks the given hashes, and accepts other packages without any."""
    hashed = [each for each in options["packages"] if PipLine(each).options.hash]
    if not hashed:
        return options
    others = [each for each in options["packages"] if each not in {*hashed, "--require-hashes"}]
    return {
        "pip_version": _PIP_FOR_SOME_HASHES,
        **options,
        "packages": ["--no-require-hashes", *hashed, *others],  # pip takes the first line for a package
    }


def _own_requirements() -> list[str]:
    """Return what an executor needs, so that pip refuses a requirement that would break or replace it."""
    from importlib import metadata  # slow to import

    lines = [f"ray=={ray.__version__}"]
    for own in metadata.distributions(name="ray-sched", path=site_folders()):
        lines += [
            each for each in own.requires or () if "extra ==" not in each and PipLine(each).name != "ray"
        ]
        if not os.environ.get(ANY_RAY):  # otherwise pip would enforce our bounds for Ray
            lines.append(f"ray-sched=={own.version}")
    return lines


def own_environment(config: Config, kind: KindConfig) -> AppEnvironment | None:
    """Return the environment that the group builds for a result of `with_requirements`; None if Ray does."""
    needs_ray = config.ray_address or "working_dir" in kind.runtime_env  # see _IN_WORKING_DIR
    if needs_ray or not kind.runtime_env.get("pip"):
        return None
    return AppEnvironment(config.group_name, kind.runtime_env)


def failure_text(error: BaseException) -> str:
    """Return the end of the installer's output, without Ray's traceback and without passwords in URLs."""
    _, *output = re.split(r"Last \d+ lines of \w+:\n", str(error), maxsplit=1)
    if isinstance(error, DeployError):
        output = [str(error)]
    lines = output[0].splitlines() if output else str(error).strip().splitlines()[-1:]
    lines = [line for line in lines if line.strip() and "Requirement already satisfied" not in line]
    text = re.sub(r"://[^/\s]+@", "://****@", textwrap.dedent("\n".join(lines[-_ERROR_LINES:])))
    if "No module named pip" in text:
        text += "\nInstall pip in the group's Python environment, for example with: uv pip install pip"
    elif "ResolutionImpossible" in text:
        text += "\nThe requirements must agree with each other, with the kind's, and with ray_sched's."
    return f"its requirements could not be installed:\n{text}"


class Installation:
    """Prepares the packages of a release in a thread, and retries until it succeeds or is cancelled.

    It builds `environment`, if there is one. On `nodes`, it sets up and checks the kind's `runtime_env`.
    """

    def __init__(
        self,
        kind: KindConfig,
        requirements: Sequence[str],
        environment: AppEnvironment | None,
        nodes: Sequence[str],
    ) -> None:
        self.error = ""
        """Why the latest attempt has failed, or ""."""
        self.has_succeeded = False
        self._kind = kind
        self._requirements = requirements
        self._environment = environment
        self._nodes = nodes
        self._cancelled = threading.Event()
        threading.Thread(target=self._run, name="packages", daemon=True).start()

    def cancel(self) -> None:
        """Stop waiting and retrying. A running pip continues, because the next release may need it."""
        self._cancelled.set()

    def _run(self) -> None:
        while not self._cancelled.is_set():
            try:
                self._install()
            except Exception as error:  # whatever it is, the release has to show it
                self.error = failure_text(error)
                if not self._cancelled.is_set():
                    log.warning("a release failed to start: %s", self.error)
                self._cancelled.wait(_RETRY_S)
            else:
                self.has_succeeded = True
                return

    def _install(self) -> None:
        links = [link for each in self._requirements for link in PipLine(each).options.find_links]
        if links := [link for link in links if local_path(link) and _IN_WORKING_DIR not in link]:
            only_variables = {"env_vars": self._kind.runtime_env.get("env_vars", {})}
            self._on_nodes(replace(self._kind, runtime_env=only_variables), _check_links, links)
        if self._environment:
            self._environment.build()
        self._on_nodes(self._kind, _import_executor)

    def _on_nodes(self, kind: KindConfig, function: Callable[..., None], *arguments: object) -> None:
        """Run a function on all nodes, and raise its error. A node that is lost meanwhile does not count."""
        remote = ray.remote(num_cpus=0, max_calls=1, max_retries=0)(function)
        tasks = [
            remote.options(**ray_nodes.options_beside(kind, node)).remote(*arguments) for node in self._nodes
        ]
        try:
            while tasks:
                if self._cancelled.is_set():
                    raise DeployError("the installation was cancelled")
                done, tasks = ray.wait(tasks, timeout=1)
                for error in [task.future().exception() for task in done]:
                    if isinstance(error, (RuntimeEnvSetupError, RayTaskError)):
                        raise error
        finally:
            for task in tasks:
                ray.cancel(task)


def _check_links(links: Sequence[str]) -> None:
    """Raise an error for a missing path of `--find-links`. pip would take the index's packages instead."""
    for link in links:
        if (path := local_path(link)) and not os.path.exists(path):
            raise FileNotFoundError(f"--find-links {link} does not exist on {socket.gethostname()}")


def _import_executor() -> None:
    """Check the new environment. This also compiles the modules, which Ray has copied without bytecode."""
    importlib.import_module("ray_sched.executor.executor_server")
