"""Brings a group's functions and DAGs up to date with the store.

A group catches up at its start, in each period, when Gossip hears of a change, before it changes something
itself, and when a client asks for it.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

import zmq

from ray_sched.config import Config
from ray_sched.errors import RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.identity import store_identity
from ray_sched.scheduler.catalog import Catalog
from ray_sched.scheduler.catalog_versions import DAG, FUNCTION, Item
from ray_sched.scheduler.dag_catalog import DagCatalog
from ray_sched.scheduler.function_catalog import FunctionCatalog
from ray_sched.wire import ports
from ray_sched.wire.codec import WANTS_REASON
from ray_sched.wire.curve import Keys
from ray_sched.wire.message_types import CATCH_UP
from ray_sched.wire.sockets import new_context

log = logging.getLogger(__name__)

CATCH_UP_S: Final = 1.0
"""A dead member delays each change by this time, until it has missed its gossip."""


class CatalogSync:
    """Reads the changes of other groups. Thread-safe. Methods wait for the store, and raise its errors."""

    def __init__(
        self, config: Config, kvs: KvsClient, catalog: Catalog, functions: FunctionCatalog, dags: DagCatalog
    ) -> None:
        self._config = config
        self._kvs = kvs
        self._catalog = catalog
        self._versions = catalog.versions
        self._functions = functions
        self._dags = dags
        self._lock = threading.Lock()
        self._rounds = 0
        self._error: RaySchedError | None = None
        """Why the latest round has failed."""

    def load(self) -> None:
        """Read all functions and DAGs, and those that drain. The versions must have been read once."""
        self._functions.load()
        self._read_changes()
        self._functions.apply_settings()
        self._dags.follow_owners()
        self._dags.load_draining()
        self._catalog.is_loaded.set()

    def catch_up(self) -> None:
        """Apply all changes that any group has confirmed before this call, also in the Ingress."""
        self._catalog.wait_until_loaded()
        rounds_before = self._rounds
        with self._lock:
            if self._rounds == rounds_before:  # otherwise a whole round has run since the call
                self._rounds += 1
                self._error = None
                try:
                    self._read_changes()
                except RaySchedError as error:
                    self._error = error
            if self._error is not None:
                raise self._error

    @contextmanager
    def synchronized(self) -> Iterator[None]:
        """Catch up before a change of the catalog. If the change succeeds, let the other members catch up."""
        self.catch_up()
        yield
        _await_catch_up(self._catalog.roster.members, Keys.of_group(self._config.security.curve))

    def learn_dags(self, names: Iterable[str]) -> None:
        """Look up the DAGs that a peer has. Those of Cloudburst's schedulers have no versions."""
        if unknown := [name for name in names if name and not self._catalog.registry.has_dag(name)]:
            self._versions.mark_outdated(Item(DAG, name) for name in unknown)
            self.catch_up()

    def poll(self) -> None:
        """Catch up, also with the changes that Cloudburst's schedulers make without versions."""
        self._functions.apply_settings()  # it may have failed to store a release
        changed = self._catalog.store.changed_dags(self._catalog.dags())
        self._versions.mark_outdated(Item(DAG, name) for name in changed)
        self.catch_up()

    def _read_changes(self) -> None:
        self._follow_identity()
        self._versions.read()
        with self._versions.outdated() as items:
            if functions := sorted(name for kind, name in items if kind == FUNCTION):
                self._functions.refresh(functions)
            dags = sorted(name for kind, name in items if kind == DAG)
            if (dags and self._dags.refresh(dags)) or functions:
                self._catalog.publish()

    def _follow_identity(self) -> None:
        identity, updates = store_identity(self._kvs), self._catalog.updates
        if identity == updates.store_id:
            return
        if updates.store_id:
            log.warning("the key-value store has lost its data: clients must register their functions again")
            self._versions.forget()
            self._dags.store_again()
        updates.store_id = identity
        self._catalog.publish()


def _await_catch_up(members: Sequence[str], keys: Keys | None) -> None:
    """Return when each of these members has read the store's changes, or after `CATCH_UP_S`.

    So a program can register a function at one member, and another one can call it at any member right away,
    as behind a load balancer. A member that does not answer in time catches up later, through Gossip.
    """
    if not members:
        return
    deadline = time.monotonic() + CATCH_UP_S
    with new_context() as context, ExitStack() as opened, suppress(zmq.ZMQError):
        sockets = [opened.enter_context(context.socket(zmq.REQ)) for _ in members]
        for member, socket in zip(members, sockets, strict=True):
            socket.linger = 0
            if keys is not None:
                keys.connect(socket, ports.LIST)
            socket.connect(ports.tcp(member, ports.LIST))
            socket.send_multipart([CATCH_UP, WANTS_REASON])
        for socket in sockets:
            socket.poll(max(0, int(1000 * (deadline - time.monotonic()))))
