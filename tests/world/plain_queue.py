"""The oracle of generated runs: a plain queue, from which each free executor takes the next call.

It gets the inputs of a run, and nothing that the scheduler did. Its rules:

1. The next call is the earliest submitted one that is ready. All others wait until that one has started.
2. A call is ready when its parents have succeeded, or when the delay of its retry has passed.
3. A call takes as many executors of one node as its `num_cpus` states.
4. A faulty executor takes no call, from the start of its fault to the end.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tests.world.generated_runs import RETRY_DELAY_S, Attempt, Item, Run, Stage

LIMIT = 1.3
"""The highest ratio of a stage in a run without faulty executors."""
ROUND_TRIPS_S = 0.15
"""The only time that is deducted. An executor returns calls that have waited there for 60 ms."""


@dataclass(eq=False)
class _Call:
    phase: int
    item: Item
    width: int
    parents: list[_Call]
    retries: int
    due_s: float
    succeeded_s: float = math.inf

    @property
    def ready_s(self) -> float:
        return max([self.due_s, *(each.succeeded_s for each in self.parents)])


def _calls(stage: Stage) -> Iterator[_Call]:
    for number, phase in enumerate(stage.phases):
        width = phase.options.get("num_cpus", 1)
        retries = phase.options.get("retries", 0)
        calls: list[_Call] = []
        for item in phase.items:
            parents = [calls[position] for position in item.parents]
            calls.append(_Call(number, item, width, parents, retries, phase.after_s))
        yield from calls


def _free_executors(run: Run, stage: Stage, free_at_s: list[float], width: int, now: float) -> list[int]:
    """Return `width` free and healthy executors of one node, or none."""
    faulty = run.faulty if stage.fault.from_s <= now < stage.fault.until_s else ()
    for first in range(0, run.executors, run.per_node):
        node = range(first, first + run.per_node)
        free = [each for each in node if free_at_s[each] <= now and each not in faulty]
        if len(free) >= width:
            return free[:width]
    return []


def phase_ends_s(run: Run, stage: Stage) -> list[float]:
    """Return when each phase of a stage ends, from the start of the stage."""
    waiting = [*_calls(stage)]
    free_at_s = [0.0] * run.executors
    ends_s = [0.0] * len(stage.phases)
    now = 0.0
    while now < math.inf:
        call = next((each for each in waiting if each.ready_s <= now), None)
        executors = _free_executors(run, stage, free_at_s, call.width, now) if call else []
        if not call or not executors:
            events_s = [stage.fault.until_s, *free_at_s, *(each.ready_s for each in waiting)]
            now = min((each for each in events_s if each > now), default=math.inf)
            continue
        end_s = now + call.item.seconds
        ends_s[call.phase] = max(ends_s[call.phase], end_s)
        for each in executors:
            free_at_s[each] = end_s
        if call.item.is_invalid and call.retries:
            call.retries -= 1
            call.due_s = end_s + RETRY_DELAY_S
            continue
        waiting.remove(call)
        if not call.item.is_invalid:
            call.succeeded_s = end_s
    assert all(each.ready_s == math.inf for each in waiting), "a call fits no node"
    return ends_s


class Ratios(NamedTuple):
    """The highest ratios of the scheduler's time to the queue's time in a run, after `ROUND_TRIPS_S`."""

    stage: float
    phase: float
    """This also depends on the order. The phases of a stage share the executors, so one may end later than
    in the queue because another one ends earlier."""


def compare(run: Run, attempts: Sequence[Sequence[Attempt]]) -> Ratios:
    """Compare the scheduler's attempts in each stage of a run with the plain queue."""
    of_stages, of_phases = [], []
    for stage, made in zip(run.stages, attempts, strict=True):
        queue_s = phase_ends_s(run, stage)
        of_stages.append(_ratio(made, max(queue_s)))
        for number, end_s in enumerate(queue_s):
            of_phases.append(_ratio([each for each in made if each.phase == number], end_s))
    return Ratios(max(of_stages), max(of_phases))


def _ratio(attempts: Sequence[Attempt], queue_s: float) -> float:
    return (max(each.ended_s for each in attempts) - ROUND_TRIPS_S) / queue_s
