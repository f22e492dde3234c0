"""Finds outliers: executors and nodes on which a function fails, or is slow, while it runs well on others.

A run is *bad* if it fails, or takes `SLOW_FACTOR` times its function's median. A *place* is an executor or a
node, and its *streak* is its bad runs of one function since its last good one.

1. A place is a *suspect* when its streak is unlikely, given the function's usual share of bad runs. The
   default policy avoids suspects (`policy/default.py`).
2. Bad inputs often come in a row, so a streak proves nothing. The suspect gets a *trial* of one call whenever
   others have had some good runs. A good run ends the suspicion.
3. A suspect whose bad trials are unlikely, too, is an *outlier*. Only outliers are reported. Their next
   trial comes after a backoff.
4. If a function has no good runs anywhere, its inputs are the cause, and it has no suspects.

These facts are only hints. They are bounded, and a restarted Ingress learns them again.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from ray_sched import policy
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.calls.call import Call, count_of
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.catalog.plans import Plans
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.values.inputs import Inputs

SLOW_FACTOR: Final = 3
LEAST_SLOW_S: Final = 0.02
"""A shorter run is never slow: a busy machine delays messages by as much."""
RECENT_RUNS: Final = 64
LEAST_BAD_SHARE: Final = 0.1
SUSPECT_BELOW: Final = 2e-3
OUTLIER_BELOW: Final = 2e-5
"""With `LEAST_BAD_SHARE`, these probabilities mean a streak of three runs, and then five trials."""
GOOD_RUNS_PER_TRIAL: Final = 6
FIRST_BACKOFF_S: Final = 0.5
MAX_BACKOFF_S: Final = 30.0
MAX_UNCOMPARED_S: Final = 3600.0
"""The backoff grows up to this time while others run long calls. Otherwise trials would fail most calls."""
MAX_LONE_FAILURES: Final = 4
"""Rule 4 applies when a suspect has failed this many calls, and no other executor has run the function."""
MAX_SLOW_IN_A_ROW: Final = 16
"""After this many slow runs without a good one, the function itself has become slower."""
FORGET_S: Final = 600.0
MAX_FUNCTIONS: Final = 10_000
FAILED: Final = math.inf
"""The run time that stands for a failure."""

Place = Address | str
"""The address of an executor, or the IP address of a node."""


class Outlier(NamedTuple):
    """A row of `ray-sched status`."""

    scope: str
    """"executor" or "node"."""
    name: str
    function: str
    reason: str
    """"failing" or "slow"."""


@dataclass(slots=True)
class _Streak:
    times_s: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT_RUNS))
    executors: set[Address] = field(default_factory=set)
    sent_at: float = -math.inf
    """When the last bad run was sent. The calls of one message count as one run."""
    active_at: float = 0.0
    """When the last bad run ended, or the last trial began."""
    good_runs: int = 0
    """The function's `good_runs` at the last bad run."""
    backoff_s: float = 0.0
    """Above 0 for a suspect."""
    bad_trials: int = 0
    lone_failures: int = 0
    is_on_trial: bool = False
    is_outlier: bool = False

    @property
    def is_failing(self) -> bool:
        return self.times_s[-1] == FAILED


class _Function:
    """The recent runs of a function on one kind of executor."""

    def __init__(self) -> None:
        self.streaks: dict[Place, _Streak] = {}
        self.times_s = deque[float](maxlen=RECENT_RUNS)
        self.were_bad = deque[bool](maxlen=RECENT_RUNS)
        """A streak is added to these two only when it ends, so an outlier does not change what is usual."""
        self.good_runs = 0
        self.slow_in_a_row = 0
        self.fails_everywhere = False

    def is_slow(self, seconds: float) -> bool:
        is_comparable = seconds >= LEAST_SLOW_S and len(self.times_s) > 0
        return is_comparable and seconds > SLOW_FACTOR * statistics.median_high(self.times_s)

    def chance_of(self, bad_runs: int) -> float:
        """Return the probability of so many bad runs in a row on a healthy executor."""
        return max(LEAST_BAD_SHARE, sum(self.were_bad) / (len(self.were_bad) or 1)) ** bad_runs

    def has_compared(self, streak: _Streak) -> bool:
        return self.good_runs - streak.good_runs >= GOOD_RUNS_PER_TRIAL

    def suspects_at(self, address: Address) -> list[_Streak]:
        """Return the streaks of an executor and of its node, if they are suspects."""
        streaks = self.streaks.get(address), self.streaks.get(address[0])
        return [each for each in streaks if each is not None and each.backoff_s]

    def describe(self, streak: _Streak, now: float) -> policy.Suspicion:
        backoff_s = min(streak.backoff_s, MAX_BACKOFF_S) if self.has_compared(streak) else streak.backoff_s
        backoff_left_s = max(0.0, streak.active_at + backoff_s - now)
        may_hurry = not (streak.is_outlier or streak.is_on_trial)
        needs_trial = self.has_compared(streak) and (may_hurry or not backoff_left_s)
        lost_s = 0.0
        if streak.is_outlier and not streak.is_failing:
            lost_s = max(0.0, min(streak.times_s) - statistics.median_high(self.times_s))
        return policy.Suspicion(streak.is_failing, lost_s, backoff_left_s, needs_trial)


