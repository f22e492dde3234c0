"""Counts the calls of each function for the history, which `kvs/history_table.py` keeps for each minute."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call, Header, count_of
from ray_sched.core.calls.states import END, EXPAND, HAND_OVER, RETRY, SEND, Ended, NeedsRules, State
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.stats.arrivals import MAX_NAME
from ray_sched.wire.calls_pb2 import Outcome

MINUTE_S: Final = 60
PERIOD_S: Final = 10.0
"""The counts go to the disk this often. A kill of the Ingress loses those of one period."""
MAX_FUNCTIONS: Final = 200
"""The most functions that are counted separately in one period. Further ones count together."""
OTHERS: Final = "(others)"

_BEGINS: Final = frozenset((SEND, HAND_OVER, EXPAND))
_NO_FAILURES: Final = (Outcome.DONE, Outcome.CANCELLED)


@dataclass(slots=True)
class Tally:
    calls: int = 0
    """The calls that have ended, or have gone to original executors, which do not report the end."""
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
    """All versions of a function count together. The steps of a DAG add their waiting times to the DAG."""

    def __init__(self) -> None:
        self._by_title: dict[str, Tally] = {}
        self._by_name: dict[str, Tally] = {}
        """The tallies of `_by_title`, by the names in headers."""
        self._since = 0.0
        """When the present period began, in seconds of Unix time; 0 before the first one."""

    def count(self, calls: Sequence[Call], event: str, state: State, now: float) -> None:
        """Count a transition, before it is made. The calls are those of one function."""
        header = calls[0].header
        if event in _BEGINS:
            tally = self._of(header)
            for call in calls:
                waited_s = now - (call.came_at if call.latest is None else _ready_at(call))
                tally.waited_s += waited_s * call.count
                if waited_s > tally.longest_wait_s:
                    tally.longest_wait_s = waited_s
            if event == HAND_OVER:
                tally.calls += len(calls)
        elif event == RETRY:
            self._of(header).retries += len(calls)
        elif event == END and isinstance(state, Ended) and not header.is_step:
            tally = self._of(header)
            # otherwise they were counted at an earlier end, and have lost their results
            if not calls[0].is_over:
                tally.calls += count_of(calls)
            if state.kind not in _NO_FAILURES:
                tally.failed += count_of(calls)

    def _of(self, header: Header) -> Tally:
        name = header.fields.step.dag if header.is_step else header.name
        if (tally := self._by_name.get(name)) is None:
            title = name[:MAX_NAME].partition(GENERATED_MARK)[0]
            if title not in self._by_title and len(self._by_title) >= MAX_FUNCTIONS:
                title = OTHERS
            tally = self._by_title.setdefault(title, Tally())
            if len(self._by_name) < MAX_FUNCTIONS:
                self._by_name[name] = tally
        return tally

    def is_due(self, unix_s: float) -> bool:
        """Return whether the period is over. It also ends with its minute."""
        return not 0 <= unix_s - self._since < PERIOD_S or _minute_of(unix_s) != _minute_of(self._since)

    def take(self, unix_s: float) -> list[MinuteRow]:
        """Return the counts of the present period, and begin the next one."""
        minute, self._since = _minute_of(self._since or unix_s), unix_s
        rows = [MinuteRow(minute, title, tally) for title, tally in self._by_title.items()]
        self.clear()
        return rows

    def clear(self) -> None:
        self._by_title.clear()
        self._by_name.clear()


def _minute_of(unix_s: float) -> int:
    return int(unix_s // MINUTE_S) * MINUTE_S


def _ready_at(call: Call) -> float:
    """Return since when a queued call needs only its lock, its limit and an executor."""
    before = None if call.latest is None else call.latest.before
    return before.at if before is not None and isinstance(before.state, NeedsRules) else call.changed_at
