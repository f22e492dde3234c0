"""Starts executors anywhere in the Ray cluster, and watches all of them.

They are ordinary actors that ask Ray for what their kind needs. If there is no capacity, Ray's autoscaler
adds a node. A thread of the Policy starts and stops as many as `core.scheduling.scaling` decides.

The thread always has a call waiting in each executor, which fails within milliseconds if the executor's
process dies. Executors are detached actors, so that a restarted Policy finds them by name.

Each release is a further kind, for as long as the Scheduler wants it. A *draining* release gets only the
nested calls of its running calls. It scales for these, but keeps no idle executor.

A *nameless release* runs functions with `setup` outside apps. Its executors
reserve nothing, and share the resources of partners (`core/scheduling/partners.py`).

A *spare* is the first executor of a release that `deploy --watch` will probably make. It saves the start of a
process. It never takes the last place that `executor.max_count` allows.
"""

from __future__ import annotations

import contextlib
import logging
import math
import queue
import random
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from itertools import filterfalse
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import ray
from ray.exceptions import ActorDiedError, ActorUnschedulableError, RayTaskError, RuntimeEnvSetupError

from ray_sched.cluster import app_environments, app_packages, names, ray_nodes
from ray_sched.cluster.actor_client import unwrap_error
from ray_sched.cluster.executor_kinds import state_of_kind, state_of_release
from ray_sched.cluster.messages import ExecutorInfo, ReleaseSupply, Supply, SupplyOfKind, WantedRelease
from ray_sched.cluster.watched_executors import Watched, WatchedExecutors
from ray_sched.config import Config
from ray_sched.core.backoff import Backoff
from ray_sched.core.catalog.releases import ReleaseLoad, ReleasePhase
from ray_sched.core.executors.executor import Address
from ray_sched.core.executors.executor_table import Growth
from ray_sched.core.runs.load import CACHE_COUNTS
from ray_sched.core.scheduling.kind_turns import KindTurns, Starved, Tenant
from ray_sched.core.scheduling.partners import needed_with_releases
from ray_sched.core.scheduling.scaling import Change, Needed, Placed
from ray_sched.errors import RaySchedError
from ray_sched.ray_access import actor_runtime, named_actors, ray_internals
from ray_sched.wire.kinds import CPU, app_of, is_nameless, is_release, without_nameless
from ray_sched.wire.ports import FIRST_PLACED, MAX_THREADS

log = logging.getLogger(__name__)

EXECUTOR_CLASS: Final = "ray_sched.actors.executor:ExecutorActor"
WATCH_S: Final = 30.0
"""How long a call waits in an executor. If it never returned, the actor could not end."""
RESTART_BACKOFF: Final = Backoff(0.2, 5.0)
"""The delays before an executor that Ray restarts is called again."""
START_S: Final = 60.0
"""Time that an executor on its group's host has to start before another one is started for it."""
SLOW_S: Final = 10.0
"""An executor that has not started after this time counts as lacking capacity."""
SCALE_S: Final = 1.0
"""Longest time between two decisions."""
FAILED_S: Final = 60.0
"""After this time, an executor whose `setup` has raised an error is replaced."""
PLACES_FOR_SPARE: Final = 2
"""A spare needs its own place within `executor.max_count`, and leaves one free."""

OPTIONS: Final[Mapping[str, Any]] = {
    "namespace": named_actors.NAMESPACE,
    "lifetime": "detached",
    "max_restarts": -1,
    "max_task_retries": 0,
    "num_cpus": 0,
    "enable_task_events": False,
}
"""Ray's options for every actor of a group."""


def start_actor(cls: str, name: str, options: Mapping[str, Any], args: tuple[Any, ...]) -> Any:
    """Start an actor of the class `module:Class`, and return its handle.

    Raises ValueError if the name is taken.
    """
    group, _ = named_actors.group_and_role(name)
    return actor_runtime.of(group).start(cls, name, {**OPTIONS, **options}, args)


class Demand(NamedTuple):
    """How many executors are needed, and which ones the Policy knows."""

    calls: Needed = MappingProxyType({})
    pins: Needed = MappingProxyType({})
    holders: frozenset[Address] = frozenset()
    """Executors that must not leave, because their pins would be lost."""
    known: Mapping[Address, str] = MappingProxyType({})
    """All executors that report here, and their kinds."""


