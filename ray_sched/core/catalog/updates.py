"""How the Scheduler sends the Ingress the DAGs that exist and the times at which functions were registered.

For a registration in its own group, the Ingress also learns the time from the reply. So that needs no update.

A `Publisher` numbers its updates. A `Subscriber` applies them in order, and asks for a snapshot if one is
missing. Each Scheduler process has a random `epoch`, which reveals a restart.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from ray_sched.core.calls.dag_ids import DagId
from ray_sched.core.catalog.function_settings import FunctionSettings, Traits
from ray_sched.core.catalog.nameless_releases import FunctionVersions
from ray_sched.core.executors.executor import Pin


@dataclass(kw_only=True)
class _SentWhole:
    """The fields that each update has in full. Their values are replaced, and never changed in place."""

    kinds: dict[str, str] = field(default_factory=dict)
    """All functions that were registered with a kind of executor, and that kind."""
    settings: dict[str, FunctionSettings] = field(default_factory=dict)
    """All public functions with batches or `setup`."""
    options: dict[str, bytes] = field(default_factory=dict)
    """All deployed functions, and the serialized `CallOptions` that their release gives their calls."""
    releases: tuple[bytes, ...] = ()
    """The serving and draining releases of apps: serialized `AppRelease`s, with what calls need of them."""
    versions: Mapping[str, FunctionVersions] | None = None
    """Which release serves each function with `setup` outside apps; None if they run on any executor."""
    draining: Mapping[DagId, bytes] = field(default_factory=dict)
    """All deleted DAGs that may still have calls, serialized."""
    store_id: str = ""
    """The identity of the store; empty while it is not known."""


@dataclass
class Update(_SentWhole):
    """The changes since the last update, or everything in a snapshot."""

    epoch: int
    number: int
    is_snapshot: bool = False
    dags: dict[str, bytes | None] = field(default_factory=dict)
    """Serialized `Dag`s with their generations, by name; None for a deleted one."""
    functions: dict[str, int] = field(default_factory=dict)
    """When each function was last registered, in Unix microseconds."""
    pins: tuple[Pin, ...] = ()
    """The functions of a new DAG, whose executors may not have reported them yet."""
    traits: dict[str, Traits] = field(default_factory=dict)
    """The `Traits` of each function, which decide on which executors it can run."""


class Publisher(_SentWhole):
    def __init__(self, epoch: int) -> None:
        super().__init__()
        self._epoch = epoch
        self._number = 0
        self._dags: dict[str, bytes] = {}
        self._functions: dict[str, int] = {}
        self._changes: dict[str, bytes | None] = {}
        self._changed_functions: dict[str, int] = {}
        self.traits: dict[str, Traits] = {}
        """Read-only: see `set_traits`."""
        self._changed_traits: dict[str, Traits] = {}

    def set_dag(self, name: str, dag: bytes | None) -> None:
        """Add or replace a serialized DAG, or delete it with None."""
        self._changes[name] = dag
        if dag is None:
            self._dags.pop(name, None)
        else:
            self._dags[name] = dag

    def set_function(self, name: str, registered_us: int) -> None:
        """Set when a function was registered. The time always increases, even if the clock was set back."""
        self._functions[name] = max(registered_us, self._functions.get(name, 0) + 1)
        self._changed_functions[name] = self._functions[name]

    def set_traits(self, name: str, traits: Traits) -> None:
        if self.traits.get(name) != traits:
            self.traits[name] = self._changed_traits[name] = traits

    def next_update(self, pins: tuple[Pin, ...] = ()) -> Update:
        self._number += 1
        changes, self._changes = self._changes, {}
        traits, self._changed_traits = self._changed_traits, {}
        functions, self._changed_functions = self._changed_functions, {}
        return self._update(dags=changes, functions=functions, traits=traits, pins=pins)

    def snapshot(self) -> Update:
        """Return an update with the whole state. The next update continues from it."""
        dags, functions, traits = {**self._dags}, {**self._functions}, {**self.traits}
        return self._update(is_snapshot=True, dags=dags, functions=functions, traits=traits)

    def _update(self, **changes: Any) -> Update:
        whole = {each.name: getattr(self, each.name) for each in fields(_SentWhole)}
        return Update(self._epoch, self._number, **whole, **changes)


class UpdateOutcome(enum.Enum):
    APPLIED = "applied"
    """The update is the next one, or a new snapshot."""
    OLD = "old"
    """The update was applied before."""
    GAP = "gap"
    """An earlier update is missing, so a snapshot is needed."""


class Subscriber:
    def __init__(self) -> None:
        self._epoch = 0
        self._number = -1

    def take(self, update: Update) -> UpdateOutcome:
        """Return whether to apply the update. After `APPLIED`, the caller must apply it."""
        if update.is_snapshot:
            if update.epoch == self._epoch and update.number < self._number:
                return UpdateOutcome.OLD
        elif update.epoch != self._epoch or update.number > self._number + 1:
            return UpdateOutcome.GAP
        elif update.number <= self._number:
            return UpdateOutcome.OLD
        self._epoch, self._number = update.epoch, update.number
        return UpdateOutcome.APPLIED
