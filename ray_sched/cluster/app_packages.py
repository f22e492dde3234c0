"""The packages of a release. They extend the `runtime_env` of its kind, which Ray installs and caches.

Ray does not say whether an actor waits for capacity or for pip. So tasks without resources install the
packages before the release's first executor starts. No old executor is stopped for a slow or failing
installation, and further executors find the packages on their nodes.
"""

from __future__ import annotations

import importlib
import math
import re
import textwrap
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import ray
from ray.exceptions import RayTaskError, RuntimeEnvSetupError
from ray.runtime_env import RuntimeEnv

from ray_sched.cluster import ray_nodes
from ray_sched.config import KindConfig
from ray_sched.errors import InvalidArgumentError

_OTHER_PYTHON: Final = ("conda", "container", "image_uri", "py_executable")
"""The fields of a `runtime_env` with which an executor would not see the packages."""
_PIP_OPTIONS: Final = ("--disable-pip-version-check",)
"""Ray's default also disables pip's cache. Each restart of a node would download and build everything."""
_MIN_TIMEOUT_S: Final = 3600
"""The minimum for Ray's timeout of an installation.

Ray's own timeout leaves a half-built environment. So pip continues after a deployment's timeout.
"""
_MAX_TIMEOUT_S: Final = 2**31 - 1
_ERROR_LINES: Final = 25


def with_requirements(kind: KindConfig, requirements: Sequence[str], timeout_s: float) -> KindConfig:
    """Return a kind that also installs these requirements. Raises InvalidArgumentError."""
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
    options["packages"] = [*options.get("packages", ()), *requirements, *_own_requirements()]
    if installer == "pip":
        options.setdefault("pip_install_options", [*_PIP_OPTIONS])
    timeout = {"setup_timeout_seconds": min(max(math.ceil(timeout_s), _MIN_TIMEOUT_S), _MAX_TIMEOUT_S)}
    config = {**environment.get("config", {}), **timeout}
    return replace(kind, runtime_env={**environment, installer: options, "config": config})


def _own_requirements() -> list[str]:
    """Return what an executor needs, so that pip refuses a requirement that would break it."""
    from importlib import metadata  # slow to import

    try:
        declared = metadata.requires("ray-sched") or []
    except metadata.PackageNotFoundError:  # it is only on the search path
        declared = []
    others = [each for each in declared if "extra ==" not in each and not re.match(r"ray\b", each)]
    return [*others, f"ray=={ray.__version__}"]


def failure_text(error: BaseException) -> str:
    """Return the end of the installer's output, without Ray's traceback and without passwords in URLs."""
    _, *output = re.split(r"Last \d+ lines of \w+:\n", str(error), maxsplit=1)
    lines = output[0].splitlines() if output else str(error).strip().splitlines()[-1:]
    lines = [line for line in lines if line.strip() and "Requirement already satisfied" not in line]
    text = re.sub(r"://[^/\s]+@", "://****@", textwrap.dedent("\n".join(lines[-_ERROR_LINES:])))
    if "No module named pip" in text:
        text += "\nInstall pip in the group's Python environment, for example with: uv pip install pip"
    elif "ResolutionImpossible" in text:
        text += "\nThe requirements must agree with each other, with the kind's, and with ray_sched's."
    return f"its requirements could not be installed:\n{text}"


class Installation:
    """Installs a kind's `runtime_env` on all nodes on which its executors can run."""

    def __init__(self, kind: KindConfig, *, is_own_cluster: bool) -> None:
        check = ray.remote(num_cpus=0, max_calls=1, max_retries=0)(_import_executor)
        self._tasks = [
            check.options(**ray_nodes.options_beside(kind, node)).remote()
            for node in ray_nodes.suitable_nodes(kind, is_own_cluster)
        ]
        self._results = [task.future() for task in self._tasks]

    @property
    def error(self) -> str:
        """Why the installation has failed, or "". A node that was lost meanwhile does not count."""
        errors = [result.exception() for result in self._results if result.done()]
        failures = [error for error in errors if isinstance(error, (RuntimeEnvSetupError, RayTaskError))]
        return failure_text(failures[0]) if failures else ""

    @property
    def has_succeeded(self) -> bool:
        return all(result.done() for result in self._results) and not self.error

    def cancel(self) -> None:
        for task in self._tasks:
            ray.cancel(task)


def _import_executor() -> None:
    """Check the new environment. This also compiles the modules, which Ray has copied without bytecode."""
    importlib.import_module("ray_sched.executor.executor_server")
