"""Which executors exist, and which functions they hold.

The Ingress owns the table, because statuses and load reports arrive there. The Policy keeps a copy from what
the Ingress passes on, to choose where pins go.

An executor is gone when
- its status says that it is not running,
- it has sent no status for `executor_timeout_s`, and a Cloudburst one has not answered a probe either, or
- Ray reports its death, or its next process reports for the first time.

An executor that is gone is removed from the table. One that Ray restarts stays there, and so does a
Cloudburst one whose process has ended. It holds nothing and gets no call until its new process has sent a
status.

A status lists all functions that an executor holds. If a function is missing, the executor was restarted or
has unpinned it. New pins are an exception for a short time: the answer to a pin, and a status that was sent
before it, use different connections and can overtake each other.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from ray_sched.config import Config
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.executors.affinities import Affinities
from ray_sched.core.executors.availability import Availability
from ray_sched.core.executors.cached_keys import CachedKeys
from ray_sched.core.executors.executor import Address, Executor, Status
from ray_sched.core.executors.executor_pool import ExecutorPool
from ray_sched.wire.kinds import is_release, without_nameless

MAX_STALL_S = 2.0
"""If two checks for silent executors are further apart than this, this process itself was suspended."""

RESTART_S = 10.0
"""If a Cloudburst executor still names a function this long after an unpin, the unpin was lost."""
NATIVE_GRACE_S = 5.0
"""How long a status of a native executor can arrive after its answer to a later pin: TCP repeats lost
packets after up to three seconds."""

LOST_S = 60.0
"""How long a function counts as lost in a restart, unless it is pinned again."""

NO_EXECUTOR_S = 60.0
"""How long calls wait if no known executor can run them, and no further one is going to start.

