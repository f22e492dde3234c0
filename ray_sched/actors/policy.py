"""The Policy actor: pins functions on executors, and has Ray start as many executors as the work can use.

It learns of the executors from the Ingress, and sends it pins, deaths and cached store keys. Several threads
share the state under one lock; none of them waits for another process while it holds the lock.
"""

from __future__ import annotations

import logging
import os
import random
import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Final, NamedTuple

import ray

from ray_sched.cluster import names
from ray_sched.cluster.actor_client import ActorClient
from ray_sched.cluster.actor_process import prepare_process, run_or_exit, was_restarted
from ray_sched.cluster.call_trace import ActorTrace, actor_trace
from ray_sched.cluster.executors import Demand, Executors
from ray_sched.cluster.messages import (
    CallsWaiting,
    Event,
    ExecutorBusy,
    ExecutorEnded,
    ExecutorInfo,
    ExecutorTimedOut,
    Known,
    PinAnswered,
    PinResult,
    ReleaseSupply,
    SendsBlocked,
    SendsResumed,
    StatusReceived,
    Supply,
    SupplyOfKind,
    WantedRelease,
    to_add_of,
)
from ray_sched.cluster.metrics_publisher import MetricsPublisher
from ray_sched.cluster.reservations import Reservations
from ray_sched.config import Config
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.executors.cached_keys import CACHED_KEYS
from ray_sched.core.executors.executor import Address, Pin
from ray_sched.core.executors.executor_table import DEPARTED_KEPT, ExecutorTable
from ray_sched.core.pins.events import Effect, Forget, PinRequest, PinsDone, SendPin, SendUnpin
from ray_sched.core.pins.pinning import Pinning
from ray_sched.core.scheduling.policies import load_policy
from ray_sched.core.scheduling.scaling import Needed
from ray_sched.core.stats.history import serving
from ray_sched.errors import RaySchedError
from ray_sched.journal.record_file import PendingRecords
from ray_sched.journal.runtime_folder import runtime_file
from ray_sched.kvs.client import KvsClient
from ray_sched.observe.logs import entry_logger, policy_error_logger
from ray_sched.observe.metrics import Sample
from ray_sched.ray_access import actor_runtime
from ray_sched.wire import kinds, shared_pb2
from ray_sched.wire.codec import parse

log = logging.getLogger(__name__)

TICK_S: Final = 0.5
LEARNING_PERIOD_S: Final = 1.0


class _SentPin(NamedTuple):
    ip: str
    tid: int
    function: str


class PinLog:
    """The persisted set of (executor, function) pairs that may be pinned. Not thread-safe.

    Without it, a restarted Policy could not distinguish its own pins from those that another scheduler made
    on the same executors, and would never unpin those that no DAG needs any more.
    """

    def __init__(self, path: Path) -> None:
        """Open the file, and load the records of the previous Policy process. Raises OSError."""
        self._file = PendingRecords(path, _SentPin)
        self._numbers = {pin: number for number, pin in self._file.all().items()}
        self._last = max(self._numbers.values(), default=0)

    def sent(self) -> list[tuple[Address, str]]:
        return [((pin.ip, pin.tid), pin.function) for pin in self._numbers]

    def add(self, address: Address, function: str) -> None:
        pin = _SentPin(*address, function)
        if pin not in self._numbers:
            self._last += 1
            self._file.add(self._last, pin)
            self._numbers[pin] = self._last

    def discard(self, address: Address, function: str) -> None:
        number = self._numbers.pop(_SentPin(*address, function), None)
        if number is not None:
            self._file.remove(number)

    def close(self) -> None:
        self._file.close(forget=True)


