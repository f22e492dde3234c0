"""The functions and DAGs that the Scheduler knows, and their updates to the Ingress.

`function_catalog.py` and `dag_catalog.py` make the changes. `catalog_sync.py` follows those of other groups.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, wait
from typing import Any

from ray_sched.cluster import names
from ray_sched.cluster.actor_client import ActorClient
from ray_sched.cluster.call_trace import ActorTrace, actor_trace
from ray_sched.config import Config
from ray_sched.core.catalog.dag_plans import Limits
from ray_sched.core.catalog.members import Roster, catalog_name
from ray_sched.core.catalog.registry import (
    Registry,
)
from ray_sched.core.catalog.updates import Publisher, Update
from ray_sched.core.executors.executor import Pin
from ray_sched.core.stats.history import Ring
from ray_sched.errors import (
    NoResourcesError,
    NotRunningError,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.observe.logs import entry_logger
from ray_sched.observe.metrics import Sample
from ray_sched.scheduler.catalog_store import CatalogStore
from ray_sched.scheduler.catalog_versions import CatalogVersions
from ray_sched.wire import cloudburst_pb2 as cb

log = logging.getLogger(__name__)


class Catalog:
    """The functions and DAGs. Thread-safe."""

    def __init__(self, config: Config, kvs: KvsClient) -> None:
        self._max_name_bytes = config.constants.max_name_bytes
        self._timeout_s = config.constants.request_timeout_s
        self._answer_timeout_s = config.constants.answer_timeout_s
        self.store = CatalogStore(config, kvs)
        self.versions = CatalogVersions(kvs, config.address)
        self.name = catalog_name(config)
        self.roster = Roster(is_member=bool(config.join))
        """The other groups, as Gossip has reported them last."""
        self.ingress = ActorClient(config.group_name, names.INGRESS)
        self.policy = ActorClient(config.group_name, names.POLICY)
        self.lock = threading.Lock()
        """Guards `registry` and `updates`. Do not wait for the store while holding it."""
        most = config.scheduler
        self.registry = Registry(
            Limits(functions=most.max_functions, dags=most.max_dags, kinds=tuple(config.kinds))
        )
        self.updates = Publisher(random.SystemRandom().getrandbits(48))
        self.is_behind = True
        """True if the Ingress may have missed an update."""
        self.is_loaded = threading.Event()
        """Set when the functions and DAGs from before a restart are known."""
        self._history = Ring(config.constants.remembered)
        self._history.report_to(entry_logger(log, logging.INFO))

    def wait_until_loaded(self) -> None:
        """Wait for `is_loaded`. Raises NoResourcesError."""
        if not self.is_loaded.wait(self._timeout_s):
            raise NoResourcesError("the scheduler is still waiting for the key-value store: try again")

    def note(self, name: str, what: str, *facts: object) -> None:
        """Add an entry to the history of a function or a DAG."""
        name = name[: self._max_name_bytes]  # the name of a refused DAG may be longer
        self._history.note(time.monotonic(), (name,), what, name, *facts)

    # --- updates to the Ingress ---

    def publish_if_behind(self) -> None:
        """Send the Ingress everything if it may have missed an update. Does not wait."""
        if self.is_behind:
            self.is_behind = False
            with self.lock:
                sent = self.ingress.ask("learn", self.updates.snapshot())
            sent.add_done_callback(self._on_sent)

    def whole_update(self) -> Update | None:
        """Return everything that the Ingress needs, or None if the catalog is not loaded yet."""
        with self.lock:
            return self.updates.snapshot() if self.is_loaded.is_set() else None

    def publish(self, pins: tuple[Pin, ...] = (), *, as_snapshot: bool = False) -> None:
        """Send the changes since the last update, or everything. Wait until the Ingress has applied that."""
        if self.is_loaded.is_set():
            with self.lock:
                update = self.updates.snapshot() if as_snapshot else self.updates.next_update(pins)
                sent = self.ingress.ask("learn", update)
            wait([sent], self._answer_timeout_s)
            self._on_sent(sent)

    def _on_sent(self, sent: Future[Any]) -> None:
        if not sent.done() or sent.exception() is not None:
            self.is_behind = True
            # An Ingress that does not exist yet asks for a snapshot when it starts.
            if not sent.done() or not isinstance(sent.exception(), NotRunningError):
                log.warning("an update could not be sent to the ingress")

    # --- look up ---

    def functions(self, prefix: str = "") -> list[str]:
        """Return the names of the known functions. Unlike `list_functions`, this does not ask the store."""
        with self.lock:
            return self.registry.functions(prefix)

    def dags(self) -> dict[str, cb.Dag]:
        with self.lock:
            return {name: known.dag for name, known in sorted(self.registry.dags().items())}

    def lasting_callees(self) -> set[str]:
        with self.lock:
            return self.registry.lasting_callees()

    def why(self, name: str) -> ActorTrace:
        with self.lock:
            current = [f"DAG {name} exists"] if self.registry.has_dag(name) else []
            current += [f"function {name} is registered"] if self.registry.has_function(name) else []
        return actor_trace(self._history.about(name), current, [self._history.since()])

    def samples(self) -> Iterator[Sample]:
        with self.lock:
            functions, dags = self.registry.counts()
        yield Sample("functions", functions)
        yield Sample("dags", dags)
