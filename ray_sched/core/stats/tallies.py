"""Counts the calls of each function for the history, which `kvs/history_table.py` keeps for each minute."""

from __future__ import annotations

from dataclasses import dataclass
from operator import itemgetter, mul
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call, Target
from ray_sched.core.calls.states import Ended, HandedOver, NeedsRules, Transition
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.executors.executor import MAX_NAME
from ray_sched.wire.calls_pb2 import Outcome

MINUTE_S: Final = 60
PERIOD_S: Final = 10.0
"""The counts go to the disk this often. A kill of the Ingress loses those of one period."""
MAX_FUNCTIONS: Final = 200
"""The most functions that are counted separately in one period. Further ones count together."""
OTHERS: Final = "(others)"

_NO_FAILURES: Final = (Outcome.DONE, Outcome.CANCELLED)

Logged = tuple[Transition, Call, int]
"""A transition, its call, and how many items the call had."""


def count_in(logged: list[Logged]) -> int:
    return sum(map(itemgetter(2), logged))


@dataclass(slots=True)
class Tally:
    calls: int = 0
    """The calls that have ended, or have gone to Cloudburst executors, which do not report the end."""
    failed: int = 0
    """How many of the `calls` have failed for good."""
    retries: int = 0
    waited_s: float = 0.0
    """The sum of the times that calls have waited for an executor, a limit or a lock."""
    longest_wait_s: float = 0.0


class MinuteRow(NamedTuple):
    """What to add to the history."""

    minute: int
    """The start of the minute, in seconds of Unix time."""
    function: str
    tally: Tally


class Tallies:
    """The counts of the present period, by function.

    All versions of a function count together. The waiting times of a DAG's functions count for the DAG.
    """

    def __init__(self) -> None:
        self._by_title: dict[str, Tally] = {}
        self._since = 0.0
        """When the present period began, in seconds of Unix time; 0 before the first one."""

    def on_begun(self, target: Target, logged: list[Logged], *, is_handed_over: bool) -> None:
        """Count the waits of calls whose attempts have begun."""
        tally = self._of(target)
        waits_s = [
            entry.at - (call.came_at if entry.before is None else _ready_at(entry.before))
            for entry, call, _ in logged
        ]
        tally.waited_s += sum(map(mul, waits_s, map(itemgetter(2), logged)))
        tally.longest_wait_s = max(tally.longest_wait_s, *waits_s)
        if is_handed_over:
            tally.calls += len(logged)

    def on_retried(self, target: Target, logged: list[Logged]) -> None:
        self._of(target).retries += len(logged)

    def on_ended(self, target: Target, before: type, kind: int, count: int) -> None:
        """Count calls that have ended with an `Outcome.Kind`, from a state of the class `before`."""
        if target.is_step:
            return
        tally = self._of(target)
        if before not in (Ended, HandedOver):  # else they were counted before, and have lost their results
            tally.calls += count
        if kind not in _NO_FAILURES:
            tally.failed += count

    def _of(self, target: Target) -> Tally:
        title = (target.step_of if target.is_step else target.name)[:MAX_NAME].partition(GENERATED_MARK)[0]
        if title not in self._by_title and len(self._by_title) >= MAX_FUNCTIONS:
            title = OTHERS
        return self._by_title.setdefault(title, Tally())

    def is_due(self, unix_s: float) -> bool:
        """Return whether the period is over. It also ends with its minute."""
        return not 0 <= unix_s - self._since < PERIOD_S or _minute_of(unix_s) != _minute_of(self._since)

    def take(self, unix_s: float) -> list[MinuteRow]:
        """Return the counts of the present period, and begin the next one."""
        minute, self._since = _minute_of(self._since or unix_s), unix_s
        rows = [MinuteRow(minute, title, tally) for title, tally in self._by_title.items()]
        self._by_title.clear()
        return rows


def _minute_of(unix_s: float) -> int:
    return int(unix_s // MINUTE_S) * MINUTE_S


def _ready_at(queued: Transition) -> float:
    """Return the time from which a call was due and had its inputs, so that its waiting time counts."""
    before = queued.before
    return before.at if before is not None and isinstance(before.state, NeedsRules) else queued.at
