"""Keeps a deleted DAG until its accepted calls have ended.

Meanwhile the DAG *drains*: the Ingress refuses new calls, the pins stay, and the name is reserved. So all
calls with one name belong to one DAG. The store has the draining DAGs for a restarted Scheduler.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from ray_sched.cluster.actor_client import ActorClient
from ray_sched.config import Config
from ray_sched.errors import DagExistsError, RaySchedError
from ray_sched.scheduler.catalog_store import CatalogStore
from ray_sched.wire import cloudburst_pb2 as cb

log = logging.getLogger(__name__)


@dataclass
class _Drain:
    dag: cb.Dag
    replicas: int
    has_ended: threading.Event = field(default_factory=threading.Event)
    missing: set[str] = field(default_factory=set)
    """The store keys of the results that original executors have not written yet."""
    missing_since: float = 0.0


class DrainingDags:
    """Thread-safe. `on_drained` gets a DAG without calls, and has to free its name."""

    def __init__(
        self, config: Config, store: CatalogStore, ingress: ActorClient, on_drained: Callable[[cb.Dag], None]
    ) -> None:
        self._store = store
        self._ingress = ingress
        self._on_drained = on_drained
        self._timeout_s = config.constants.request_timeout_s
        self._result_timeout_s = self._timeout_s * 0.5
        """The time for the next result of an original executor. Its caller may have removed it already."""
        self._name_timeout_s = self._timeout_s * 0.6
        self._drains: dict[str, _Drain] = {}
        self._stored: list[tuple[cb.Dag, int]] = []
        self._lock = threading.Lock()

    def read(self) -> list[tuple[cb.Dag, int]]:
        """Return the draining DAGs of an earlier process, with replicas. Raises KvsError, TimedOutError."""
        self._stored = self._store.draining_dags()
        return self._stored

    def add(self, dag: cb.Dag, replicas: int) -> None:
        with self._lock:
            self._drains[dag.name] = _Drain(dag, replicas)

    def wait_for(self, name: str) -> None:
        """Wait until no DAG of this name drains. Raises DagExistsError in time for a request's reply."""
        drain = self._drains.get(name)
        if drain is not None and not drain.has_ended.wait(self._name_timeout_s):
            raise DagExistsError(
                f"DAG {name!r} was deleted, but still has unfinished calls: wait for them or cancel them, "
                "or choose another name"
            )

    def advance(self) -> None:
        """End the DAGs that have drained, and store the others. After an error, the next call tries again."""
        with self._lock:
            for step in self._end_drained, self._save:
                try:
                    step()
                except RaySchedError as error:
                    log.warning("DAGs are deleted, but not completely yet: %s", error)

    def _end_drained(self) -> None:
        if not self._drains:
            return
        drained = self._ingress.get("drained_dags", [*self._drains], timeout_s=self._timeout_s)
        for name, keys in drained.items():
            if not self._awaits_results(self._drains[name], keys):
                self._on_drained(self._drains[name].dag)
                self._drains.pop(name).has_ended.set()

    def _awaits_results(self, drain: _Drain, keys: set[str]) -> bool:
        """Return whether original executors may still have calls, which an unpin would end."""
        missing, now = self._store.missing(keys), time.monotonic()
        if missing != drain.missing:
            drain.missing, drain.missing_since = missing, now
        return bool(missing) and now < drain.missing_since + self._result_timeout_s

    def _save(self) -> None:
        dags = [(drain.dag, drain.replicas) for drain in self._drains.values()]
        if dags != self._stored:
            self._store.set_draining_dags(dags)
            self._stored = dags
