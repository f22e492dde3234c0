"""The packages of a release. They extend the `runtime_env` of its kind, which Ray installs and caches.

First the requirements are resolved to a lock (`package_locks.py`), which the Scheduler stores with the
release. Only a lock is ever installed.

Ray does not say whether an actor waits for capacity or for pip. So tasks without resources install the
packages before the release's first executor starts. No old executor is stopped for a slow or failing
installation, and further executors find the packages on their nodes.

A group with its own Ray cluster runs pip itself: see `app_environments.py`.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import json
import logging
import math
import os
import re
import socket
import textwrap
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from importlib import metadata
from typing import Any, Final, TypeVar
from urllib.parse import quote, unquote

import ray
from ray.exceptions import RayTaskError, RuntimeEnvSetupError
from ray.runtime_env import RuntimeEnv

from ray_sched.cluster import package_locks, ray_nodes
from ray_sched.cluster.app_environments import AppEnvironment
from ray_sched.config import Config, KindConfig
from ray_sched.errors import DeployError, InvalidArgumentError
from ray_sched.releases.requirements import OF_GROUP, PipLine, local_path, variable_names, with_variables
from ray_sched.wire.apps_pb2 import PackageLock

log = logging.getLogger(__name__)

T = TypeVar("T")
Variables = set[tuple[str, str]]
"""Names of variables with their values, which may differ between nodes. The value "" means unset."""

_OTHER_PYTHON: Final = ("conda", "container", "image_uri", "py_executable")
"""The fields of a `runtime_env` with which an executor would not see the packages."""
_OPTIONS: Final = {"pip": "pip_install_options", "uv": "uv_pip_install_options"}
"""Ray's default for them disables the cache. Each restart of a node would download and build everything."""
_EXACTLY: Final = ("--no-deps", "--force-reinstall")
"""Ray's environment also has the node's packages. These must not take the place of a lock's."""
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
_IN_WORKING_DIR: Final = f"${{{package_locks.WORKING_DIR}}}"
_MIN_TIMEOUT_S: Final = 3600
"""The minimum for Ray's timeout of an installation.

Ray's own timeout leaves a half-built environment. So pip continues after a deployment's timeout.
"""
_MAX_TIMEOUT_S: Final = (2**31 - 1) // 1000
"""`subprocess` counts milliseconds in 32 bits."""
_RETRY_S: Final = 30.0
_ERROR_LINES: Final = 25


def with_requirements(kind: KindConfig, requirements: Sequence[str], timeout_s: float) -> KindConfig:
    """Return a kind that also has these requirements, for resolving. Raises InvalidArgumentError."""
    installer, options = _installer_of(kind)
    of_kind = options.get("packages", [])
    options["packages"] = [*of_kind, *requirements]
    has_repository = any(_REPOSITORY.match(PipLine(each).source) for each in requirements)
    if installer == "pip" and (of_kind or has_repository):
        options = _allowing_missing_hashes(options)
    return _with_options(kind, installer, options, timeout_s)


def with_lock(kind: KindConfig, lock: PackageLock, timeout_s: float) -> KindConfig:
    """Return a kind that installs exactly the packages of a lock. Raises InvalidArgumentError."""
    installer, options = _installer_of(kind)
    options["packages"] = [*lock.lines]
    options[_OPTIONS[installer]] = [*options[_OPTIONS[installer]], *_EXACTLY]
    if installer == "pip" and any(map(_PRINTED_TOKEN.search, lock.lines)):
        options[_OPTIONS[installer]].append("--quiet")
    return _with_options(kind, installer, options, timeout_s)


def packages_hash(kind: KindConfig) -> str:
    """Return a hash of a kind's own packages, for `PackageLock.of_kind`. Raises InvalidArgumentError."""
    return hashlib.sha256(json.dumps(_installer_of(kind), sort_keys=True).encode()).hexdigest()[:16]


