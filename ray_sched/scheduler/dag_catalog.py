"""Create, delete and expire DAGs, and read them from the store.

`DagCatalog.create_dag` creates a DAG in these steps. If one fails, the ones before it are undone.

1. Look up in the key-value store which functions other schedulers have registered.
2. Validate the DAG, and reserve its name.
3. Have the Policy pin each function to as many executors as the DAG has replicas.
4. Write the DAG to the store.
5. Send the DAG to the Ingress, which accepts calls from then on.

The group that has created a DAG is its *owner*, and pins it. Each member of a joined system pins it, too, on
its own executors. Other peers use the owner's pins, and one of them pins the DAG if the owner dies. A group
keeps its pins until the DAG is deleted or changed, because its unpins would also hit a shared executor.

A DAG of a Cloudburst scheduler has no owner, until a group takes it over (`core/catalog/learned_dags.py`).
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Iterator, Sequence

from ray_sched.cluster.messages import PinResult
from ray_sched.config import Config
from ray_sched.core.calls.programs import ID_LENGTH
from ray_sched.core.catalog.learned_dags import LearnedDags
from ray_sched.core.catalog.registry import (
    KnownDag,
    check_new_name,
    is_private,
)
from ray_sched.core.catalog.unnamed_dags import UnnamedDags
from ray_sched.core.executors.executor import Pin
from ray_sched.core.pins.events import PinRequest, pin_requests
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
from ray_sched.scheduler.catalog_versions import DAG, Item
from ray_sched.scheduler.draining_dags import DrainingDags
from ray_sched.scheduler.function_catalog import FunctionCatalog
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.internal_pb2 import DagRecord

log = logging.getLogger(__name__)


class DagCatalog:
    """Changes the DAGs of a `Catalog`. Thread-safe. Methods may wait for the store and for other actors."""

    def __init__(self, config: Config, catalog: Catalog, functions: FunctionCatalog) -> None:
        self._catalog = catalog
        self._lock, self._registry, self._updates = catalog.lock, catalog.registry, catalog.updates
        self._store, self._versions = catalog.store, catalog.versions
        self._ingress = catalog.ingress
        self._functions = functions
        self._default_replicas = config.scheduler.num_replicas
        self._timeout_s = config.constants.request_timeout_s
        self._answer_timeout_s = config.constants.answer_timeout_s
        self._unnamed = UnnamedDags()
        self._learned = LearnedDags(config.gossip.period_s)
        self._has_executors = config.address in config.scheduler_ips
        self.draining = DrainingDags(config, catalog)
        self._has_scarce_pins = bool(config.functions_per_executor)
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
        # These are not a part of the stored DAG.
        for field in ("num_replicas", "replace", "program", "generation", "is_deleted"):
            dag.ClearField(field)
        try:
            self._catalog.wait_until_loaded()
            self.draining.advance()  # this may free executors
            for function in dag.functions:
                if not function.kind and not function.gpu and function.name not in self._functions.deployed:
                    function.kind = self._updates.kinds.get(function.name, "")
            with self._lock:
                self._unnamed.on_registered(dag.name, program, time.monotonic())
                known = self._registry.dags().get(dag.name)
            if replace and known and known.is_pinned_here and (known.dag, known.replicas) == (dag, replicas):
                self._change_record(dag.name, replicas)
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

    def _change_record(self, name: str, replicas: int) -> None:
        """Make this group the owner of a DAG that exists, with this number of replicas."""
        known = self._registry.dags().get(name)
        if known is None or (known.owner, known.replicas) == (self._catalog.name, replicas):
            return
        with self._versions.changing(Item(DAG, name)):
            if self._registry.dags().get(name) is known:
                known = known._replace(owner=self._catalog.name, replicas=replicas)
                self._store.store_record(known)
                with self._lock:
                    self._registry.update(known)

    def _create_dag(self, dag: cb.Dag, replicas: int, replace: bool, asked_at: float) -> None:
        if replace or not self._registry.has_dag(dag.name):
            self._functions.look_up_functions(dag)
        with self._lock:
            self._registry.begin_create(dag, replace=replace)
            former = self._registry.dags().get(dag.name)
        try:
            if former is not None:
                self._release_pins(former, besides=dag)
            pins = self._pin(dag, replicas, asked_at)
            with self._versions.changing(Item(DAG, dag.name)):
                stored = self._store.dag_records([dag.name]).get(dag.name, DagRecord())
                with self._lock:
                    generation = self._registry.next_generation(dag.name, stored.generation)
                known = KnownDag(dag, generation, self._catalog.name, replicas, is_pinned_here=True)
                self._store.store_dag(known)
                with self._lock:
                    self._commit(known)
        except BaseException:
            # If this message is lost, `reconcile` repeats it.
            self._catalog.policy.notify("release_dag", dag.name, REQUEST.get())
            with self._lock:
                self._registry.abort(dag.name)
            raise
        self._catalog.publish(pins)  # the client may call the DAG as soon as it exists

    def _commit(self, known: KnownDag) -> None:
        self._registry.commit(known)
        self._updates.set_dag(known.dag.name, known.serialized())

    def _pin_requests(self, dag: cb.Dag, replicas: int) -> list[PinRequest]:
        digests = self._functions.digests(function.name for function in dag.functions)
        return pin_requests(dag, replicas, self._updates.traits, digests)

    def _pin(self, dag: cb.Dag, replicas: int, asked_at: float) -> tuple[Pin, ...]:
        began = time.monotonic()
        deadline = asked_at + self._timeout_s * 0.8  # the Policy gives up in time to answer
        requests = self._pin_requests(dag, replicas)
        try:
            result: PinResult = self._catalog.policy.get(
                "pin_dag", dag.name, requests, deadline, REQUEST.get(), timeout_s=self._timeout_s
            )
        except TimedOutError:
            raise
        except RaySchedError as error:  # the Policy restarts
            raise NoResourcesError(f"DAG {dag.name!r} was not created, try again: {error}") from error
        self._pin_time.observe(time.monotonic() - began)
        if result.waits_for_capacity:  # clients repeat such a request
            raise QueueFullError(f"DAG {dag.name!r} is waiting for executors to start or become free")
        if result.reason:
            raise NoResourcesError(f"DAG {dag.name!r} was not created: {result.reason}")
        return result.pins

    def _release_pins(self, known: KnownDag, besides: cb.Dag | None = None) -> None:
        """Unpin the functions of a DAG. `besides` is a DAG that takes its place."""
        with self._lock:
            unused = self._registry.only_in(known)
        unused.difference_update(function.name for function in (besides.functions if besides else ()))
        arguments = known.dag.name, REQUEST.get(), sorted(unused)
        self._catalog.policy.get("release_dag", *arguments, timeout_s=self._timeout_s)

    # --- delete ---

    def delete_dag(self, name: str) -> None:
        """Delete a DAG. Its pins are released when its calls have ended: see `draining_dags.py`."""
        self._catalog.wait_until_loaded()
        with self._lock:
            self._registry.begin_delete(name)
        try:
            with self._versions.changing(Item(DAG, name)):
                known = self._registry.dag(name)
                self.draining.keep_arguments(known, replaces=True)
                self._store.erase_dag(known.dag)
                self._catalog.note(name, "DAG {} is deleted")
                self._drain(name)
                with contextlib.suppress(RaySchedError):  # `next_generation` can do without
                    self._store.store_record(KnownDag(known.dag, known.generation + 1))
        finally:
            with self._lock:
                self._registry.end_delete(name)
        self.draining.advance()  # a DAG without calls ends at once

    def _drain(self, name: str) -> None:
        with self._lock:
            self._unnamed.forget(name)
        self.draining.begin(name)

    # --- read from the store ---

    def load_draining(self) -> None:
        self._functions.read_traits({name for known in self.draining.load() for name in known.functions})

    def refresh(self, names: Sequence[str]) -> bool:
        """Read DAGs that another group may have changed. Return whether any has changed."""
        dags, records = self._store.load_dags(names), self._store.dag_records(names)
        erased = self._store.erased([n for n in names if n not in dags and self._registry.has_dag(n)])
        self._functions.read_traits({function.name for dag in dags.values() for function in dag.functions})
        has_changed = False
        for name in names:
            if name in dags:
                record = records.get(name, DagRecord())
                stored = KnownDag(dags[name], record.generation, record.owner, record.replicas)
                has_changed |= self._follow(name, stored)
            elif name in erased:
                has_changed |= self._follow(name, None)
        if has_changed and self._catalog.is_loaded.is_set():
            self.follow_owners()
            self.reconcile()
            self.draining.advance()
        return has_changed

    def _follow(self, name: str, stored: KnownDag | None) -> bool:
        """Apply the stored version of a DAG, or its deletion if `stored` is None.

        Return whether it differs.
        """
        with self._lock:
            known = self._registry.dags().get(name)
            if known is not None and stored == known._replace(is_pinned_here=False):
                return False
            if not self._registry.reserve(name):  # a request may still fail, and then this counts
                self._versions.mark_outdated([Item(DAG, name)])
                return False
        try:
            if known is not None and (stored is None or stored.id != known.id):
                self.draining.keep_arguments(known, replaces=False)
                self._catalog.note(name, "DAG {} was deleted by another scheduler")
                self._drain(name)
            elif known is not None and stored is not None and known.is_pinned_here:
                stored = stored._replace(is_pinned_here=True)
                if (stored.dag, stored.replicas) != (known.dag, known.replicas):
                    self._release_pins(known, besides=stored.dag if stored.replicas else None)
            if stored is not None:
                self.draining.forget(stored.id)  # an older scheduler has created it again
                self._add_stored(stored)
        finally:
            with self._lock:
                self._registry.abort(name)
        return True

    def _add_stored(self, stored: KnownDag) -> None:
        try:
            with self._lock:
                self._registry.check(stored.dag, lambda function: True)
                self._commit(stored)
        except RaySchedError as error:
            log.warning("dag=%s is stored but cannot be called: %s", stored.dag.name, error)

    def follow_owners(self) -> bool:
        """Take on the pins, and the expiry, of the DAGs for which this group has become responsible.

        Returns whether it has to pin further DAGs.
        """
        roster, now, has_more = self._catalog.roster, time.monotonic(), False
        with self._lock:
            changing = {*self._registry.changing_dags()}
            for name, known in [*self._registry.dags().items()]:
                if not known.owner or name in changing:
                    continue
                is_own = known.owner == self._catalog.name or roster.takes_over_from(known.owner)
                if not is_own:
                    self._unnamed.forget(name)
                elif name not in self._unnamed:
                    self._unnamed.on_registered(name, "", now)
                if not known.is_pinned_here and (is_own or roster.is_member):
                    self._registry.update(known._replace(is_pinned_here=True))
                    has_more = True
        return has_more

    def on_listed(self, names: Sequence[str]) -> None:
        """Note the DAGs that a Cloudburst scheduler lists. Call this after they were read from the store."""
        with self._lock:
            self._learned.on_update(filter(self._registry.has_dag, names), time.monotonic())

    def take_over_learned(self) -> None:
        """Become the owner of the Cloudburst schedulers' DAGs that need one, and pin them."""
        with self._lock:
            dags = {name: known.functions for name, known in self._registry.dags().items() if not known.owner}
        if not (dags and self._has_executors):
            return
        functions = set[str]().union(*dags.values())
        unpinned = self._ingress.get("unpinned", functions, timeout_s=self._answer_timeout_s)
        with self._lock:
            orphans = self._learned.orphans(dags, unpinned, time.monotonic())
        for name in orphans:
            self._change_record(name, self._default_replicas)
            self._catalog.note(name, "DAG {} is taken over from a Cloudburst scheduler")
        if orphans and self.follow_owners():
            self.reconcile()

    def store_again(self) -> None:
        """Write the DAGs of native groups to a store that has lost its content.

        DAGs that were written or deleted there since the loss are skipped.
        """
        with self._lock:
            dags = {name: known for name, known in self._registry.dags().items() if known.owner}
        for name in dags:
            with self._versions.changing(Item(DAG, name)):
                known = self._registry.dags().get(name)
                if known is not None and not (self._store.load_dags([name]) or self._store.erased([name])):
                    self._store.store_dag(known)
        self.draining.store_again()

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
        self._catalog.policy.notify("reconcile", dags, changing, as_of)

    def clean_up(self) -> None:
        """Remove unused DAGs with generated names, and their pins."""
        self._unpin_abandoned()
        self._expire_dags()

    def keep_dags(self, names: Sequence[str]) -> None:
        """Restart the time to live of these DAGs. Other names are ignored."""
        with self._lock:
            self._unnamed.keep(names, time.monotonic())

    def _unpin_abandoned(self) -> None:
        """Release the pins of DAGs with generated names whose programs have ended, if pins use capacity."""
        if not self._has_scarce_pins:
            return
        try:
            for name in self._abandoned():
                self._unpin(name)
        except RaySchedError as error:
            log.warning("cannot release the pins of client processes that have exited: %s", error)

    def _abandoned(self) -> list[str]:
        with self._lock:
            programs = self._unnamed.programs()
        if programs:
            programs = self._ingress.get("ended_programs", programs, timeout_s=self._answer_timeout_s)
        with self._lock:
            self._unnamed.on_ended(programs)
            pinned = [name for name, known in self._registry.dags().items() if known.pins]
            abandoned = [name for name in pinned if self._unnamed.is_abandoned(name, time.monotonic())]
        if not abandoned:
            return []
        # A Cloudburst executor ends at an unpin, so its calls must have their results.
        keys = self._ingress.get("handed_over_keys", abandoned, timeout_s=self._answer_timeout_s)
        return [name for name in abandoned if not self._store.missing(keys[name])]

    def _unpin(self, name: str) -> None:
        with self._lock:
            known = self._registry.dags().get(name)
            is_abandoned = self._unnamed.is_abandoned(name, time.monotonic())
            if known is None or not is_abandoned or not self._registry.reserve(name):
                return
        try:
            self._change_record(name, 0)
            self._release_pins(known)
        finally:
            with self._lock:
                self._registry.abort(name)
        self._catalog.note(name, "DAG {} is unpinned, because its client processes have exited")

    def _expire_dags(self) -> None:
        now = time.monotonic()
        with self._lock:
            dags, expired = {**self._registry.dags()}, self._unnamed.expired(now)
        for name in expired:
            if name in dags:
                with contextlib.suppress(NoSuchDagError):
                    self.delete_dag(name)
            with self._lock:  # also one that was never created
                self._unnamed.forget(name)

    def samples(self) -> Iterator[Sample]:
        yield from self._create_time.samples()
        yield from self._pin_time.samples()
