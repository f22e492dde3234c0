"""Manages the dedicated executors of functions that have a `setup` but belong to no app.

Each version of such code is a *nameless release*. Their table is in the store, and its rules are in
`core/catalog/nameless_releases.py`. A *private* function has a name that the client has generated.

The Catalog reports registrations, and the Ingress reports the first call of a private function. The thread of
`apps.py` has the Policy run the executors, together with those of apps.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from ray_sched.cluster import names
from ray_sched.cluster.actor_client import ActorClient
from ray_sched.cluster.messages import ReleaseSupply, WantedRelease
from ray_sched.config import Config
from ray_sched.core.catalog import nameless_releases
from ray_sched.core.catalog.function_settings import FunctionSettings, settings_in
from ray_sched.core.catalog.nameless_releases import Code, FunctionVersions, NamelessReleases, key_of_code
from ray_sched.core.catalog.registry import FUNCTIONS, GENERATED_MARK, is_private
from ray_sched.core.values.needs import needs_in
from ray_sched.errors import (
    BadMessageError,
    InvalidArgumentError,
    LatticeMismatchError,
    NoResourcesError,
    QueueFullError,
    RaySchedError,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.objects import payload_of
from ray_sched.ray_access import actor_runtime
from ray_sched.wire import kinds
from ray_sched.wire.apps_pb2 import DeployedFunction

log = logging.getLogger(__name__)

ASKS_AGAIN_S: Final = 10.0
"""A client that waits for a function repeats its request within this time."""


class _Wait(NamedTuple):
    since: float
    asked_at: float


class Setups:
    """The nameless releases. Thread-safe. Methods wait for the store, and raise its errors.

    `publish` gets the versions of all functions after each change. In a group that cannot start processes, it
    is never called. Functions then run their `setup` on any executor, before their first call there.
    """

    def __init__(
        self, config: Config, kvs: KvsClient, publish: Callable[[Mapping[str, FunctionVersions]], None]
    ) -> None:
        self.on_change: Callable[[], None] = lambda: None
        self._config = config
        self._kvs = kvs
        self._publish = publish
        self._ingress = ActorClient(config.group_name, names.INGRESS)
        self._key = nameless_releases.table_key(config)
        has_executors = bool(config.executors_on_host or config.ray_address or config.executor.kinds)
        self._is_on = has_executors and actor_runtime.of(config.group_name).has_processes
        self._lock = threading.Lock()
        self._table = NamelessReleases()
        """The table as it is in the store. The object is replaced, and never changed."""
        self._supply: Mapping[str, ReleaseSupply] = {}
        self._awaited: dict[str, _Wait] = {}
        """The functions for which the replacement of a DAG waits."""

    def load(self) -> None:
        """Read the releases from before a restart."""
        if not self._is_on:
            return
        with self._lock:
            try:
                self._table = NamelessReleases(self._kvs.get_bytes(self._key))
            except (BadMessageError, LatticeMismatchError) as error:
                log.error("key=%s has no valid releases, so they are recreated (%s)", self._key, error)
            self._publish(self._table.versions)

    @contextmanager
    def _changing(self) -> Iterator[NamelessReleases]:
        with self._lock:
            before = self._table.serialized()
            table = NamelessReleases(before)
            yield table
            if (after := table.serialized()) != before:
                self._kvs.put_bytes(self._key, after)
                self._table = table
                self._publish(table.versions)
                self.on_change()

    def _body_of(self, function: str) -> bytes:
        stored = self._kvs.get(FUNCTIONS + function)
        return b"" if stored is None else payload_of(stored)

    # --- registrations and calls ---

    def follow(self, settings: Mapping[str, FunctionSettings], chosen: Mapping[str, str]) -> None:
        """Give each public function with `setup` a release of its latest code. `chosen` has their kinds."""
        if not self._is_on:
            return
        with self._changing() as table:
            codes = {
                name: Code(each.digest, each.replicas) for name, each in settings.items() if each.replicas
            }
            table.keep_public(codes)
            for name, code in codes.items():
                kind = chosen.get(name, kinds.CPU)
                if not table.is_latest(name, code, kind):
                    body = self._body_of(name)
                    release = table.add(name, code if body else code._replace(digest=""), body, kind)
                    if body:  # otherwise its calls find no function, and their client registers it again
                        key = key_of_code(self._key, release, name)
                        self._kvs.put_expiring(key, body, 0, needs=needs_in(body))

    def add_owner(self, function: str, program: str) -> None:
        """Let the calls of a program wait for the version that it has just registered."""
        with self._changing() as table:
            table.add_owner(function, program)

    def add_private(self, called: Mapping[str, str]) -> None:
        """Make the releases of private functions. `called` has the kind of executor of each."""
        with self._changing() as table:
            for name, kind in called.items():
                if is_private(name) and name not in table.versions:
                    table.add(name, Code("", settings_in(name).replicas), self._body_of(name), kind)

    def check_loaded(self, callees: Mapping[str, str]) -> None:
        """Have private functions loaded, each on its kind of executor.

        Raises QueueFullError while one loads, so that the client asks again. Raises NoResourcesError if one
        has failed.
        """
        callees = {name: kind or kinds.CPU for name, kind in callees.items() if is_private(name)}
        if not (self._is_on and callees):
            return
        if unknown := set(callees.values()).difference(self._config.kinds):
            raise InvalidArgumentError(kinds.unknown(min(unknown), self._config.kinds))
        now, most_s = time.monotonic(), self._config.executor.load_timeout_s
        with self._lock:
            waits = {
                name: self._awaited.get(name, _Wait(now, now))._replace(asked_at=now) for name in callees
            }
            self._awaited |= waits
        self.add_private(callees)
        for name, wait in waits.items():
            version = self._table.versions.get(name, FunctionVersions()).serving
            supply, title = self._supply.get(version, ReleaseSupply()), name.partition(GENERATED_MARK)[0]
            if name in _loaded(supply):
                continue
            if not supply.error and now - wait.since <= most_s:
                raise QueueFullError(f"the DAG waits until function {title!r} is loaded")
            reason = supply.error or f"it was not ready within executor.load_timeout_s, {most_s:g} s"
            raise NoResourcesError(
                f"the old DAG stays active, because function {title!r} did not load: {reason}"
            )

    # --- executors ---

    @property
    def is_empty(self) -> bool:
        return not self._table.releases

    def wanted(self) -> dict[str, WantedRelease]:
        """Return the executors that the releases need.

        Each release has an entry for every configured kind of executor, because callers may choose any.
        """
        replicas, functions = self._table.replicas(), dict[str, set[str]]()
        for version, of_version in replicas.items():
            functions.setdefault(kinds.parts_of(version)[0], set()).update(of_version)
        wanted, timeout_s = {}, self._config.executor.load_timeout_s
        for release, own in functions.items():
            for kind in self._config.kinds:
                version = kinds.of_nameless(release, kind)
                least = max(replicas.get(version, {}).values(), default=0)
                wanted[version] = WantedRelease(kind, least, None, timeout_s, tuple(sorted(own)))
        return wanted

    def is_loading(self, supply: Mapping[str, ReleaseSupply]) -> bool:
        """Return whether a new version is still loading: it has neither a ready executor nor an error."""
        starting = [supply.get(each.starting) for each in self._table.versions.values() if each.starting]
        return any(each is None or not (each.ready or each.error) for each in starting)

    def advance(self, supply: Mapping[str, ReleaseSupply], in_dags: Iterable[str] = ()) -> None:
        """Switch to the versions that are loaded, and end unused ones. The functions `in_dags` are in use."""
        self._supply = supply
        if self.is_empty:
            return
        ended, idle_s = self._ended_programs(), dict[str, float]()
        with self._changing() as table:
            for version in filter(kinds.is_nameless, supply):
                release, found = kinds.parts_of(version)[0], supply[version]
                table.switch(version, _loaded(found))
                idle_s[release] = min(found.idle_s, idle_s.get(release, found.idle_s))
            recent = time.monotonic() - ASKS_AGAIN_S
            self._awaited = {name: wait for name, wait in self._awaited.items() if wait.asked_at > recent}
            table.end_unused(idle_s, ended, {*in_dags, *self._awaited})
            for release, function in table.forget_ended(idle_s):
                self._kvs.remove(key_of_code(self._key, release, function))

    def _ended_programs(self) -> set[str]:
        if programs := self._table.programs():
            with suppress(RaySchedError):  # the Ingress restarts
                timeout_s = self._config.constants.answer_timeout_s
                return set(self._ingress.get("ended_programs", programs, timeout_s=timeout_s))
        return set()


def _loaded(supply: ReleaseSupply) -> list[str]:
    return [DeployedFunction.FromString(each).name for each in supply.functions]
