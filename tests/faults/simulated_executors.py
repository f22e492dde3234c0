"""Executors for the simulation of faults. Ours have the real `Outcomes`, queue and load; this file takes the
place of their threads. Cloudburst ones have the real queue, which joins schedules and triggers."""

from __future__ import annotations

import marshal
import zlib
from collections.abc import Sequence
from typing import Any, Final

from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.sessions import ENDED, NUMBERS_PER_S
from ray_sched.core.cloudburst.cloudburst_messages import CALL, SCHEDULE
from ray_sched.core.runs.events import Run, ScheduleArrived, TriggerArrived
from ray_sched.core.runs.load import ExecutorLoad
from ray_sched.core.runs.outcomes import Outcomes, Record
from ray_sched.core.runs.requests import CloudburstRequest, DagRequest, RunRequest
from ray_sched.core.runs.run_queue import ExecutorQueue
from ray_sched.core.values.blob_names import blob_name
from ray_sched.serialization.values import failure
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire.message_types import BLOB_ORDERS, CANCELLATION, RECALL, RUN
from ray_sched.wire.versions import PROTOCOL
from tests.faults import simulated_arguments, simulated_sizes
from tests.faults.simulated_machines import Machine
from tests.faults.simulated_nested import NestedCalls
from tests.faults.simulated_programs import ITEMS
from tests.faults.simulated_world import (
    BATCH_SIZE,
    BATCHED,
    NODE_MEMORY,
    PINNED,
    Process,
    Work,
    World,
    require,
    result_of,
)

PERIOD_S: Final = 1.0
"""Of statuses, and of the checks for cancelled and late runs."""
ENDING_S: Final = 0.05
"""A function that is stopped runs on for this time."""
CRASHED: Final = "crash"
DIED: Final = pb.Outcome(
    kind=pb.Outcome.MAY_RETRY, error=CRASHED, value=failure(ENDED, cause=cb.RemoteError.EXECUTOR_DIED)
)
CANCELLED: Final = pb.Outcome(
    kind=pb.Outcome.CANCELLED, value=failure("cancelled", cause=cb.RemoteError.CANCELLED)
)
ERRORS: Final = {
    "KeyError": failure("KeyError"),
    "ValueError": failure("ValueError"),
    "hang": failure("hang", cause=cb.RemoteError.TIME_LIMIT),
}


class _AnyExecutor(Process):
    origin = ""

    def __init__(self, world: World, number: int) -> None:
        """Executors with the same `number` share a machine."""
        super().__init__(world)
        ip = f"10.0.0.{number + 2}"
        self.address = ip, sum(each[0] == ip for each in world.executors)
        self.running: list[RunRequest] = []
        """The runs that have left the queue: a batch, and those whose functions wait for other calls."""
        self.begun: list[RunRequest] = []
        """Those among them whose functions have begun."""
        world.executors[self.address] = self

    def start(self) -> None:
        super().start()
        self.running, self.begun = [], []
        self.queue = ExecutorQueue(
            max_functions=0, batch_size=1, schedule_timeout_s=60, trigger_timeout_s=60, depart_timeout_s=1,
            limit=1000,
        )  # fmt: skip

    def vanish(self) -> None:
        """The machine is gone, and the cluster has no room for a successor."""
        if self.is_up:
            self.kill()
        self.has_vanished = True


