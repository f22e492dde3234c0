"""Random mixes of programs that keep a `WorkingGroup` under a backlog. `Program` has their shapes."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.states import Queued
from ray_sched.core.catalog.function_settings import FunctionSettings
from ray_sched.core.runs.requests import RunRequest
from ray_sched.ingress.call_reports import _why_in_state
from tests.world.messages import DIAMOND
from tests.world.node import MEMORY_BYTES
from tests.world.working import WorkingGroup

KINDS = ("cpu",) * 4 + ("gpu",) * 2
SHAPES = "plain", "maps", "graphs", "nested", "threads", "tasks", "batches", "jobs", "affinity", "kind"
BACKLOG = 12
"""How many pieces of work a program keeps pending, each enough for an executor."""
WARM_UP_S = 15.0


class Plan(NamedTuple):
    """What a program has drawn."""

    name: str
    shape: str
    seconds: float
    priority: int
    seed: int
    size: Mapping[str, int] = {}

    @property
    def kind(self) -> str:
        return "gpu" if self.shape == "kind" else "cpu"


def draw(seed: int) -> list[Plan]:
    rng = random.Random(seed)
    priorities = rng.choice([[0], [0], [0, 0, 5], [-1, 0, 5]])
    return [
        Plan(name, rng.choice(SHAPES), 0.1 * 20 ** rng.random(), rng.choice(priorities), rng.getrandbits(32))
        for name in "pqrs"[: rng.randint(2, 4)]
    ]


def with_sizes(plans: Sequence[Plan]) -> list[Plan]:
    """Give most programs a size, unless their calls overlap. No memory is worth more than the CPUs."""
    sized = []
    for plan in plans:
        rng = random.Random(plan.seed)
        cpus = rng.choice([1, 2, KINDS.count(plan.kind)])
        size = {"num_cpus": cpus, "memory": rng.choice([0, MEMORY_BYTES // len(KINDS) * cpus])}
        has_size = plan.shape not in ("threads", "tasks") and rng.random() < 0.7
        sized.append(plan._replace(size=size) if has_size else plan)
    return sized


def due_shares(plans: Sequence[Plan]) -> dict[str, float]:
    """Return the part of its kind's executor time that the manual promises each program."""
    shares = {}
    for plan in plans:
        priorities = [each.priority for each in plans if each.kind == plan.kind]
        highest = priorities.count(max(priorities))
        lower = len(priorities) - highest
        is_highest = plan.priority == max(priorities)
        shares[plan.name] = (7 / 8 if lower else 1) / highest if is_highest else 1 / 8 / lower
    return shares


class Program:
    """Submits a further piece of work whenever one has ended."""

    def __init__(self, group: WorkingGroup, plan: Plan) -> None:
        self.is_stopped = False
        self._group = group
        self._plan = plan
        self._rng = rng = random.Random(plan.seed)
        self._width = rng.randint(2, 6)
        self._spread = rng.choice([0.0, 0.5, 0.9])
        self._submit: Callable[[], None] = getattr(self, plan.shape)
        self._name = plan.name
        group.define(plan.name, self._seconds)
        overlaps = plan.shape in ("threads", "tasks", "batches")
        if plan.shape == "batches":
            known = group.owner.known
            known.learn({**known.settings, plan.name: FunctionSettings(self._width)}, {})
        for _ in range(BACKLOG * (self._width if overlaps else 1)):
            self._submit()

    def _seconds(self, run: RunRequest) -> float:
        return self._plan.seconds * (1 + self._spread * self._rng.uniform(-1, 1))

    def _again(self) -> None:
        if not self.is_stopped:
            self._submit()

    def _start(self, name: str = "", items: int = 0, **fields: Any) -> str:
        fields = {"then": self._again, "priority": self._plan.priority, **self._plan.size, **fields}
        return self._group.start(self._name, name or self._name, items, **fields)

    def plain(self) -> None:
        self._start()

    batches = plain

    def maps(self) -> None:
        ended = iter(range(self._width, 0, -1))
        self._start(items=self._width, then=lambda: None if next(ended) > 1 else self._again())

    def graphs(self) -> None:
        if self._width % 2:
            for step in "abcd":
                self._group.define(step, lambda run: self._group.functions[run.id[0]].seconds(run))
            self._start(DIAMOND)
            return
        self._group.define(join := f"join of {self._name}", self._seconds)
        parts = [self._start(then=lambda: None) for _ in range(self._width)]
        self._start(join, inputs=parts)

    def nested(self) -> None:
        name, items = self._name, self._width - 1
        self._group.define(f"middle {name}", 0.01, inner=name)
        inner = f"middle {name}" if self._spread == 0.5 else name
        self._group.define(f"outer {name}", self._plan.seconds / 10, inner=inner, items=items)
        self._start(f"outer {name}")

    def threads(self) -> None:
        self._group.define(self._name, self._seconds, at_once=self._width, has_threads=True)
        self._start(threads=self._width)

    def tasks(self) -> None:
        self._group.define(self._name, self._seconds, at_once=self._width)
        self._start()

    def jobs(self) -> None:
        self._start(detached=True)

    def affinity(self) -> None:
        self._start(affinity=f"{self._name} {self._rng.randrange(self._width)}")

    def kind(self) -> None:
        self._start(kind="gpu")


def shares_of(plans: Sequence[Plan], seconds: float) -> dict[str, float]:
    """Run a mix, and return each program's part of its kind's executor time.

    Fails if a call does not end, or if an executor idles without a reason.
    """
    group = WorkingGroup(KINDS)
    group.on_heartbeat = lambda: _check_idle_executors(group)
    _occupy(group)
    programs = [Program(group, plan) for plan in plans]
    group.work(WARM_UP_S)
    before = Counter(group.used_s)
    group.work(seconds)
    shares = {p.name: (group.used_s[p.name] - before[p.name]) / seconds / KINDS.count(p.kind) for p in plans}
    for program in programs:
        program.is_stopped = True
    group.work(1000, until=group.is_done)
    assert group.is_done()
    return shares


def _occupy(group: WorkingGroup) -> None:
    """Keep all executors busy for a moment, so that all programs begin under a backlog.

    Otherwise the first one gets a head start in the warm-up, and pays for it in the measured time.
    """
    group.define("earlier", 0.4)
    for kind in KINDS:
        group.start("z", "earlier", kind=kind)
    group.work(0.2)


def _check_idle_executors(group: WorkingGroup) -> None:
    idle = {KINDS[tid] for tid, worker in group.workers.items() if not worker.tasks}
    for call in group.dispatcher.waiting if idle else ():
        if _kind_of(call) in idle:
            assert "(rule: " in (why := _why_in_state(group.owner, call, group.now)), why


def _kind_of(call: Call) -> str:
    assert isinstance(call.state, Queued) and call.queue is not None
    return call.queue.kind
