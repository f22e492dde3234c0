"""Generated runs, and the attempts that the scheduler makes for them.

A *run* consists of *stages*, and a stage begins when the one before it has ended. The *phases* of a stage are
submitted one after the other, without waiting. An executor or a node may fail, slow down or recover.

`plain_queue.py` is their oracle. `benchmarks/scheduling/guesses.py` runs the same stages on real processes.
"""

from __future__ import annotations

import math
import random
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from ray_sched.core.runs.requests import RunRequest
from ray_sched.wire import blocks
from tests.world.working import Task, Worker, WorkingGroup

MAX_FAILED = 10
AT_ONCE_S = 0.00002
RETRY_DELAY_S = 0.02
SLOWDOWN = 10
PAUSE_S = 0.005


class Item(NamedTuple):
    """The input of a call. An invalid one fails after its `seconds`. `parents` are positions in its phase."""

    seconds: float
    is_invalid: bool = False
    parents: tuple[int, ...] = ()


class Phase(NamedTuple):
    items: Sequence[Item]
    shape: str = "calls"
    """"calls", "map", "graph" or "jobs"."""
    function: str = "f"
    options: Mapping[str, int] = {}
    after_s: float = 0.0
    """The time from the start of its stage to its submit."""


class Fault(NamedTuple):
    """What happens to the calls that faulty executors start in a part of a stage."""

    kind: str = ""
    """"failing" or "slow"."""
    from_s: float = math.inf
    until_s: float = math.inf
    fails_after_s: float = AT_ONCE_S

    def applied(self, item: Item, at_s: float) -> Item:
        if not self.from_s <= at_s < self.until_s:
            return item
        if self.kind == "slow":
            return item._replace(seconds=SLOWDOWN * item.seconds)
        return item._replace(seconds=self.fails_after_s, is_invalid=True)


NO_FAULT = Fault()


class Stage(NamedTuple):
    phases: Sequence[Phase]
    fault: Fault = NO_FAULT


class Run(NamedTuple):
    stages: Sequence[Stage]
    executors: int = 4
    per_node: int = 4
    faulty: Sequence[int] = (1,)

    @property
    def has_faults(self) -> bool:
        return any(stage.fault.kind for stage in self.stages)


class Attempt(NamedTuple):
    """An attempt that the scheduler has made. Its times count from the start of its stage."""

    began_s: float
    ended_s: float
    phase: int
    item: int
    executor: int


# --- the generator ---


def draw(seed: int, *, longest_s: float = 120.0, layout: tuple[int, int] | None = None) -> Run:
    """Return a run whose calls take up to `longest_s`. `layout` is `executors` and `per_node`."""
    rng = random.Random(seed)
    executors, per_node = layout or rng.choice([(2, 2), (3, 3), (4, 4), (4, 4), (4, 2), (6, 2), (8, 4)])
    faulty = range(per_node) if per_node < executors and rng.random() < 0.5 else [rng.randrange(executors)]
    kind, is_faulty = rng.choice(["", "failing", "failing", "slow"]), rng.random() < 0.5
    stages = []
    for _ in range(rng.randint(1, 3)):
        usual_s = longest_s * 10 ** -rng.choice([rng.uniform(0, 4), rng.uniform(2, 4), rng.uniform(2, 4)])
        phases, after_s = [], 0.0
        for _ in range(rng.randint(1, 3)):
            may_be_wide = per_node > len(faulty) + 1 or per_node < executors
            phases.append(_draw_phase(rng, usual_s, longest_s, may_be_wide)._replace(after_s=after_s))
            after_s += rng.choice([0.0, usual_s * rng.uniform(0, 3)])
        change_s = rng.choice([math.inf, usual_s * rng.uniform(0, 5)])
        fault = Fault(kind, 0.0, change_s) if is_faulty else Fault(kind, change_s)
        is_faulty ^= change_s < math.inf
        fault = fault._replace(fails_after_s=rng.choice([AT_ONCE_S, AT_ONCE_S, usual_s / 10]))
        stages.append(Stage(phases, fault if kind else NO_FAULT))
    return Run(stages, executors, per_node, faulty)


