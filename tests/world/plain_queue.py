"""Generated runs, and their oracle: a plain queue, from which each free executor takes the next call.

A *run* consists of *stages*, and a stage begins when the one before it has ended. The *phases* of a stage are
submitted one after the other, without waiting. An executor or a node may fail, slow down or recover.

The oracle has only the healthy executors, and no overhead. It gets the attempts that the scheduler has made,
in the scheduler's order. `benchmarks/scheduling/guesses.py` runs the same stages on real processes.
"""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from ray_sched.core.runs.requests import RunRequest
from ray_sched.wire import blocks
from tests.world.working import Task, Worker, WorkingGroup

LIMIT = 1.3
"""The most that a phase may take, as a multiple of the oracle's time."""
MAX_FAILED = 10
UNAVOIDABLE = 5
"""The failures in a row that it takes to tell a broken executor from invalid inputs."""
AT_ONCE_S = 0.00002
RETRY_DELAY_S = 0.02
SLOWDOWN = 10
PAUSE_S = 0.005
ROUND_TRIPS_S = 0.15
"""What a phase may take beyond its limit. An executor returns calls that have waited there for 60 ms."""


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


class Attempt(NamedTuple):
    """An attempt that the scheduler has made. Its times count from the start of its stage."""

    began_s: float
    ended_s: float
    phase: int
    item: int
    executor: int


class Result(NamedTuple):
    """The end of a phase, from the start of its stage, and the two delays that only foresight could avoid."""

    ours_s: float
    oracle_s: float
    unlucky_s: float
    """How much later the oracle ends if it also has to wait for our attempts on faulty executors.

    A fault and a recovery show only in calls that run there, and a running call cannot be moved. So their
    results come as late as ours, but slow ones run side by side: a backlog on a slow executor is not excused.
    They hold healthy executors by their `num_cpus` only until a valid call of the function has met the fault.
    And a call that has waited for `blind_s` stays behind the calls that have passed it meanwhile.
    """
    blind_s: float
    """How long calls have waited because invalid inputs look like a broken executor: see `_blind`."""

    def ratio(self, round_trips_s: float = ROUND_TRIPS_S) -> float:
        return (self.ours_s - self.unlucky_s - self.blind_s - round_trips_s) / max(self.oracle_s, AT_ONCE_S)


class _BlindWait(NamedTuple):
    from_s: float
    until_s: float
    attempts: Sequence[Attempt]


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


# --- the oracle ---


def results_of(run: Run, attempts: Sequence[Sequence[Attempt]], call_s: float = 0.0) -> Iterator[Result]:
    """Compare the end of each phase with the oracle, whose executors need `call_s` to get each call.

    No scheduler sees a recovery before it tries, and `MAX_FAILED` leaves only trials at growing intervals. So
    the oracle gets a recovered executor after three times as long as the fault has lasted, and a second.
    """
    faulty_s = unseen_s = 0.0
    streaks = Counter[tuple[str, int]]()
    for stage, made in zip(run.stages, attempts, strict=True):
        fault, ended_s = stage.fault, max(each.ended_s for each in made)
        back_s = unseen_s
        if fault.from_s < ended_s:
            faulty_s += min(fault.until_s, ended_s) - fault.from_s
            back_s = max(back_s, min(fault.until_s, ended_s) + 3 * faulty_s + 1)
        away = 0.0 if unseen_s else fault.from_s, back_s
        unseen_s = max(0.0, back_s - ended_s)
        ends_s = _PlainQueue(run, stage, away, call_s, is_unlucky=False).ends_of(made)
        blind = [*_blind(run, stage, made, streaks)]
        calls = {(attempt.phase, attempt.item) for each in blind for attempt in each.attempts}
        held = {attempt for attempt in made if (attempt.phase, attempt.item) in calls}
        unlucky_ends_s = _PlainQueue(run, stage, away, call_s, is_unlucky=True).ends_of(made, held)
        for number, (end_s, unlucky_s) in enumerate(zip(ends_s, unlucky_ends_s, strict=True)):
            ours_s = max(each.ended_s for each in made if each.phase == number)
            blind_s = sum(each.until_s - each.from_s for each in blind if each.until_s <= ours_s)
            yield Result(ours_s, end_s, max(0.0, unlucky_s - end_s), blind_s)


def _fault_of(run: Run, stage: Stage, attempt: Attempt) -> str:
    is_in_time = stage.fault.from_s <= attempt.began_s < stage.fault.until_s
    return stage.fault.kind if is_in_time and attempt.executor in run.faulty else ""


def _needs_of(stage: Stage, attempts: Sequence[Attempt]) -> dict[Attempt, list[tuple[Attempt, float]]]:
    """Return the attempts in our order, each with those that must end before it, and how long before."""
    latest: dict[tuple[int, int], Attempt] = {}
    needs = {}
    for each in sorted(attempts):
        parents = stage.phases[each.phase].items[each.item].parents
        needs[each] = [(latest[each.phase, parent], 0.0) for parent in parents]
        if earlier := latest.get((each.phase, each.item)):
            needs[each].append((earlier, RETRY_DELAY_S))
        latest[each.phase, each.item] = each
    return needs


