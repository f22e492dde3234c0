"""A group in simulated time, with the real code of the Ingress and the executors, and their real files.

Processes are killed, and messages are late or lost, as a seed decides. Sockets, functions and the key-value
store are simulated.
"""

from __future__ import annotations

import itertools
import random
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from ray_sched.core.calls.lost_calls import Check, OpenCallReports, judge
from ray_sched.core.calls.waiting_calls import WaitingCall
from ray_sched.ingress.call_log import CallLog

from ray_sched.config import Config
from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.programs import Program
from ray_sched.core.catalog.updates import Update
from ray_sched.core.executing.load import ExecutorLoad
from ray_sched.core.executing.run_queue import (
    CallArrived,
    DagRequest,
    DropDuplicate,
    Event,
    ExecutorQueue,
    Fail,
    Finished,
    Run,
    ScheduleArrived,
    Tick,
    TriggerArrived,
)
from ray_sched.errors import RaySchedError
from ray_sched.ingress.handler import CallHandler, Files
from ray_sched.ingress.request_ports import Counts
from ray_sched.journal.record_file import PendingRecords
from ray_sched.sim.clock import Clock
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2
from ray_sched.wire.codec import Reply
from tests.dags import dag

Act = Callable[[], object]

EXECUTORS = 4
FAULTY_S = 30.0
SETTLE_S = 120.0
"""Longer than all time-outs."""
CALLS_PER_S = 60.0
RUN_S = 0.05
DELAY_S = 0.002
"""Mean time that a message takes."""
LATE, LATE_S = 0.02, 1.0
"""The share of late messages, and how late they may be. Later messages to the same socket wait behind
them."""
CUT = 0.005
"""The share of messages that are lost because their connection is cut."""
DOWN_S = (0.1, 4.0)
"""The shortest and longest time until a process is restarted."""
HEARTBEAT_S = 0.5

CONFIG = Config().replace(
    **{"scheduler.executor_timeout_s": 12.0, "constants.call_log_bytes": 1 << 20, "policy.seed": 1}
)
STATES = (
    "an executor died with calls queued",
    "an executor died while a function ran",
    "an executor died within a chain",
    "the report of a completion was lost",
    "a call was lost on its way",
    "the Ingress was restarted with calls that waited",
    "a call came before the Ingress knew its executors",
    "the Ingress and an executor were down at once",
    "calls waited while no executor was there",
)
"""Rare states. The seeds of a run together have to reach all of them."""


DAGS = (dag("one", "f"), dag("chain", "f->g->h"), dag("fork", "f->g", "f->h"))


class World(Clock):
    def __init__(self, seed: int, folder: Path) -> None:
        super().__init__(1000.0)
        self.rng = random.Random(seed)
        self.faulty = False
        self.states: Counter[str] = Counter()
        self.results: dict[str, str] = {}
        """`result` or `error`, by the key or id of the call."""
        self.ran: Counter[tuple[str, str]] = Counter()
        """How often each function of each call has started."""
        self._ways: dict[object, float] = {}
        self.executors = [Executor(self, tid, folder) for tid in range(EXECUTORS)]
        self.ingress = Ingress(self, folder)

    def wait(self, seconds: float) -> None:
        self.run(self.now + seconds)

    def arrives(self, way: object) -> float:
        """Return the seconds until a message arrives. Messages with the same `way` stay in order."""
        delay_s = self.rng.expovariate(1 / DELAY_S)
        if self.faulty and self.rng.random() < LATE:
            delay_s += self.rng.random() * LATE_S
        at = self._ways[way] = max(self.now + delay_s, self._ways.get(way, 0.0))
        return at - self.now

    def is_cut(self) -> bool:
        return self.faulty and self.rng.random() < CUT

    def store(self, key: str, value: str) -> None:
        """An error does not replace a result."""
        if self.results.get(key) != "result":
            self.results[key] = value


