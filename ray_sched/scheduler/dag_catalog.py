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
    KnownDag,
    check_new_name,
    is_private,
    kept_arguments_of,
    private_functions_of,
)
from ray_sched.core.catalog.unnamed_dags import UnnamedDags
from ray_sched.core.pins.events import Pin, PinRequest, pin_requests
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
        self.draining = DrainingDags(config, catalog)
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
        dag.ClearField("generation")
        try:
            self._catalog.wait_until_loaded()
            self.draining.advance()  # this may free executors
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
            known = self._registry.own_dags().get(dag.name)
        return known is not None and (known.dag, known.replicas) == (dag, replicas)

    def _create_dag(self, dag: cb.Dag, replicas: int, replace: bool, asked_at: float) -> None:
        if replace or not self._registry.has_dag(dag.name):
            self._functions.look_up_functions(dag)
        with self._lock:
            self._registry.begin_create(dag, replace=replace)
            former = self._registry.dags().get(dag.name)
        is_stored = False
        try:
            if former is not None:
                self._release_pins(former, besides=dag)
            pins = self._pin(dag, replicas, asked_at)
            known = KnownDag(dag, self._store_generation(dag.name), replicas)
            self._store.store_dag(dag)
            is_stored = True
            self._store.add_to_index(dag.name, replicas)
        except BaseException:
            if is_stored and former is None:  # before another DAG can have this name
                self._store.erase_soon(dag.name)
            with self._lock:
                self._registry.abort(dag.name)
            # If this message is lost, `reconcile` repeats it.
            self._policy.notify("release_dag", dag.name, REQUEST.get())
            raise
        with self._lock:
            self._commit(known)
        self._catalog.publish(pins)  # the client may call the DAG as soon as it exists

    def _store_generation(self, name: str) -> int:
        """Return the generation of a DAG that is created now, and make sure that the store has it."""
        stored = self._store.generations([name])[name]
        with self._lock:
            generation = self._registry.next_generation(name, stored)
        if generation != stored:
            self._store.set_generation(name, generation)
        return generation

    def _commit(self, known: KnownDag) -> None:
        self._registry.commit(known)
        self._updates.set_dag(known.dag.name, known.serialized())

    def _pin_requests(self, dag: cb.Dag, replicas: int) -> list[PinRequest]:
        return pin_requests(dag, replicas, self._updates.traits, self._functions.digests)

    def _pin(self, dag: cb.Dag, replicas: int, asked_at: float) -> tuple[Pin, ...]:
        began = time.monotonic()
        deadline = asked_at + self._timeout_s * 0.8  # the Policy gives up in time to answer
        requests = self._pin_requests(dag, replicas)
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
            raise QueueFullError(f"DAG {dag.name!r} waits until executors have started, or are free")
        if result.reason:
            raise NoResourcesError(f"DAG {dag.name!r} was not created: {result.reason}")
        return result.pins

    def _release_pins(self, known: KnownDag, besides: cb.Dag | None = None) -> None:
        """Unpin the functions of a DAG. `besides` is a DAG that takes its place."""
        with self._lock:
            unused = self._registry.only_in(known)
        unused.difference_update(function.name for function in (besides.functions if besides else ()))
        arguments = known.dag.name, REQUEST.get(), sorted(unused)
        self._policy.get("release_dag", *arguments, timeout_s=self._timeout_s)

    # --- delete ---

    def delete_dag(self, name: str) -> None:
        """Delete a DAG. Its pins are released when its calls have ended: see `draining_dags.py`.

        The DAG is deleted once it is not in the index. Errors after that are only logged: `reconcile`
        releases the pins, and `clean_up` erases the stored DAG.
        """
        self._catalog.wait_until_loaded()
        with self._lock:
            self._registry.begin_delete(name)
            known = self._registry.dag(name)
        try:
            self.draining.keep_arguments(known, replaces=True)
            self._store.remove_from_index(name)
            self._catalog.note(name, "DAG {} is deleted")
            self._drain(name)
            try:
                self._store.erase_dag(name)  # other schedulers find out from this
                self._store.set_generation(name, known.generation + 1)
            except RaySchedError as error:
                log.warning("dag=%s is deleted, but not completely yet: %s", name, error)
        finally:
            with self._lock:
                self._registry.end_delete(name)
        self.draining.advance()  # a DAG without calls ends at once

    def _drain(self, name: str) -> None:
        with self._lock:
            self._unnamed.forget(name)
        self.draining.begin(name)

    # --- read from the store ---

    def learn_dags(self, candidates: Iterable[str]) -> None:
        """Look up the DAGs that a peer has, so that they can be called here."""
        unknown = [name for name in candidates if name and not self._registry.has_dag(name)]
        if self._load_dags(dict.fromkeys(unknown)):
            self._catalog.publish()

    def load(self) -> None:
        """Read the functions and DAGs from before a restart. Raises KvsError, TimedOutError."""
        self._functions.load()
        if loaded := self._load_dags(self._store.read_dag_index()):
            log.info("dags=%d were read back from the key-value store", loaded)
        self._functions.read_traits({name for known in self.draining.load() for name in known.functions})
        self._catalog.is_loaded.set()

    def _load_dags(self, replicas: Mapping[str, int | None]) -> int:
        """Add stored DAGs, and return how many. Those without a number belong to other schedulers."""
        dags = self._store.load_dags(replicas)
        self._functions.read_traits({function.name for dag in dags.values() for function in dag.functions})
        generations = self._store.generations(dags)
        return sum(
            self._add_stored(KnownDag(dag, generations[name], replicas[name])) for name, dag in dags.items()
        )

    def _add_stored(self, known: KnownDag) -> bool:
        dag = known.dag
        try:
            with self._lock:
                self._registry.begin_create(dag, lambda function: True)
                self._commit(
                    known._replace(generation=self._registry.next_generation(dag.name, known.generation))
                )
                if known.is_own:
                    self._unnamed.on_registered(dag.name, "", time.monotonic())
        except RaySchedError as error:
            log.warning("dag=%s is stored but cannot be called: %s", dag.name, error)
            return False
        return True

    # --- periodic work ---

    def reconcile(self) -> None:
        """Send the Policy all DAGs that need pins, in case it missed a message. Does not wait."""
        as_of = time.monotonic()
        with self._lock:
            existing, draining = [*self._registry.dags().values()], [*self._registry.draining.values()]
            changing = self._registry.changing_dags()
        dags = {known.dag.name: self._pin_requests(known.dag, known.pins) for known in existing if known.pins}
        for known in draining:
            name = known.dag.name
            if name in changing:
                changing.append(known.id.when_deleted)
            if requests := self._pin_requests(known.dag, known.pins):
                dags[known.id.when_deleted] = [
                    each._replace(deleted_dag=name, digest="") for each in requests
                ]
        self._policy.notify("reconcile", dags, changing, as_of)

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

    def _remove_erased_dag(self, name: str, known: KnownDag) -> None:
        with self._lock:
            is_changing = name in self._registry.changing_dags()
            if is_changing or self._registry.dags().get(name) is not known:  # it was created again
                return
            self._registry.begin_delete(name)
        try:
            self.draining.keep_arguments(known, replaces=False)
            if known.is_own:
                self._catalog.note(name, "DAG {} was deleted by another scheduler")
                self._store.remove_from_index(name)
        finally:
            self._drain(name)
            with self._lock:
                self._registry.end_delete(name)
        self.draining.advance()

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
            pinned = [name for name, known in self._registry.own_dags().items() if known.pins]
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
            known = self._registry.dag(name)
            self._registry.commit(known._replace(replicas=0))
            self._registry.begin_create(
                known.dag, lambda function: True, replace=True
            )  # this reserves its name
        try:
            self._store.add_to_index(name, 0)
            self._release_pins(known)
        finally:
            with self._lock:
                self._registry.abort(name)
        self._catalog.note(name, "DAG {} has no pins any more, because its programs have ended")

    def _expire_dags(self) -> None:
        now = time.monotonic()
        with self._lock:
            dags, expired = self._registry.own_dags(), self._unnamed.expired(now)
            copies = [*map(kept_arguments_of, self._registry.draining)]
        for name in expired:
            if name in dags:
                with contextlib.suppress(NoSuchDagError):
                    self.delete_dag(name)
            with self._lock:  # also one that was never created
                self._unnamed.forget(name)
        if now >= self._renew_at:
            self._store.renew([*private_functions_of(known.dag for known in dags.values()), *copies])
            self._renew_at = now + EXPIRES_S / 4

    def samples(self) -> Iterator[Sample]:
        yield from self._create_time.samples()
        yield from self._pin_time.samples()