class Executor(_AnyExecutor):
    """`is_near`: it can read the files of programs."""

    def __init__(self, world: World, number: int, is_near: bool) -> None:
        super().__init__(world, number)
        self.machine: Machine = world.machines.get(self.address[0]) or Machine(world, self.address[0])
        self.machine.executors.append(self)
        self.is_departing = self.has_left = False
        self._keeping = 0
        self.pid = self.session = 0
        self.troubled_until = 0.0
        """The end of the latest fault that may make the Ingress give up on its present session."""
        self.frozen_until = 0.0
        """Until then a function keeps Python from running, but ZeroMQ greets new connections."""
        self._is_near = is_near
        self._file: list[bytes] = []
        self._nested = NestedCalls(world)

    @property
    def is_settled(self) -> bool:
        if not self.is_up:
            return self.has_vanished
        return not self.is_departing and self._is_idle

    @property
    def _is_idle(self) -> bool:
        return not (self.running or self.outcomes.schedulers[0].open or self.outcomes.has_unconfirmed)

    @property
    def _busy(self) -> list[RunRequest]:
        return [each for each in self.running if each not in self._waiting]

    def start(self) -> None:
        if self.has_vanished:
            return
        super().start()
        world, has_file = self.world, bool(self._file)
        self.pid += 1
        self._is_ending = False
        self.origin, self.is_departing, self._keeping = f"{self.address}/{self.pid}", False, 0
        self._written: set[str] = set()
        self._process = world.rng.getrandbits(64) if has_file else 0
        self._load = ExecutorLoad()
        self._waiting: list[RunRequest] = []
        self._of_steps: dict[tuple[RunRequest, str], cb.Value] = {}
        """The runs whose functions wait for other calls."""
        self.outcomes = Outcomes(
            ["ingress"], self._save, lambda: world.rng.getrandbits(63) + 1, int(world.time() * NUMBERS_PER_S),
            world.now,
        )  # fmt: skip
        if self.outcomes.recover(map(marshal.loads, self._file), DIED):
            world.seen["a successor reports a run that had started"] += 1
        self.session = self.outcomes.schedulers[0].session
        self._take_snapshot()
        # Without a file, only the clock tells a new process from the late statuses of the one before it.
        if has_file or (self.pid > 1 and world.features.has_clock_steps):
            self.troubled_until = max(self.troubled_until, world.now)
        if has_file:
            self._status(running=False)
        self._status()
        self.every(PERIOD_S, self._tick)

    def die(self, *, keeps_file: bool = True) -> None:
        """The process ends. Ray says so, and starts another one."""
        if self.is_up:
            world = self.world
            self.kill()
            if not keeps_file:
                self._file = []
                world.seen["an executor dies without its file"] += 1
            world.after(world.rng.random(), world.ingress.on_verdict, self, self.pid)
            world.after(world.rng.choice([0.3, 0.3, 0.3, 0.3, 1.0, 1.0, 6.0, 12.0]), self.start)

    def kill(self) -> None:
        super().kill()
        self._nested.end_client()

    def cut_off(self, lasts_s: float) -> None:
        """A partition that heals."""
        self.cut_until = self.troubled_until = max(self.cut_until, self.world.now) + lasts_s

    def depart(self, takes_calls_s: float = 0.5) -> None:
        """Finish the work, hand the results over, and leave for good."""
        if self.is_up and not self.is_departing:
            self.is_departing = True
            self._status()
            self.after(takes_calls_s + 0.1, self._leave)

    def _leave(self) -> None:
        if not self._is_idle or self._keeping:
            self.after(0.1, self._leave)
            return
        self.outcomes.end_all(DIED)
        self._status(running=False)
        self.has_left = True
        self.after(0.05, self.vanish)

    def _save(self, record: Record) -> None:
        if self.world.rng.random() < 0.05:
            self._take_snapshot()
        else:
            self._file.append(marshal.dumps(record))

    def _take_snapshot(self) -> None:
        self._file = [*map(marshal.dumps, self.outcomes.snapshot())]

    def _status(self, *, running: bool = True, **of_blobs: Any) -> None:
        world, (ip, tid) = self.world, self.address
        status = internal.ThreadStatus(
            ip=ip, tid=tid, running=running and not self.has_left, process=self._process, pid=self.pid,
            origin=self.origin, is_departing=self.is_departing, is_ending=self._is_ending,
            protocol=PROTOCOL, memory_bytes=NODE_MEMORY, **of_blobs,
        )  # fmt: skip
        self._load.fill_state(status)
        if not of_blobs and self.pid % 3:  # some processes do without the number, as those of 0.3 do
            status.state_number = zlib.crc32(status.SerializeToString()) + 1
        open_runs = self.queue.queued_from(self._load.least_depth) + len(self._busy)
        status.MergeFromString(self._load.take_runs(open_runs, world.now))
        for _, of_session in self.outcomes.take(world.now):
            self.send(world.ingress, world.ingress.on_status, self, status.SerializeToString() + of_session)

    def on_message(self, body: bytes, message_type: bytes) -> None:
        if message_type == RUN:
            run = pb.Run.FromString(body)
            for request in self.outcomes.on_run(run, self.world.now):
                self.queue.ready.append(request)
            if self.outcomes.has_news and not run.ids:
                self._status()
            self._work()
        elif message_type == CANCELLATION:
            self.outcomes.on_cancellation(pb.Cancellation.FromString(body))
        elif message_type == RECALL:
            before = len(self.outcomes.schedulers[0].open)
            self.outcomes.on_recall(pb.Recall.FromString(body))
            self.world.seen["a pause recalls a run"] += before - len(self.outcomes.schedulers[0].open)
            self._status()
        elif (
            message_type == BLOB_ORDERS and (orders := pb.BlobOrders.FromString(body)).session == self.session
        ):
            for name in orders.remove:
                self.machine.folder.pop(name, None)
            for name in orders.keep:
                self._keeping += 1
                self.after(self.world.rng.choice([0.001, 0.3]), self._keep, name)
            if orders.writes:
                self._keeping += 1
                self.after(self.world.rng.choice([0.001, 0.3]), self._write, orders.writes)
            if orders.writes and self.world.pipelines is not None:
                self.world.pipelines.on_write(self.machine)

    def _write(self, orders: Sequence[pb.BlobWrite]) -> None:
        self._keeping -= 1
        if (kept := self.machine.write(orders, self, self._written)) is not None:
            self._status(kept=[kept])

    def _keep(self, name: str) -> None:
        self._keeping -= 1
        self._status(kept=[self.machine.keep(name)])

    def _tick(self) -> None:
        if self.world.now < self.frozen_until or self._is_ending:
            return
        for request in self.running:
            batch = [
                each
                for each in self.running
                if each is request or (each.batch and each.batch is request.batch)
            ]
            if all(each.is_cancelled for each in batch):
                self._stop(batch, CANCELLED)
                return
        self._return_calls()
        self.outcomes.tick(self.world.now)
        self._status(blobs=self.machine.folder)

    def _return_calls(self) -> None:
        requests = self.queue.take_not_started()
        self.world.seen["an executor returns a call"] += len(requests)
        self.outcomes.give_back(requests)

    def _stop(self, requests: list[RunRequest], outcome: pb.Outcome) -> None:
        """End the process to stop a function."""
        for request in requests:
            self.outcomes.end(request, outcome)
        self._return_calls()
        self._load.is_late = self._is_ending = True
        self._status()
        self.after(ENDING_S, self.die) if self.world.limits else self.die()

    def _work(self) -> None:
        while not (self._busy or self._is_ending):
            if not isinstance(run := self.queue.next_work(self._load.least_depth), Run):
                return
            self.world.seen["a call runs while a function waits"] += bool(self._waiting)
            self.running += run.requests
            works = [*map(self._work_of, run.requests)]
            self._check_batch(run, works)
            for request, work in zip(run.requests, works, strict=True):
                self._prepare(request, work)

    def _work_of(self, request: RunRequest) -> Work:
        arguments = request.all_arguments()
        of_steps = [self.world.result_in(answer) for id, answer in arguments[0].inputs.items() if "/" in id]
        return self.world.work_in(b"".join([*of_steps, *[each.SerializeToString() for each in arguments]]))

    def _check_batch(self, run: Run, works: list[Work]) -> None:
        require(run.batched == (works[0].name == BATCHED), "only a function with batches gets them", works)
        if len(works) > 1:
            self.world.seen["a batch has several calls"] += 1
            require(len(works) <= BATCH_SIZE, "a batch is not larger than its size", works)
            kinds = {(each.header.depth, each.header.time_limit_s) for each in run.requests}
            require(len(kinds) == 1, "a batch has one depth and one time limit", works)
            late = self.world.ingress.rules.late_first_attempts
            current = [each for each in run.requests if (each.owner.session, each.number) not in late]
            repeated = [each for each in map(self._work_of, current) if each.starts and not each.renewals]
            require(not repeated, "a repeated call runs in a batch of its own", repeated)

    def _prepare(self, request: RunRequest, work: Work) -> None:
        if not self.outcomes.start(request) or request.is_cancelled:
            self._end(request, CANCELLED)
        elif not simulated_arguments.are_readable(request, work, self.world, self._is_near):
            self._end(request, pb.Outcome(kind=pb.Outcome.NOT_SHARED))
        elif (missed := self._read_inputs(request, work)) is not None:
            self.world.seen["an input cannot be fetched"] += 1
            self.after(0.2, self._end_and_work, request, missed)
        else:
            self._begin(request, work)

    def _read_inputs(self, request: RunRequest, work: Work) -> pb.Outcome | None:
        """Check the results of other calls that a run has got. Return its outcome if one is not there."""
        given, sources = request.arguments(), list[Work]()
        for id, answer in sorted((request.dag_inputs() if request.header.is_dag else given.inputs).items()):
            result: bytes | None = answer
            try:
                if answer_forms.is_blob(answer):
                    result = self.machine.open(answer_forms.blob_in(answer), self)
                elif not answer_forms.is_result(answer):
                    result = self.world.store.values[answer_forms.at_key(answer).key]
            except TimeoutError:
                return pb.Outcome(kind=pb.Outcome.NO_INPUT, error=id)
            if result is None:
                return pb.Outcome(kind=pb.Outcome.NO_INPUT, error=id, value=answer)
            if "/" in id:
                self.world.seen["a step reads the large result of another"] += 1
                self._of_steps[request, id] = cb.Value.FromString(result)
                continue
            sources.append(source := self.world.named[id])
            is_shared = request.header.fields.input_ids.get(id, id) != id
            self.world.seen["an input has joined another call"] += is_shared
            require(b"ERROR" not in result and source.is_right(result), "an input is right", work, result)
        if request.is_first:
            require({*sources} == {*work.inputs}, "a call gets all its inputs", work, sources)
            self.world.seen["a call runs with inputs"] += bool(sources)
            self.world.seen["a call with a key has inputs"] += bool(sources and work.options.key)
            self.world.seen["a call with a continuation has inputs"] += bool(sources and work.continuation)
        return None

    def _end_and_work(self, request: RunRequest, outcome: pb.Outcome) -> None:
        if not self._is_ending:
            self._end(request, outcome)
            self._work()

    def _begin(self, request: RunRequest, work: Work) -> None:
        fails, run_s = work.start(request.function), work.run_s * (0.5 + self.world.rng.random())
        self.begun += [request] * (request not in self.begun)
        if self.world.jobs:
            self.world.jobs.on_begun(request, work)
        if self.world.pauses:
            self.world.pauses.on_begun(request, work)
        if self.world.features.has_sizes:
            simulated_sizes.on_begun(self.world, self.machine, request, work)
        if self.world.limits:
            self.world.limits.on_begun(request)
        if request.header.has_limit and not request.position:
            self._yield(request, cb.Progress(is_start=True))
        for number in range(ITEMS if request.header.fields.stream else 0):
            item = cb.Progress(number=number, item=b"%d %d" % (work.starts[request.function], number))
            self.after(run_s * number / ITEMS, self._yield, request, item)
        if fails == "hang":
            self.after(request.header.time_limit_s, self._finish, request, work, fails)
        else:
            self.after(run_s, self._wait if work.levels else self._finish, request, work, fails)

    def _wait(self, request: RunRequest, work: Work, fails: str) -> None:
        """Make calls, and run deeper ones until they have ended."""

        def go_on() -> None:
            self._waiting.remove(request)
            self._load.waits.remove(request.header.depth)
            self._status()
            self._finish(request, work, fails)

        if not self._is_ending:
            self._waiting.append(request)
            self._load.waits.append(request.header.depth)
            self._nested.call(request, work, go_on)
            self._status()
            self._work()

    def _yield(self, request: RunRequest, item: cb.Progress) -> None:
        self.outcomes.progress(request, item)
        self._status()

    def _finish(self, request: RunRequest, work: Work, fails: str) -> None:
        if self._is_ending:
            return
        header = request.header
        own = [self._of_steps.pop((request, each.input), each) for each in request.arguments().values]
        arguments = [*own, *request.given]
        result = result_of(request.function, arguments)
        result.items = ITEMS * header.fields.stream
        self._load.ran(request.function, work.run_s, self.world.now)
        if fails == CRASHED:
            self.die()
        elif fails:
            is_allowed = not {"builtins:Exception", f"builtins:{fails}"}.isdisjoint(header.options.retry_on)
            kind = pb.Outcome.MAY_RETRY if is_allowed else pb.Outcome.FAILED
            outcome = pb.Outcome(kind=kind, error=fails, value=ERRORS[fails])
            self._stop([request], outcome) if fails == "hang" else self._end(request, outcome)
        elif request.is_unread and not request.is_cancelled:
            self._end(request, CANCELLED)
        elif request.position + 1 < len(header.functions):
            request.follow(result)
            self._begin(request, work)
        elif header.invalid_results and arguments[0].body[:1].decode() in work.invalid:
            self._end(request, pb.Outcome(kind=pb.Outcome.INVALID))
        elif header.has_next and work.is_large and header.stay_bytes:
            name, content = blob_name("ingress", self.session, request.number), result.SerializeToString()
            self._end(
                request, pb.Outcome(value=self.machine.add(name, content, work.step_makers, self.origin))
            )
        elif header.has_next:
            self._end(request, cb.Arguments(values=[result]).SerializeToString())
        elif work.is_large and _may_be_blob(request):
            name, content = blob_name("ingress", self.session, request.number), result.SerializeToString()
            result_key = header.to.key if header.has_own_result and not header.is_kept else ""
            outcome = pb.Outcome(value=self.machine.add(name, content, work.makers, self.origin, result_key))
            if not header.is_for_caller or work.run_s >= 1:
                outcome.stored = self.machine.add_copy(name, content)
            self._end(request, outcome)
        elif header.is_for_caller and work.run_s >= 1:
            self._end(request, pb.Outcome(value=result.SerializeToString(), stored=b""))
        else:
            self._end(request, result.SerializeToString())
        if self.is_up:
            self._work()

    def _end(self, request: RunRequest, outcome: pb.Outcome | bytes) -> None:
        if isinstance(outcome, bytes):
            self.outcomes.succeed(request, outcome)
        else:
            self.outcomes.end(request, outcome)
        self.running.remove(request)
        self.begun = [each for each in self.begun if each is not request]
        if not self.queue.queued_from(self._load.least_depth) or self._load.due_at is not None:
            self._status()


