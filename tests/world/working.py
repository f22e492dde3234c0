"""A `Group` whose executors work by themselves while time passes, and programs that keep them busy.

An executor follows the rules of `ray_sched/executor/run`: one call at a time, deeper calls while a function
waits, and a share for each call that overlaps. Process isolation is not simulated.
"""

from __future__ import annotations

import heapq
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from ray_sched.core.calls.programs import detached
from ray_sched.core.executors.availability import OVERDUE_US
from ray_sched.core.executors.executor import NO_CALLS, Address
from ray_sched.core.runs.load import ExecutorLoad
from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.runs.run_queue import ExecutorQueue
from ray_sched.serialization.values import failure
from ray_sched.wire import blocks
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.internal_pb2 import ThreadStatus
from tests.world.group import Group
from tests.world.messages import arguments, header
from tests.world.node import MEMORY_BYTES

BEFORE_WAIT_S = 0.001
"""The time between a function's nested calls and its report that it waits."""
ITEM = arguments(1).SerializeToString()
FAILURE = failure("it broke")


@dataclass
class Function:
    """What a function does."""

    seconds: Callable[[RunRequest], float]
    at_once: int = 0
    """How many of its calls fill an executor, if they overlap: as async calls, or with `threads`."""
    has_threads: bool = False
    inner: str = ""
    """After its `seconds`, it maps this function over `items`, and waits."""
    items: int = 1
    inner_size: dict[str, Any] = field(default_factory=dict)


@dataclass(eq=False)
class Task:
    """A function that runs for one call, or for a batch."""

    runs: list[RunRequest]
    function: Function
    began: float
    missing: int = 0
    """How many of its nested calls have not ended."""
    fails: bool = False


def _new_queue() -> ExecutorQueue:
    return ExecutorQueue(
        max_functions=0, batch_size=1, schedule_timeout_s=0, trigger_timeout_s=0, depart_timeout_s=0, limit=0
    )


@dataclass(eq=False)
class Worker:
    """The state of one executor."""

    tid: int
    load: ExecutorLoad = field(default_factory=ExecutorLoad)
    requests: ExecutorQueue = field(default_factory=_new_queue)
    working: Task | None = None
    waiting: list[Task] = field(default_factory=list)
    overlapping: list[Task] = field(default_factory=list)
    counted_at: float = 0.0

    @property
    def queue(self) -> deque[RunRequest]:
        return self.requests.ready

    @property
    def tasks(self) -> list[Task]:
        return [*filter(None, [self.working]), *self.waiting, *self.overlapping]

    def update_depth(self) -> None:
        self.load.waits[:] = [task.runs[0].header.depth for task in self.waiting]
        is_full = sum(1 / task.function.at_once for task in self.overlapping) > 0.999
        has_threads = all(task.function.has_threads for task in self.overlapping)
        self.load.require_depth(self, is_full * (NO_CALLS - 1 if has_threads else 1))


def _held_by(tasks: Sequence[Task]) -> tuple[float, int]:
    """Return the executors and the memory that the tasks of one executor state."""
    stated = [task.runs[0].header.options for task in tasks]
    return max([1, *(each.num_cpus for each in stated)]), sum(each.memory for each in stated)


