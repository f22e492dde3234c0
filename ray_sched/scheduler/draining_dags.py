"""Keeps a deleted DAG until its accepted calls have ended.

Meanwhile the DAG *drains*: the Ingress has its plan, and the Policy the pins that its calls need. Its name is
free for the next generation (`core/catalog/plans.py`). The store has the draining DAGs for a restarted
Scheduler.

Other schedulers may have sent calls to the same Cloudburst executors, and an unpin would end these calls. So
with a peer, the DAG also drains until these executors are idle.
"""

from __future__ import annotations

import logging
import threading
import time
from dataclasses import dataclass, field
from typing import Final

from ray_sched.basics.sleeping import sleep
from ray_sched.cluster.messages import HandedOverResults, PeerLoad
from ray_sched.config import Config
from ray_sched.core.calls.dag_ids import DagId
from ray_sched.core.catalog.registry import KnownDag, arguments_of, dag_of_arguments, kept_arguments_of
from ray_sched.core.pins.events import pin_requests
from ray_sched.core.runs.load import LATE_S
from ray_sched.core.stats.history import REQUEST
from ray_sched.errors import RaySchedError
from ray_sched.scheduler.catalog import Catalog

log = logging.getLogger(__name__)

SENT_CALLS_S: Final = 10 * LATE_S
"""Within this time, an executor starts the calls that it was sent, or returns them."""
IDLE_S: Final = 10.0
"""Within this time, a Cloudburst executor that has work reports its utilization, or is noticeably silent."""


@dataclass
class _Drain:
    began: float = field(default_factory=time.monotonic)
    missing: set[str] = field(default_factory=set)
    """The store keys of the results that Cloudburst executors have not written yet."""
    missing_since: float = 0.0
    busy_at: float = field(default_factory=time.monotonic)
    """When its executors were last seen working, possibly for a peer."""


class DrainingDags:
    """The deleted DAGs that may still have calls. Thread-safe."""

    def __init__(self, config: Config, catalog: Catalog) -> None:
        self._catalog = catalog
        self._registry, self._store = catalog.registry, catalog.store
        self._timeout_s = config.constants.request_timeout_s
        self._result_timeout_s = self._timeout_s * 0.5
        """How long to wait for a missing result of an idle Cloudburst executor.

        The wait needs a limit, because the caller may have read and removed the result already.
        """
        self._peer_timeout_s = config.scheduler.silent_call_timeout_s
        self._drains: dict[DagId, _Drain] = {}
        self._stored: list[DagId] = []
        self._lock = threading.Lock()

    def load(self) -> list[KnownDag]:
        """Go on with the draining DAGs of an earlier process, and return them. Raises the store's errors."""
        stored = self._store.draining_dags()
        self._stored = [known.id for known in stored]
        with self._catalog.lock:
            existing = {known.id for known in self._registry.dags().values()}
            self._registry.draining.update({known.id: known for known in stored if known.id not in existing})
            self._drains = {id: _Drain() for id in self._registry.draining}
            self._set_update()
        for known in stored:
            self.keep_arguments(known, replaces=False)
        return stored

    def keep_arguments(self, known: KnownDag, *, replaces: bool) -> None:
        """Copy the function that gets a DAG's arguments: see `dispatch/targets.py`.

        Raises the store's errors.
        """
        function, copy = arguments_of(known.dag.name), kept_arguments_of(known.id)
        if function in known.functions and (replaces or not self._store.has_function(copy)):
            self._store.copy_function(function, copy)

    def wait_until_replaceable(self, function: str) -> None:
        """Sleep until `function` can be overwritten, if it is the argument function of a just deleted DAG.

        Calls that were sent before the deletion still name that function, and not its copy.
        """
        dag = dag_of_arguments(function)
        began = [drain.began for id, drain in self._drains.copy().items() if id.name == dag]
        if began:
            sleep(max(0.0, max(began) + SENT_CALLS_S - time.monotonic()))

    def begin(self, name: str) -> None:
        """Let a DAG drain that the store does not have any more. The caller has reserved its name."""
        with self._catalog.lock:
            known = self._registry.remove(name)
            unused = self._registry.only_in(known)
            self._catalog.updates.set_dag(name, None)
            self._set_update()
        self._catalog.publish()
        if known.is_pinned_here:
            requests = pin_requests(known.dag, 1, self._catalog.updates.traits)
            requests = [request for request in requests if request.function in unused]
            self._ask_policy(name, "retire_dag", name, known.id.when_deleted, REQUEST.get(), requests)
        self._drains[known.id] = _Drain()

    def forget(self, id: DagId) -> None:
        """End the drain of a DAG, and release its pins."""
        with self._catalog.lock:
            if (known := self._registry.draining.pop(id, None)) is None:
                return
            unused = sorted(self._registry.only_in(known))
            self._drains.pop(id, None)
            self._set_update()
        if known.is_pinned_here:
            self._ask_policy(id.name, "release_dag", id.when_deleted, REQUEST.get(), unused)

    def _ask_policy(self, dag: str, method: str, *arguments: object) -> None:
        try:
            self._catalog.policy.get(method, *arguments, timeout_s=self._timeout_s)
        except RaySchedError as error:  # `reconcile` repeats it
            log.warning("dag=%s is deleted, but its cleanup is incomplete: %s", dag, error)

    def _set_update(self) -> None:
        draining = self._registry.draining
        self._catalog.updates.draining = {id: known.dag.SerializeToString() for id, known in draining.items()}

    def advance(self) -> None:
        """End the DAGs that have drained, and store the others. After an error, the next call tries again."""
        with self._lock:
            for step in self._end_drained, self._save:
                try:
                    step()
                except RaySchedError as error:
                    log.warning("the cleanup of deleted DAGs is incomplete: %s", error)

    def store_again(self) -> None:
        """Let the next `advance` write the draining DAGs to a store that has lost them."""
        self._stored = []

    def _end_drained(self) -> None:
        if not (drains := self._drains.copy()):
            return
        drained = self._catalog.ingress.get("drained_dags", [*drains], timeout_s=self._timeout_s)
        ended = [
            id
            for id, results in drained.items()
            if not (self._poll_peers(drains[id], results) or self._poll_results(drains[id], results))
        ]
        for id in ended:
            self.forget(id)
        if ended:
            self._catalog.publish()

    def _poll_peers(self, drain: _Drain, results: HandedOverResults) -> bool:
        """Note whether Cloudburst executors are busy. Return whether they may have calls of peers."""
        now = time.monotonic()
        if results.peer_load is PeerLoad.BUSY:
            drain.busy_at = now
        ends_at = min(drain.busy_at + IDLE_S, drain.began + self._peer_timeout_s)
        return results.peer_load is not PeerLoad.NONE and now < ends_at

    def _poll_results(self, drain: _Drain, results: HandedOverResults) -> bool:
        """Note which results are missing. Return whether Cloudburst executors may still have calls.

        An unpin would end these calls.
        """
        missing, now = self._store.missing(results.keys), time.monotonic()
        if missing != drain.missing or results.is_busy:
            drain.missing, drain.missing_since = missing, now
        return bool(missing) and now < drain.missing_since + self._result_timeout_s

    def _save(self) -> None:
        with self._catalog.lock:
            dags = self._registry.draining.copy()
        if [*dags] != self._stored:
            self._store.set_draining_dags(dags.values())
            self._stored = [*dags]