class CloudburstExecutor(_AnyExecutor):
    """It stores its results, and never says what has become of a call."""

    @property
    def is_settled(self) -> bool:
        return self.has_vanished or not (self.running or self.queue.queued)

    def start(self) -> None:
        super().start()
        self._status()
        self.every(PERIOD_S, self._status)

    def _status(self) -> None:
        status = internal.ThreadStatus(ip=self.address[0], tid=0, running=True, functions=PINNED)
        ingress = self.world.ingress
        self.send(ingress, ingress.on_status, self, status.SerializeToString(), is_lossy=False)

    def on_message(self, body: bytes, port: str) -> None:
        event: Any
        if port == CALL:
            event = CloudburstRequest.of_call(cb.FunctionCall.FromString(body), 0)
        elif port == SCHEDULE:
            event = ScheduleArrived(cb.DagSchedule.FromString(body), 0)
        else:
            event = TriggerArrived(cb.DagTrigger.FromString(body))
        self.queue.handle(event, self.world.now)
        self._work()

    def _work(self) -> None:
        if not self.running and isinstance(run := self.queue.next_work(), Run):
            self.running = [request := run.requests[0]]
            work = self.world.work_in(request.arguments().SerializeToString())
            self.after(min(work.run_s, 0.2), self._finish, request, work.start(request.function))

    def _finish(self, request: CloudburstRequest, fails: str) -> None:
        world, self.running = self.world, []
        result = result_of(request.function, request.arguments().values)
        if fails:
            self._answer(request.answer_to, ERRORS.get(fails, ERRORS["ValueError"]))
        elif not isinstance(request, DagRequest):
            self._answer(request.answer_to, result.SerializeToString())
        elif request.sinks:
            trigger = cb.DagTrigger(
                id=request.schedule.id, source=request.function, target_function=request.sinks[0].function,
                arguments=cb.Arguments(values=[result]),
            )  # fmt: skip
            self.queue.handle(TriggerArrived(trigger), world.now)
        elif (continuation := request.schedule.continuation).name:
            continuation.id, continuation.result = request.schedule.id, result.SerializeToString()
            body = continuation.SerializeToString()
            self.send(world.ingress, world.ingress.on_continuation, body, port="continuation", is_lossy=False)
        else:
            self._answer(Destination.of_result(request.schedule), result.SerializeToString())
        self._status()
        self._work()

    def _answer(self, to: Destination, value: bytes) -> None:
        if to.address:
            self.world.callers[to.address].on_message((value,))
        else:
            self.world.store.put(to.key, value)


def _may_be_blob(request: RunRequest) -> bool:
    """As `RunHeader.stay_bytes` for a client of today."""
    header = request.header
    if isinstance(request, CloudburstRequest) or header.is_continued or header.to.address:
        return False
    return not (header.is_stored and header.is_step) or bool(header.stay_bytes)
