"""Deploy, roll back and remove apps.

A request only changes the table of releases in the store (`core/catalog/releases.py`). A thread does the
rest, so a deployment goes on if its client dies, and after a restart of any actor:

1. It sends the Policy the releases that need executors, and reads the state of these executors.
2. It records their resolved packages, moves them to their next states, and writes the table.
3. It has the Catalog send the calls of each function to the release that serves it.

The Policy learns only after step 3 that an old release may end. The same thread removes unused files, and
takes the nameless releases of `setups.py` through the same steps.

A joined group runs no apps. It only reads which functions the primary's table has, to refuse their calls.

A *release* is one deployed version of an app.
"""

from __future__ import annotations

import functools
import logging
import re
import threading
import time
from collections.abc import Iterable, Mapping
from typing import Final

from ray_sched.cluster.app_packages import packages_hash
from ray_sched.cluster.messages import ReleaseSupply, WantedRelease
from ray_sched.config import Config
from ray_sched.core.catalog import releases
from ray_sched.core.catalog.releases import (
    DRAINING,
    FAILED,
    LISTS,
    SERVING,
    STARTING,
    UPLOADS,
    ReleaseTable,
    kind_of,
    pieces_prefix,
)
from ray_sched.core.slices import in_slices
from ray_sched.errors import (
    BadMessageError,
    InvalidArgumentError,
    KvsError,
    LatticeMismatchError,
    RaySchedError,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW
from ray_sched.observe.logs import RateLimitedWarnings
from ray_sched.ray_access import actor_runtime
from ray_sched.releases.requirements import package_names
from ray_sched.scheduler.catalog import Catalog
from ray_sched.scheduler.function_catalog import FunctionCatalog
from ray_sched.wire import kinds
from ray_sched.wire.apps_pb2 import (
    AppRelease,
    AppReleases,
    AppRequest,
    DeployedFunction,
    DjangoProject,
    ReleaseFiles,
)
from ray_sched.wire.codec import parse

REMOVED_AT_ONCE: Final = 200
NO_FILES: Final = "the key-value store does not have the release's files: deploy them again"
log = logging.getLogger(__name__)

STARTING_PERIOD_S: Final = 0.03
"""Time between two questions to the Policy while a release starts."""


class ReleaseStore:
    """Stores and removes the files of releases. Not thread-safe.

    Methods wait for the store, and raise its errors.

    Each release has a list of its files. The list names *pieces* (chunks of files) by their hashes, and
    releases share them. A client *offers* a list, writes the pieces that the store lacks, and then deploys
    the list. A piece is removed when no release and no offer has it.
    """

    def __init__(self, kvs: KvsClient, table_key: str) -> None:
        self._kvs = kvs
        self.prefix = pieces_prefix(table_key)

    def take_upload(self, request: str) -> None:
        """Copy the list that a client has uploaded for a request to a store key that does not expire."""
        uploaded = self._kvs.get_bytes(UPLOADS + request)
        if uploaded is None:
            raise KvsError(NO_FILES)
        parse(ReleaseFiles, uploaded)
        self._kvs.put_bytes(LISTS + request, uploaded)

    def stored(self, table: ReleaseTable, key: str) -> bytes:
        """Return a byte for each piece of a list: 1 if a release has the piece, and otherwise 0."""
        known = {*self._pieces(each.files for each in table.all if each.state != FAILED)}
        return bytes(piece in known for piece in self._pieces([key]))

    def remove(self, keys: list[str], table: ReleaseTable) -> None:
        """Remove lists, and the pieces that no list of the table has. May be repeated."""
        unused = [*{*self._pieces(keys)}.difference(self._pieces(table.files()))]
        for some in in_slices(unused, REMOVED_AT_ONCE):
            for removal in [self._kvs.remove_future(self.prefix + piece.hex()) for piece in some]:
                removal.result()
        for key in keys:
            self._kvs.remove(key)

    def _pieces(self, keys: Iterable[str]) -> Iterable[bytes]:
        for key in dict.fromkeys(keys):
            for file in parse(ReleaseFiles, self._kvs.get_bytes(key) or b"").files:
                yield from file.pieces


class Apps:
    """The releases of all apps. Thread-safe. Methods wait for the key-value store, except for `shown`."""

    def __init__(self, config: Config, kvs: KvsClient, catalog: Catalog, functions: FunctionCatalog) -> None:
        self._config = config
        self._kvs = kvs
        self._catalog = catalog
        self._functions = functions
        self._key = releases.table_key(config.kvs.host, config.group_of_apps)
        self._store = ReleaseStore(kvs, self._key)
        self._lock = threading.Lock()
        self._table = ReleaseTable()
        """The table as it is in the store. The object is replaced, and never changed."""
        self._published = self._table
        """The latest table that the Catalog knows."""
        self._told: Mapping[str, WantedRelease] = {}
        self._supply: Mapping[str, ReleaseSupply] = {}
        self._deadlines: dict[str, float] = {}
        """The deadlines of the starting releases, by kind."""
        self._left_to_lender: dict[str, int] = {}
        """By starting release: the number of executors to which the serving one shrinks, to free capacity."""
        self._following = threading.Lock()
        self._followed_version = 0
        """The version of the primary's table that was read last."""
        self._changed = threading.Event()
        self._setups = functions.setups
        self._setups.on_change = self._changed.set
        self._warnings = RateLimitedWarnings(log)

    def load(self) -> None:
        """Read the releases from before a restart. Raises KvsError, TimedOutError."""
        if self._config.join:
            self.follow_primary()
            return
        with self._lock:
            try:
                self._table = ReleaseTable(self._kvs.get_bytes(self._key))
            except (BadMessageError, LatticeMismatchError) as error:
                log.error("key=%s has no valid releases: deploy the apps again (%s)", self._key, error)
            self._publish()

    def follow_primary(self) -> None:
        """In a joined group, read the primary's deployed functions. Raises RaySchedError."""
        if not self._config.join:
            return
        with self._following:
            stored = self._kvs.get_changed({self._key: self._followed_version})[self._key]
            if isinstance(stored, LWW):
                table = ReleaseTable(stored.value)
                self._functions.leave_to_primary([each.name for _, each in table.functions(SERVING)])
                self._followed_version = stored.version

    # --- requests ---

    def carry_out(self, request: AppRequest) -> AppReleases:
        """Carry out a request, and return the releases of its app, or of all apps. Raises RaySchedError."""
        self._catalog.wait_until_loaded()
        if request.action == AppRequest.OFFER:
            return self._offer(request.id)
        if request.action in (AppRequest.DEPLOY, AppRequest.ROLLBACK):
            self._add_release(request)
        elif request.action == AppRequest.WITHDRAW:
            self._withdraw(request.id)
        elif request.action == AppRequest.REMOVE:
            self._remove(request.name)
        elif request.action != AppRequest.LIST:
            raise BadMessageError("unknown action in an app request")
        return AppReleases(releases=self.shown(request.name))

    def _offer(self, id: str) -> AppReleases:
        """Begin or extend the upload of a release's files, and return which chunks the store already has."""
        _check_request(self._config, id)
        with self._lock:
            table = ReleaseTable(self._table.serialized())
            if not table.has_offer(id):
                self._store.take_upload(id)
            table.offer(id, time.time())
            self._save(table)
            self._kvs.remove_future(releases.UPLOADS + id)
            return AppReleases(
                pieces=self._store.prefix, stored=self._store.stored(table, releases.LISTS + id)
            )

    def _withdraw(self, id: str) -> None:
        with self._lock:
            table = ReleaseTable(self._table.serialized())
            if table.has_offer(id):
                table.withdraw(id)
                self._save(table)

    def _add_release(self, request: AppRequest) -> None:
        releases.check_app(request.name)
        _check_request(self._config, request.id)
        with self._lock:
            table = ReleaseTable(self._table.serialized())
            if table.has_request(request.id):
                return
            if request.action == AppRequest.ROLLBACK:
                table.roll_back(request, time.time())
            else:
                self._check_deployment(request, table)
                self._inherit_lock(table.deploy(request, time.time()), table.serving(request.name))
            self._save(table)
            self._publish()

    def _inherit_lock(self, release: AppRelease, live: AppRelease | None) -> None:
        """Give a new release the packages of the live one, if it asks for the same."""
        if live is None or not live.HasField("lock"):
            return
        old, new = live.settings, release.settings
        is_same = (old.kind, old.requirements) == (new.kind, new.requirements)
        if is_same and live.lock.of_kind == packages_hash(self._config.kinds[new.kind]):
            release.lock.CopyFrom(live.lock)

    def _check_deployment(self, request: AppRequest, table: ReleaseTable) -> None:
        releases.check_settings(request.settings)
        if request.settings.kind not in self._config.kinds:
            raise InvalidArgumentError(kinds.unknown(request.settings.kind, self._config.kinds))
        if not table.has_offer(request.id):
            raise KvsError(NO_FILES)

    def _remove(self, name: str) -> None:
        with self._lock:
            table = ReleaseTable(self._table.serialized())
            if not table.has_app(name):
                self._functions.remove_function(name)
                return
            table.remove(name)
            self._save(table)
            self._publish()

    def shown(self, app: str = "") -> list[AppRelease]:
        """Return the releases of an app, or of all apps, without the fields that may have secrets."""
        table = ReleaseTable(self._published.serialized())
        shown = table.of(app) if app else table.all
        for release in shown:
            supply = self._supply.get(kind_of(release), ReleaseSupply())
            release.settings.env.update(dict.fromkeys(release.settings.env, ""))
            release.packages.extend(_package_names(*release.settings.requirements))
            release.settings.ClearField("requirements")
            release.ClearField("lock")
            for function in release.functions:
                function.ClearField("schedules")
            release.executors = supply.ready
            release.error = release.error or supply.error
            if release.state == STARTING:
                release.note = self._note(release, supply)
        return shown

    def _note(self, release: AppRelease, supply: ReleaseSupply) -> str:
        if supply.is_installing:
            return "it is preparing its packages"
        left = self._left_to_lender.get(kind_of(release))
        if left is None:
            return "it is waiting for cluster capacity" if supply.lacks_capacity else ""
        if left:
            return "the cluster is full, so it replaces one executor of the old release"
        return (
            "the cluster is full, so it replaces the old release's only executor; calls are queued meanwhile"
        )

    # --- the thread ---

    def run(self, stopping: threading.Event) -> None:
        while not stopping.is_set():
            self._changed.clear()
            try:
                self._step()
                self._remove_unused_files()
                self.follow_primary()
            except RaySchedError as error:
                self._warnings.add("checking the releases of apps failed, and is retried", error)
            is_starting = self._table.in_state(STARTING) or self._setups.is_loading(self._supply)
            self._changed.wait(STARTING_PERIOD_S if is_starting else self._config.constants.heartbeat_s)

    def _step(self) -> None:
        with self._lock:
            self._publish()
            asked_for, wanted = self._table, self._wanted() | self._setups.wanted()
        self._catalog.publish_if_behind()
        if not wanted and not self._told and not asked_for.in_state(DRAINING) and self._setups.is_empty:
            return
        supply = self._catalog.policy.get(
            "run_releases", wanted, timeout_s=self._config.constants.answer_timeout_s
        )
        self._told = wanted
        if supply is not None:
            self._setups.advance(supply, self._catalog.lasting_callees())
        with self._lock:
            if supply is None or self._table is not asked_for:
                return
            self._supply = supply
            table = ReleaseTable(asked_for.serialized())
            for release in table.in_state(DRAINING):
                if kind_of(release) not in supply:
                    table.retire(release)
            for release in table.in_state(STARTING, SERVING):
                if (lock := supply.get(kind_of(release), ReleaseSupply()).lock) is not None:
                    release.lock.ParseFromString(lock)
            for release in table.in_state(STARTING):
                self._advance(table, release, supply.get(kind_of(release), ReleaseSupply()))
            if table.all != asked_for.all:
                self._save(table)
                self._publish()

    def _remove_unused_files(self) -> None:
        if not self._table.offers:
            return
        with self._lock:
            table = ReleaseTable(self._table.serialized())
            if not (ended := table.end_offers(time.time())):
                return
            if table.offers != self._table.offers:  # a late client must not deploy what is half removed
                self._save(table)
                table = ReleaseTable(table.serialized())
            for files in ended:
                del table.offers[files]
            self._store.remove(ended, table)
            self._save(table)

    def _wanted(self) -> dict[str, WantedRelease]:
        wanted = {}
        for release in self._table.in_state(SERVING):
            settings = release.settings
            # Requests are refused while the latest executor has failed, so they cannot ask for the next one.
            has_failed = bool(self._supply.get(kind_of(release), ReleaseSupply()).error)
            least = max(releases.least_executors(release), int(has_failed))
            most = settings.max_executors or None
            for starting in self._table.of(release.app, STARTING):
                most = self._left_to_lender.get(kind_of(starting), most)
            wanted[kind_of(release)] = _executors_of(release, least, most)
        for release in self._table.in_state(STARTING):
            wanted[kind_of(release)] = _executors_of(release, 1, 1)
        for release in self._table.in_state(DRAINING):
            wanted[kind_of(release)] = _executors_of(release, 0, release.settings.max_executors or None)
        # In a shared Ray cluster, a spare would take resources from others.
        for draft in () if self._config.ray_address else self._table.expecting_next(time.time()):
            kind = kinds.of_release(draft.app, self._table.next_number(draft.app))
            # The requirements of a failed draft may not install.
            live = _executors_of(self._table.serving(draft.app) or AppRelease(), 1, 1)
            wanted[kind] = _executors_of(draft, 1, 1)._replace(
                is_spare=True, is_draining=False, requirements=live.requirements, lock=live.lock
            )
        return wanted

    def _advance(self, table: ReleaseTable, release: AppRelease, supply: ReleaseSupply) -> None:
        """Let a starting release serve or fail, or free capacity for it, as its executor's state requires."""
        kind, timeout_s = kind_of(release), release.settings.timeout_s
        deadline = self._deadlines.setdefault(kind, time.monotonic() + timeout_s)
        if supply.ready:
            if supply.django is not None:
                release.django.CopyFrom(DjangoProject.FromString(supply.django))
            self._switch(table, release, [DeployedFunction.FromString(each) for each in supply.functions])
        elif supply.error:
            table.fail(release, supply.error)
        elif time.monotonic() >= deadline:
            reason = "the cluster has no capacity for it" if supply.lacks_capacity else "raise --timeout-s"
            table.fail(release, f"its executor was not ready within {timeout_s:g} s: {reason}")
        elif supply.lacks_capacity and (lender := table.serving(release.app)) is not None:
            executors = self._supply.get(kind_of(lender), ReleaseSupply()).ready
            self._left_to_lender.setdefault(kind, max(0, executors - 1))

    def _switch(self, table: ReleaseTable, release: AppRelease, functions: list[DeployedFunction]) -> None:
        try:
            for function in functions:
                self._functions.check_deployable(function.name)
        except BadMessageError as error:
            table.fail(release, str(error))
            return
        if stranded := self._stranded_jobs(table, release, functions):
            counts = ", ".join(f"{name} ({count:,})" for name, count in sorted(stranded.items()))
            table.fail(
                release,
                f"it lacks functions that have waiting jobs: {counts}. Keep the functions until these jobs "
                "have run, cancel the jobs, or pass --force to let them fail.",
            )
        else:
            table.switch(release, functions)

    def _stranded_jobs(
        self, table: ReleaseTable, release: AppRelease, functions: list[DeployedFunction]
    ) -> Mapping[str, int]:
        """Return the number of waiting jobs for each function that a release would remove."""
        live = table.serving(release.app) or AppRelease()
        removed = {each.name for each in live.functions} - {each.name for each in functions}
        if not removed or release.is_forced:
            return {}
        timeout_s = self._config.constants.request_timeout_s
        counts: Mapping[str, int] = self._catalog.ingress.get("waiting_jobs", removed, timeout_s=timeout_s)
        return counts

    def _save(self, table: ReleaseTable) -> None:
        table.forget_old()
        self._kvs.put_bytes(self._key, table.serialized())
        before = {kind_of(each): each.state for each in self._table.all}
        self._table = table
        for release in table.all:
            if release.state != before.get(kind_of(release)):
                change = kind_of(release), AppRelease.State.Name(release.state).lower()
                log.info("release=%s is %s", *change, extra={"cause": change})
        starting = {kind_of(each) for each in table.in_state(STARTING)}
        self._deadlines = {kind: at for kind, at in self._deadlines.items() if kind in starting}
        self._left_to_lender = {kind: n for kind, n in self._left_to_lender.items() if kind in starting}
        self._changed.set()

    def _publish(self) -> None:
        table = self._table
        if table is not self._published:
            serving = {each.name: (kind_of(release), each) for release, each in table.functions(SERVING)}
            dropped = {each.name for _, each in table.functions(DRAINING)} - serving.keys()
            self._functions.serve(serving, dropped, table.in_state(SERVING, DRAINING))
            self._published = table


@functools.lru_cache(maxsize=256)
def _package_names(*requirements: str) -> list[str]:
    """Cached, because clients poll the releases, and a lock file has thousands of hashes."""
    return package_names(requirements)


def _executors_of(release: AppRelease, least: int, most: int | None) -> WantedRelease:
    settings = release.settings
    return WantedRelease(
        settings.kind,
        least,
        most,
        settings.timeout_s,
        requirements=tuple(settings.requirements),
        is_starting=release.state == STARTING,
        lock=release.lock.SerializeToString() if release.HasField("lock") else None,
        is_draining=release.state == DRAINING,
    )


def _check_request(config: Config, id: str) -> None:
    """Raise BadMessageError if a request with this id cannot make a release."""
    if not re.fullmatch("[0-9a-f]{32}", id):
        raise BadMessageError("a request for a release needs an id of 32 hex digits")
    if not actor_runtime.of(config.group_name).has_processes:
        raise BadMessageError("apps need separate processes, which a local group lacks: use `ray-sched up`")