class Process:
    """When it is killed, its timers and the messages on their way to it are lost."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.up = False
        self.lives = 0

    def start(self) -> None:
        self.up = True
        self.lives += 1
        self.begin()

    def begin(self) -> None:
        raise NotImplementedError

    def kill(self) -> None:
        self.up = False
        self.world.after(self.world.rng.uniform(*DOWN_S), self.start)

    def after(self, delay_s: float, act: Act) -> None:
        life = self.lives
        self.world.after(delay_s, lambda: act() if self.up and self.lives == life else None)

    def every(self, period_s: float, act: Act) -> None:
        def again() -> None:
            act()
            self.after(period_s, again)

        self.after(period_s * self.world.rng.random(), again)


class Executor(Process):
    """The real `ExecutorQueue`, `ExecutorLoad` and `PendingRecords`. Functions take simulated time."""

    def __init__(self, world: World, tid: int, folder: Path) -> None:
        super().__init__(world)
        self.address = "10.0.0.1", tid
        self._path = folder / f"journal-{tid}"

    def begin(self) -> None:
        self.journal = PendingRecords(self._path, Destination)
        self._numbers = itertools.count(max(previous := self.journal.all(), default=0) + 1)
        self._load = ExecutorLoad()
        self._running: Run | None = None
        self._arrived: deque[Event] = deque()
        self._reconnections = 0
        self.execution = ExecutorQueue(
            max_functions=0,
            batch_size=20,
            schedule_timeout_s=20.0,
            trigger_timeout_s=10.0,
            depart_timeout_s=5.0,
            limit=10_000,
        )
        if self.lives > 1:
            self._report(running=False)
        self._report()
        for entry, to in previous.items():
            self.world.store(to.key, "error")
            self.journal.remove(entry)
        self.every(5.0, self._report)
        self.every(1.0, lambda: self._take_in(Tick()))

    def kill(self) -> None:
        states = self.world.states
        states["an executor died with calls queued"] += bool(self.execution.queued or self._arrived)
        states["an executor died while a function ran"] += self._running is not None
        states["an executor died within a chain"] += bool(self.execution.waiting)
        super().kill()

    def receive(self, kind: str, message: bytes) -> None:
        if kind == "call":
            call = cb.FunctionCall.FromString(message)
            self._load.arrived(call.number)
            self._take_in(CallArrived(call, self._accept(Destination.of_call(call))))
        elif kind == "schedule":
            schedule = cb.DagSchedule.FromString(message)
            self._load.arrived(schedule.number)
            self._take_in(ScheduleArrived(schedule, self._accept(Destination.of_error(schedule))))
        else:
            self._take_in(TriggerArrived(cb.DagTrigger.FromString(message)))

    def _accept(self, to: Destination) -> int:
        self.journal.add(number := next(self._numbers), to)
        return number

    def cut_off(self) -> None:
        self._reconnections += 1

    def _take_in(self, event: Event) -> None:
        self._arrived.append(event)
        self._go_on()

    def _go_on(self) -> None:
        while self._running is None:
            while self._arrived:
                self._handle(self._arrived.popleft())
            work = self.execution.next_work()
            if not isinstance(work, Run):
                return
            self._running = work
            for request in work.requests:
                self.world.ran[request.id, work.function] += 1
            seconds = self.world.rng.expovariate(1 / RUN_S)
            self.after(seconds, partial(self._ended, work, seconds))

    def _handle(self, event: Event) -> None:
        for effect in self.execution.handle(event, self.world.now):
            if isinstance(effect, Fail):
                self.world.store(Destination.of_error(effect.schedule).key, "error")
                self.journal.remove(effect.entry)
            elif isinstance(effect, DropDuplicate):
                self.journal.remove(effect.entry)

    def _ended(self, run: Run, seconds: float) -> None:
        self._running = None
        for request in run.requests:
            if isinstance(request, DagRequest) and request.sinks and not request.schedule.whole:
                for sink in request.sinks:
                    self._trigger(request, sink.function, int(sink.place.rpartition(":")[2]))
            else:
                to = (
                    Destination.of_result(request.schedule)
                    if isinstance(request, DagRequest)
                    else Destination.of_call(request.call)
                )
                self.world.store(to.key, "result")
            self.journal.remove(request.entry)
        self._handle(Finished(run, (True,) * len(run.requests)))
        self._load.ran(run.function, seconds, self.world.now)
        self._go_on()
        self._report_when_due()

    def _trigger(self, request: DagRequest, function: str, tid: int) -> None:
        trigger = cb.DagTrigger(id=request.id, target_function=function, source=request.function)
        target, message = self.world.executors[tid], trigger.SerializeToString()
        if target is self:
            self._arrived.append(TriggerArrived(trigger))
        else:
            target.sent("trigger", message, self.address)

    def sent(self, kind: str, message: bytes, source: object) -> None:
        """A message is sent to it. While it is down, the message waits in the sender's socket."""
        if not self.up:
            self.world.after(0.1, lambda: self.sent(kind, message, source))
        elif self.world.is_cut():
            if kind != "trigger":
                self.world.states["a call was lost on its way"] += 1
            self.after(DELAY_S, self.cut_off)
        else:
            self.after(self.world.arrives((source, self.address, kind)), lambda: self.receive(kind, message))

    def _report_when_due(self) -> None:
        due_at = self._load.due_at
        if due_at is None:
            return
        if due_at <= self.world.now:
            self._report()
        self.after(max(0.01, due_at - self.world.now), self._report_when_due)

    def _report(self, running: bool = True) -> None:
        status = internal_pb2.ThreadStatus(
            ip=self.address[0],
            tid=self.address[1],
            running=running,
            process=self.lives - 1,
            reconnections=self._reconnections,
            has_load=True,
        )
        if running:
            runs = len(self._arrived) + self.execution.queued + (self._running is not None)
            self._load.fill(status, lambda: runs, self.world.now)
        if running and self.world.is_cut():
            self.world.states["the report of a completion was lost"] += 1
            return
        message, ingress = status.SerializeToString(), self.world.ingress
        delay_s = self.world.arrives((self.address, "status"))
        self.world.after(
            delay_s, lambda: ingress.do(lambda: ingress.core.executors.on_status(message, self.world.now))
        )


