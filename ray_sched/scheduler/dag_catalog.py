"""Create, delete and expire DAGs, and read them from the store.

`DagCatalog.create_dag` creates a DAG in these steps. If one fails, the ones before it are undone.

1. Look up in the key-value store which functions other schedulers have registered.
2. Validate the DAG, and reserve its name.
3. Have the Policy pin each function to as many executors as the DAG has replicas.
4. Write the DAG to the store, and then to the index, which a restarted Scheduler reads.
5. Send the DAG to the Ingress, which accepts calls from then on, and to the other schedulers.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence

from ray_sched.cluster import names
from ray_sched.cluster.actor_client import ActorClient
from ray_sched.cluster.messages import PinResult
from ray_sched.config import Config
from ray_sched.core.calls.programs import ID_LENGTH
from ray_sched.core.catalog.registry import (
    EXPIRES_S,
    check_new_name,
    dag_of_arguments,
    is_private,
    private_functions_of,
)
from ray_sched.core.catalog.unnamed_dags import UnnamedDags
from ray_sched.core.pins.events import Pin, pin_requests
from ray_sched.core.stats.history import REQUEST
from ray_sched.errors import (
    NoResourcesError,
    NoSuchDagError,
    QueueFullError,
    RaySchedError,
    TimedOutError,
)
from ray_sched.observe.metrics import Histogram, Sample
from ray_sched.scheduler.catalog import Catalog
from ray_sched.scheduler.draining_dags import DrainingDags
from ray_sched.scheduler.function_catalog import FunctionCatalog
from ray_sched.wire import cloudburst_pb2 as cb

log = logging.getLogger(__name__)


class DagCatalog:
    """Changes the DAGs of a `Catalog`. Thread-safe. Methods may wait for the store and for other actors."""

    def __init__(self, config: Config, catalog: Catalog, functions: FunctionCatalog) -> None:
        self._catalog = catalog
        self._lock, self._registry, self._updates = catalog.lock, catalog.registry, catalog.updates
        self._store = catalog.store
        self._ingress = catalog.ingress
        self._functions = functions
        self._policy = ActorClient(config.group_name, names.POLICY)
        self._default_replicas = config.scheduler.num_replicas
        self._timeout_s = config.constants.request_timeout_s
        self._answer_timeout_s = config.constants.answer_timeout_s
        self._unnamed = UnnamedDags()
        self.draining = DrainingDags(config, self._store, self._ingress, self._on_drained)
        self._foreign: set[str] = set()
        """The draining DAGs that other schedulers have created and deleted. These release the pins."""
        self._has_scarce_pins = bool(config.functions_per_executor)
        self._renew_at = 0.0
        self._create_time, self._pin_time = Histogram("create"), Histogram("pin")

    # --- create ---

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
            self._catalog.wait_until_loaded()
            self.draining.advance()  # this may free executors
            self.draining.wait_for(dag.name)
            for function in dag.functions:
                if not function.kind and not function.gpu and function.name not in self._functions.deployed:
                    function.kind = self._updates.kinds.get(function.name, "")
            if self._is_unchanged(dag, replicas, program) and replace:
                return
            if replace and not is_private(dag.name) and self._registry.has_dag(dag.name):
                self._functions.setups.check_loaded(dict(zip(dag.callees, dag.callee_kinds, strict=False)))
            self._unpin_abandoned()
            self._create_dag(dag, replicas, replace, began)
        except BaseException as error:
            # Messages of other errors may contain user data.
            reason = str(error) if isinstance(error, RaySchedError) else type(error).__name__
            self._catalog.note(dag.name, "DAG {} was not created: {}", reason)
            raise
        self._create_time.observe(time.monotonic() - began)
        self._catalog.note(dag.name, "DAG {} is created")

    def _is_unchanged(self, dag: cb.Dag, replicas: int, program: str) -> bool:
        with self._lock:
            self._unnamed.on_registered(dag.name, program, time.monotonic())
            return self._registry.own_dags().get(dag.name) == (dag, replicas)

    def _create_dag(self, dag: cb.Dag, replicas: int, replace: bool, asked_at: float) -> None:
        if replace or not self._registry.has_dag(dag.name):
            self._functions.look_up_functions(dag)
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
        self._catalog.publish(pins)  # the client may call the DAG as soon as it exists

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

    # --- delete ---

    def delete_dag(self, name: str) -> None:
        """Delete a DAG. Its pins are released when its calls have ended: see `draining_dags.py`.

        The DAG is deleted once it is not in the index. Errors after that are only logged: `reconcile`
        releases the pins, and `clean_up` erases the stored DAG.
        """
        self._catalog.wait_until_loaded()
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
        self._catalog.note(name, "DAG {} is deleted")
        try:
            self._store.erase_dag(name)  # other schedulers find out from this
        except RaySchedError as error:
            log.warning("dag=%s is deleted, but not completely yet: %s", name, error)
        finally:
            self._drain(dag)

    def wait_until_replaceable(self, function: str) -> None:
        """Wait while a deleted DAG needs this function for its arguments. Raises DagExistsError."""
        if dag := dag_of_arguments(function):
            self._catalog.wait_until_loaded()
            self.draining.wait_for(dag)

    def _remove_dag(self, name: str) -> None:
        self._registry.remove(name)
        self._unnamed.forget(name)
        self._updates.draining |= {name}

    def _drain(self, dag: cb.Dag) -> None:
        """Let a removed DAG drain. If it has no calls, its deletion ends at once."""
        self.draining.add(dag, self._registry.replicas(dag.name))
        self._catalog.publish()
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
        self._catalog.publish()

    # --- read from the store ---

    def learn_dags(self, candidates: Iterable[str]) -> None:
        """Look up the DAGs that a peer has, so that they can be called here."""
        unknown = [name for name in candidates if name and not self._registry.has_dag(name)]
        if self._load_dags(dict.fromkeys(unknown)):
            self._catalog.publish()

    def load(self) -> None:
        """Read the functions and DAGs from before a restart. Raises KvsError, TimedOutError."""
        self._functions.load()
        draining = self.draining.read()
        self._functions.read_traits({function.name for dag, _ in draining for function in dag.functions})
        if loaded := self._load_dags(self._store.read_dag_index()):
            log.info("dags=%d were read back from the key-value store", loaded)
        for dag, replicas in draining:
            if self._add_stored(dag, replicas):
                with self._lock:
                    self._remove_dag(dag.name)
                self.draining.add(dag, replicas)
        self._catalog.is_loaded.set()

    def _load_dags(self, replicas: Mapping[str, int | None]) -> int:
        """Add stored DAGs, and return how many. Those without a number belong to other schedulers."""
        dags = self._store.load_dags(replicas)
        self._functions.read_traits({function.name for dag in dags.values() for function in dag.functions})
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
            self._functions.read_settings()  # other schedulers may have changed them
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
                self._catalog.note(name, "DAG {} was deleted by another scheduler")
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
        self._catalog.note(name, "DAG {} has no pins any more, because its programs have ended")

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

    def samples(self) -> Iterator[Sample]:
        yield from self._create_time.samples()
        yield from self._pin_time.samples()