def _draw_phase(rng: random.Random, usual_s: float, longest_s: float, may_be_wide: bool) -> Phase:
    shape, count = rng.choice(["calls", "calls", "map", "map", "graph", "jobs"]), rng.randint(5, 40)
    times = rng.choice(["even", "even", "uneven", "zero", "one long"])
    if times == "one long":
        items = [Item(min(longest_s, 30 * usual_s))]
    else:
        invalid_share, fails_late = rng.choice([0, 0, 0, 0.1, 0.5, 0.9, 1]), rng.random() < 0.3
        items = []
        for position in range(count):
            seconds = {"even": usual_s, "uneven": usual_s * rng.lognormvariate(0, 1), "zero": 0}[times]
            is_invalid = rng.random() < invalid_share
            seconds = 0 if is_invalid and not fails_late else min(seconds, longest_s)
            parents = rng.sample(range(position), min(position, rng.randint(0, 2))) * (shape == "graph")
            items.append(Item(max(seconds, AT_ONCE_S), is_invalid, tuple(parents)))
    sizes: list[dict[str, int]] = [{}, {}, {}, {}, {"memory": 10**7}, {"num_cpus": 1 + may_be_wide}]
    return Phase(items, shape, rng.choice("ffg"), {"retries": rng.choice([0, 0, 1, 3]), **rng.choice(sizes)})


# --- the scheduler ---


class FaultyGroup(WorkingGroup):
    """Works off the stages of a run."""

    heartbeat_s = 4.0  # heartbeats are most of the cost of simulating minutes

    def __init__(self, run: Run) -> None:
        super().__init__(("cpu",) * run.executors, per_node=run.per_node)
        self._run = run
        self._stage, self._began = Stage([]), self.now
        self._places: dict[str, tuple[int, int]] = {}
        """The phase and the position of each call, or of the first item of a map."""
        self._attempts: list[Attempt] = []

    def attempts_of(self, stage: Stage) -> list[Attempt]:
        self._stage, self._began, self._attempts = stage, self.now, []
        for number, phase in enumerate(stage.phases):
            self.define(phase.function, 0.0)
            self.work(self._began + phase.after_s - self.now)
            self._submit(number, phase)
        self.work(1e6, until=self.is_done)
        assert self.is_done()
        return self._attempts

    def _submit(self, number: int, phase: Phase) -> None:
        options: dict[str, Any] = {"detached": phase.shape == "jobs", "retry_delay_s": [RETRY_DELAY_S] * 2}
        start = partial(self.start, "p", phase.function, **options, **phase.options)
        if phase.shape == "map":
            self._places[start(len(phase.items))] = number, 0
            return
        ids: list[str] = []
        for position, item in enumerate(phase.items):
            ids.append(start(inputs=[ids[each] for each in item.parents]))
            self._places[ids[-1]] = number, position

    def seconds_of(self, worker: Worker, task: Task) -> float:
        phase, position = self._place_of(task.runs[0])
        item, at_s = self._stage.phases[phase].items[position], self.now - self._began
        if worker.tid in self._run.faulty:
            item = self._stage.fault.applied(item, at_s)
        task.fails = item.is_invalid
        self._attempts.append(Attempt(at_s, at_s + item.seconds, phase, position, worker.tid))
        return item.seconds

    def _place_of(self, run: RunRequest) -> tuple[int, int]:
        first, position = blocks.place_of(run.id)
        return self._places.get(run.id) or (self._places[first][0], position)


def simulated(run: Run) -> list[list[Attempt]]:
    """Return the attempts of each stage on a simulated group."""
    return [*map(FaultyGroup(run).attempts_of, run.stages)]


def _fault_of(run: Run, stage: Stage, attempt: Attempt) -> str:
    is_in_time = stage.fault.from_s <= attempt.began_s < stage.fault.until_s
    return stage.fault.kind if is_in_time and attempt.executor in run.faulty else ""


def failed_before_avoided(run: Run, stage: Stage, attempts: Sequence[Attempt]) -> int:
    """Return the most calls of a function that a broken executor has failed without a pause.

    Only functions count that have no invalid inputs, and only while a healthy executor runs them.
    """
    most = 0
    for function in {phase.function for phase in stage.phases}:
        phases = {number: each for number, each in enumerate(stage.phases) if each.function == function}
        if any(item.is_invalid for phase in phases.values() for item in phase.items):
            continue
        made = sorted(each for each in attempts if each.phase in phases)
        healthy = [each for each in made if each.executor not in run.faulty]
        for executor in run.faulty:
            count, ended_s = 0, 0.0
            for each in made:
                if each.executor == executor and _fault_of(run, stage, each) == "failing":
                    is_shown = any(other.began_s <= each.began_s < other.ended_s for other in healthy)
                    count = is_shown + (count if each.began_s < ended_s + PAUSE_S else 0)
                    most, ended_s = max(most, count), each.ended_s
    return most