They wait at all because an executor may be restarting.
"""

DEPARTED_KEPT = 10_000
"""How many departed executors are remembered, so that old reports of other schedulers do not revive them."""


class ToAdd(dict[str, str]):
    """By kind: what the user has to do for further executors. Empty if they start by themselves."""

    def __missing__(self, kind: str) -> str:
        return "" if is_release(kind) else "add executors"


class Growth(NamedTuple):
    """How the executors of a kind add up."""

    cpus: float = 1.0
    """Of each executor."""
    executors: Mapping[str, int] | None = None
    """The most that each node can have, by IP address; None if further nodes may come."""


class ExecutorTable(Availability):
    """All executors, the functions that they hold, and the store keys that are cached at their addresses."""

    def __init__(self, config: Config, *, places_calls: bool = False) -> None:
        super().__init__(config, places_calls)
        self._usual_utilization = min(config.policy.max_utilization, 1.0)
        self._pin_grace_s = config.constants.pin_grace_s
        """How long a pin counts although a status does not list it."""
        self._executor_timeout_s = config.scheduler.executor_timeout_s
        self.cached_keys = CachedKeys()
        self.affinities = Affinities()
        self.to_add = ToAdd()
        self.growth: Mapping[str, Growth] | None = None
        """By kind; None until the Policy has reported."""
        self.configured = Counter(
            (config.kind_on_host(tid), config.host) for tid in range(config.executors_on_host)
        )
        """By kind and node: the executors that start with the group. Calls may come before all are there."""
        self._cpus = {name: kind.num_cpus for name, kind in config.kinds.items()}
        self.lost_at: dict[str, float] = {}
        """When functions have lost their last pin, because the process of a Cloudburst executor has ended."""
        self.retired: frozenset[tuple[Address, str]] = frozenset()
        """The functions that Cloudburst executors hold only for deleted DAGs. Their code may be outdated."""
        self._departed = BoundedDict[Address, None](DEPARTED_KEPT)
        self._checked_at = math.inf

    def may_come(self, kind: str, now: float) -> bool:
        """Return whether an executor of this kind may still come.

        That is so if executors start by themselves, or if one has reported lately: it usually restarts.
        """
        return not self.to_add[kind] or now - self.reported_at.get(kind, -math.inf) < NO_EXECUTOR_S

    def cpus_of(self, kind: str) -> float:
        """Return the CPUs of each executor of a kind."""
        return self._cpus.get(without_nameless(kind)) or (self.growth or {}).get(kind, Growth()).cpus

    def width_of(self, cpus: float, kind: str) -> int:
        """Return how many executors of a kind have these CPUs together."""
        return max(1, math.ceil(round(cpus / self.cpus_of(kind), 6)))

    # --- statuses ---

    def on_status(self, status: Status, now: float) -> bool:
        """Process a status. Return True if it changed more than the time and the utilization."""
        address, functions = status.address, [*status.functions]
        if self.on_unchanged_status(
            address,
            functions,
            status.utilization,
            status.running,
            status.kind,
            status.process,
            now,
            status.takes_runs,
            status.labels,
        ):
            return False
        executor = self.executors.get(address)
        if not status.running:
            if executor is None:
                return False
            self.remove(address)
            return True
        changed = executor is None or executor.awaiting_status
        if executor is None:
            executor = self._add(address, now)
        self._measure_one_shot(executor, now)
        executor.awaiting_status = False
        executor.last_seen = now
        executor.reported = True
        if executor.labels != (labels := dict(status.labels)):
            executor.labels = labels
            changed = True
        executor.process = status.process or executor.process
        executor.utilization = status.utilization
        if (executor.kind, executor.takes_runs) != (status.kind, status.takes_runs):
            self._set_free(executor, False)
            self._forget_load(executor)
            executor.kind = status.kind
            executor.takes_runs = status.takes_runs
            if self._places_calls:
                executor.is_native = status.takes_runs
            (self.native.add if status.takes_runs else self.native.discard)(address)
            (self.cloudburst.discard if status.takes_runs else self.cloudburst.add)(address)
            changed = True
        if executor.suspected and not executor.full:
            self._set_suspected(executor, False)
            changed = True
        changed |= self._set_functions(executor, functions, now)
        if executor.unpinned and (executor.unpinned[0] not in functions or now >= executor.unpinned[1]):
            executor.unpinned = None
        if now >= executor.kept_for_pin_until:
            executor.kept_for_pin_until = 0.0
        changed |= executor.free != self._is_free(executor)
        self._update_free(executor)
        if status.utilization > self._policy.max_utilization:
            changed |= self._back_off(executor, now)
        return changed

    def on_unchanged_status(
        self,
        address: Address,
        functions: Sequence[str],
        utilization: float,
        running: bool,
        kind: str,
        process: int,
        now: float,
        takes_runs: bool = False,
        labels: Mapping[str, str] | tuple[tuple[str, str], ...] = (),
    ) -> bool:
        """Process the fields of a status, if they change nothing but the time and the utilization.

        Otherwise do nothing, and return False.

        Nearly all statuses are like this, and thousands may arrive in a second. So this needs no `Status`,
        and accepts any number as `utilization` and protobuf's own list as `functions`.
        """
        executor = self.executors.get(address)
        if (
            executor is None
            or functions != executor.listed
            or not running
            or executor.awaiting_status
            or executor.unpinned
            or executor.kept_for_pin_until
            or (executor.suspected and not executor.full)
            or (executor.unconfirmed and not executor.is_native)
            or executor.kind != kind
            or executor.takes_runs != takes_runs
            or ((labels or executor.labels) and executor.labels != dict(labels))
            or executor.free != self._is_free(executor)
            or executor.is_booked
            or not 0.0 <= utilization <= self._usual_utilization
            or (process and process != executor.process)
        ):
            return False
        executor.last_seen = now
        executor.utilization = utilization
        return True

    def if_settled(self, address: Address) -> Executor | None:
        """Return the native executor at an address if an unchanged status needs no processing; else None."""
        executor = self.executors.get(address)
        if executor is None or executor.awaiting_status or executor.suspected or executor.listed is None:
            return None
        return executor if executor.reports else None

    def missed_end(self, status: Status) -> Status | None:
        """If `status` reveals an unnoticed restart, return a final status for the old process; else None."""
        executor = self.executors.get(status.address)
        if executor is None or not status.running or status.process in (0, executor.process):
            return None
        return status._replace(running=False, functions=())

    # --- functions ---

    def pinned(self, address: Address, function: str, now: float, *, named: bool = False) -> None:
        """Note that an executor has accepted a pin. `named` is true if its answer had its address."""
        executor = self.executors.get(address) or self._add(address, now)
        executor.is_native |= named
        executor.unconfirmed[function] = now
        if function not in executor.functions:
            self._add_function(executor, function)

    def pin_sent(self, address: Address) -> None:
        """Note that an executor was sent a pin.

        If it does not give its name, the Policy may need its next status as the answer.
        """
        executor = self.executors.get(address)
        if executor is not None and not executor.is_native:
            executor.awaiting_status = True
            executor.kept_for_pin_until = 0.0

    def unpinned(self, address: Address, function: str) -> None:
        """Note that an executor was sent an unpin. It is free after its next status."""
        executor = self.executors.get(address)
        if executor is not None:
            executor.awaiting_status = True
            self._remove_function(executor, function)

    def will_be_unpinned(self, address: Address) -> None:
        """Send a Cloudburst executor no further DAG calls, because an unpin is going to end its process."""
        self.executors[address].is_draining = True

    def await_restart(self, address: Address, function: str, now: float) -> None:
        """Send a Cloudburst executor no call until it has restarted after this unpin."""
        executor = self.executors.get(address)
        if executor is not None and not executor.takes_runs:
            executor.unpinned, executor.is_draining = (function, now + RESTART_S), False
            if not self._is_standalone and executor.booked_for and not executor.functions:
                executor.kept_for_pin_until = now + RESTART_S
            self._update_free(executor)

    def assume_free(self, address: Address) -> None:
        """Use an executor again that was sent unpins for everything and has not sent a status since."""
        executor = self.executors.get(address)
        if executor is not None and not executor.functions:
            self._set_free(executor, True)

    def merge_locations(
        self, locations: Iterable[tuple[str, Address]], now: float, sender: str = ""
    ) -> list[Address]:
        """Replace the locations that another scheduler lists. Return the executors that nobody lists now.

        Executors that report here are ignored, also after they have departed. Cloudburst schedulers do not
        name themselves, and count as one `sender`.
        """
        listed = defaultdict[Address, set[str]](set)
        for function, address in locations:
            if address not in self.executors and address not in self._departed:
                self._add(address, now)
            listed[address].add(function)
        unlisted = []
        for executor in [self.executors[address] for address in sorted(self.cloudburst)]:
            if executor.reported:
                continue
            before = executor.peer_reported.pop(sender, set())
            if executor.address in listed:
                executor.peer_reported[sender], executor.last_seen = listed[executor.address], now
            functions = set[str]().union(*executor.peer_reported.values())
            for function in before - functions:
                self._remove_function(executor, function)
            for function in sorted(functions - executor.functions):
                self._add_function(executor, function)
            if before and not functions:
                self.remove(executor.address)
                unlisted.append(executor.address)
        return unlisted

    def locations(self) -> Iterator[tuple[str, Address]]:
        """Yield where functions are.

        Locations that only other schedulers have reported are left out, or schedulers would keep them alive
        for each other.
        """
        for function, pool in self.functions.items():
            for executor in pool:
                if not executor.peer_reported:
                    yield function, executor.address

    def _set_functions(self, executor: Executor, listed: list[str], now: float) -> bool:
        """Set an executor's functions to those in a status. Return True if that changed or confirmed any."""
        wanted = set(listed)
        executor.peer_reported.clear()
        changed = executor.listed is None
        if not executor.is_native:
            for function in wanted & executor.unconfirmed.keys():
                del executor.unconfirmed[function]
        for function in executor.functions - wanted:
            if self._is_outdated(executor, function, now):
                self._remove_function(executor, function)
                changed = True
        for function in wanted - executor.functions:
            self._add_function(executor, function)
            changed = True
        executor.listed = listed if executor.functions == wanted else None
        return changed

    def _is_outdated(self, executor: Executor, function: str, now: float) -> bool:
        """Return whether a status that arrives now is certainly newer than a function's unconfirmed pin.

        Cloudburst executors do not report restarts, so their statuses are believed sooner.
        """
        grace_s = NATIVE_GRACE_S if executor.is_native else self._pin_grace_s
        return now - executor.unconfirmed.get(function, -math.inf) >= grace_s

    def _add_function(self, executor: Executor, function: str) -> None:
        executor.functions.add(function)
        self.lost_at.pop(function, None)
        executor.listed = None
        self.functions.setdefault(function, ExecutorPool()).add(executor)
        self._update_free(executor)
        self._spare_only_holder(function)

    def _remove_function(self, executor: Executor, function: str) -> None:
        executor.functions.discard(function)
        executor.listed = None
        executor.unconfirmed.pop(function, None)
        pool = self.functions.get(function)
        if pool is not None:
            pool.discard(executor)
            if not pool:
                del self.functions[function]
        self._spare_only_holder(function)

    def _spare_only_holder(self, function: str) -> None:
        """End the back-off of an executor that has become the only one that holds the function."""
        holders = self.functions.get(function, ())
        if len(holders) == 1:
            self._end_backoff(*holders)

    # --- executors that come and go ---

    def _add(self, address: Address, now: float) -> Executor:
        executor = self.executors[address] = Executor(*address, last_seen=now)
        self.cloudburst.add(address)
        self._departed.pop(address, None)
        return executor

    def remove(self, address: Address) -> None:
        self.died(address)
        executor = self.executors.pop(address, None)
        if executor is None:
            return
        self.native.discard(address)
        self.cloudburst.discard(address)
        for calls in self._recent_calls:
            calls.pop(executor, None)
        self._backing_off.pop(executor, None)
        if executor.reported:  # other schedulers may name the others again
            self._departed[address] = None
        if not any(ip == executor.ip for ip, _ in self.executors):
            self.cached_keys.set(executor.ip, ())
            self.cached_keys.fetched_at.pop(executor.ip, None)

    def died(self, address: Address) -> None:
        """Note that an executor's process has ended.

        Until the next process sends a status, the executor holds nothing and gets no call.
        """
        executor = self.executors.get(address)
        if executor is not None:
            for function in list(executor.functions):
                self._remove_function(executor, function)
            executor.booked_for = ""
            executor.peer_reported.clear()
            self._set_free(executor, False)
            self._forget_load(executor)

    def restarts(self, address: Address, now: float) -> None:
        """Note that the process of a Cloudburst executor has ended. Usually the next one follows."""
        executor = self.executors[address]
        held = executor.functions.difference(executor.unpinned[:1] if executor.unpinned else ())
        self.died(address)
        executor.awaiting_status, executor.unpinned = True, None
        executor.is_draining = executor.is_cut_off = False
        self.lost_at.update({function: now for function in held if function not in self.functions})

    def set_cut_off(self, address: Address, *, is_cut_off: bool) -> None:
        """Note that the connection to a Cloudburst executor has broken, or that the executor is back."""
        executor = self.executors.get(address)
        if executor is not None and executor.is_cut_off != is_cut_off:
            executor.is_cut_off = is_cut_off
            self._set_suspected(executor, is_cut_off or executor.full)

    def on_busy(self, address: Address, now: float) -> bool:
        """Note that a silent executor has answered a probe. Return False unless it is a Cloudburst one.

        Until its next status, it gets only the DAG calls that no other executor can take.
        """
        executor = self.executors.get(address)
        if executor is None or executor.takes_runs or now - executor.last_seen < self._executor_timeout_s / 2:
            return False
        executor.alive_at = now
        executor.awaiting_status = True
        self._back_off(executor, now)
        if executor.free:
            self.book(executor, now)
        return True

    def remove_silent(self, now: float, period_s: float = 0.0) -> list[Address]:
        """Remove and return the executors that have been silent for too long.

        That includes those whose time-out will pass before the next check, in `period_s`.
        """
        stall_s = now - self._checked_at
        self._checked_at = now
        if stall_s > MAX_STALL_S:
            for executor in self.executors.values():
                executor.last_seen = min(executor.last_seen + stall_s, now)
                executor.alive_at = min(executor.alive_at + stall_s, now)
        self.lost_at = {function: at for function, at in self.lost_at.items() if now - at < LOST_S}
        next_check = now + min(period_s, self._executor_timeout_s / 10)
        silent = [
            address
            for address, executor in self.executors.items()
            if next_check - max(executor.last_seen, executor.alive_at) > self._executor_timeout_s
        ]
        for address in silent:
            self.remove(address)
        return silent

    def cloudburst_for_one_shots(self, kind: str) -> list[Executor]:
        """Return the Cloudburst executors that can run one-shot calls, however busy they are now."""
        return [each for each in self.for_one_shots(kind) if each.reported and not each.takes_runs]

    def has_left(self, address: Address) -> bool:
        return address in self._departed

    def ips(self) -> set[str]:
        return {ip for ip, _ in self.executors}

    # --- copies ---

    def statuses(self) -> list[tuple[Status, float]]:
        """Return a status for each executor that may get pins, and when the last one arrived."""
        return [
            (
                Status(
                    *e.address,
                    tuple(sorted(e.functions)),
                    e.utilization,
                    kind=e.kind,
                    process=e.process,
                    takes_runs=e.takes_runs,
                    labels=tuple(e.labels.items()),
                ),
                e.last_seen,
            )
            for e in self.executors.values()
            if e.reported
        ]

    def restore(self, statuses: Iterable[tuple[Status, float]]) -> None:
        """Copy the `statuses` of another table for executors that are not known here yet.

        Their next statuses count as changes, because the other table may have noted more about them.
        """
        for status, at in statuses:
            if status.address not in self.executors:
                self.on_status(status, at)
                self.executors[status.address].awaiting_status = True