def _installer_of(kind: KindConfig) -> tuple[str, dict[str, Any]]:
    """Return "pip" or "uv", and a copy of that mapping in a kind's `runtime_env`."""
    if field := next(filter(kind.runtime_env.get, _OTHER_PYTHON), None):
        raise InvalidArgumentError(
            f"requirements cannot be added to a kind whose runtime_env has `{field}`: install the packages "
            "there, or use another kind"
        )
    installer = "uv" if kind.runtime_env.get("uv") else "pip"
    try:  # Ray converts a list or a file name to a mapping
        options = dict(RuntimeEnv(**kind.runtime_env).get(installer) or {})
    except (ValueError, TypeError) as error:
        raise InvalidArgumentError(f"the kind's runtime_env is invalid: {error}") from None
    options.setdefault(_OPTIONS[installer], ["--disable-pip-version-check"] if installer == "pip" else [])
    return installer, options


def _with_options(kind: KindConfig, installer: str, options: dict[str, Any], timeout_s: float) -> KindConfig:
    timeout = {"setup_timeout_seconds": min(max(math.ceil(timeout_s), _MIN_TIMEOUT_S), _MAX_TIMEOUT_S)}
    config = {**kind.runtime_env.get("config", {}), **timeout}
    return replace(kind, runtime_env={**kind.runtime_env, installer: options, "config": config})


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


def is_built_here(config: Config, kind: KindConfig) -> bool:
    """Return whether the group builds the environments of a kind's releases. Otherwise Ray does."""
    return not (config.ray_address or "working_dir" in kind.runtime_env or kind.runtime_env.get("uv"))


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
        output = [str(error.cause if isinstance(error, RayTaskError) else error)]
    text = output[0] if output else str(error).strip().rpartition("\n")[2]
    text = textwrap.dedent(_masked(_MERGED_LINE.sub("", text), variables))
    lines = [each for each in text.splitlines() if each.strip() and "already satisfied" not in each]
    shown = lines[-_ERROR_LINES:]
    errors = [each for each in lines if each.startswith("ERROR: ")]
    if "ResolutionImpossible" in text:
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
    """Runs one step for a release's packages in a thread, and retries until it succeeds or is cancelled.

    Args:
        kind: The release's kind, as it is in the settings.
        requirements: The release's requirements.
        nodes: The nodes that get the packages.
    """

    def __init__(self, kind: KindConfig, requirements: Sequence[str], nodes: Sequence[str]) -> None:
        self.error = ""
        """Why the latest attempt has failed, or ""."""
        self.is_installed = False
        self.lock: PackageLock | None = None
        """The result of `resolve`."""
        self.variables = variables_of(requirements, kind)
        self._kind = kind
        self._requirements = requirements
        self._nodes = nodes
        self._cancelled = threading.Event()

    def resolve(self, wanted: KindConfig, *, is_here: bool) -> None:
        """Begin to resolve a result of `with_requirements`: in this process, or else on a node."""
        self._start(lambda: self._resolve(wanted, is_here=is_here))

    def install(self, locked: KindConfig, environment: AppEnvironment | None) -> None:
        """Begin to build `environment`, if there is one, and to set up and check `locked` on the nodes."""
        self._start(lambda: self._install(locked, environment))

    def cancel(self) -> None:
        """Stop waiting and retrying. A running pip continues, because the next release may need it."""
        self._cancelled.set()

    def _start(self, step: Callable[[], None]) -> None:
        threading.Thread(target=self._run, args=(step,), name="packages", daemon=True).start()

    def _run(self, step: Callable[[], None]) -> None:
        while not self._cancelled.is_set():
            try:
                step()
            except Exception as error:  # whatever it is, the release has to show it
                self.error = failure_text(error, self.variables)
                if not self._cancelled.is_set():
                    log.warning("a release failed to start: %s", self.error)
                self._cancelled.wait(_RETRY_S)
            else:
                self.error = ""
                return

    def _resolve(self, wanted: KindConfig, *, is_here: bool) -> None:
        links = [link for each in self._requirements for link in PipLine(each).options.find_links]
        links = [link for link in links if local_path(link) and _IN_WORKING_DIR not in link]
        if is_here:
            _check_links(links, self._kind.runtime_env.get("env_vars", {}))
            lock = package_locks.resolve(wanted.runtime_env, OF_GROUP)
        else:
            lock = self._resolve_on_node(wanted, links)
        lock.of_kind = packages_hash(self._kind)
        self.lock = lock

    def _resolve_on_node(self, wanted: KindConfig, links: Sequence[str]) -> PackageLock:
        own = map(PipLine, _installer_of(self._kind)[1].get("packages", ()))
        from_kind = {line.name for line in own if line.source}
        others = {name: value for name, value in self._kind.runtime_env.items() if name not in _OPTIONS}
        kind = replace(self._kind, runtime_env=others)
        nodes = self._nodes or [ray.get_runtime_context().get_node_id()]  # the autoscaler may add the first
        try:
            found = self._on_nodes(nodes, kind, variables_of, self._requirements, KindConfig())
        except RayTaskError:  # a node may get ray_sched only from the kind
            kind = self._kind
            from_kind.add("ray-sched")
        else:
            self.variables = {each for variables in found for each in variables} or self.variables
        if links:
            self._on_nodes(nodes, kind, _check_links, links, {})
        from_group = {*OF_GROUP} - from_kind
        for node in nodes:
            for lock in self._on_nodes([node], kind, _serialized_lock, wanted.runtime_env, from_group):
                return PackageLock.FromString(lock)
        raise DeployError("the nodes of the release's kind were lost")

    def _install(self, locked: KindConfig, environment: AppEnvironment | None) -> None:
        if environment:
            environment.build()
        elif variable_names(self._requirements):
            plain = replace(locked, runtime_env={"env_vars": locked.runtime_env.get("env_vars", {})})
            with contextlib.suppress(RayTaskError):  # a node may get ray_sched only from the kind
                found = self._on_nodes(self._nodes, plain, variables_of, self._requirements, KindConfig())
                self.variables = {each for variables in found for each in variables} or self.variables
        self._on_nodes(self._nodes, locked, check_environment)
        self.is_installed = True

    def _on_nodes(
        self, nodes: Sequence[str], kind: KindConfig, function: Callable[..., T], *arguments: object
    ) -> list[T]:
        """Return a function's results from all nodes, or raise its error. A lost node does not count."""
        results = []
        remote = ray.remote(num_cpus=0, max_calls=1, max_retries=0)(function)
        tasks = [remote.options(**ray_nodes.options_beside(kind, node)).remote(*arguments) for node in nodes]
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