class ExecutorHealth:
    def __init__(self, executors: ExecutorTable, sessions: Sessions, inputs: Inputs, plans: Plans) -> None:
        self.suspected: Final[dict[tuple[str, str], _Function]] = {}
        """The functions that have suspects, by kind and name. The heartbeat removes the others."""
        self.on_chance: Callable[[], None] = lambda: None
        """Called when a suspect may get a call again, before its backoff is over."""
        self._table = executors
        self._sessions = sessions
        self._inputs = inputs
        self._plans = plans
        self._functions = BoundedDict[str, dict[str, _Function]](MAX_FUNCTIONS)
        """By name and kind. Short functions without recent bad runs are left out, to save their cost."""
        self._answered_at: dict[Address, float] = {}

    # --- what executors report ---

    def on_done(self, calls: Sequence[Call], address: Address, now: float) -> None:
        """Note that sent calls with one header have succeeded."""
        call = calls[0]
        if now - call.changed_at < LEAST_SLOW_S and call.header.name not in self._functions:
            return
        if (executor := self._table.executors.get(address)) is None:
            return
        function = self._function_of(call, executor)
        seconds = self._run_time_s(calls, executor, now)
        if seconds is None or not function.is_slow(seconds):
            self._on_good(function, address, seconds)
            is_short = max(now - call.changed_at, self._usual_s(call)) < LEAST_SLOW_S
            if is_short and not function.streaks and not any(function.were_bad):
                self._forget(call.header.name, executor.kind)
            return
        self._on_bad(function, call, executor, seconds, now)
        function.slow_in_a_row += 1
        if function.slow_in_a_row >= MAX_SLOW_IN_A_ROW:
            function.times_s.clear()
            function.streaks = {place: each for place, each in function.streaks.items() if each.is_failing}

    def on_failed(self, call: Call, address: Address, now: float) -> None:
        """Note that a sent call has failed. A repeated failure says more about the call than the executor."""
        executor = self._table.executors.get(address)
        if executor is not None and not call.failures:
            function = self._function_of(call, executor)
            if not function.fails_everywhere:
                self._on_bad(function, call, executor, FAILED, now)

    def _function_of(self, call: Call, executor: Executor) -> _Function:
        by_kind = self._functions.setdefault(call.header.name, {})
        if (function := by_kind.get(executor.kind)) is None:
            function = by_kind[executor.kind] = _Function()
            if (usual_s := self._usual_s(call)) < LEAST_SLOW_S:  # its earlier runs were not noted
                function.times_s.append(usual_s)
        return function

    def _usual_s(self, call: Call) -> float:
        return self._table.work_us(self._plans.functions_of(call.header.target)) / 1e6

    def _forget(self, name: str, kind: str) -> None:
        del self._functions[name][kind]
        if not self._functions[name]:
            del self._functions[name]

    def _run_time_s(self, calls: Sequence[Call], executor: Executor, now: float) -> float | None:
        """Return the time of each call; None if it depends on what the executor or its node had cached."""
        call = calls[0]
        began = call.changed_at
        if call.header.is_of_map:  # the items of a block are answered in several reports
            began = max(began, self._answered_at.get(executor.address, began))
            self._answered_at[executor.address] = now
        has_fetched = self._table.cached_keys.fetched_at.get(executor.ip, -math.inf) >= call.changed_at
        if has_fetched or call.header.affinity or (call.inputs and self._inputs.large(call)):
            return None
        return (now - began) / count_of(calls)

    def _on_good(self, function: _Function, address: Address, seconds: float | None) -> None:
        function.good_runs += 1
        function.slow_in_a_row = 0
        function.fails_everywhere = False
        if function.streaks:
            self._end_streaks(function, address)
        function.were_bad.append(False)
        if seconds is not None:
            function.times_s.append(seconds)

    def _end_streaks(self, function: _Function, address: Address) -> None:
        suspects = [each for each in function.streaks.values() if each.backoff_s]
        has_chance = bool(function.suspects_at(address))
        function.streaks.pop(address[0], None)
        streak = function.streaks.pop(address, None)
        if streak is not None and not streak.is_outlier:
            function.were_bad.extend([True] * len(streak.times_s))
            function.times_s.extend([each for each in streak.times_s if each != FAILED])
        for each in suspects:
            if not each.is_outlier and function.chance_of(len(each.times_s)) >= SUSPECT_BELOW:
                each.backoff_s = 0.0  # bad runs have turned out to be common
            has_chance |= not each.backoff_s or function.good_runs == each.good_runs + GOOD_RUNS_PER_TRIAL
        if has_chance:
            self.on_chance()

    def _on_bad(
        self, function: _Function, call: Call, executor: Executor, seconds: float, now: float
    ) -> None:
        places: list[Place] = [executor.address]
        own, of_node = function.streaks.get(executor.address), function.streaks.get(executor.ip)
        is_explained = own and own.backoff_s and not (of_node and of_node.backoff_s)
        if len(self._table.nodes[executor.kind]) > 1 and not is_explained:
            places.append(executor.ip)
        if own is not None and own.sent_at == call.changed_at:
            return
        for place in places:
            streak = function.streaks.setdefault(place, _Streak())
            streak.times_s.append(seconds)
            streak.executors.add(executor.address)
            if streak.backoff_s:
                self._on_bad_again(function, call.header.name, streak)
            elif function.chance_of(len(streak.times_s)) < SUSPECT_BELOW and (
                place == executor.address or len(streak.executors) > 1
            ):
                streak.backoff_s = FIRST_BACKOFF_S
                self.suspected[executor.kind, call.header.name] = function
            streak.sent_at, streak.active_at, streak.good_runs = call.changed_at, now, function.good_runs
        is_lone = function.streaks[executor.address].lone_failures >= MAX_LONE_FAILURES
        if is_lone and not self._runs_elsewhere(function, call.header.name):
            function.fails_everywhere = True
            function.streaks.clear()
            self.on_chance()

    def _on_bad_again(self, function: _Function, name: str, streak: _Streak) -> None:
        """Note a suspect's bad run. It may have been sent before the suspicion, and is then no trial."""
        if not streak.is_on_trial:
            return
        streak.is_on_trial = False
        most_s = MAX_UNCOMPARED_S if self._runs_elsewhere(function, name) else MAX_BACKOFF_S
        streak.backoff_s = min(2 * streak.backoff_s, most_s)
        if function.good_runs > streak.good_runs:
            streak.lone_failures = 0
        elif streak.is_failing and not streak.is_outlier:
            streak.lone_failures += 1
        if function.has_compared(streak):
            streak.bad_trials += 1
            streak.is_outlier |= function.chance_of(streak.bad_trials) < OUTLIER_BELOW

    def _runs_elsewhere(self, function: _Function, name: str) -> bool:
        """Return whether an executor without a streak has a call of the function, which may yet succeed."""
        sessions = (
            each for each in self._sessions.by_address.values() if each.address not in function.streaks
        )
        return any(call.header.name == name for each in sessions for call in each.calls.values())

    # --- what the scheduler asks ---

    def on_sent(self, name: str, executor: Executor, now: float) -> None:
        """Note that an executor gets a call. For a suspect, that is a trial."""
        for streak in self._suspects_at(name, executor):
            streak.is_on_trial, streak.active_at = True, now

    def is_suspect(self, name: str, executor: Executor) -> bool:
        return bool(self._suspects_at(name, executor))

    def is_in_doubt(self, name: str, executor: Executor) -> bool:
        """Return whether an executor should get one call at a time: it is a suspect, or has just failed."""
        function = self._functions[name].get(executor.kind) if name in self._functions else None
        if function is None or not function.streaks:
            return False
        streak = function.streaks.get(executor.address)
        return (streak is not None and streak.is_failing) or bool(function.suspects_at(executor.address))

    def _suspects_at(self, name: str, executor: Executor) -> list[_Streak]:
        function = self.suspected.get((executor.kind, name))
        return [] if function is None else function.suspects_at(executor.address)

    def suspects(self, kind: str, name: str, now: float) -> Iterator[tuple[Executor, policy.Suspicion]]:
        """Yield the suspects of a function. A node's suspicion comes last, and covers its executors."""
        if (function := self.suspected.get((kind, name))) is None:
            return
        for place, streak in sorted(function.streaks.items(), key=lambda each: isinstance(each[0], str)):
            if streak.backoff_s:
                suspicion = function.describe(streak, now)
                yield from ((each, suspicion) for each in self._executors_at(kind, place))

    def _executors_at(self, kind: str, place: Place) -> list[Executor]:
        if isinstance(place, str):
            return self._table.nodes[kind].get(place, [])
        return [self._table.executors[place]] if place in self._table.executors else []

    def outliers(self) -> list[Outlier]:
        """Return the outliers. A suspected node stands for its executors."""
        found = []
        for (_, name), function in self.suspected.items():
            for place, streak in function.streaks.items():
                about = name.partition(GENERATED_MARK)[0], "failing" if streak.is_failing else "slow"
                if streak.is_outlier and isinstance(place, str):
                    found.append(Outlier("node", place, *about))
                elif streak.is_outlier and not isinstance(place, str):
                    of_node = function.streaks.get(place[0])
                    if of_node is None or not of_node.is_outlier:
                        found.append(Outlier("executor", "{}:{}".format(*place), *about))
        return sorted({*found})

    def tick(self, now: float) -> None:
        """Forget suspects that are gone, or have had no call for long. Call this at each heartbeat."""
        self._answered_at = {key: at for key, at in self._answered_at.items() if key in self._table.executors}
        for (kind, name), function in [*self.suspected.items()]:
            function.streaks = {
                place: streak
                for place, streak in function.streaks.items()
                if now < streak.active_at + streak.backoff_s + FORGET_S and self._executors_at(kind, place)
            }
            if not any(each.backoff_s for each in function.streaks.values()):
                del self.suspected[kind, name]
