"""A simulated executor: the real queue and sessions, with run times that are drawn at random.

It takes the bytes that a scheduler sends, and reports as a real executor does.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Protocol

from ray_sched.core.cloudburst.cloudburst_messages import CALL, TRIGGER
from ray_sched.core.executors.availability import OVERDUE_US
from ray_sched.core.executors.executor import Address, Status
from ray_sched.core.runs.events import Loaded, PinArrived, Run, ScheduleArrived, TriggerArrived
from ray_sched.core.runs.load import CacheLog, ExecutorLoad, Utilization
from ray_sched.core.runs.outcomes import Outcomes
from ray_sched.core.runs.requests import CloudburstRequest, DagRequest, RunRequest
from ray_sched.core.runs.run_queue import ExecutorQueue
from ray_sched.core.values.references import references_of
from ray_sched.sim.clock import Clock
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.internal_pb2 import PinFunction, ThreadStatus
from ray_sched.wire.message_types import RUN


class Cache:
    """The keys that a node has cached. The least recently read one is replaced."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._keys = OrderedDict[str, None]()
        self.published: tuple[str, ...] = ()
        """The list of keys in the store, which schedulers read."""

    def read(self, keys: Iterable[str]) -> list[str]:
        """Mark the cached keys as used, and return the others."""
        missing = []
        for key in keys:
            if key in self._keys:
                self._keys.move_to_end(key)
            else:
                missing.append(key)
        return missing

    def add(self, key: str, fetch_s: float, log: CacheLog) -> None:
        """Cache a key whose fetch has ended."""
        if self._capacity:
            self._keys[key] = None
            self._keys.move_to_end(key)
        if len(self._keys) > self._capacity:
            oldest, _ = self._keys.popitem(last=False)
            log.evicted(oldest)
        log.fetched(key, fetch_s, is_cached=key in self._keys)

    def keys(self) -> tuple[str, ...]:
        return tuple(self._keys)


class Surroundings(Protocol):
    """What an executor needs of its world."""

    def run_time_s(self, id: str, function: str, misses: int) -> float: ...
    def continue_call(self, id: str, executor: SimulatedExecutor, end: Callable[[], None]) -> bool:
        """Return True if a call goes on after its run. Then call `end` when it is over."""

    def fetch_time_s(self) -> float: ...
    def send(self, address: Address, kind: str | bytes, message: bytes) -> None: ...
    def send_answer(self, id: str, answer: bytes) -> None: ...
    def on_report(self, group: str, status: Status, load: ThreadStatus | None) -> None: ...
    def on_run(self, address: Address, began_s: float, hits: int, misses: int) -> None: ...