def _check_links(links: Sequence[str], variables: Mapping[str, str]) -> None:
    """Raise an error for a missing path of `--find-links`. pip would take the index's packages instead."""
    for link in links:
        if (path := local_path(with_variables(link, variables))) and not os.path.exists(path):
            raise FileNotFoundError(f"--find-links {link} does not exist on {socket.gethostname()}")


def _serialized_lock(runtime_env: Mapping[str, Any], from_group: set[str]) -> bytes:
    return package_locks.resolve(runtime_env, from_group).SerializeToString()


def check_environment() -> None:
    """Raise an error if this process's packages would break an executor.

    The import also compiles the modules, which Ray has copied without bytecode.
    """
    from packaging.requirements import Requirement

    unvisited, seen = [*OF_GROUP], {*OF_GROUP}
    while unvisited:
        with contextlib.suppress(metadata.PackageNotFoundError):  # the import shows whether it is needed
            package = metadata.distribution(unvisited.pop())
            for needed in map(Requirement, package.requires or ()):
                if needed.name in OF_GROUP or (needed.marker and not needed.marker.evaluate({"extra": ""})):
                    continue
                if not needed.specifier.contains(version := metadata.version(needed.name), prereleases=True):
                    raise DeployError(
                        f"executors need {package.name}, which needs {needed.name}{needed.specifier}, but "
                        f"the release has {version}: change that version in the requirements"
                    )
                if needed.name not in seen:
                    seen.add(needed.name)
                    unvisited.append(needed.name)
    importlib.import_module("ray_sched.executor.executor_server")