class Executors:
    def __init__(
        self,
        config: Config,
        *,
        retire: Callable[[Address, bool], Future[bool]],
        on_started: Callable[[ExecutorInfo], None],
        on_died: Callable[[Address, bool, int], None],
        on_supply: Callable[[Supply], None],
    ) -> None:
        """The thread of this object calls the four functions.

        - `retire` asks the Ingress to send an executor no further calls. The answer is False if it has work.
          Its second argument is True if the executor has to yield to another kind.
        - `on_started` is called when an executor's process has started.
        - `on_died` is called when the process has ended, with True if Ray starts another one.
        - `on_supply` gets each change in the numbers of executors.
        """
        executor, hosted = config.executor, config.executors_on_host
        self._config = config
        self._retire = retire
        self._on_started, self._on_died, self._on_supply = on_started, on_died, on_supply
        self._demand = Demand()
        self._kinds = {name: state_of_kind(config, name) for name in config.kinds}
        self._most = max(0, executor.max_count - hosted) if executor.max_count else math.inf
        """How many executors of all kinds Ray may place."""
        self._turns = KindTurns()
        self._supply: Supply | None = None
        self._releases: Mapping[str, WantedRelease] | None = None
        """The releases that need executors; None until the Scheduler has named them."""
        self._release_supply: Mapping[str, ReleaseSupply] | None = None
        self._has_unused_environments = False
        self._watched = WatchedExecutors()
        self.cache_counts = dict.fromkeys(CACHE_COUNTS, 0)
        """The totals of all executors, including those that have left. Any thread may read them."""
        self._withdrawn: set[str] = set()
        """The names of actors that were killed and that Ray may still list."""
        self._number = random.SystemRandom().randrange(FIRST_PLACED, MAX_THREADS)
        self._calls: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="executors", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def need(self, demand: Demand) -> None:
        """Replace the demand. Returns at once."""
        if demand != self._demand:
            self._demand = demand
            if self._thread.is_alive():
                self._calls.put(lambda: None)

    def run_releases(self, wanted: Mapping[str, WantedRelease]) -> Mapping[str, ReleaseSupply] | None:
        """Replace the releases that need executors, by kind. Returns at once.

        The result has the releases that were wanted a moment ago and do not drain, and those that still have
        executors. It is None until that is known.
        """
        if wanted != self._releases:
            self._releases = wanted
            self._calls.put(lambda: None)
        return self._release_supply

    def starting(self) -> list[str]:
        """Return the roles of this group's executors that Ray has not started yet, and of spares."""
        placed = {name: each for name, each in self._watched.copy().items() if each.is_placed}
        return [
            name.rpartition(":")[2] for name, each in placed.items() if not (each.info and each.has_begun)
        ]

    def stop(self, timeout_s: float) -> None:
        """Stop starting and watching executors. Executors that run go on."""
        self._stopping.set()
        self._calls.put(lambda: None)
        self._thread.join(timeout_s)
        for watched in self._watched.values():
            if watched.is_placed and not (watched.info and watched.has_begun):
                ray.kill(watched.handle, no_restart=True)

    # --- the thread ---

    def _run(self) -> None:
        next_look = 0.0
        while not self._stopping.is_set():
            try:
                now = time.monotonic()
                if now >= next_look:
                    next_look = now + self._config.constants.nodes_period_s
                    self._look(now)
                self._scale(now)
                self._calls.get(timeout=min(next_look - now, SCALE_S))()
                while not self._calls.empty():
                    self._calls.get()()
            except queue.Empty:
                continue
            except Exception:  # Ray's control store may be away for a while
                log.exception("failed to check the executors of the Ray cluster")
                self._stopping.wait(RESTART_BACKOFF.first_s)

    def _look(self, now: float) -> None:
        """Find the executors that others have started, and those from before a restart."""
        named = {
            named_actors.actor_name(group, role): (group, role)
            for group, roles in named_actors.roles_by_group().items()
            for role in filter(names.is_executor, roles)
        }
        self._withdrawn &= named.keys()
        for name in [name for name in self._watched if name not in named]:
            self._forget(name)
        for name in named.keys() - self._watched.keys() - self._withdrawn:
            group, role = named[name]
            with contextlib.suppress(RaySchedError):  # it has just ended
                is_placed = group == self._config.group_name and names.is_placed(role)
                is_hosted = group == self._config.group_name and not is_placed
                kind = self._config.kind_on_host(names.executor_number(role)) if is_hosted else CPU
                self._watch(name, Watched(names.find(group, role), is_placed, kind, now))
        draining = ray_internals.draining_nodes()
        own = named_actors.actor_name(self._config.group_name, "")
        for name, watched in self._watched.items():
            is_drained = watched.info is not None and watched.info.node in draining
            if is_drained and name.startswith(own) and not watched.is_leaving:
                log.info("actor=%s is removed, because Ray is draining its node", name)
                watched.depart()
        is_own_cluster = not self._config.ray_address
        for state in self._kinds.values():
            if state.most and self._most and (self._supply is None or not is_own_cluster):
                state.to_add = ray_nodes.to_add(state.settings, is_own_cluster)
                state.places = None if is_own_cluster else ray_nodes.places_of(state.settings)

    def _scale(self, now: float) -> None:
        if (releases := self._releases) is not None:
            self._update_kinds(releases)
            self._follow(releases, now)
        self._take_turns(now)
        new: Supply = {}
        # Nameless releases come first, because they need executors of the other kinds as partners.
        apps_first = sorted(filterfalse(is_nameless, self._kinds), key=is_release, reverse=True)
        for group in (filter(is_nameless, self._kinds), apps_first):
            placed = self._placed(now)
            new |= {kind: self._scale_kind(kind, placed, new, now) for kind in group}
        new = {
            kind: new[kind]
            for kind in self._kinds
            if new[kind].wanted or new[kind].there or self._is_lasting(kind)
        }
        if releases is not None:
            running = {
                each.kind for each in self._watched.values() if each.is_placed and is_release(each.kind)
            }
            lasting = {kind for kind, each in releases.items() if not each.is_draining}
            self._release_supply = {kind: self._supply_of_release(kind, now) for kind in lasting | running}
            if running <= releases.keys():
                self._remove_unused_environments()
        if new != self._supply:
            self._supply = new
            self._on_supply(new)

    def _is_lasting(self, kind: str) -> bool:
        """Return whether `on_supply` reports a kind even while none of its executors is needed."""
        return not is_nameless(kind) or self._kinds[kind].is_broken

    def _scale_kind(
        self, kind: str, placed: Mapping[str, Placed], scaled: Supply, now: float
    ) -> SupplyOfKind:
        """Start and end executors of a kind. `scaled` has the kinds that this round has scaled before."""
        demand, state = self._demand, self._kinds[kind]
        others, returning = self._of_others(kind), self._returning(kind, now)
        releases = {each: scaled[each].wanted for each in scaled if without_nameless(each) == kind}
        calls = demand.calls.get(kind, 0)
        state.called_at = now if calls else state.called_at
        needed = max(needed_with_releases(calls, releases, demand.calls), demand.pins.get(kind, 0))
        least, most = state.least, self._most_of(kind)
        if state.is_draining and (self._watched.retiring(kind) or not self._may_run_calls(kind)):
            needed = 0
        if is_nameless(kind) and not self._watched.ready(kind):
            least, most = state.bounds_while_loading()
            needed = int(min(needed, most))
        change = state.scaling.change(
            needed - others - returning, placed, now, least=least, most=most,
            frees_capacity=self._must_free_capacity(kind, now),
        )  # fmt: skip
        self._carry_out(kind, change, now)
        present = [e for e in self._watched.values() if e.is_placed and e.kind == kind and not e.is_leaving]
        starting = [each for each in present if each.info is None]
        if is_release(kind) and not is_nameless(kind):  # an app never wants more than its own maximum
            needed = int(min(needed, state.most))
        return SupplyOfKind(
            max(needed, others + change.wanted),
            others + len(present) - len(starting),
            len(starting),
            self._why(kind, starting, now),
            "" if returning else self._to_add(kind, present, change.wanted, most),
            self._growth_of(kind),
        )

    def _growth_of(self, kind: str) -> Growth:
        state = self._kinds[kind]
        places = state.places if self._config.ray_address else {self._config.host: math.inf}
        most = min(state.most, self._most, MAX_THREADS)
        executors = None if places is None else {ip: int(min(count, most)) for ip, count in places.items()}
        return Growth(state.settings.num_cpus, executors)

    def _most_of(self, kind: str) -> float:
        """Return how many executors of a kind may run now."""
        state = self._kinds[kind]
        if is_nameless(kind):  # they reserve nothing
            return state.most
        must_wait = state.awaits_packages or (state.is_spare and self._places_for(kind) < PLACES_FOR_SPARE)
        return 0 if must_wait else min(state.most, self._places_for(kind))

    def _places_for(self, kind: str) -> float:
        """Return how much of `executor.max_count` the other kinds leave."""
        return self._most - sum(each.reserves and each.kind != kind for each in self._watched.values())

    def _yields_to_app(self, kind: str, now: float) -> bool:
        """Return whether a kind must not grow, because an app on it waits for its first executor.

        Ray places waiting actors in any order. After a restart, a backlog would otherwise take all nodes.
        """
        of_kind = {name for name, each in (self._releases or {}).items() if each.kind == kind}
        placed = [each for each in self._watched.values() if each.reserves and each.kind in of_kind]
        waiting = {app_of(each.kind) for each in placed if now - each.since < START_S}
        return bool(waiting - {app_of(each.kind) for each in placed if each.info})

    def _of_others(self, kind: str) -> int:
        """Return how many known executors of a kind this group did not start."""
        own = {each.address for each in self._watched.values() if each.is_placed}
        return sum(each == kind for address, each in self._demand.known.items() if address not in own)

    def _returning(self, kind: str, now: float) -> int:
        restarting = [each for each in self._watched.values() if not each.is_placed and each.info is None]
        return sum(now - each.since < START_S and each.kind == kind for each in restarting)

    def _starved(self, now: float) -> list[str]:
        """Return the kinds that have no executor, and no capacity for one."""
        return [
            kind
            for kind, supply in (self._supply or {}).items()
            if kind in self._kinds and not is_nameless(kind)
            if supply.wanted and not supply.there and self._lacks_capacity(kind, now)
        ]

    def _must_free_capacity(self, kind: str, now: float) -> bool:
        return not is_nameless(kind) and any(other != kind for other in self._starved(now))

    def _take_turns(self, now: float) -> None:
        """Let busy executors leave for a starved kind: see `core/scheduling/kind_turns.py`."""
        supply, is_own_cluster = self._supply or {}, not self._config.ray_address
        wanted = [kind for kind, each in supply.items() if each.wanted and not is_nameless(kind)]
        self._turns.charge(wanted, [kind for kind, each in supply.items() if each.there], now)
        kinds = self._starved(now)
        if not (kinds or self._turns.claimant) or not (tenants := self._tenants()):
            return
        starved = [
            Starved(
                kind,
                ray_nodes.needs_of(state.settings, is_own_cluster),
                ray_nodes.suitable_nodes(state.settings, is_own_cluster),
                self._places_for(kind) <= 0,
            )
            for kind in kinds
            if not ((state := self._kinds[kind]).is_spare or state.awaits_packages or state.error)
        ]
        least = {kind: state.least for kind, state in self._kinds.items()}
        for name in self._turns.to_leave(starved, tenants, least, now):
            self._ask_to_leave(self._watched[name], now, yields=True)

    def _tenants(self) -> list[Tenant]:
        partners, is_own_cluster = self._watched.partners(), not self._config.ray_address
        return [
            Tenant(
                name,
                each.kind,
                each.info.node,
                ray_nodes.needs_of(self._kinds[each.kind].settings, is_own_cluster),
                bool(each.info.idle_s),
                name not in partners and each.info.address not in self._demand.holders,
            )
            for name, each in self._watched.items()
            if each.reserves and each.info and each.kind in self._kinds
        ]

    def _carry_out(self, kind: str, change: Change, now: float) -> None:
        if self._turns.claimant not in ("", kind) and not is_nameless(kind):
            # Ray places waiting actors in any order, so they would take the capacity that becomes free.
            own = {name: each for name, each in self._watched.items() if each.reserves and each.kind == kind}
            unplaced = tuple([name for name, each in own.items() if each.address is None])
            change = change._replace(start=0, withdraw=unplaced)
        state = self._kinds[kind]
        if change.start and self._yields_to_app(kind, now):
            has_one = any(each.reserves and each.kind == kind for each in self._watched.values())
            change = change._replace(start=0 if has_one else 1)
        self._end_surplus(change)
        if now >= state.start_at and (self._config.ray_address or not state.to_add):
            state.is_broken = False
            for _ in range(change.start):
                self._start(kind, now)

    def _end_surplus(self, change: Change) -> None:
        for name in change.withdraw:
            log.info("actor=%s found no capacity, and is no longer needed", name)
            self._kill(name)
        for name in change.leave:
            self._leave(self._watched[name])

    def _to_add(self, kind: str, present: list[Watched], wanted: int, most: float) -> str:
        """Return what a user has to do for a further executor; "" if one starts by itself."""
        state = self._kinds[kind]
        if is_nameless(kind):
            return state.error if state.is_broken else self._to_add_for_partner(kind)
        if state.is_broken:
            return f"fix executor.kinds.{state.release.kind if state.release else kind}: {state.error}"
        if state.release is not None:  # its calls wait while its executors are replaced
            return state.to_add
        # Before they have reported, their calls would fail for this reason.
        have_reported = all(each.info and each.address in self._demand.known for each in present)
        if present and wanted >= most and have_reported:
            return f"raise executor.{f'kinds.{kind}.' if most == state.most else ''}max_count"
        return state.to_add

    def _lacks_capacity(self, kind: str, now: float) -> bool:
        """Return whether executors of other kinds may have taken the capacity for this one."""
        placed = [each for each in self._watched.values() if each.reserves]
        is_slow = any(each.kind == kind and now - each.since >= SLOW_S for each in placed)
        return not self._kinds[kind].to_add and (is_slow or len(placed) >= self._most)

    def _why(self, kind: str, starting: Sequence[Watched], now: float) -> str:
        demand, state = self._demand, self._kinds[kind]
        reasons = [
            f"{what} need {number}"
            for what, number in (("calls", demand.calls.get(kind)), ("pins", demand.pins.get(kind)))
            if number
        ]
        if state.least and kind == CPU:
            reasons.append(f"executor.min_count is {self._config.executor.min_count}")
        elif state.least and is_nameless(kind):
            reasons.append(f"replicas is {state.least}")
        elif state.is_spare:
            reasons.append("a spare for deploy --watch")
        elif state.least and state.release is not None:
            reasons.append(f"the app's minimum is {state.least}")
        elif state.least:
            reasons.append(f"executor.kinds.{kind}.count is {state.least}")
        if state.installation and state.awaits_packages:
            error = state.installation.error.rpartition("\n")[2]
            reasons.append(f"its packages fail to install: {error}" if error else "it installs its packages")
        if state.error:
            reasons.append(f"the last one failed to start: {state.error.splitlines()[-1]}")
        waited_s = now - min((each.since for each in starting), default=now)
        if waited_s >= SLOW_S:  # in steps, because each change is sent to the Ingress
            since = f"{waited_s // SLOW_S * SLOW_S:g} s"
            reasons.append(
                f"Ray has had no capacity for {len(starting)} of them for {since}, and has added no node"
                + (", or it is installing their runtime_env" if state.settings.runtime_env else "")
            )
        return "; ".join(reasons)

    def _placed(self, now: float) -> dict[str, Placed]:
        partners, placed = self._watched.partners(), self._watched.items()
        return {name: self._described(each, name in partners, now) for name, each in placed if each.is_placed}

    def _described(self, watched: Watched, is_partner: bool, now: float) -> Placed:
        info = watched.info
        if info is None:
            is_restarting = watched.is_restarting and now - watched.since < START_S
            return Placed(watched.kind, is_leaving=watched.is_leaving, is_restarting=is_restarting)
        idle_s = 0.0 if info.address in self._demand.holders or is_partner else info.idle_s
        return Placed(info.kind, info.node, idle_s, watched.is_leaving)

    # --- releases ---

    def _update_kinds(self, releases: Mapping[str, WantedRelease]) -> None:
        """Have a kind for each release. A spare that was started with other settings is of no use."""
        for kind in [kind for kind, each in self._kinds.items() if each.release and kind not in releases]:
            state = self._kinds.pop(kind)
            state.release_packages()
            self._has_unused_environments |= state.environment is not None
        for kind, wanted in releases.items():
            if (before := self._kinds.get(kind)) is None or before.release != wanted:
                self._kinds[kind] = state = state_of_release(self._config, kind, wanted, before)
                if before and before.installation is not state.installation:
                    before.release_packages()
                if before and before.is_spare and before.settings != state.settings:
                    for name in [name for name, each in self._watched.items() if each.kind == kind]:
                        self._kill(name)

    def _remove_unused_environments(self) -> None:
        """Call this only while no executor of an earlier release runs."""
        if self._has_unused_environments:
            self._has_unused_environments = False
            used = [each.environment for each in self._kinds.values() if each.environment]
            app_environments.remove_unused(self._config.group_name, used)

    def _follow(self, releases: Mapping[str, WantedRelease], now: float) -> None:
        """End the executors that their releases do not need or cannot use."""
        ready = Counter[str]()
        shrinking = {kind for kind, each in releases.items() if each.is_draining and self._has_surplus(kind)}
        for name, watched in [*self._watched.items()]:
            serves_release = watched.is_placed and is_release(watched.kind) and not watched.is_leaving
            if not serves_release or (
                is_nameless(watched.kind) and not self._follow_nameless(name, watched, now)
            ):
                continue
            wanted = releases.get(watched.kind)
            is_over = wanted is None or watched.kind in shrinking
            if not watched.takes_calls:
                self._check_loading(name, watched, None if is_over else wanted, now)
            elif is_over:
                self._ask_to_leave(watched, now)
            else:
                ready[watched.kind] += 1
                if ready[watched.kind] > self._kinds[watched.kind].most:
                    self._ask_to_leave(watched, now, yields=True)  # frees capacity for the next release

    def _may_run_calls(self, kind: str) -> bool:
        """Return whether a draining release may still run a call, which could wait for a nested one."""
        return bool(self._watched.ready(kind)) or self._watched.finishing(kind)

    def _has_surplus(self, kind: str) -> bool:
        """Return whether a draining release has more executors than its calls can use."""
        present = sum(e.is_placed and e.kind == kind and not e.is_leaving for e in self._watched.values())
        needed = max(self._demand.calls.get(kind, 0), int(self._watched.finishing(kind)))
        return present > needed or not self._may_run_calls(kind)

    def _check_loading(self, name: str, watched: Watched, wanted: WantedRelease | None, now: float) -> None:
        if wanted is None or (wanted.is_spare and self._places_for(watched.kind) < PLACES_FOR_SPARE):
            self._kill(name)
        elif wanted.is_spare:
            watched.since = now
        elif watched.info and not watched.has_begun:
            self._begin(name, watched)
        elif watched.info and watched.info.release and watched.phase is ReleasePhase.BROKEN:
            self._on_failed(watched.kind, watched.info.release.error)
            self._kill(name)
        elif watched.info is not None and now - watched.since > wanted.timeout_s:
            self._on_crashed(watched.kind, f"its executor was not ready within {wanted.timeout_s:g} s")
            self._kill(name)

    def _supply_of_release(self, kind: str, now: float) -> ReleaseSupply:
        placed = [each for each in self._watched.values() if each.reserves]
        own, ready = [each for each in placed if each.kind == kind], self._watched.ready(kind)
        if (state := self._kinds.get(kind)) is None:
            return ReleaseSupply(len(ready))
        if is_nameless(kind):
            functions = tuple({function for load in ready for function in load.functions})
            error = state.error or self._to_add_for_partner(kind)
            return ReleaseSupply(len(ready), functions, error, idle_s=now - state.called_at)
        if state.installation and state.awaits_packages:
            lock = None if state.is_spare else state.installation.lock  # its release may need another
            return ReleaseSupply(
                error=state.installation.error,
                is_installing=True,
                lock=None if lock is None else lock.SerializeToString(),
            )
        if own:
            is_waiting = all(each.address is None and now - each.since >= SLOW_S for each in own)
            needs = ray_nodes.needs_of(state.settings, not self._config.ray_address)
            lacks_capacity = is_waiting and bool(needs)  # others can take only what it has to reserve
        else:
            lacks_capacity = len(placed) >= self._most and not any(each.is_leaving for each in placed)
        error = f"no executor can start: {state.to_add}" if state.to_add else state.error
        load = ready[0] if ready else ReleaseLoad()
        return ReleaseSupply(len(ready), load.functions, error, lacks_capacity, django=load.django)

    # --- nameless releases ---

    def _follow_nameless(self, name: str, watched: Watched, now: float) -> bool:
        """Tell an executor of a nameless release which functions to load.

        If the executor has to be replaced, stop it instead and return False.
        """
        assert watched.partner is not None
        state, is_alone = self._kinds.get(watched.kind), not self._watched.ready(watched.kind)
        is_lost = self._watched.is_lost(watched.partner)
        has_failed = watched.phase is ReleasePhase.FAILED
        if is_lost and not watched.takes_calls:
            self._kill(name)
            return False
        if is_lost or (has_failed and (not is_alone or now - watched.since >= FAILED_S)):
            watched.depart()
            return False
        if state and state.release and watched.info and watched.told != (state.release.functions, is_alone):
            watched.told = state.release.functions, is_alone
            watched.handle.want.remote(*watched.told)
        return True

    def _to_add_for_partner(self, kind: str) -> str:
        if self._watched.possible_partners(without_nameless(kind)):
            return ""
        return (self._supply or {}).get(without_nameless(kind), SupplyOfKind()).to_add

    # --- starting and leaving ---

    def _kill(self, name: str) -> None:
        """End an executor that has no calls."""
        self._withdrawn.add(name)
        ray.kill(self._watched[name].handle, no_restart=True)
        self._forget(name)

    def _start(self, kind: str, now: float) -> None:
        self._number = max(FIRST_PLACED, (self._number + 1) % MAX_THREADS)
        name = named_actors.actor_name(self._config.group_name, names.executor_role("", self._number))
        if name in self._watched or name in self._withdrawn:  # the next number is tried later
            return
        settings, partner = self._kinds[kind].settings, None
        if not is_nameless(kind):
            ip = "" if self._config.ray_address else self._config.host
            options = ray_nodes.options_of(settings, not self._config.ray_address)
        elif (partner := self._watched.next_partner(kind)) is not None:
            ip, options = partner.ip, ray_nodes.options_beside(settings, partner.node)
        else:
            return
        try:
            handle = start_actor(
                EXECUTOR_CLASS, name, options, (self._config, self._number, kind, ip, partner)
            )
        except (ValueError, TypeError, RuntimeEnvSetupError) as error:  # Ray refuses the options
            self._on_failed(kind, str(error), is_broken=True)
        else:
            self._watch(name, Watched(handle, True, kind, now, partner=partner))

    def _ask_to_leave(self, watched: Watched, now: float, *, yields: bool = False) -> None:
        """Call `_leave`, unless that was done a moment ago."""
        if not watched.is_leaving and now - watched.asked_at >= SCALE_S / 4:
            watched.asked_at = now
            self._leave(watched, yields=yields)

    def _leave(self, watched: Watched, *, yields: bool = False) -> None:
        """End an executor if it is idle."""
        assert watched.address is not None
        # One that yields may work for long, and counts until then.
        watched.is_leaving = watched.is_retired = not yields

        def on_retired(done: Future[bool]) -> None:
            watched.is_retired = done.exception() is None and done.result()
            watched.is_leaving = watched.is_retired or watched.phase is ReleasePhase.WORN
            if watched.is_retired:
                watched.handle.depart.remote(True)

        self._then(self._retire(watched.address, yields), on_retired)

    def _then(self, answer: Future[Any], act: Callable[[Future[Any]], None]) -> None:
        """Call `act` with the finished future in this object's thread.

        Ray's own thread must not wait, and cannot make calls.
        """
        answer.add_done_callback(lambda done: self._calls.put(lambda: act(done)))

    # --- watching ---

    def _watch(self, name: str, watched: Watched) -> None:
        self._watched[name] = watched
        self._call(name, watched, 0.0)

    def _call(self, name: str, watched: Watched, wait_s: float) -> None:
        """Call an executor; it answers after `wait_s`, or when it ends."""
        if self._watched.get(name) is watched:
            release = watched.info and watched.info.release
            answer = watched.handle.watch.remote(wait_s, release and release.progress).future()
            self._then(answer, lambda done: self._on_answer(name, watched, done))

    def _on_answer(self, name: str, watched: Watched, done: Any) -> None:
        if self._watched.get(name) is not watched:
            return
        error = done.exception()
        if error is None:
            self._on_info(name, watched, done.result())
            self._call(name, watched, self._watch_s())
        elif isinstance(error, (RuntimeEnvSetupError, ActorUnschedulableError)):
            wanted = (self._releases or {}).get(watched.kind)
            if wanted and wanted.requirements and isinstance(error, RuntimeEnvSetupError):
                self._on_install_failed(watched.kind, wanted, error)  # its calls wait for a retry
            elif watched.is_placed:  # the text has tracebacks, and all output of the installer
                lines = [line.strip() for line in str(error).splitlines() if line.strip()]
                self._on_failed(watched.kind, " ".join(lines[-2:]), is_broken=watched.reserves)
            self._forget(name)
        elif isinstance(error, ActorDiedError):
            if watched.is_placed and watched.address is None:
                if missing := re.search(r"ModuleNotFoundError: .*", str(error)):
                    reason = f"its environment needs ray_sched and its dependencies ({missing[0]})"
                    self._on_failed(watched.kind, reason, is_broken=True)
                else:
                    self._on_failed(watched.kind, str(unwrap_error(name, error)))
            self._forget(name)
        elif watched.is_placed and watched.phase is ReleasePhase.LOADING:
            self._on_crashed(
                watched.kind, "its executor exited while loading: it crashed or ran out of memory"
            )
            self._kill(name)
        else:
            if watched.info is not None:
                log.info("executor=%s:%d has died: %s", *watched.info.address, type(error).__name__)
                self._on_died(watched.info.address, True, watched.info.pid)
                watched.info, watched.since = None, time.monotonic()
            watched.backoff_s = RESTART_BACKOFF.next_s(watched.backoff_s)
            timer = threading.Timer(
                watched.backoff_s, lambda: self._calls.put(lambda: self._call(name, watched, 0.0))
            )
            timer.daemon = True
            timer.start()

    def _on_failed(self, kind: str, error: str, *, is_broken: bool = False) -> None:
        """Note that an executor could not start, and delay the next one."""
        log.warning("kind=%s failed to start: %s", kind, error)
        if (state := self._kinds.get(kind)) is not None:
            state.on_failed(error, time.monotonic(), is_broken=is_broken)

    def _on_install_failed(self, kind: str, wanted: WantedRelease, error: BaseException) -> None:
        if (state := self._kinds.get(kind)) is not None:
            variables = app_packages.variables_of(wanted.requirements, state.settings)
            if state.installation:  # it has asked the nodes
                variables = state.installation.variables
            self._on_failed(kind, app_packages.failure_text(error, variables))

    def _on_crashed(self, kind: str, error: str) -> None:
        """Note that an executor has ended, or has to be ended, while it loaded its release."""
        self._on_failed(kind, error)
        if (state := self._kinds.get(kind)) is not None and is_nameless(kind):
            state.on_crashed(time.monotonic())

    def _on_begun(self, name: str, watched: Watched, done: Any) -> None:
        if isinstance(error := done.exception(), RayTaskError):  # for example, another program has its ports
            self._on_failed(watched.kind, str(unwrap_error(name, error)))
            ray.kill(watched.handle, no_restart=True)
        elif error is None and not is_release(watched.kind):
            self._on_ready(watched.kind)

    def _on_ready(self, kind: str) -> None:
        if (state := self._kinds.get(kind)) is not None:
            state.on_ready()

    def _on_info(self, name: str, watched: Watched, info: ExecutorInfo) -> None:
        before, phase, watched.info = watched.info, watched.phase, info
        if before is None or before.pid != info.pid:
            self._on_process(name, watched, info)
        elif info.cache_counts:
            for counter, total in info.cache_counts.items():
                self.cache_counts[counter] += total - (before.cache_counts or {}).get(counter, 0)
        if watched.phase is ReleasePhase.READY and phase is not ReleasePhase.READY:
            self._on_ready(watched.kind)
        elif info.release and watched.phase is ReleasePhase.FAILED and phase is not ReleasePhase.FAILED:
            self._on_failed(watched.kind, info.release.error)
            watched.since = time.monotonic()
        watched.is_leaving |= watched.phase is ReleasePhase.WORN

    def _on_process(self, name: str, watched: Watched, info: ExecutorInfo) -> None:
        watched.since = time.monotonic() if info.release else watched.since
        if watched.address not in (None, info.address):  # Ray has restarted it on another node
            self._on_died(watched.address, False, 0)
        watched.address, watched.kind, watched.backoff_s = info.address, info.kind, 0.0
        watched.is_leaving, watched.partner, watched.told = False, info.partner, None
        watched.is_retired = False
        self._on_started(info)
        watched.has_begun = False
        may_be_spare = watched.phase is ReleasePhase.LOADING and not is_nameless(info.kind)
        if watched.is_placed and not may_be_spare:  # `_check_loading` decides on the others
            self._begin(name, watched)

    def _begin(self, name: str, watched: Watched) -> None:
        """Tell a started executor to accept calls. From now on, its start can no longer be cancelled."""
        watched.has_begun = True
        begun = watched.handle.begin.remote().future()
        self._then(begun, lambda done: self._on_begun(name, watched, done))

    def _watch_s(self) -> float:
        # At most 4 answers a second from each, and at most 50 from thousands of executors.
        wait_s = min(WATCH_S, self._config.executor.idle_timeout_s / 4 or WATCH_S)
        return max(wait_s, 0.25, len(self._watched) / 50)

    def _forget(self, name: str) -> None:
        watched = self._watched.pop(name)
        if watched.address is not None:
            self._on_died(watched.address, False, watched.info.pid if watched.info else 0)
