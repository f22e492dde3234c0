"""The packages of a release. They extend the `runtime_env` of its kind, which Ray installs and caches.

Ray does not say whether an actor waits for capacity or for pip. So tasks without resources install the
packages before the release's first executor starts. No old executor is stopped for a slow or failing
installation, and further executors find the packages on their nodes.

A group with its own Ray cluster runs pip itself: see `app_environments.py`.
"""

from __future__ import annotations

import contextlib
import importlib
import logging
import math
import os
import re
import socket
import textwrap
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, TypeVar
from urllib.parse import quote, unquote

import ray
from ray.exceptions import RayTaskError, RuntimeEnvSetupError
from ray.runtime_env import RuntimeEnv

from ray_sched.cluster import ray_nodes
from ray_sched.cluster.app_environments import AppEnvironment, site_folders
from ray_sched.cluster.ray_environment import ANY_RAY
from ray_sched.code.requirements import OF_GROUP, PipLine, local_path, variable_names
from ray_sched.config import Config, KindConfig
from ray_sched.errors import DeployError, InvalidArgumentError

log = logging.getLogger(__name__)

T = TypeVar("T")
Variables = set[tuple[str, str]]
"""Names of variables with their values, which may differ between nodes. The value "" means unset."""

_OTHER_PYTHON: Final = ("conda", "container", "image_uri", "py_executable")
"""The fields of a `runtime_env` with which an executor would not see the packages."""
_PIP_OPTIONS: Final = ("--disable-pip-version-check",)
"""Ray's default also disables pip's cache. Each restart of a node would download and build everything."""
_PIP_FOR_SOME_HASHES: Final = ">=26.3"
"""Older versions of pip check hashes only if all packages have them."""
_REPOSITORY: Final = re.compile(r"(git|hg|svn|bzr)\+")
_PRINTED_TOKEN: Final = re.compile(r"://(\$\{\w+\}:(?!\$\{)|[^/\s]+/\S*\$\{)")
"""pip prints a URL's path, and a user name that is followed by a password. Ray logs what pip prints."""
_MERGED_LINE: Final = re.compile(
    r" \(from (line \d+ of|-r) (\S*ray_runtime_env_\w+|requirements)\.txt( \(line \d+\))?\)"
)
"""pip's reference to the file that it was given. The user's files have other line numbers."""
_SHORT_SECRET: Final = 5
"""A value with at most so many characters is masked only where it is a whole word."""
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
        if any(map(_PRINTED_TOKEN.search, requirements)):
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


def variables_of(requirements: Iterable[str], kind: KindConfig) -> Variables:
    """Return the variables that requirements name, as pip would see them on this node."""
    values = {**os.environ, **kind.runtime_env.get("env_vars", {})}
    names = variable_names(requirements) - variable_names([_IN_WORKING_DIR])
    return {(name, values.get(name, "")) for name in names}


def failure_text(error: BaseException, variables: Variables) -> str:
    """Return the end of the installer's output, without Ray's traceback and without secrets.

    The last line is a summary, because tables show only that.
    """
    _, *output = re.split(r"Last \d+ lines of \w+:\n", str(error), maxsplit=1)
    if isinstance(error, DeployError):
        output = [str(error)]
    text = output[0] if output else str(error).strip().rpartition("\n")[2]
    text = textwrap.dedent(_masked(_MERGED_LINE.sub("", text), variables))
    lines = [each for each in text.splitlines() if each.strip() and "already satisfied" not in each]
    shown = lines[-_ERROR_LINES:]
    errors = [each for each in lines if each.startswith("ERROR: ")]
    if "No module named pip" in text:
        shown.append("Install pip in the group's Python environment, for example with: uv pip install pip")
    elif "ResolutionImpossible" in text:
        shown.append("The requirements must agree with each other, with the kind's, and with ray_sched's.")
    elif errors and errors[-1] != lines[-1]:
        shown.append(errors[-1].partition(". ")[0])
    if unset := sorted(f"${{{name}}}" for name, value in variables if not value):
        shown.append(
            f"Set {', '.join(unset)} on all nodes, or in the kind's env_vars. pip does not see --env."
        )
    return "\n".join(["its requirements could not be installed:", *shown])


