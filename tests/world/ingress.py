"""Builds the real `CallHandler`, and stands in for its loop, its senders and the other actors."""

from __future__ import annotations

import functools
import random
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from ray_sched.config import Config
from ray_sched.core.calls.programs import Program
from ray_sched.core.catalog import plans
from ray_sched.core.catalog.dag_plans import Plan, plan_of
from ray_sched.core.catalog.function_settings import FunctionSettings
from ray_sched.core.catalog.updates import Update
from ray_sched.core.executors.executor import Address, Status
from ray_sched.ingress import handler
from ray_sched.ingress.forwarding import Outlets
from ray_sched.ingress.handler import CallHandler, Files
from ray_sched.ingress.port_watch import OPEN, PortState
from ray_sched.ingress.request_ports import Counts
from ray_sched.wire import cloudburst_pb2 as cb


@functools.lru_cache(maxsize=100)
def _plan_of(dag: bytes) -> Plan:
    """Each start of an Ingress learns the same DAGs, and plans never change."""
    return plan_of(cb.Dag.FromString(dag))


def _fail(message: str) -> None:
    raise AssertionError(message)


class PlayedPorts:
    """Stands in for the `PortWatch`. A test adds what happens to the ports to `pending`."""

    def __init__(self) -> None:
        self.states: dict[Address, PortState] = {}
        self.pending: list[tuple[Address, PortState]] = []

    def on_status(self, address: Address) -> None:
        self.states[address] = OPEN

    def on_listed(self, address: Address) -> None:
        self.states.setdefault(address, OPEN)

    def forget(self, address: Address) -> None:
        self.states.pop(address, None)

    def changes(self) -> list[tuple[Address, PortState]]:
        changes, self.pending = self.pending, []
        self.states.update(changes)
        return changes


class _Sender:
    """Passes each message to the harness at once, so no channel is ever full."""

    has_work = False

    def __init__(self, ingress: HandlerHarness) -> None:
        self._ingress = ingress

    def has_local_channel(self, address: Address, key: str = "") -> bool:
        return False

    def flush(self, now: float) -> list[Any]:
        return []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ingress, name)


class HandlerHarness:
    """A subclass carries out the messages and writes. All else that the handler asks for has no effect."""

    files: Files

    def __init__(self, config: Config) -> None:
        self.config = config
        self.writer = self.key_watch = self
        self.holds: dict[str, Any] = {}
        """The keys that the handler holds in the store, by hold key."""
        self.dropped_holds: list[str] = []
        self.events: list[object] = []
        """What the handler has for the Policy."""

    def open(self, folder: Path) -> None:
        """Use real files."""
        self.files = Files.open(folder.joinpath, self.config)

    def close(self) -> None:
        """Leave real files as a killed process does."""
        self.files.jobs.close()
        self.files.journal.close(keep=True)
        self.files.programs.close()

    def build(self, rng: random.Random, clock: Any) -> None:
        """Begin a new process. `clock` has `time` and `monotonic`, as the module `time` has."""
        around: Any = self
        sender: Any = _Sender(self)
        self.counts, self.ports = Counts(), PlayedPorts()
        with mock.patch.multiple(handler, time=clock):
            self.handler = CallHandler(
                self.config, around, Outlets(sender, around, self.counts), self.files, rng, clock.monotonic()
            )
        self.owner, self.table = self.handler.owner, self.handler.table
        self.dispatcher, self.calls = self.owner.dispatcher, self.owner.table.calls
        self.plans = self.owner.plans

    def learn(
        self,
        dags: Iterable[cb.Dag],
        executors: list[tuple[Status, float]],
        now: float,
        settings: Mapping[str, FunctionSettings] | None = None,
    ) -> None:
        """Answer for the Scheduler and the Policy. The handler then restores the calls of its journal."""
        serialized = {each.name: each.SerializeToString() for each in dags}
        update = Update(1, 0, True, serialized, settings={} if settings is None else settings)
        with (
            mock.patch.object(handler.log, "exception", _fail),  # the handler would go on without some calls
            mock.patch.object(plans, "plan_of", lambda dag: _plan_of(dag.SerializeToString())),
        ):
            self.handler.learn(update, now)
            self.handler.learn_executors((executors, {}), now)

    # --- Outside ---

    def request_state(self, now: float) -> None:
        """`learn` answers."""

    def check_programs(self, missing: Sequence[Program]) -> None:
        """All programs run."""

    def request_releases(self, called: Mapping[str, str]) -> None:
        self.events.append(called)

    def keep_dags(self, names: Sequence[str]) -> None:
        """No DAG expires."""

    def remove_abandoned_files(self) -> None:
        """No program has real files."""

    def write_holds(self, needs, ttl_s, dropped, then) -> None:
        self.holds.update(needs)
        self.dropped_holds += dropped
        then(True, self.handler.work.now)

    # --- ExecutorSender ---

    def put(self, address: Address, kind: str, message: bytes) -> None:
        """No executor takes pins."""

    def unpin(self, address: Address, function: bytes, now: float) -> None:
        """No executor takes pins."""

    def give_up(self, address: Address, linger_ms: int = 0) -> None:
        """Messages that are on their way may still arrive."""

    def close_caller(self, address: str) -> None:
        """Messages that are on their way may still arrive."""

    # --- EventForwarding ---

    def add(self, event: object, *, urgent: bool = False) -> None:
        self.events.append(event)

    def drop_oldest(self) -> None:
        """There is capacity for all events."""