class PolicyActor:
    CONCURRENCY_GROUPS: Final = {"events": 1, "pins": 64}

    def __init__(self, config: Config) -> None:
        prepare_process(config, "policy")
        self._config = config
        group = config.group_name
        self._ingress = ActorClient(group, names.INGRESS, unanswered=10_000)
        self._lock = threading.RLock()
        rng = random.Random(config.policy.seed or None)
        self._table = ExecutorTable(config)
        self._policy = load_policy(config.policy, policy_error_logger(log))
        self._pinning = Pinning(
            self._table,
            rng,
            functions_per_executor=config.functions_per_executor,
            pin_timeout_s=config.scheduler.pin_timeout_s,
            settle_s=config.constants.pin_grace_s,
            remembered=config.constants.remembered,
            policy=self._policy,
        )
        self._pinning.history.report_to(entry_logger(log, logging.DEBUG))
        for kind in config.kinds if config.ray_address else config.executor.kinds:
            self._table.to_add[kind] = ""  # until `_executors` reports the supply
        self._pin_log = PinLog(runtime_file(config, "pins"))
        sent = self._pin_log.sent()
        if sent or was_restarted():
            self._pinning.recall(sent, time.monotonic())
        self._waiters: dict[int, Future[PinsDone]] = {}
        self._kvs: KvsClient | None = None
        """Is opened at its first use: the group of a test usually ends before that."""
        self._reservations = Reservations(config, self._placed_pins)
        self._executors = Executors(
            config,
            retire=lambda address, yields: self._ingress.ask("retire", address, yields),
            on_started=self._on_started,
            on_died=self._on_died,
            on_supply=self._on_supply,
        )
        has_nodes = actor_runtime.of(group).has_processes
        self._in_ray: list[Executors | Reservations] = (
            [self._reservations, self._executors] if has_nodes else []
        )
        """The parts whose threads manage the Ray cluster."""
        self._needed_by_calls: Needed = {}
        self._supply: Supply = {kind: SupplyOfKind(to_add=self._table.to_add[kind]) for kind in config.kinds}
        self._died = BoundedDict[Address, float](DEPARTED_KEPT)
        """When Ray reported that executors died; their earlier statuses do not count any more."""
        self._retired: frozenset[tuple[Address, str]] | None = None if was_restarted() else frozenset()
        """The value of `Pinning.retired` that the Ingress has; None if that is not known."""
        self._batch = (0, 0)
        """The process of the Ingress that sent the last events, and the number of their batch."""
        self._recovered = threading.Event()
        self._lacks_executors = was_restarted()
        """True after a restart, until the Ingress has sent its executors."""
        self._stopping = threading.Event()
        self._ticker = threading.Thread(
            target=run_or_exit, args=(self._run,), name="policy-ticker", daemon=True
        )
        self._ticker.start()
        self._metrics = MetricsPublisher(config, "policy", self.samples)

    # --- the actor's methods ---

    @ray.method(concurrency_group="events")
    def on_events(self, events: Sequence[Event], sender: int, number: int) -> None:
        """Take events from the Ingress. A batch comes again if its answer was lost, and is then ignored."""
        now = time.monotonic()
        with self._lock:
            if self._batch[0] == sender and number <= self._batch[1]:
                return
            if sender != self._batch[0]:
                self._ingress.notify("supply", self._supply)
                if self._batch[0]:  # the Ingress has restarted
                    self._retired = frozenset()
            self._batch = (sender, number)
            for event in events:
                self._on_event(event, now)
            if any(isinstance(event, CallsWaiting) for event in events):
                self._report_demand()

    @ray.method(concurrency_group="pins")
    def pin_dag(self, dag: str, requests: list[PinRequest], deadline: float, request: str = "") -> PinResult:
        """Pin all functions of a DAG, or none. Waits until `deadline`, in seconds of the monotonic clock."""
        timeout_s = deadline - time.monotonic()
        if timeout_s <= 0:
            return PinResult((), "the request reached the policy too late")
        done: Future[PinsDone] = Future()
        with serving(request), self._lock:
            transaction, effects = self._pinning.create(dag, requests, time.monotonic())
            self._waiters[transaction] = done
            self._carry_out(effects)
            self._report_demand()
        waits_for_capacity = False
        try:
            finished = done.result(timeout_s)
        except TimeoutError:
            reason = f"its functions were not pinned within {timeout_s:g} s"
            with serving(request), self._lock:
                waits_for_capacity = self._pinning.waits_for_capacity(transaction)
                self._carry_out(self._pinning.cancel(transaction, reason, time.monotonic()))
            finished = done.result(timeout_s)  # set by the cancellation
        return PinResult(finished.pins, finished.reason, waits_for_capacity and not finished.pins)

    @ray.method(concurrency_group="pins")
    def release_dag(self, dag: str, request: str = "", unused: Sequence[str] = ()) -> None:
        """Unpin the functions of a deleted DAG: see `Pinning.release`."""
        with serving(request), self._lock:
            self._carry_out(self._pinning.release(dag, time.monotonic(), unused))

    @ray.method(concurrency_group="pins")
    def retire_dag(self, dag: str, name: str, request: str, unused: Sequence[PinRequest]) -> None:
        """Let a deleted DAG keep its pins under another name: see `Pinning.retire`."""
        with serving(request), self._lock:
            self._carry_out(self._pinning.retire(dag, name, time.monotonic(), unused))

    @ray.method(concurrency_group="pins")
    def reconcile(self, dags: dict[str, list[PinRequest]], creating: list[str], as_of: float) -> None:
        """Correct the pins by the DAGs that existed, were being created, or were being deleted at `as_of`."""
        if not self._recovered.wait(self._config.constants.answer_timeout_s):
            return
        with self._lock:
            self._carry_out(self._pinning.reconcile(dags, creating, as_of, time.monotonic()))
        self._reservations.on_dags_known()

    @ray.method(concurrency_group="events")
    def run_releases(self, wanted: Mapping[str, WantedRelease]) -> Mapping[str, ReleaseSupply] | None:
        """Run the executors that releases need, and return their state: see `Executors.run_releases`."""
        return self._executors.run_releases(wanted)

    def known(self) -> Known | None:
        """Return the executors' statuses and cached store keys for a restarted Ingress; None until known."""
        if not self._recovered.is_set():
            return None
        with self._lock:
            return self._table.statuses(), self._table.cached_keys.all()

    def locations(self) -> list[tuple[str, Address]]:
        """Return the functions and the executors that have them, for peers."""
        with self._lock:
            return list(self._table.locations())

    def starting(self) -> list[str]:
        """Return the roles of executors that Ray has not started yet."""
        return self._executors.starting()

    def unknown(self, addresses: list[Address]) -> list[Address]:
        """Return the executors among these that have not reported yet."""
        with self._lock:
            known = self._table.executors
            return [a for a in addresses if a not in known or not known[a].reported]

    def ready(self) -> dict[str, Any]:
        self._recovered.wait(self._config.start_timeout_s)
        return {"policy": self._config.policy.name}

    def status(self) -> dict[str, Any]:
        with self._lock:
            pinned: dict[Address, list[str]] = {}
            for pin in self._pinning.held():
                pinned.setdefault(pin.address, []).append(f"{pin.dag}/{pin.function}")
            executors = [
                {
                    "address": executor.name,
                    "ip": executor.ip,
                    "tid": executor.tid,
                    "functions": sorted(executor.functions),
                    "pinned_for": sorted(pinned.get(executor.address, [])),
                    "free": executor.free,
                }
                for executor in sorted(self._table.executors.values(), key=lambda e: e.address)
            ]
            return {
                "pid": os.getpid(),
                "policy": self._config.policy.name,
                **self._policy.status(),
                "executors": executors,
                "missing_pins": self._missing_pins(),
                "reservations": self._reservations.status(),
                "supply": {kinds.label(kind): of_kind.shown() for kind, of_kind in self._supply.items()},
                "late_pin_answers": self._pinning.late_answers,
                "cached_keys": len(self._table.cached_keys),
            }

    def why(self, name: str) -> ActorTrace:
        with self._lock:
            history = self._pinning.history
            now = [
                f"{pin.function} is pinned on {pin.address[0]}:{pin.address[1]} for DAG {pin.dag}"
                for pin in self._pinning.held()
                if name in (pin.dag, pin.function, f"{pin.address[0]}:{pin.address[1]}")
            ]
            now += [
                f"{function} of DAG {dag} has no executor yet"
                for dag, functions in self._pinning.missing().items()
                for function in functions
                if name in (dag, function)
            ]
            now += [
                (
                    f"executor {e.name} {'is free' if e.free else 'is not free'}, "
                    f"{'overloaded' if e.overloaded else 'not overloaded'}, {e.recent} recent calls"
                )
                for e in self._table.executors.values()
                if e.name == name
            ]
            return actor_trace(history.about(name), now, (history.since(),))

    def stop(self) -> None:
        self._stopping.set()
        self._metrics.stop()
        self._ticker.join(self._config.threads_stop_timeout_s)
        for part in reversed(self._in_ray):
            part.stop(self._config.threads_stop_timeout_s / 2)
        if self._kvs is not None:
            self._kvs.close()
        with self._lock:
            self._pin_log.close()

    # --- inside ---

    def samples(self) -> list[Sample]:
        with self._lock:
            executors = Counter(
                (
                    "overloaded" if executor.overloaded else "free" if executor.free else "holding",
                    executor.kind,
                )
                for executor in self._table.executors.values()
            )
            pins = len(self._pinning.held())
            missing = sum(map(len, self._missing_pins().values()))
            supply = self._supply
        return [
            Sample("pins", pins),
            Sample("missing_pins", missing),
            *(Sample(name, total) for name, total in self._executors.cache_counts.items()),
            *(
                Sample("executor_supply", getattr(of_kind, state), (state, kind))
                for kind, of_kind in supply.items()
                for state in ("wanted", "there", "starting")
            ),
            *(
                Sample("executors", executors[state, kind], (state, kind))
                for state in ("free", "holding", "overloaded")
                for kind in supply
            ),
        ]

    def _on_event(self, event: Event, now: float) -> None:
        match event:
            case StatusReceived(status, at) if at < self._died.get(status.address, 0.0):
                pass  # it was sent before the executor died
            case StatusReceived(status, at):
                known = self._table.executors.get(status.address)
                if known is not None and at < known.last_seen:
                    return  # a restarted Policy already has a later status
                self._table.on_status(status, at)
                if status.running:
                    self._carry_out(self._pinning.on_status(status.address, status.functions, now))
                elif known is not None:
                    self._carry_out(self._pinning.on_gone(status.address, now))
            case PinAnswered(success, name, reason):
                self._carry_out(self._pinning.on_answer(success, name, now, reason))
            case ExecutorTimedOut(address, at) if self._is_unseen_since(address, at):
                self._table.remove(address)
                self._carry_out(self._pinning.on_gone(address, at))
            case ExecutorEnded(address, at) if self._is_unseen_since(address, at):
                self._table.died(address)
                self._carry_out(self._pinning.on_gone(address, now, returns=True))
            case ExecutorBusy(address, at, function) if self._is_unseen_since(address, at):
                if not self._config.standalone:
                    self._table.book(self._table.executors[address], at, function)
            case CallsWaiting(needed):
                self._needed_by_calls = needed
            case SendsBlocked(address):
                self._table.suspect(address)
            case SendsResumed(address):
                self._table.relieve(address)

    def _is_unseen_since(self, address: Address, at: float) -> bool:
        """Return whether the executor is known, and has sent no status after this time."""
        known = self._table.executors.get(address)
        return known is not None and at >= known.last_seen

    def _carry_out(self, effects: list[Effect]) -> None:
        sends: list[SendPin | SendUnpin] = []
        for effect in effects:
            match effect:
                case SendPin(address, function) | SendUnpin(address, function):
                    self._pin_log.add(address, function)
                    sends.append(effect)
                case Forget(address, function):
                    self._pin_log.discard(address, function)
                case PinsDone(transaction):
                    if waiter := self._waiters.pop(transaction, None):
                        waiter.set_result(effect)
        if effects:
            self._reservations.compare_soon()
        if sends:
            self._ingress.notify("send_pins", sends)
        if (retired := self._pinning.retired()) != self._retired:
            self._retired = retired
            self._ingress.notify("set_retired", retired)

    def _missing_pins(self) -> dict[str, list[str]]:
        """Return the functions of DAGs that lack a pin, unless all executors left because they were idle."""
        if self._config.functions_per_executor or self._table.executors or self._supply[kinds.CPU].to_add:
            return self._pinning.missing()
        return {}

    def _report_demand(self) -> None:
        table = self._table.executors
        self._executors.need(
            Demand(
                self._needed_by_calls,
                self._pinning.needed(),
                frozenset(self._pinning.holders()),
                {address: executor.kind for address, executor in table.items()},
            )
        )

    # --- called by the threads of the executors and the reservations ---

    def _placed_pins(self) -> list[Pin]:
        with self._lock:
            return self._pinning.placed()

    def _on_started(self, info: ExecutorInfo) -> None:
        with self._lock:
            self._pinning.on_actor(info.address)
        self._reservations.set_node(info.address, info.node)

    def _on_supply(self, supply: Supply) -> None:
        with self._lock:
            self._supply = supply
            self._table.to_add = to_add_of(supply)
        self._ingress.notify("supply", supply)

    def _on_died(self, address: Address, returns: bool, pid: int = 0) -> None:
        """Handle an executor's death that Ray reports.

        Ray notices it sooner than missing statuses show it.
        """
        with self._lock:
            now = time.monotonic()
            self._died[address] = now
            forget = self._table.died if returns else self._table.remove
            forget(address)
            self._carry_out(self._pinning.on_gone(address, now, returns=returns))
            if not returns:
                self._pinning.on_actor_gone(address)
                self._reservations.set_node(address, "")
        self._ingress.notify("died", address, returns, pid)

    # --- the ticker ---

    def _run(self) -> None:
        self._learn_executors()
        self._recovered.set()
        for part in self._in_ray:
            part.start()
        next_keys = next_learning = 0.0
        while not self._stopping.wait(TICK_S):
            now = time.monotonic()
            with self._lock:
                self._carry_out(self._pinning.tick(now))
                self._table.age(now)
                self._report_demand()
            if now >= next_learning:
                self._learn_executors()
                next_learning = now + LEARNING_PERIOD_S
            if now >= next_keys:
                self._read_cached_keys()
                next_keys = now + self._config.constants.sync_period_s

    def _learn_executors(self) -> None:
        if not self._lacks_executors:
            return
        try:
            found = self._ingress.get("statuses", timeout_s=self._config.constants.answer_timeout_s)
        except RaySchedError as error:
            log.info("the ingress did not send its executors; retrying: %s", error)
            return
        self._lacks_executors = False
        with self._lock:
            self._table.restore(found)

    def _read_cached_keys(self) -> None:
        """Ask the key-value store which store keys are cached at the executors' IP addresses."""
        with self._lock:
            ips = sorted(self._table.ips())
        if ips:
            self._kvs = self._kvs or KvsClient.of_group(self._config)
            future = self._kvs.get_many_future([CACHED_KEYS + ip for ip in ips])
            future.add_done_callback(self._on_cached_keys)

    def _on_cached_keys(self, future: Future[Any]) -> None:
        error = future.exception()
        if error is not None:
            if not self._stopping.is_set():
                log.warning("cannot refresh the cached keys: %s", error)
            return
        changed: dict[str, list[str]] = {}
        with self._lock:
            for key, lattice in future.result().items():
                try:
                    keys = parse(shared_pb2.StringSet, lattice.value).keys if lattice is not None else ()
                except (RaySchedError, AttributeError) as wrong:
                    log.warning("key=%s has no valid set of cached keys: %s", key, wrong)
                    continue
                ip = key.removeprefix(CACHED_KEYS)
                if self._table.cached_keys.set(ip, keys):
                    changed[ip] = list(keys)
        if changed:
            self._ingress.notify("set_cached_keys", changed)