class Core(CallHandler):
    """Does without sockets, threads and other actors what `IngressLoop` does with them."""

    def __init__(self, world: World, folder: Path, config: Config = CONFIG, events: Any = None) -> None:
        self._world = world
        events = events or Ignore()  # the Policy is not needed, because nothing is pinned
        call_log = CallLog(folder / "calls", config.constants.call_log_bytes, world.now)
        waiting = PendingRecords(folder / "waiting", WaitingCall)
        files = Files(call_log, waiting, PendingRecords(folder / "programs", Program))
        super().__init__(config, self, files, Sender(world), events, Counts(), world.rng, world.now)

    def reply(self, peer: Any, reply: Reply) -> None:
        self.save_calls()
        peer[0](reply.body)

    def request_state(self, now: float) -> None:
        dags = {dag.name: dag.SerializeToString() for dag in DAGS}
        self._world.ingress.after(0.2, lambda: self.learn(Update(1, 0, True, dags), self._world.now))
        self._world.ingress.after(0.4, lambda: self.learn_executors(([], {}), self._world.now))

    def check_calls(self, check: Check) -> None:
        """The executors answer at once."""
        executors = self._world.executors
        open_calls = [e.execution.open_calls(e.journal.all()) for e in executors if e.up]
        restarting = {e.address for e in executors if not e.up}
        verdict = judge(check.suspects(), OpenCallReports(open_calls, unknown=restarting))
        for call in verdict.lost:
            self._world.store(call.to.key, "error")
        self.lost.checked(True, verdict.open, self._world.now)


class Ignore:
    """Does nothing, whatever method is called."""

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *args, **kwargs: None