class WorkingGroup(Group):
    """Programs are named by one letter. `kinds` has the kind of each executor, and a node has `per_node`."""

    heartbeat_s = 0.5

    def __init__(
        self, kinds: Sequence[str] = ("cpu",) * 4, *dags: cb.Dag, per_node: int = 100, **settings: Any
    ) -> None:
        self.workers: dict[int, Worker] = {}
        super().__init__(0, *dags, **settings)
        self.functions: dict[str, Function] = {}
        self.used_s = Counter[str]()
        """The executor time of each program. Those that occupy an executor together get equal parts."""
        self.started_at: dict[str, float] = {}
        self.ended_at: dict[str, float] = {}
        self.on_heartbeat: Callable[[], None] = lambda: None
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._then: dict[str, Callable[[], None]] = {}
        self._changed: dict[Worker, None] = {}
        for tid, kind in enumerate(kinds):
            self.add_worker(tid, kind, f"10.0.0.{1 + tid // per_node}")
        self.after(self.heartbeat_s, self._heartbeat)

    # --- programs ---

    def define(self, name: str, seconds: float | Callable[[RunRequest], float], **fields: Any) -> None:
        self.functions[name] = Function(seconds if callable(seconds) else lambda run: seconds, **fields)

    def start(
        self,
        program: str,
        name: str,
        items: int = 0,
        *,
        inputs: Iterable[str] = (),
        then: Callable[[], None] = lambda: None,
        **fields: Any,
    ) -> str:
        """Make a call, or a map over `items`, and return its id. `then` follows the end of each item."""
        id = f"{program * 16}-{next(self._numbers)}"
        id = detached(id) if fields.get("detached") else id
        given = blocks.joined([ITEM] * (items or 1))
        if name in self.plans:
            given, fields["is_dag"] = b"", True
        if items > 1:
            fields.setdefault("chunk_size", 0)
        self._then[id] = then
        shared = header(name, **fields)
        if shared.is_kept:
            self.handler.jobs.ledger.prepare(shared, [id], self.now)
        needed = [[*inputs]] if inputs else ()
        assert not self.owner.submit(shared, [id], [given], self.now, b"", needed)
        return id

    def after(self, seconds: float, act: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._numbers), act))

    def work(self, seconds: float, until: Callable[[], object] = lambda: False) -> None:
        """Let time pass, but only until a condition holds."""
        end = self.now + seconds
        self._settle()
        while self.now < end and not until():
            self.now = max(self.now, min(end, self._events[0][0], self.handler.due_at()))
            while self._events[0][0] <= self.now:
                heapq.heappop(self._events)[2]()
            self._settle()
        for worker in self.workers.values():
            self._count_time(worker)
        self.flush()

    def is_done(self) -> bool:
        """Return whether all calls have ended."""
        is_idle = not self.dispatcher.waiting.count and not any(self.owner.sessions.sent_calls())
        return is_idle and all(call.has_ended for call in self.calls.values())

    def _settle(self) -> None:
        self.turn()
        while self._changed or self.writes:
            self.answer_writes()
            changed, self._changed = self._changed, {}
            for worker in changed:
                self._start_next(worker)
                self._report(worker)
            self.turn()

    def _heartbeat(self) -> None:
        self.on_heartbeat()
        self.owner.tick(self.now)
        self.handler.jobs.tick(self.now)
        self._changed = dict.fromkeys(self.workers.values())
        self.after(self.heartbeat_s, self._heartbeat)

    # --- executors ---

    def add_worker(self, tid: int, kind: str, ip: str = "10.0.0.1") -> None:
        self.workers[tid] = Worker(tid, counted_at=self.now)
        self.join(tid, kind=kind, ip=ip)

    def send_typed(self, address: Address, body: bytes, message_type: bytes) -> None:
        worker = self.workers.get(address[1])
        if worker is not None and (runs := self.nodes[worker.tid].receive(body, message_type, self.now)):
            worker.queue.extend(runs)
            self.after(OVERDUE_US / 1e6, partial(self._return_overdue, worker))
            self._changed[worker] = None

    def _return_overdue(self, worker: Worker) -> None:
        if (task := worker.working) is not None and worker.requests.is_overdue(task.runs[0], self.now):
            worker.load.withdraw(task.runs[0].function)
            self._on_late(worker, task)

    def _return_calls(self, worker: Worker) -> None:
        self.nodes[worker.tid].outcomes.give_back(worker.requests.take_not_started())
        self._changed[worker] = None

    def _report(self, worker: Worker) -> None:
        load, node = worker.load, self.nodes[worker.tid]
        while worker.queue and (load.is_late or worker.queue[-1].header.depth < load.least_depth):
            node.outcomes.end(worker.queue.pop(), pb.Outcome(kind=pb.Outcome.RETURNED))
        unfinished = len(worker.queue) + (len(worker.working.runs) if worker.working else 0)
        status = ThreadStatus.FromString(load.take_runs(unfinished, self.now))
        self.send_statuses(
            node,
            open=unfinished,
            run_times=status.run_times,
            least_depth=load.least_depth,
            is_late=load.is_late,
        )

    def _count_time(self, worker: Worker) -> None:
        programs = {run.id[0] for task in worker.tasks for run in task.runs}
        width, memory = _held_by(worker.tasks)
        weight = max(width, len(self._neighbours(worker, of_kind=True)) * memory / MEMORY_BYTES)
        for program in programs:
            self.used_s[program] += weight * (self.now - worker.counted_at) / len(programs)
        worker.counted_at = self.now

    def _neighbours(self, worker: Worker, *, of_kind: bool) -> list[Worker]:
        own = self.nodes[worker.tid].status
        there = [tid for tid, node in self.nodes.items() if node.status.ip == own.ip]
        return [self.workers[tid] for tid in there if not of_kind or self.nodes[tid].status.kind == own.kind]

    def _check_node(self, worker: Worker) -> None:
        """Fail if the functions that work on a node state more than it has."""
        of_kind, every = (self._neighbours(worker, of_kind=each) for each in (True, False))
        assert sum(_held_by([each.working])[0] for each in of_kind if each.working) <= len(of_kind)
        assert sum(_held_by([each.working])[1] for each in every if each.working) <= MEMORY_BYTES

    def _start_next(self, worker: Worker) -> None:
        self._count_time(worker)
        queue = worker.queue
        while worker.working is None and queue and queue[0].header.depth >= worker.load.least_depth:
            runs = [first := queue.popleft()]
            while first.batch and queue and queue[0].batch is first.batch:
                runs.append(queue.popleft())
            task = Task(runs, self.functions[first.function], self.now)
            self.started_at.update({run.id: self.now for run in runs})
            if task.function.at_once:
                worker.overlapping.append(task)
                worker.update_depth()
            else:
                worker.working = task
                self._check_node(worker)
                late_s = worker.load.late_after_s(first.function, len(runs))
                self.after(late_s, partial(self._on_late, worker, task))
            follows = self._call_inner if task.function.inner else self._end
            self.after(self.seconds_of(worker, task), partial(follows, worker, task))

    def seconds_of(self, worker: Worker, task: Task) -> float:
        """Return how long a task runs. A subclass may also let it fail."""
        return task.function.seconds(task.runs[0])

    def _on_late(self, worker: Worker, task: Task) -> None:
        if worker.working is task:
            worker.load.is_late = True
            self._changed[worker] = None

    def _call_inner(self, worker: Worker, task: Task) -> None:
        def on_item() -> None:
            task.missing -= 1
            if not task.missing:
                self.after(2 * BEFORE_WAIT_S, partial(self._end, worker, task))

        function, (run, *_) = task.function, task.runs
        outer = pb.OuterCall(
            ip=self.nodes[worker.tid].status.ip, tid=worker.tid, priority=run.header.priority
        )
        task.missing = function.items
        self.start(
            run.id[0], function.inner, function.items, then=on_item, depth=run.header.depth + 1, outer=outer,
            reply_to=f"tcp://10.0.0.1:{worker.tid}", **function.inner_size,
        )  # fmt: skip
        self.after(BEFORE_WAIT_S, partial(self._begin_wait, worker, task))

    def _begin_wait(self, worker: Worker, task: Task) -> None:
        self._count_time(worker)
        worker.working, worker.load.is_late = None, False
        worker.waiting.append(task)
        worker.update_depth()
        self._changed[worker] = None

    def _end(self, worker: Worker, task: Task) -> None:
        self._count_time(worker)
        if worker.working is task:
            worker.working, worker.load.is_late = None, False
        else:
            (worker.overlapping if task.function.at_once else worker.waiting).remove(task)
            worker.update_depth()
        seconds = (self.now - task.began) / (task.function.at_once or 1)
        if not task.fails:
            worker.load.ran(task.runs[0].function, seconds, self.now, len(task.runs))
        elif worker.load.failed(task.runs[0].number, self.now):
            self._return_calls(worker)
        self._changed[worker] = None
        for run in task.runs:
            if task.fails:
                self.nodes[worker.tid].outcomes.end(run, pb.Outcome(kind=pb.Outcome.MAY_RETRY, value=FAILURE))
                continue
            self.nodes[worker.tid].succeed(run)
            if not run.header.has_next:
                self.ended_at[run.id] = self.now
                self._then[blocks.place_of(run.id)[0] or run.id]()
