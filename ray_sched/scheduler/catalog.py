"""Create, delete, look up and share functions and DAGs.

`Catalog.create_dag` creates a DAG in these steps. If one fails, the ones before it are undone.

1. Look up in the key-value store which functions other schedulers have registered.
2. Validate the DAG, and reserve its name.
3. Have the Policy pin each function to as many executors as the DAG has replicas.
4. Write the DAG to the store, and then to the index, which a restarted Scheduler reads.
5. Send the DAG to the Ingress, which accepts calls from then on, and to the other schedulers.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import random
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from typing import Any

from ray_sched.client.options import by_name
from ray_sched.cluster import names
from ray_sched.cluster.actor_client import ActorClient
from ray_sched.cluster.call_trace import ActorTrace, actor_trace
from ray_sched.cluster.messages import PinResult
from ray_sched.code.signatures import traits_in
from ray_sched.config import Config
from ray_sched.core.calls.programs import ID_LENGTH
from ray_sched.core.catalog.dag_plans import Limits
from ray_sched.core.catalog.function_settings import (
    NO_SETTINGS,
    NO_TRAITS,
    OUR_FUNCTION,
    FunctionSettings,
    checked,
)
from ray_sched.core.catalog.nameless_releases import FunctionVersions
from ray_sched.core.catalog.registry import (
    EXPIRES_S,
    GENERATED_MARK,
    LASTING_PROGRAM,
    Registry,
    check_new_name,
    dag_of_arguments,
    is_private,
    private_functions_of,
)
from ray_sched.core.catalog.unnamed_dags import UnnamedDags
from ray_sched.core.catalog.updates import Publisher, Update
from ray_sched.core.pins.events import Pin, pin_requests
from ray_sched.core.stats.history import REQUEST, Ring
from ray_sched.errors import (
    BadMessageError,
    FunctionNotFoundError,
    NoResourcesError,
    NoSuchDagError,
    QueueFullError,
    RaySchedError,
    TimedOutError,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.observe.logs import entry_logger
from ray_sched.observe.metrics import Histogram, Sample
from ray_sched.scheduler.catalog_store import CatalogStore
from ray_sched.scheduler.draining_dags import DrainingDags
from ray_sched.scheduler.setups import Setups
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import kinds
from ray_sched.wire.answer_forms import stored_key
from ray_sched.wire.apps_pb2 import DeployedFunction
from ray_sched.wire.codec import check_names

log = logging.getLogger(__name__)


class Catalog:
    """The functions and DAGs. Thread-safe. Methods may wait for the store, and hold no lock meanwhile."""

    def __init__(self, config: Config, kvs: KvsClient) -> None:
        self._default_replicas = config.scheduler.num_replicas
        self._max_name_bytes = config.constants.max_name_bytes
        self._timeout_s = config.constants.request_timeout_s
        self._store = CatalogStore(config, kvs)
        self._policy = ActorClient(config.group_name, names.POLICY)
        self._ingress = ActorClient(config.group_name, names.INGRESS)
        self._answer_timeout_s = config.constants.answer_timeout_s
        self._updates = Publisher(random.SystemRandom().getrandbits(48))
        self._is_behind = True
        """True if the Ingress may have missed an update."""
        self._lock = threading.Lock()
        self._kinds = tuple(config.kinds)
        self.setups = Setups(config, kvs, self._set_versions)
        self._settings_lock = threading.Lock()
        self._deployed: Mapping[str, tuple[str, DeployedFunction]] = {}
        """The kind of executor and the description of each deployed function, from the latest `serve`."""
        self._stored_deployed: dict[str, DeployedFunction] = {}
        self._switch_lock = threading.Lock()
        self._registry = Registry(
            Limits(
                functions=config.scheduler.max_functions, dags=config.scheduler.max_dags, kinds=self._kinds
            )
        )
        self.is_loaded = threading.Event()
        """Set when the functions and DAGs from before a restart are known."""
        self._history = Ring(config.constants.remembered)
        self._history.report_to(entry_logger(log, logging.INFO))
        self._unnamed = UnnamedDags()
        self.draining = DrainingDags(config, self._store, self._ingress, self._on_drained)
        self._foreign: set[str] = set()
        """The draining DAGs that other schedulers have created and deleted. These release the pins."""
        self._has_scarce_pins = bool(config.functions_per_executor)
        self._renew_at = 0.0
        self._create_time, self._pin_time = Histogram("create"), Histogram("pin")

    # --- create ---

    def create_function(self, function: cb.Function) -> None:
        """Store a function. The Ingress learns from the reply that its calls run new code from now on."""
        check_new_name("a function", function.name)
        self._wait_until_loaded()  # a deployed function may have this name
        if function.expires:  # its name depends on its content, so no executor has older code
            self._store.store_expiring(function.name, function.body)
            return
        if function.name.startswith(LASTING_PROGRAM):
            self._store.store_program(function.name, function.body)
            return
        self._check_not_deployed(function.name)
        self.draining.wait_for(dag_of_arguments(function.name))  # the old DAG's calls need the old code
        if function.kind and function.kind not in self._kinds:
            raise BadMessageError(kinds.unknown(function.kind, self._kinds))
        settings = checked(function.name, function.batch_size, function.batch_wait_s, function.replicas)
        with self._lock:
            self._registry.check_room_for_function(function.name)
        if key := stored_key(function.body):  # the client has uploaded it, because it is large
            function.body = self._store.take_upload(key)
        traits, earlier = (
            traits_in(function.signature.encode()),
            self._updates.traits.get(function.name, NO_TRAITS),
        )
        self._store.store_function(function, had_signature=earlier.is_ours)
        with self._lock:
            self._registry.add_function(function.name)
            self._updates.set_function(function.name, time.time_ns() // 1000)
            if not is_private(function.name):
                self._updates.set_traits(function.name, traits)
        before = self._updates.settings.get(function.name, NO_SETTINGS)
        if settings.replicas:  # the same code is not loaded again
            settings = settings._replace(digest=hashlib.sha256(function.body).hexdigest()[:16])
        if has_other_kind := function.kind != self._updates.kinds.get(function.name, ""):
            self._store.set_kind(function.name, function.kind)
        if settings != before:
            self._store.set_settings(function.name, settings)
        if has_other_settings := has_other_kind or settings != before or settings.replicas:
            self._read_settings()
        if settings.replicas:
            self.setups.add_owner(function.name, function.owner[:ID_LENGTH])
        if has_other_settings or traits != earlier:
            self._publish()
        self._note(function.name, "function {} is registered")

    def _read_settings(self) -> None:
        with self._settings_lock:  # so that an older answer does not replace a newer one
            found, updates = (self._store.kinds(), self._store.settings()), self._updates
            for name, (kind, function) in self._deployed.items():
                found[0][name] = kind
                # Each executor of a release has run the function's `setup`, so it needs no other release.
                found[1][name] = FunctionSettings(function.batch_size, function.batch_wait_s)
            self.setups.follow(found[1], found[0])
            if found != (updates.kinds, updates.settings):
                (updates.kinds, updates.settings), self._is_behind = found, True

    def _set_versions(self, versions: Mapping[str, FunctionVersions]) -> None:
        self._updates.versions, self._is_behind = versions, True

    def create_dag(self, dag: cb.Dag, num_replicas: int = 0, replace: bool = False) -> None:
        """Create a DAG, as described at the top of this file. 0 replicas mean the configured number.

        With `replace`, a DAG of this name may exist. Its calls go on while it is replaced. It stays until the
        callees of the new DAG are loaded: see `Setups.check_loaded`.
        """
        began = time.monotonic()
        replicas = num_replicas or self._default_replicas
        check_new_name("a DAG", dag.name)
        program = dag.program[:ID_LENGTH]
        dag.ClearField("program")
        try:
            self._wait_until_loaded()
            self.draining.advance()  # this may free executors
            self.draining.wait_for(dag.name)
            for function in dag.functions:
                if not function.kind and not function.gpu and function.name not in self._deployed:
                    function.kind = self._updates.kinds.get(function.name, "")
            if self._is_unchanged(dag, replicas, program) and replace:
                return
            if replace and not is_private(dag.name) and self._registry.has_dag(dag.name):
                self.setups.check_loaded(dict(zip(dag.callees, dag.callee_kinds, strict=False)))
            self._unpin_abandoned()
            self._create_dag(dag, replicas, replace, began)
        except BaseException as error:
            # Messages of other errors may contain user data.
            reason = str(error) if isinstance(error, RaySchedError) else type(error).__name__
            self._note(dag.name, "DAG {} was not created: {}", reason)
            raise
        self._create_time.observe(time.monotonic() - began)
        self._note(dag.name, "DAG {} is created")

    def _is_unchanged(self, dag: cb.Dag, replicas: int, program: str) -> bool:
        with self._lock:
            self._unnamed.on_registered(dag.name, program, time.monotonic())
            return self._registry.own_dags().get(dag.name) == (dag, replicas)

    def _create_dag(self, dag: cb.Dag, replicas: int, replace: bool, asked_at: float) -> None:
        if replace or not self._registry.has_dag(dag.name):
            self._look_up_functions(dag)
        with self._lock:
            exists = self._registry.begin_create(dag, replace=replace)
        is_stored = False
        try:
            if exists:
                self._release_pins(dag.name, self._only_in(self._registry.dag(dag.name), besides=dag))
            pins = self._pin(dag, replicas, asked_at)
            self._store.store_dag(dag)
            is_stored = True
            self._store.add_to_index(dag.name, replicas)
        except BaseException:
            if is_stored and not exists:  # before another DAG can have this name
                self._store.erase_soon(dag.name)
            with self._lock:
                self._registry.abort(dag.name)
            # If this message is lost, `reconcile` repeats it.
            self._policy.notify("release_dag", dag.name, REQUEST.get())
            raise
        with self._lock:
            self._registry.commit(dag, replicas)
            self._updates.set_dag(dag.name, dag.SerializeToString())
        self._publish(pins)  # the client may call the DAG as soon as it exists

    def _look_up_functions(self, dag: cb.Dag) -> None:
        with self._lock:
            unknown = {f.name for f in dag.functions if f.name and not self._registry.has_function(f.name)}
        self._add_functions(self._store.stored_functions(unknown))

    def _pin(self, dag: cb.Dag, replicas: int, asked_at: float) -> tuple[Pin, ...]:
        began = time.monotonic()
        deadline = asked_at + self._timeout_s * 0.8  # the Policy gives up in time to answer
        requests = pin_requests(dag, replicas, self._updates.traits)
        try:
            result: PinResult = self._policy.get(
                "pin_dag", dag.name, requests, deadline, REQUEST.get(), timeout_s=self._timeout_s
            )
        except TimedOutError:
            raise
        except RaySchedError as error:  # the Policy restarts
            raise NoResourcesError(f"DAG {dag.name!r} was not created, try again: {error}") from error
        self._pin_time.observe(time.monotonic() - began)
        if result.waits_for_room:  # clients repeat such a request
            raise QueueFullError(f"DAG {dag.name!r} waits until executors have started")
        if result.reason:
            raise NoResourcesError(f"DAG {dag.name!r} was not created: {result.reason}")
        return result.pins

    def _release_pins(self, dag: str, unused: Sequence[str]) -> None:
        self._policy.get("release_dag", dag, REQUEST.get(), unused, timeout_s=self._timeout_s)

    def _only_in(self, dag: cb.Dag, besides: cb.Dag | None = None) -> list[str]:
        """Return the functions of a DAG that no other DAG has. `besides` is a DAG that takes its place."""
        with self._lock:
            unused = self._registry.only_in(dag)
        return sorted(
            unused.difference(function.name for function in besides.functions) if besides else unused
        )

    # --- deployed functions ---

    def serve(self, deployed: Mapping[str, tuple[str, DeployedFunction]], dropped: Iterable[str]) -> None:
        """Send the calls of all deployed functions to these kinds of executors, with one update.

        `dropped` are functions that only earlier releases have. May be called again after an error.
        """
        with self._switch_lock:
            for name in filter(self._store.is_deployed, dropped):
                self._erase_function(name)
            with self._lock:
                for name in deployed.keys() - self._deployed.keys():
                    self._registry.add_function(name)
                    self._updates.set_function(name, time.time_ns() // 1000)
                    self._updates.set_traits(name, OUR_FUNCTION)
                self._updates.options = {name: by_name(each.options) for name, (_, each) in deployed.items()}
            self._deployed = deployed
            self._publish_all()
            for name, (_, function) in deployed.items():
                if self._stored_deployed.get(name) != function:
                    self._store.store_deployed(function)
                    self._stored_deployed[name] = function

    def check_deployable(self, name: str) -> None:
        """Raise BadMessageError if a deployed function cannot have this name."""
        check_names(self._max_name_bytes, name)
        check_new_name("a function", name)
        self._store.check_function_name(name)
        if is_private(name):
            raise BadMessageError(f"a deployed function cannot have {GENERATED_MARK!r} in its name: {name!r}")

    def _check_not_deployed(self, name: str) -> None:
        if (deployed := self._deployed.get(name)) is not None:
            with self._switch_lock:  # after this, the client finds the function's mark in the store
                raise BadMessageError(
                    f"function {name!r} is deployed, in release {deployed[0]}: change it with `ray-sched "
                    "deploy`, or remove its app"
                )

    # --- delete ---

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
        self._store.erase_function(name)
        with self._lock:
            self._registry.remove_function(name)
            self._updates.set_function(name, time.time_ns() // 1000)  # executors drop the loaded code
        self._note(name, "function {} is removed")

    def delete_dag(self, name: str) -> None:
        """Delete a DAG. Its pins are released when its calls have ended: see `draining_dags.py`.

        The DAG is deleted once it is not in the index. Errors after that are only logged: `reconcile`
        releases the pins, and `clean_up` erases the stored DAG.
        """
        self._wait_until_loaded()
        with self._lock:
            self._registry.begin_delete(name)
            dag = self._registry.dag(name)
        try:
            self._store.remove_from_index(name)
        except BaseException:
            with self._lock:
                self._registry.end_delete(name)
            raise
        with self._lock:
            self._remove_dag(name)
        self._note(name, "DAG {} is deleted")
        try:
            self._store.erase_dag(name)  # other schedulers find out from this
        except RaySchedError as error:
            log.warning("dag=%s is deleted, but not completely yet: %s", name, error)
        finally:
            self._drain(dag)

    def _remove_dag(self, name: str) -> None:
        self._registry.remove(name)
        self._unnamed.forget(name)
        self._updates.draining |= {name}

    def _drain(self, dag: cb.Dag) -> None:
        """Let a removed DAG drain. If it has no calls, its deletion ends at once."""
        self.draining.add(dag, self._registry.replicas(dag.name))
        self._publish()
        self.draining.advance()

    def _on_drained(self, dag: cb.Dag) -> None:
        try:
            if dag.name not in self._foreign:
                self._release_pins(dag.name, self._only_in(dag))
        except RaySchedError as error:
            log.warning("dag=%s is deleted, but not completely yet: %s", dag.name, error)
        with self._lock:
            self._foreign.discard(dag.name)
            self._registry.end_delete(dag.name)
            self._updates.draining -= {dag.name}
            self._updates.set_dag(dag.name, None)
        self._publish()

    # --- share with other schedulers ---

    def learn_dags(self, candidates: Iterable[str]) -> None:
        """Look up the DAGs that a peer has, so that they can be called here."""
        unknown = [name for name in candidates if name and not self._registry.has_dag(name)]
        if self._load_dags(dict.fromkeys(unknown)):
            self._publish()

    # --- restart ---

    def load(self) -> None:
        """Read the functions and DAGs from before a restart. Raises KvsError, TimedOutError."""
        self._add_indexed_functions()
        self._read_settings()
        draining = self.draining.read()
        self._read_traits({function.name for dag, _ in draining for function in dag.functions})
        if loaded := self._load_dags(self._store.read_dag_index()):
            log.info("dags=%d were read back from the key-value store", loaded)
        for dag, replicas in draining:
            if self._add_stored(dag, replicas):
                with self._lock:
                    self._remove_dag(dag.name)
                self.draining.add(dag, replicas)
        self.is_loaded.set()

    def _load_dags(self, replicas: Mapping[str, int | None]) -> int:
        """Add stored DAGs, and return how many. Those without a number belong to other schedulers."""
        dags = self._store.load_dags(replicas)
        self._read_traits({function.name for dag in dags.values() for function in dag.functions})
        return sum(self._add_stored(dag, replicas[name]) for name, dag in dags.items())

    def _add_stored(self, dag: cb.Dag, replicas: int | None) -> bool:
        try:
            with self._lock:
                self._registry.begin_create(dag, lambda function: True)
                self._registry.commit(dag, replicas)
                if replicas is not None:
                    self._unnamed.on_registered(dag.name, "", time.monotonic())
                self._updates.set_dag(dag.name, dag.SerializeToString())
        except RaySchedError as error:
            log.warning("dag=%s is stored but cannot be called: %s", dag.name, error)
            return False
        return True

    def _wait_until_loaded(self) -> None:
        if not self.is_loaded.wait(self._timeout_s):
            raise NoResourcesError("the scheduler still waits for the key-value store: try again")

    # --- periodic work ---

    def reconcile(self) -> None:
        """Send the Policy all DAGs that need pins, in case it missed a message. Does not wait."""
        as_of = time.monotonic()
        with self._lock:
            pinned, changing_dags = self._registry.pinned_dags(), self._registry.changing_dags()
        dags = {dag.name: pin_requests(dag, replicas, self._updates.traits) for dag, replicas in pinned}
        self._policy.notify("reconcile", dags, changing_dags, as_of)

    def clean_up(self) -> None:
        """Remove DAGs that other schedulers have deleted, and unused DAGs with generated names."""
        with self._lock:
            dags = {**self._registry.dags()}
        try:
            self._read_settings()  # other schedulers may have changed them
            self._store.retry_erasing()
            for name in self._store.erased_dags(dags):
                self._remove_erased_dag(name, dags[name])
        except RaySchedError as error:
            log.warning("cannot look for erased DAGs: %s", error)
        self._unpin_abandoned()
        self._expire_dags()

    def _remove_erased_dag(self, name: str, dag: cb.Dag) -> None:
        with self._lock:
            is_changing = name in self._registry.changing_dags()
            if is_changing or self._registry.dags().get(name) is not dag:  # it was created again
                return
            is_own = self._registry.is_own(name)
            self._remove_dag(name)
        try:
            if is_own:
                self._note(name, "DAG {} was deleted by another scheduler")
                self._store.remove_from_index(name)
            else:
                self._foreign.add(name)
        finally:
            self._drain(dag)

    def keep_dags(self, names: Sequence[str]) -> None:
        """Restart the time to live of these DAGs. Other names are ignored."""
        with self._lock:
            self._unnamed.keep(names, time.monotonic())

    def _unpin_abandoned(self) -> None:
        """Release the pins of DAGs with generated names whose programs have ended, if pins take room."""
        if not self._has_scarce_pins:
            return
        try:
            for name in self._abandoned():
                self._unpin(name)
        except RaySchedError as error:
            log.warning("cannot release the pins of programs that have ended: %s", error)

    def _abandoned(self) -> list[str]:
        with self._lock:
            programs = self._unnamed.programs()
        if programs:
            programs = self._ingress.get("ended_programs", programs, timeout_s=self._answer_timeout_s)
        with self._lock:
            self._unnamed.on_ended(programs)
            pinned = [name for name, (_, replicas) in self._registry.own_dags().items() if replicas]
            abandoned = [name for name in pinned if self._unnamed.is_abandoned(name, time.monotonic())]
        if not abandoned:
            return []
        # An original executor ends at an unpin, so its calls must have their results.
        keys = self._ingress.get("handed_over_keys", abandoned, timeout_s=self._answer_timeout_s)
        return [name for name in abandoned if not self._store.missing(keys[name])]

    def _unpin(self, name: str) -> None:
        with self._lock:
            if name in self._registry.changing_dags() or not self._unnamed.is_abandoned(
                name, time.monotonic()
            ):
                return
            dag = self._registry.dag(name)
            self._registry.commit(dag, 0)
            self._registry.begin_create(dag, lambda function: True, replace=True)  # this reserves its name
        try:
            self._store.add_to_index(name, 0)
            self._release_pins(name, self._only_in(dag))
        finally:
            with self._lock:
                self._registry.abort(name)
        self._note(name, "DAG {} has no pins any more, because its programs have ended")

    def _expire_dags(self) -> None:
        now = time.monotonic()
        with self._lock:
            dags, expired = self._registry.own_dags(), self._unnamed.expired(now)
        for name in expired:
            if name in dags:
                with contextlib.suppress(NoSuchDagError):
                    self.delete_dag(name)
            with self._lock:  # also one that was never created
                self._unnamed.forget(name)
        if now >= self._renew_at:
            self._store.renew(private_functions_of(dag for dag, _ in dags.values()))
            self._renew_at = now + EXPIRES_S / 4

    # --- updates to the Ingress ---

    def publish_if_behind(self) -> None:
        """Send the Ingress everything if it may have missed an update. Does not wait."""
        if self._is_behind:
            self._is_behind = False
            with self._lock:
                sent = self._ingress.ask("learn", self._updates.snapshot())
            sent.add_done_callback(self._on_sent)

    def full_update(self) -> Update | None:
        """Return everything that the Ingress needs, or None if the catalog is not loaded yet."""
        with self._lock:
            return self._updates.snapshot() if self.is_loaded.is_set() else None

    def _publish(self, pins: tuple[Pin, ...] = ()) -> None:
        """Send the changes since the last update, and wait until the Ingress has applied them."""
        if self.is_loaded.is_set():
            with self._lock:
                sent = self._ingress.ask("learn", self._updates.next_update(pins))
            wait([sent], self._answer_timeout_s)
            self._on_sent(sent)

    def _publish_all(self) -> None:
        """Send the Ingress a snapshot, with the present kinds and settings. Wait until it is applied."""
        self._read_settings()
        if self.is_loaded.is_set():
            with self._lock:
                sent = self._ingress.ask("learn", self._updates.snapshot())
            wait([sent], self._answer_timeout_s)
            self._on_sent(sent)

    def _on_sent(self, sent: Future[Any]) -> None:
        if not sent.done() or sent.exception() is not None:
            self._is_behind = True
            log.warning("the ingress did not take an update")

    # --- look up ---

    def list_functions(self, prefix: str = "") -> list[str]:
        """Return the names of the registered functions, including those of other schedulers."""
        try:
            self._add_indexed_functions()
        except RaySchedError as error:
            log.warning("the list of functions may be out of date: %s", error)
        return self.functions(prefix)

    def _add_indexed_functions(self) -> None:
        """Add the new functions of the store's index. Skip removed ones, whose names stay in the index."""
        new = [name for name in self._store.functions() if not self._registry.has_function(name)]
        self._add_functions(self._store.without_removed(new))

    def _add_functions(self, functions: Sequence[str]) -> None:
        """Add functions that the store has to the registry."""
        self._read_traits(functions)
        with self._lock:
            for name in functions:
                self._registry.add_function(name)

    def _read_traits(self, functions: Iterable[str]) -> None:
        known = self._updates.traits
        found = self._store.traits([name for name in functions if name not in known and not is_private(name)])
        with self._lock:
            for name in found.keys() - known.keys():  # a registration may have come meanwhile
                self._updates.set_traits(name, found[name])

    def functions(self, prefix: str = "") -> list[str]:
        """Return the names of the known functions. Unlike `list_functions`, this does not ask the store."""
        with self._lock:
            return self._registry.functions(prefix)

    def dags(self) -> dict[str, cb.Dag]:
        with self._lock:
            return dict(sorted(self._registry.dags().items()))

    def lasting_callees(self) -> set[str]:
        with self._lock:
            return self._registry.lasting_callees()

    def why(self, name: str) -> ActorTrace:
        with self._lock:
            current = [f"DAG {name} exists"] if self._registry.has_dag(name) else []
            current += [f"function {name} is registered"] if self._registry.has_function(name) else []
        return actor_trace(self._history.about(name), current, [self._history.since()])

    def samples(self) -> Iterator[Sample]:
        with self._lock:
            functions, dags = self._registry.counts()
        yield Sample("functions", functions)
        yield Sample("dags", dags)
        yield from self._create_time.samples()
        yield from self._pin_time.samples()

    def _note(self, name: str, what: str, *facts: object) -> None:
        name = name[: self._max_name_bytes]  # the name of a refused DAG may be longer
        self._history.note(time.monotonic(), (name,), what, name, *facts)