class Sender(Ignore):
    def __init__(self, world: World) -> None:
        self._world = world

    def flush(self, now: float) -> list[Any]:
        return []

    def put_calls(self, sends: Any) -> None:
        ingress = self._world.ingress
        for executor, kind, message in sends:
            self._world.executors[executor.tid].sent(kind, message, ("ingress", ingress.lives))


class Ingress(Process):
    def __init__(self, world: World, folder: Path) -> None:
        super().__init__(world)
        self._folder = folder

    def begin(self) -> None:
        self.core = Core(self.world, self._folder)
        self.every(HEARTBEAT_S, lambda: self.do(lambda: self.core.tick(self.world.now)))
        self.every(0.05, lambda: self.core.refuse_deferred(self.world.now))

    def kill(self) -> None:
        waiting = self.core.waiting_calls > 0
        self.world.states["the Ingress was restarted with calls that waited"] += waiting
        super().kill()

    def do(self, act: Act) -> None:
        """One turn of its loop."""
        if self.up:
            act()
            self.core.save_calls()
            self.core.send_waiting(self.world.now)

    def ask(self, call: cb.FunctionCall | cb.DagCall, client: str, accepted: Callable[[str], None]) -> None:
        def answer(body: bytes) -> None:
            reply = cb.GenericResponse.FromString(body)
            if reply.success:
                accepted(reply.response_id)

        def act() -> None:
            handle = self.core.on_call if isinstance(call, cb.FunctionCall) else self.core.on_dag_call
            peer: Any = (answer, [client.encode()], False)
            try:
                reply = handle(call.SerializeToString(), peer, self.world.now)
            except RaySchedError:
                return
            if reply is None:
                self.world.states["a call came before the Ingress knew its executors"] += 1
            else:
                self.core.save_calls()
                answer(reply if isinstance(reply, bytes) else reply.body)

        self.do(act)


def simulate(seed: int, folder: Path) -> tuple[list[str], Counter[str]]:
    """Let clients call while there are faults, and then wait for all results.

    Return what is wrong, and how often each rare state occurred.
    """
    world = World(seed, folder)
    accepted: list[str] = []
    for process in (world.ingress, *world.executors):
        process.start()

    def call() -> None:
        if world.faulty:
            kind = world.rng.choice(["f", *(dag.name for dag in DAGS)])
            made = cb.FunctionCall(name="f") if kind == "f" else cb.DagCall(name=kind)
            world.ingress.ask(made, f"client {world.rng.randrange(3)}", accepted.append)
            world.after(world.rng.expovariate(CALLS_PER_S), call)

    def kill() -> None:
        if world.faulty:
            living = [process for process in (world.ingress, *world.executors) if process.up]
            some = world.rng.sample(living, min(len(living), world.rng.choice((1, 1, 2, 5))))
            for process in world.rng.choice((some, some, some, world.executors)):
                if process.up:
                    process.kill()
            down = [executor for executor in world.executors if not executor.up]
            world.states["the Ingress and an executor were down at once"] += bool(
                down and not world.ingress.up
            )
            if len(down) == EXECUTORS and world.ingress.up:
                waiting = world.ingress.core.waiting_calls > 0
                world.states["calls waited while no executor was there"] += waiting
            world.after(world.rng.expovariate(0.5), kill)

    world.wait(5.0)
    world.faulty = True
    call()
    world.after(2.0, kill)
    world.wait(FAULTY_S)
    world.faulty = False
    world.wait(SETTLE_S)
    wrong = [f"call {key} never ended" for key in accepted if key not in world.results]
    wrong += [
        f"{function} ran {times} times for {key}" for (key, function), times in world.ran.items() if times > 1
    ]
    before = len(accepted)
    for name in ("one", "chain", "fork"):
        world.ingress.ask(cb.DagCall(name=name), "late", accepted.append)
    world.wait(10.0)
    if [world.results.get(key) for key in accepted[before:]] != 3 * ["result"]:
        wrong.append("calls after all faults gave no results")
    if not before:
        wrong.append("no call was accepted")
    return wrong, world.states
