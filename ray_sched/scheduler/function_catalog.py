"""Register, deploy, remove and look up functions."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from ray_sched.client.options import by_name
from ray_sched.config import Config
from ray_sched.core.calls.programs import ID_LENGTH
from ray_sched.core.catalog.function_settings import (
    NATIVE_FUNCTION,
    NO_SETTINGS,
    NO_TRAITS,
    FunctionSettings,
    Traits,
    check_settings,
)
from ray_sched.core.catalog.nameless_releases import FunctionVersions, digest_of
from ray_sched.core.catalog.registry import (
    GENERATED_MARK,
    check_new_name,
    is_private,
)
from ray_sched.errors import (
    BadMessageError,
    FunctionNotFoundError,
    InvalidArgumentError,
    RaySchedError,
    StoreDownError,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.scheduler.catalog import Catalog
from ray_sched.scheduler.catalog_versions import FUNCTION, Item
from ray_sched.scheduler.setups import Setups
from ray_sched.signatures.signature import traits_in
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import kinds
from ray_sched.wire.answer_forms import stored_key
from ray_sched.wire.apps_pb2 import AppRelease, DeployedFunction
from ray_sched.wire.codec import check_names
from ray_sched.wire.internal_pb2 import FunctionRecord

MAX_BYTES: Final = 256 << 20
"""Beyond this size, the oldest code is dropped. Its client sends it again if an executor needs it."""
log = logging.getLogger(__name__)

_NO_RECORD: Final = FunctionRecord()


class HeldCode:
    """Keeps function code in memory while the store is down, in a joined group. Bounded and thread-safe.

    Clients register new functions without a public name, and resend code that an executor lacks. Executors
    read both from here (`executor/code/stored_code.py`).
    """

    def __init__(self) -> None:
        self._functions: dict[str, cb.Function] = {}
        self._bytes = 0
        self._lock = threading.RLock()

    def __bool__(self) -> bool:
        return bool(self._functions)

    def add(self, function: cb.Function) -> None:
        with self._lock:
            if (earlier := self.remove(function.name)) is not None:
                function.expires |= earlier.expires
                function.holder = function.holder or earlier.holder
            self._functions[function.name] = function
            self._bytes += function.ByteSize()
            while self._bytes > MAX_BYTES:
                self.remove(next(iter(self._functions)))

    def remove(self, name: str) -> cb.Function | None:
        with self._lock:
            if (function := self._functions.pop(name, None)) is not None:
                self._bytes -= function.ByteSize()
            return function

    def body_of(self, name: str) -> bytes | None:
        function = self._functions.get(name)
        return None if function is None else function.body

    def empty_into(self, store: Callable[[cb.Function], None]) -> None:
        """Pass each newly registered function to `store`, and drop all code. Raises what `store` raises."""
        for name, function in self._functions.copy().items():
            if function.expires:
                store(function)
            self.remove(name)


class FunctionCatalog:
    """Changes the functions of a `Catalog`. Thread-safe. Methods may wait for the store."""

    def __init__(self, config: Config, kvs: KvsClient, catalog: Catalog) -> None:
        self._catalog = catalog
        self._lock, self._registry, self._updates = catalog.lock, catalog.registry, catalog.updates
        self._store = catalog.store
        self._max_name_bytes = config.constants.max_name_bytes
        self._kinds = tuple(config.kinds)
        self.setups = Setups(config, kvs, self._set_versions)
        self.held = HeldCode()
        self._settings_lock = threading.Lock()
        self.deployed: Mapping[str, tuple[str, DeployedFunction]] = {}
        """The kind of executor and the description of each deployed function, from the latest `serve`."""
        self._stored_deployed: dict[str, DeployedFunction] = {}
        self._switch_lock = threading.Lock()
        self._records: dict[str, FunctionRecord] = {}
        """The records of the public functions. Those from Cloudburst's schedulers have none."""

    def load(self) -> None:
        """Read the names from before a restart. `refresh` reads the records. Raises the store's errors."""
        self._add_indexed_functions()

    # --- register and remove ---

    def create_function(self, function: cb.Function) -> None:
        """Store a function. The Ingress learns from the reply that its calls run new code from now on."""
        check_new_name("a function", function.name)
        self._catalog.wait_until_loaded()  # a deployed function may have this name
        if function.expires:  # its name depends on its content, so no executor has older code
            try:
                self._store.store_expiring(function)
            except StoreDownError:
                self.held.add(function)
            return
        self._check_not_deployed(function.name)
        self._store.check_function_name(function.name)
        if function.kind and function.kind not in self._kinds:
            raise InvalidArgumentError(kinds.unknown(function.kind, self._kinds))
        check_settings(function.name, function.batch_size, function.batch_wait_s, function.replicas)
        with self._lock:
            self._registry.check_capacity_for_function(function.name)
        if key := stored_key(function.body):  # the client has uploaded it, because it is large
            function.body = self._store.take_upload(key)
        name, traits = function.name, traits_in(function.signature.encode())
        earlier = self._updates.traits.get(name, NO_TRAITS)
        record = FunctionRecord(
            digest=digest_of(function.body),
            kind=function.kind,
            batch_size=function.batch_size,
            batch_wait_s=function.batch_wait_s,
            replicas=function.replicas,
            owner=function.owner[:ID_LENGTH] if function.replicas else "",
        )
        settings = _settings_in(record)
        with self._catalog.versions.changing(Item(FUNCTION, name)):
            self._store.store_function(function, record, had_signature=earlier.is_native)
            self._set_function(name, record, traits)
        before = self._updates.kinds.get(name, ""), self._updates.settings.get(name, NO_SETTINGS)
        if has_other_settings := (function.kind, settings) != before or bool(settings.replicas):
            self.apply_settings()
        if settings.replicas:
            self.setups.add_owner(name, record.owner)
        if has_other_settings or traits != earlier:
            self._catalog.publish()
        self._catalog.note(function.name, "function {} is registered")

    def hold(self, function: cb.Function) -> None:
        """Keep a function's code in memory while the store is down: see `HeldCode`.

        Raises StoreDownError if the code may differ from what the store has under that name.
        """
        is_named_by_content = is_private(function.name) and function.name not in self._records
        if not is_named_by_content and self._records.get(function.name, _NO_RECORD).digest != digest_of(
            function.body
        ):
            raise StoreDownError("the key-value store is not running, and has other code for this function")
        self.held.add(function)

    def store_held(self) -> None:
        """Write the code that `hold` has kept in memory to the store, if the store is running again."""
        with contextlib.suppress(RaySchedError):
            self._store.has_function(GENERATED_MARK)  # any read raises while it is down
            self.held.empty_into(self._store.store_expiring)

    def _set_function(self, name: str, record: FunctionRecord | None, traits: Traits) -> None:
        """Note that a function has new code."""
        self.held.remove(name)
        with self._lock:
            self._registry.add_function(name)
            self._updates.set_function(name, time.time_ns() // 1000)
            if not is_private(name):
                self._updates.set_traits(name, traits)
            self._records.pop(name, None)
            if record is not None:
                self._records[name] = record

    def _forget_function(self, name: str) -> None:
        self.held.remove(name)
        with self._lock:
            self._registry.remove_function(name)
            self._updates.set_function(name, time.time_ns() // 1000)  # executors drop the loaded code
            self._records.pop(name, None)

    def refresh(self, names: Sequence[str]) -> None:
        """Read functions that another group may have changed."""
        stored = self._store.stored_functions(names)
        records, traits = self._store.function_records(stored), self._store.traits(stored)
        for name in stored:
            self._set_function(
                name, records.get(name), NATIVE_FUNCTION if name in self.deployed else traits[name]
            )
        for name in {*names}.difference(stored, self.deployed):
            self._forget_function(name)
        self.apply_settings()
        for name, record in records.items():
            if record.replicas:
                self.setups.add_owner(name, record.owner)

    def digests(self, functions: Iterable[str]) -> dict[str, str]:
        """Return the hashes of those functions' code for which they are known."""
        records = {name: self._records.get(name) for name in functions}
        return {name: record.digest for name, record in records.items() if record is not None}

    def remove_function(self, name: str) -> None:
        """Remove a registered function. Raises FunctionNotFoundError, BadMessageError."""
        self._check_not_deployed(name)
        if is_private(name) or not self._store.has_function(name):
            raise FunctionNotFoundError(
                f"there is no app or function {name[:100]!r}: `ray-sched apps` and `status` list them"
            )
        with self._lock:
            dags = self._registry.dags_with(name)
        if dags:
            raise BadMessageError(f"DAG {dags[0]!r} needs function {name!r}: delete the DAG first")
        self._erase_function(name)
        self._publish_all()

    def _erase_function(self, name: str) -> None:
        self._stored_deployed.pop(name, None)
        with self._catalog.versions.changing(Item(FUNCTION, name)):
            self._store.erase_function(name)
            self._forget_function(name)
        self._catalog.note(name, "function {} is removed")

    # --- settings ---

    def apply_settings(self) -> None:
        """Derive the kinds and settings of all functions from their records and releases."""
        with self._settings_lock:  # so that an older state does not replace a newer one
            records, updates = self._records.copy().items(), self._updates
            chosen = {name: record.kind for name, record in records if record.kind}
            settings = {
                name: each for name, record in records if (each := _settings_in(record)) != NO_SETTINGS
            }
            for name, (kind, function) in self.deployed.items():
                chosen[name] = kind
                # Each executor of a release has run the function's `setup`, so it needs no other release.
                settings[name] = FunctionSettings(function.batch_size, function.batch_wait_s)
            self.setups.follow(settings, chosen)
            if (chosen, settings) != (updates.kinds, updates.settings):
                updates.kinds, updates.settings, self._catalog.is_behind = chosen, settings, True

    def _set_versions(self, versions: Mapping[str, FunctionVersions]) -> None:
        self._updates.versions, self._catalog.is_behind = versions, True

    def _publish_all(self) -> None:
        """Send the Ingress a snapshot, with the present kinds and settings. Wait until it is applied."""
        if self._catalog.is_loaded.is_set():  # without the records, functions would lose their releases
            self.apply_settings()
            self._catalog.publish(as_snapshot=True)

    # --- deployed functions ---

    def serve(
        self,
        deployed: Mapping[str, tuple[str, DeployedFunction]],
        dropped: Iterable[str],
        releases: Iterable[AppRelease],
    ) -> None:
        """Send the calls of all deployed functions to these kinds of executors, with one update.

        `dropped` are functions that only earlier releases have. `releases` are those that serve or drain.
        May be called again after an error.
        """
        with self._switch_lock:
            for name in filter(self._store.is_deployed, dropped):
                self._erase_function(name)
            with self._lock:
                for name in deployed.keys() - self.deployed.keys():
                    self._registry.add_function(name)
                    self._updates.set_function(name, time.time_ns() // 1000)
                    self._updates.set_traits(name, NATIVE_FUNCTION)
                self._updates.options = {name: by_name(each.options) for name, (_, each) in deployed.items()}
                self._updates.releases = tuple(map(_for_ingress, releases))
            self.deployed = deployed
            self._publish_all()
            for name, (_, function) in deployed.items():
                if self._stored_deployed.get(name) != function:
                    with self._catalog.versions.changing(Item(FUNCTION, name)):
                        self._store.store_deployed(function)
                        self._records.pop(name, None)
                    self._stored_deployed[name] = function

    def leave_to_primary(self, deployed: Iterable[str]) -> None:
        """In a joined group, tell the Ingress which functions belong to the primary's apps."""
        with self._switch_lock:
            with self._lock:
                self._updates.options = dict.fromkeys(deployed, b"")
            self._publish_all()

    def check_deployable(self, name: str) -> None:
        """Raise InvalidArgumentError if a deployed function cannot have this name."""
        check_names(self._max_name_bytes, name)
        check_new_name("a function", name)
        self._store.check_function_name(name)
        if is_private(name):
            raise InvalidArgumentError(
                f"a deployed function cannot have {GENERATED_MARK!r} in its name: {name!r}"
            )

    def _check_not_deployed(self, name: str) -> None:
        if (deployed := self.deployed.get(name)) is not None:
            with self._switch_lock:  # after this, the client finds the function's mark in the store
                raise BadMessageError(
                    f"function {name!r} is deployed, in release {deployed[0]}: change it with `ray-sched "
                    "deploy`, or remove its app"
                )
        if self._records.get(name, _NO_RECORD).deployed_at not in ("", self._catalog.name):
            raise BadMessageError(
                f"function {name!r} is deployed at another group with this store: change it there with "
                "`ray-sched deploy`, or remove its app"
            )

    # --- look up ---

    def list_functions(self, prefix: str = "") -> list[str]:
        """Return the names of the registered functions, including those of other schedulers."""
        try:
            self._add_indexed_functions()
        except RaySchedError as error:
            log.warning("the list of functions may be out of date: %s", error)
        return self._catalog.functions(prefix)

    def look_up_functions(self, dag: cb.Dag) -> None:
        """Add those of a DAG's functions that only the store has."""
        with self._lock:
            unknown = {f.name for f in dag.functions if f.name and not self._registry.has_function(f.name)}
        self._add_functions(self._store.stored_functions(unknown))

    def _add_indexed_functions(self) -> None:
        """Add the new functions of the store's index. Skip removed ones, whose names stay in the index."""
        with self._store.new_functions() as names:
            new = [name for name in names if not self._registry.has_function(name)]
            self._add_functions(self._store.without_removed(new))

    def _add_functions(self, functions: Sequence[str]) -> None:
        """Add functions that the store has to the registry."""
        self.read_traits(functions)
        with self._lock:
            for name in functions:
                self._registry.add_function(name)

    def read_traits(self, functions: Iterable[str]) -> None:
        """Read the traits of these functions from the store, unless they are known."""
        known = self._updates.traits
        found = self._store.traits([name for name in functions if name not in known and not is_private(name)])
        with self._lock:
            for name in found.keys() - known.keys():  # a registration may have come meanwhile
                self._updates.set_traits(name, found[name])


def _for_ingress(release: AppRelease) -> bytes:
    """Return a release for `Update.releases`."""
    part = AppRelease(
        app=release.app,
        number=release.number,
        state=release.state,
        functions=release.functions,
        django=release.django,
    )
    for function in part.functions:
        function.options = by_name(function.options)
        function.ClearField("signature")
    return part.SerializeToString(deterministic=True)


def _settings_in(record: FunctionRecord) -> FunctionSettings:
    digest = record.digest if record.replicas else ""  # the same code with a `setup` is not loaded again
    return FunctionSettings(record.batch_size, record.batch_wait_s, record.replicas, digest)
