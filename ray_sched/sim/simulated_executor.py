"""A simulated executor: the real queue, with run times that are drawn at random.

It takes the bytes that the dispatcher makes, and reports as a real executor does.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Protocol

from ray_sched.core.calls.call_messages import CALL, TRIGGER
from ray_sched.core.executing.events import (
    CallArrived,
    CallRequest,
    DagRequest,
    Finished,
    Loaded,
    PinArrived,
    Run,
    ScheduleArrived,
    TriggerArrived,
)
from ray_sched.core.executing.load import ExecutorLoad, Utilization
from ray_sched.core.executing.run_queue import ExecutorQueue
from ray_sched.core.placement.executor import Address, Status
from ray_sched.core.placement.references import references_of
from ray_sched.sim.clock import Clock
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2


class Cache:
    """The keys that a node has cached. The least recently read one is replaced."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._keys: OrderedDict[str, None] = OrderedDict()

    def read(self, keys: Iterable[str]) -> tuple[int, int]:
        """Return how many of the keys were cached (hits), and how many were not (misses)."""
        hits = misses = 0
        for key in keys:
            if key in self._keys:
                hits += 1
                self._keys.move_to_end(key)
            else:
                misses += 1
                self._keys[key] = None
                if len(self._keys) > self._capacity:
                    self._keys.popitem(last=False)
        return hits, misses

    def keys(self) -> tuple[str, ...]:
        return tuple(self._keys)


class Surroundings(Protocol):
    """What an executor needs of its world."""

    def run_time_s(self, number: int, function: str, misses: int) -> float: ...
    def send(self, address: Address, kind: str, message: bytes) -> None: ...
    def send_result(self, number: int) -> None: ...
    def on_report(self, status: Status, load: internal_pb2.ThreadStatus | None) -> None: ...
    def on_run(self, address: Address, began_s: float, hits: int, misses: int) -> None: ...


class SimulatedExecutor:
    """`reports_load`: it reports its load as ours do. Otherwise it reports as the original executors do."""

    def __init__(
        self, address: Address, cache: Cache, clock: Clock, world: Surroundings, *, reports_load: bool
    ) -> None:
        self.address = address
        self._cache = cache
        self._clock = clock
        self._world = world
        never_s = float("inf")  # no message is lost here
        self._execution = ExecutorQueue(
            max_functions=0,
            batch_size=1,
            schedule_timeout_s=never_s,
            trigger_timeout_s=never_s,
            depart_timeout_s=never_s,
            limit=1_000_000,
        )
        self._load = ExecutorLoad() if reports_load else None
        self._busy = False
        self._busy_until = clock.now
        self._utilization = Utilization(clock.now)
        self.is_there = True
        """False while it does not run, in a cluster that grows and shrinks."""

    def idle_s(self, now: float) -> float:
        return 0.0 if self._busy or self._execution.queued else now - self._busy_until

    def join(self) -> None:
        self.is_there, self._busy_until = True, self._clock.now
        self.report()

    def leave(self) -> None:
        self.is_there = False
        self._world.on_report(Status(*self.address, running=False), None)

    def pin(self, function: str) -> None:
        pin = internal_pb2.PinFunction(name=function)
        self._execution.handle(PinArrived(pin), self._clock.now)
        self._execution.next_work()
        self._execution.handle(Loaded(pin), self._clock.now)
        self.report()

    def receive(self, kind: str, message: bytes) -> None:
        event: CallArrived | TriggerArrived | ScheduleArrived
        number = None
        if kind == CALL:
            call = cb.FunctionCall.FromString(message)
            event, number = CallArrived(call, 0), call.number
        elif kind == TRIGGER:
            event = TriggerArrived(cb.DagTrigger.FromString(message))
        else:
            schedule = cb.DagSchedule.FromString(message)
            event, number = ScheduleArrived(schedule, 0), schedule.number
        if self._load is not None and number is not None:
            self._load.arrived(number)
        self._execution.handle(event, self._clock.now)
        self._run_next()

    def report_period(self) -> None:
        """Report the utilization of the last period."""
        if self.is_there:
            self.report(self._utilization.take(self._clock.now))

    def report(self, utilization: float = 0.0) -> None:
        load = None
        if self._load is not None:
            load = internal_pb2.ThreadStatus(has_load=True)
            self._load.fill(load, lambda: self._execution.queued + self._busy, self._clock.now)
            self._report_when_due()
        self._world.on_report(Status(*self.address, self._execution.functions, utilization), load)

    def _report_when_due(self) -> None:
        due_at = None if self._load is None else self._load.due_at
        if due_at is not None:
            self._clock.at(due_at, self._report_if_due, due_at)

    def _report_if_due(self, due_at: float) -> None:
        if self._load is not None and self._load.due_at == due_at and self.is_there:
            self.report()

    def _run_next(self) -> None:
        if self._busy or not isinstance(run := self._execution.next_work(), Run):
            return
        self._busy = True
        (request,) = run.requests
        functions, arguments = [run.function], request.arguments
        if isinstance(request, DagRequest) and request.schedule.whole:
            functions = [function.name for function in request.schedule.dag.functions]
            arguments = [value for given in request.schedule.arguments.values() for value in given.values]
        hits, misses = self._cache.read(references_of(arguments))
        self._utilization.begin(self._clock.now)
        run_times_s = {
            name: self._world.run_time_s(_number(request), name, 0 if position else misses)
            for position, name in enumerate(functions)
        }
        self._clock.after(
            sum(run_times_s.values()), self._end, run, run_times_s, self._clock.now, hits, misses
        )

    def _end(self, run: Run, run_times_s: dict[str, float], began_s: float, hits: int, misses: int) -> None:
        self._utilization.end(self._clock.now)
        self._busy, self._busy_until = False, self._clock.now
        self._world.on_run(self.address, began_s, hits, misses)
        (request,) = run.requests
        sinks = []
        if isinstance(request, DagRequest) and not request.schedule.whole:
            schedule = request.schedule
            sinks = [link.sink for link in schedule.dag.connections if link.source == request.function]
            for sink in sinks:
                ip, _, tid = schedule.locations[sink].rpartition(":")
                trigger = cb.DagTrigger(id=schedule.id, target_function=sink, source=request.function)
                self._world.send((ip, int(tid)), TRIGGER, trigger.SerializeToString())
        if not sinks:
            self._world.send_result(_number(request))
        self._execution.handle(Finished(run, (True,)), self._clock.now)
        if self._load is not None:
            for function, seconds in run_times_s.items():
                self._load.ran(function, seconds, self._clock.now)
            self._report_when_due()
        elif isinstance(request, CallRequest):
            self.report()
        self._run_next()


def _number(request: CallRequest | DagRequest) -> int:
    """Return the call's number in the simulation, which clients use as the key for the result."""
    return int(request.schedule.output_key if isinstance(request, DagRequest) else request.call.response_key)