def _blind(
    run: Run, stage: Stage, attempts: Sequence[Attempt], streaks: Counter[tuple[str, int]]
) -> Iterator[_BlindWait]:
    """Yield the intervals in which calls wait, and no scheduler can know whether they should.

    At least half of the executors are busy. An idle one has failed the call, or `UNAVOIDABLE` calls of the
    function in a row, and the function has not succeeded anywhere since. If that executor is broken, it must
    not get the call. If the inputs were invalid, it must. `test_guesses.py` has two such runs.

    `streaks` has the failures in a row by function and executor, and is updated.
    """
    needs = _needs_of(stage, attempts)
    ready_s = {
        each: max([stage.phases[each.phase].after_s, *(other.ended_s + delay_s for other, delay_s in before)])
        for each, before in needs.items()
    }
    ending = sorted(attempts, key=lambda each: -each.ended_s)
    shown: set[tuple[str, int]] = set()
    times = sorted({*ready_s.values(), *(at_s for each in attempts for at_s in each[:2])})
    for from_s, until_s in itertools.pairwise([*times, times[-1]]):
        while ending and ending[-1].ended_s <= from_s:
            ended = ending.pop()
            phase = stage.phases[ended.phase]
            key = phase.function, ended.executor
            has_failed = phase.items[ended.item].is_invalid or _fault_of(run, stage, ended) == "failing"
            streaks[key] = streaks[key] + 1 if has_failed else 0
            if not has_failed:
                shown |= {(phase.function, each) for each in range(run.executors)}
            shown.discard(key)
        running = [each for each in ending if each.began_s <= from_s]
        busy = sum(stage.phases[each.phase].options.get("num_cpus", 1) for each in running)
        idle = {*range(run.executors)} - {each.executor for each in running}
        held = []
        for waiting in (each for each in ending if ready_s[each] <= from_s < each.began_s):
            phase = stage.phases[waiting.phase]
            failed_on = {other.executor for other, delay_s in needs[waiting] if delay_s}
            width = phase.options.get("num_cpus", 1)  # one busy executor may block a node for a wide call
            if busy + width <= run.executors <= 2 * busy * width and any(
                streaks[phase.function, each] >= (1 if each in failed_on else UNAVOIDABLE)
                for each in idle
                if (phase.function, each) not in shown
            ):
                held.append(waiting)
        if held:
            yield _BlindWait(from_s, until_s, held)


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


class _PlainQueue:
    """The oracle for one stage. The faulty executors take no call in the interval `away`."""

    def __init__(
        self, run: Run, stage: Stage, away: tuple[float, float], call_s: float, *, is_unlucky: bool
    ) -> None:
        self._run = run
        self._stage = stage
        self._away = away
        self._call_s = call_s
        self._free_at = [0.0] * run.executors
        self._ended: dict[Attempt, float] = {}
        self._is_unlucky = is_unlucky
        self._failed_at = [0.0] * run.executors
        self._tried: set[tuple[str, int]] = set()
        """The functions of which a valid call has met a fault, each with that executor."""

    def ends_of(self, attempts: Sequence[Attempt], held: Container[Attempt] = ()) -> list[float]:
        """Return when each phase ends. An attempt that a failing executor has spoiled takes no time.

        Ready attempts pass those that are not ready, except for the `held` ones.
        """
        waiting = _needs_of(self._stage, attempts)
        now = 0.0
        while waiting:
            later = [self._away[1]]
            for attempt, needs in [*waiting.items()]:
                ends = [self._ended.get(other, math.inf) + delay_s for other, delay_s in needs]
                if (ready_s := max([self._stage.phases[attempt.phase].after_s, *ends])) > now:
                    later.append(ready_s)
                elif attempt in held and attempt != next(iter(waiting)):
                    continue
                elif self._starts(attempt, now):
                    del waiting[attempt]
                else:
                    break
            now = min([at for at in (*later, *self._free_at) if at > now], default=now)
        phases = range(len(self._stage.phases))
        return [max(at for each, at in self._ended.items() if each.phase == number) for number in phases]

    def _starts(self, attempt: Attempt, now: float) -> bool:
        run, phase = self._run, self._stage.phases[attempt.phase]
        item, width = phase.items[attempt.item], phase.options.get("num_cpus", 1)
        away = run.faulty if self._away[0] <= now < self._away[1] else ()
        free = [each for each, at in enumerate(self._free_at) if at <= now and each not in away]
        free.sort(key=lambda each: each != attempt.executor)  # which one breaks later is a matter of luck
        nodes = ([each for each in free if each // run.per_node == first // run.per_node] for first in free)
        if (there := next((each for each in nodes if len(each) >= width), None)) is None:
            return False
        fault = _fault_of(run, self._stage, attempt)
        end_s = self._ended[attempt] = now + self._call_s + (0.0 if fault == "failing" else item.seconds)
        for each in there[:width]:
            self._free_at[each] = end_s
        if fault and self._is_unlucky:
            self._delay(attempt, fault, there[1:width], now)
        return True

    def _delay(self, attempt: Attempt, fault: str, neighbours: list[int], now: float) -> None:
        """Let the result of an attempt on a faulty executor come as late as ours: see `Result.unlucky_s`."""
        seconds = self._call_s + attempt.ended_s - attempt.began_s
        if fault == "failing":
            self._failed_at[attempt.executor] = max(now, self._failed_at[attempt.executor]) + seconds
            self._ended[attempt] = self._failed_at[attempt.executor]
        else:
            self._ended[attempt] = now + seconds
        phase = self._stage.phases[attempt.phase]
        if (phase.function, attempt.executor) not in self._tried:
            for each in neighbours:
                self._free_at[each] = now + seconds
        if not phase.items[attempt.item].is_invalid:  # a failure is no sample of the run time
            self._tried.add((phase.function, attempt.executor))