class SimulatedExecutor:
    """An executor that reports to `groups`. Unless it `is_native`, it speaks only the Cloudburst protocol."""

    def __init__(
        self,
        address: Address,
        groups: Sequence[str],
        cache: Cache,
        clock: Clock,
        world: Surroundings,
        is_native: bool,
    ) -> None:
        self.address = address
        self.labels: tuple[tuple[str, str], ...] = ()
        self.memory_bytes = 0
        self._groups = groups
        self._cache = cache
        self._clock = clock
        self._world = world
        self._is_native = is_native
        self._queue = ExecutorQueue(
            max_functions=0, batch_size=1, limit=1_000_000,
            schedule_timeout_s=math.inf, trigger_timeout_s=math.inf, depart_timeout_s=math.inf,
        )  # fmt: skip
        self._outcomes = Outcomes(
            groups, lambda record: None, iter(range(1, len(groups) + 1)).__next__, 0, clock.now
        )
        self._load = ExecutorLoad()
        self._running: RunRequest | None = None
        """The request that has started last."""
        self._resumed = 0
        """How many functions that make calls are working now, beside the present run."""
        self._busy_until = clock.now
        self._utilization = Utilization(clock.now)
        self.is_there = True
        """False while it does not run, in a cluster that grows and shrinks."""

    def idle_s(self, now: float) -> float:
        return 0.0 if self._utilization.working else now - self._busy_until

    def set_there(self, is_there: bool) -> None:
        self.is_there, self._busy_until = is_there, self._clock.now
        self.report()

    def pin(self, function: str) -> None:
        pin = PinFunction(name=function)
        self._queue.handle(PinArrived(pin), self._clock.now)
        self._queue.next_work()
        self._queue.handle(Loaded(pin), self._clock.now)
        self.report()

    def receive(self, kind: str | bytes, message: bytes) -> None:
        now = self._clock.now
        if kind == RUN:
            self._queue.ready.extend(self._outcomes.on_run(pb.Run.FromString(message), now))
            if self._queue.queued + self._utilization.working > 1:
                self._clock.after(OVERDUE_US / 1e6, self._return_overdue)
        elif kind == CALL:
            self._queue.ready.append(CloudburstRequest.of_call(cb.FunctionCall.FromString(message), 0))
        elif kind == TRIGGER:
            self._queue.handle(TriggerArrived(cb.DagTrigger.FromString(message)), now)
        else:
            self._queue.handle(ScheduleArrived(cb.DagSchedule.FromString(message), 0), now)
        self._run_next()

    def report_period(self) -> None:
        """Report the utilization of the last period, and publish the node's cached keys."""
        if self.is_there:
            self.report(self._utilization.take(self._clock.now))
            self._cache.published = self._cache.keys()

    def report(self, utilization: float = 0.0) -> None:
        status = Status(
            *self.address,
            self._queue.functions,
            utilization,
            self.is_there,
            takes_runs=self._is_native,
            labels=self.labels,
        )
        if not self._is_native:
            for group in self._groups:
                self._world.on_report(group, status, None)
            return
        load = ThreadStatus(running=self.is_there, busy=utilization, memory_bytes=self.memory_bytes)
        self._load.fill_state(load)
        load.MergeFromString(
            self._load.take_runs(
                self._queue.queued + self._utilization.working + self._resumed, self._clock.now
            )
        )
        for group, of_session in self._outcomes.take(self._clock.now):
            self._world.on_report(
                group, status, ThreadStatus.FromString(load.SerializeToString() + of_session)
            )
        if (due_at := self._load.due_at) is not None:
            self._clock.at(due_at, self._repeat_report, due_at)

    def work(self, seconds: float, then: Callable[[], None]) -> None:
        """Let a function that makes calls work for a time. No further call starts meanwhile."""
        self._resumed += 1
        self._clock.after(seconds, self._end_work, self._clock.now, then)
        self.report()

    def _end_work(self, began_s: float, then: Callable[[], None]) -> None:
        self._resumed -= 1
        self._world.on_run(self.address, began_s, 0, 0)
        then()
        self._run_next()

    def set_waiting(self, depth: int, *, is_waiting: bool) -> None:
        """Begin or end the wait of a function for its calls. Meanwhile, only deeper calls come here."""
        if is_waiting:
            self._load.waits.append(depth)
            self._give_back()
        else:
            self._load.waits.remove(depth)

    def _repeat_report(self, due_at: float) -> None:
        if self._load.due_at == due_at and self.is_there:
            self.report()

    def _run_next(self) -> None:
        is_busy = self._utilization.working or self._resumed
        if is_busy or not isinstance(run := self._queue.next_work(), Run):
            return
        now, (request,) = self._clock.now, run.requests
        hits, misses = self._read(references_of(request.arguments().values))
        self._utilization.begin(now)
        self._running = request
        run_times_s, ends_at = dict[str, float](), now
        for name in request.header.functions:
            run_s = run_times_s[name] = self._world.run_time_s(request.id, name, 0 if run_times_s else misses)
            if self._is_native and run_s > (late_s := self._load.late_after_s(name)):
                self._clock.at(ends_at + late_s, self._return_calls)
            ends_at += run_s
        self._clock.at(ends_at, self._end, request, run_times_s, now, hits, misses)

    def _read(self, keys: Sequence[str]) -> tuple[int, int]:
        """Begin to fetch the keys that are not cached. Return the numbers of hits and misses."""
        missing = dict.fromkeys(self._cache.read(keys))
        for key in missing:  # one request fetches all of them
            fetch_s = self._world.fetch_time_s()
            self._clock.after(len(missing) * fetch_s, self._cache.add, key, fetch_s, self._load.cache)
        return len(keys) - len(missing), len(missing)

    def _return_overdue(self) -> None:
        if self._running is not None and self._queue.is_overdue(self._running, self._clock.now):
            self._load.withdraw(self._running.function)
            self._return_calls()

    def _return_calls(self) -> None:
        self._load.is_late = True
        self._give_back()

    def _give_back(self) -> None:
        for request in self._queue.take_not_started():
            self._outcomes.end(request, pb.Outcome(kind=pb.Outcome.RETURNED))
        self.report()

    def _end_overlap(self, request: RunRequest) -> None:
        self._outcomes.succeed(request, b"")
        self.report()

    def _end(
        self, request: RunRequest, run_times_s: dict[str, float], began_s: float, hits: int, misses: int
    ) -> None:
        now = self._busy_until = self._clock.now
        self._utilization.end(now)
        self._load.is_late = False
        self._world.on_run(self.address, began_s, hits, misses)
        if self._world.continue_call(request.id, self, partial(self._end_overlap, request)):
            run_times_s = {}  # they are only those of its beginning
        elif request.owner is not None:
            self._outcomes.succeed(request, b"")
        elif isinstance(request, DagRequest) and request.sinks:
            for sink, place in request.sinks:
                ip, _, tid = place.rpartition(":")
                trigger = cb.DagTrigger(id=request.id, target_function=sink, source=request.function)
                self._world.send((ip, int(tid)), TRIGGER, trigger.SerializeToString())
        else:
            self._world.send_answer(request.id, b"")
        for function, seconds in run_times_s.items():
            self._load.ran(function, seconds, now)
        is_due = self._load.due_at == now or not self._queue.queued
        if is_due if self._is_native else not request.header.dag:
            self.report()
        self._run_next()
