"""Derives all counts of calls, and the timeline, from the table's log of transitions.

The table only appends to that log, so no count delays a message. The counts follow in bulk: at each
heartbeat, when the log is long, and before anybody reads them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from itertools import chain, repeat
from operator import attrgetter
from typing import Final

from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.calls.call import Call, Target
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.calls.states import END, EXPAND, HAND_OVER, RETRY, SEND, Ended, Sent
from ray_sched.core.calls.table import TransitionLog
from ray_sched.core.catalog.plans import Plans
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.executors.executor import MAX_NAME
from ray_sched.core.slices import SLICE
from ray_sched.core.stats.arrivals import Arrivals
from ray_sched.core.stats.tallies import Logged, Tallies, count_in
from ray_sched.core.stats.timeline import Timeline
from ray_sched.wire.calls_pb2 import Outcome, RunNote

_HAS_RETURNED = Outcome.DONE, Outcome.INVALID
MAX_TIMED: Final = 16
"""One update takes the run times of this many calls of each function."""
MEAN_RUNS: Final = 200
"""A mean run time follows about this many of the latest runs."""


class CallStats:
    """The counts of one Ingress. Call `update` before a DAG changes in `plans`."""

    def __init__(self, log: TransitionLog, plans: Plans) -> None:
        self._log = log
        self._plans = plans
        self._tallies = Tallies()
        self._arrivals = Arrivals()
        self._counts = CallCounts()
        self._timeline = Timeline(plans)
        self._means = BoundedDict[str, tuple[float, int]](MAX_FUNCTIONS)
        """The mean run time of each function or chain in seconds, and the number of runs in it."""

    @property
    def tallies(self) -> Tallies:
        """The counts for the history."""
        self.update()
        return self._tallies

    @property
    def arrivals(self) -> Arrivals:
        """The counts for the management node."""
        self.update()
        return self._arrivals

    @property
    def counts(self) -> CallCounts:
        """The counts for `ray-sched status`."""
        self.update()
        return self._counts

    @property
    def timeline(self) -> Timeline:
        """The latest attempts."""
        self.update()
        self._timeline.flush()
        return self._timeline

    def update_if_long(self) -> None:
        """Keep the log short, so that no `update` stalls the Ingress."""
        if sum(map(len, self._log.values())) >= SLICE:
            self.update()

    def update(self) -> None:
        """Count the logged transitions, and empty the log."""
        dag_calls = defaultdict[str, list[float]](list)
        for (target, event), logged in self._log.items():
            if event in (SEND, HAND_OVER, EXPAND):
                self._tallies.on_begun(target, logged, is_handed_over=event == HAND_OVER)
                if target.is_dag:
                    dag_calls[target.name] += [entry.at for entry, _, _ in logged]
                elif not target.is_step:
                    self._arrivals.on_function(target.name, count_in(logged))
            elif event == RETRY:
                self._tallies.on_retried(target, logged)
                self._timeline.add(target, logged)
            elif event == END:
                self._timeline.add(target, logged)
                self._note_run_times(target.name, logged[-MAX_TIMED:])
                for (before, kind), count in _ends_in(logged).items():
                    self._tallies.on_ended(target, before, kind, count)
                    if before is Sent and kind in _HAS_RETURNED:
                        self.on_returned(target, count)
        self._log.clear()
        if self._timeline.is_due:
            self._timeline.flush()
        for name, times in dag_calls.items():
            functions = self._plans[name].names if name in self._plans else ()
            self._arrivals.on_dag(name, functions, *sorted(times))

    def _note_run_times(self, name: str, ended: list[Logged]) -> None:
        mean_s, runs = self._means.get(name, (0.0, 0))
        for entry, _, count in ended:
            has_returned = isinstance(entry.state, Ended) and entry.state.kind in _HAS_RETURNED
            if has_returned and entry.before is not None and entry.before.event == SEND and count == 1:
                runs = min(runs + 1, MEAN_RUNS)
                mean_s += (entry.at - entry.before.at - mean_s) / runs
        if runs:
            self._means[name] = mean_s, runs
            self._means.move_to_end(name)

    def mean_s(self, name: str) -> float:
        """Return a function's mean run time at the last `update`; 0 if it has never run.

        The times that executors report do not serve for this, because they end at a second.
        """
        return self._means.get(name, (0.0, 0))[0]

    def on_returned(self, target: Target, count: int) -> None:
        """Count runs in which a function, or each function of a chain, has returned."""
        for name in self._plans.functions_of(target) if count else ():
            self._counts.add(name, count, 0)

    def on_note(self, call: Call, note: RunNote) -> None:
        """Take an executor's note about an attempt whose outcome follows at once."""
        self._timeline.notes[call, call.latest] = note

    def on_failed(self, function: str) -> None:
        """Count a failed run. The log does not say which function of a chain has failed."""
        self._counts.add(function, 0, 1)


def _ends_in(ended: list[Logged]) -> dict[tuple[type, int], int]:
    """Return the number of these calls by the class of their state before the end, and by `Outcome.Kind`."""
    entries, _, counts = zip(*ended, strict=True)
    states_before = map(getattr, map(attrgetter("before"), entries), repeat("state"), repeat(None))
    ends = zip(map(type, states_before), map(attrgetter("state.kind"), entries), strict=True)
    return Counter(chain.from_iterable(map(repeat, ends, counts)))


MAX_FUNCTIONS: Final = 1000
"""The most functions that are counted. A further one evicts the oldest."""


class CallCounts:
    """Counts the calls of each function. All versions of a function with a generated name count together."""

    def __init__(self) -> None:
        self._ended = BoundedDict[str, tuple[int, int]](MAX_FUNCTIONS)

    def add(self, function: str, done: int, failed: int) -> None:
        name = function[:MAX_NAME].partition(GENERATED_MARK)[0]
        done_before, failed_before = self._ended.get(name, (0, 0))
        self._ended[name] = done_before + done, failed_before + failed

    def by_function(self, waiting: WaitingCalls) -> dict[str, dict[str, int]]:
        counts = {
            name: {"done": done, "waiting": 0, "failed": failed}
            for name, (done, failed) in self._ended.items()
        }
        for (is_dag, function, _), number in waiting.number.items():
            if not is_dag:
                name = function.partition(GENERATED_MARK)[0]
                counts.setdefault(name, {"done": 0, "waiting": 0, "failed": 0})["waiting"] += number
        return counts