def _masked(text: str, variables: Variables) -> str:
    """Return a text without the values of variables, and without the credentials of URLs.

    pip prints parts of a value that has a URL's delimiters, and may change its case or its escapes.
    """
    secrets = set()
    for _, value in variables:
        parts = [] if os.path.exists(value) else re.split(r"[/:@#?&;\s]", value)
        for each in filter(None, [value, *parts]):
            secrets |= {each, quote(each), quote(each, safe=""), unquote(each)}
    for secret in sorted(secrets, key=len, reverse=True):
        pattern = re.escape(secret) if len(secret) > _SHORT_SECRET else rf"(?<!\w){re.escape(secret)}(?!\w)"
        text = re.sub(pattern, "****", text, flags=re.IGNORECASE)
    return re.sub(r"://[^/\s]+@", "://****@", text)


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
        self.variables = variables_of(requirements, kind)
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
                self.error = failure_text(error, self.variables)
                if not self._cancelled.is_set():
                    log.warning("a release failed to start: %s", self.error)
                self._cancelled.wait(_RETRY_S)
            else:
                self.has_succeeded = True
                return

    def _install(self) -> None:
        links = [link for each in self._requirements for link in PipLine(each).options.find_links]
        plain = replace(self._kind, runtime_env={"env_vars": self._kind.runtime_env.get("env_vars", {})})
        found = []
        if not self._environment:
            with contextlib.suppress(RayTaskError):  # a node may get ray_sched only from the kind
                found = self._on_nodes(plain, _inspect_node, self._requirements)
        if found:
            self.variables = {each for variables, _ in found for each in variables}
        if links := [link for link in links if local_path(link) and _IN_WORKING_DIR not in link]:
            self._on_nodes(plain, _check_links, links)
        if self._environment:
            self._environment.build()
        allowed = {name: {origins[name] for _, origins in found} for name in self._fixed() if found}
        self._on_nodes(self._kind, _check_environment, allowed)

    def _fixed(self) -> set[str]:
        """Return the group's packages, except for those that the kind itself installs from a URL."""
        options = self._kind.runtime_env.get("uv") or self._kind.runtime_env.get("pip") or {}
        lines = map(PipLine, options.get("packages", ()))
        return {*OF_GROUP} - {line.name for line in lines if line.source}

    def _on_nodes(self, kind: KindConfig, function: Callable[..., T], *arguments: object) -> list[T]:
        """Return a function's results from all nodes, or raise its error. A lost node does not count."""
        results = []
        remote = ray.remote(num_cpus=0, max_calls=1, max_retries=0)(function)
        tasks = [
            remote.options(**ray_nodes.options_beside(kind, node)).remote(*arguments) for node in self._nodes
        ]
        try:
            while tasks:
                if self._cancelled.is_set():
                    raise DeployError("the installation was cancelled")
                done, tasks = ray.wait(tasks, timeout=1)
                for future in [task.future() for task in done]:
                    if isinstance(future.exception(), (RuntimeEnvSetupError, RayTaskError, type(None))):
                        results.append(future.result())
            return results
        finally:
            for task in tasks:
                ray.cancel(task)


def _check_links(links: Sequence[str]) -> None:
    """Raise an error for a missing path of `--find-links`. pip would take the index's packages instead."""
    for link in links:
        if (path := local_path(link)) and not os.path.exists(path):
            raise FileNotFoundError(f"--find-links {link} does not exist on {socket.gethostname()}")


def _inspect_node(requirements: Sequence[str]) -> tuple[Variables, dict[str, str]]:
    return variables_of(requirements, KindConfig()), {name: _origin(name) for name in OF_GROUP}


def _origin(package: str) -> str:
    """Return pip's record of the URL or path from which a package was installed; "" for an index."""
    from importlib import metadata  # slow to import

    found = metadata.distributions(name=package, path=site_folders())
    return next((each.read_text("direct_url.json") or "" for each in found), "")


def _check_environment(origins: Mapping[str, Collection[str]]) -> None:
    """Check the new environment. This also compiles the modules, which Ray has copied without bytecode."""
    for name, allowed in origins.items():
        if _origin(name) not in ("", *allowed):
            raise ImportError(f"a URL or path replaces the group's {name}: remove it from the requirements")
    importlib.import_module("ray_sched.executor.executor_server")
