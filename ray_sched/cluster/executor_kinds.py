"""How many executors of a kind may run, and how its latest start went. `executors.py` starts them.

Each release counts as a kind, too. That includes a *nameless release*, which runs functions with `setup`
outside apps (`core/catalog/nameless_releases.py`).
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from ray_sched.cluster import package_locks, ray_nodes
from ray_sched.cluster.app_environments import AppEnvironment
from ray_sched.cluster.app_packages import Installation, is_built_here, with_lock, with_requirements
from ray_sched.cluster.messages import WantedRelease
from ray_sched.config import Config, KindConfig
from ray_sched.config.cores import usable_cores
from ray_sched.core.backoff import Backoff
from ray_sched.core.scheduling.scaling import Scaling
from ray_sched.errors import InvalidArgumentError
from ray_sched.wire.apps_pb2 import PackageLock
from ray_sched.wire.kinds import CPU, GPU, is_nameless

MAX_CRASHES: Final = 2
"""If so many executors in a row end while they load a nameless release, its waiting calls fail."""
CRASH_BACKOFF_S: Final = 5.0
"""How long the calls of a nameless release fail after `MAX_CRASHES`. The next call tries again."""
START_BACKOFF: Final = Backoff(0.2, 30.0)
"""The delays before an executor that did not start is replaced."""


@dataclass
class KindState:
    settings: KindConfig
    scaling: Scaling
    least: int
    most: float
    """How many executors Ray may place."""
    to_add: str = "add executors"
    places: Mapping[str, float] | None = None
    """How many executors fit on each node, by IP address; None if further nodes may come."""
    error: str = ""
    """Why the latest executor could not start."""
    is_broken: bool = False
    """Whether the kind's settings were the reason, so that calls need not wait for the next try."""
    start_at: float = 0.0
    """When the next executor may start."""
    backoff_s: float = START_BACKOFF.first_s
    release: WantedRelease | None = None
    crashes: int = 0
    """How many executors in a row have ended, or have run out of time, while they loaded the release."""
    called_at: float = field(default_factory=time.monotonic)
    """When calls last needed an executor."""
    installation: Installation | None = None
    environment: AppEnvironment | None = None
    """The release's Python environment, if the group builds it."""

    @property
    def awaits_packages(self) -> bool:
        return self.installation is not None and not self.installation.is_installed

    @property
    def is_spare(self) -> bool:
        return self.release is not None and self.release.is_spare

    @property
    def is_draining(self) -> bool:
        return self.release is not None and self.release.is_draining

    def release_packages(self) -> None:
        """Note that the release no longer needs its packages."""
        if self.installation:
            self.installation.cancel()
        if self.environment:
            self.environment.note_use()

    def on_ready(self) -> None:
        self.backoff_s, self.error, self.crashes = START_BACKOFF.first_s, "", 0

    def on_failed(self, error: str, now: float, *, is_broken: bool = False) -> None:
        """Note that an executor could not start, and delay the next one."""
        self.error, self.is_broken = error, is_broken
        self.start_at = now + (START_BACKOFF.longest_s if is_broken else self.backoff_s)
        self.backoff_s = START_BACKOFF.next_s(self.backoff_s)

    def on_crashed(self, now: float) -> None:
        """Count an executor that crashed or timed out in a function's `setup`.

        After `MAX_CRASHES` in a row, the kind is marked as broken, so that its waiting calls fail.
        """
        self.crashes += 1
        if self.crashes >= MAX_CRASHES:
            self.is_broken, self.start_at = True, now + CRASH_BACKOFF_S
            self.error = (
                f"its setup has killed {MAX_CRASHES} or more executors in a row: it crashes, runs out of "
                "memory, or exceeds executor.load_timeout_s"
            )

    def bounds_while_loading(self) -> tuple[int, float]:
        """Return the minimum and maximum number of executors until one has finished a function's `setup`.

        After `MAX_CRASHES`, the minimum is 0, so only a call starts another executor.
        """
        return 0 if self.crashes >= MAX_CRASHES else self.least, max(1, self.least)


def state_of_kind(config: Config, name: str) -> KindState:
    executor, settings = config.executor, config.kinds[name]
    least = max(0, executor.min_count - config.executors_on_host) if name == CPU else settings.count
    most: float = settings.max_count or math.inf
    if not config.ray_address:
        most = settings.max_count or max(least, 1, usable_cores() // settings.num_cpus)
        if name == CPU or (name == GPU and executor.gpu_count):  # they start with the group
            least = most = 0
    return KindState(settings, Scaling(name, executor.idle_timeout_s), least, most)


def state_of_release(config: Config, name: str, wanted: WantedRelease, before: KindState | None) -> KindState:
    if wanted.kind not in config.kinds:
        return KindState(
            KindConfig(), Scaling(name, 0), 0, 0, f"add executor.kinds.{wanted.kind}", release=wanted
        )
    of_kind = config.kinds[wanted.kind]
    try:
        settings, is_locked = _settings_of(of_kind, wanted)
    except InvalidArgumentError as error:
        return KindState(KindConfig(), Scaling(name, 0), 0, 0, str(error), release=wanted)
    environment = None
    if is_locked and is_built_here(config, of_kind):
        environment = AppEnvironment(config.group_name, settings.runtime_env)
        settings = replace(settings, runtime_env=environment.runtime_env())
    most: float = settings.max_count or math.inf
    if wanted.most is not None:
        most = wanted.most
    elif not config.ray_address and not is_nameless(name):
        most = settings.max_count or max(wanted.least, 1, usable_cores() // settings.num_cpus)
    # An error of a spare must not fail its release.
    if before is not None and not before.is_spare and before.settings == settings:
        return replace(before, least=wanted.least, most=most, release=wanted)
    if is_nameless(name):  # it needs only partners
        to_add = ""
    elif 0 < config.executor.max_count <= config.executors_on_host:
        to_add = "raise executor.max_count, because an app needs dedicated executors"
    else:
        to_add = ray_nodes.to_add(settings, not config.ray_address)
    scaling = Scaling(name, config.executor.idle_timeout_s)
    state = KindState(settings, scaling, wanted.least, most, to_add, release=wanted, environment=environment)
    if to_add or not wanted.requirements or wanted.is_draining:
        return state
    is_new = wanted.is_starting and not (before is not None and before.settings == settings)  # no spare
    nodes = [*ray_nodes.suitable_nodes(settings, not config.ray_address)]
    if not is_locked:
        state.installation = Installation(of_kind, wanted.requirements, nodes)
        state.installation.resolve(settings, is_here=is_built_here(config, of_kind))
    elif is_new or (environment and not environment.is_built):
        state.installation = Installation(of_kind, wanted.requirements, nodes if is_new else [])
        state.installation.install(settings, environment)
    return state


def _settings_of(kind: KindConfig, wanted: WantedRelease) -> tuple[KindConfig, bool]:
    """Return the kind with a release's packages, and whether they are locked. Raises InvalidArgumentError."""
    if not wanted.requirements:
        return kind, False
    if wanted.lock is None:
        return with_requirements(kind, wanted.requirements, wanted.timeout_s), False
    if package_locks.fits(lock := PackageLock.FromString(wanted.lock)):
        return with_lock(kind, lock, wanted.timeout_s), True
    same_versions = [*wanted.requirements, *package_locks.versions_in(lock)]
    return with_requirements(kind, same_versions, wanted.timeout_s), False
