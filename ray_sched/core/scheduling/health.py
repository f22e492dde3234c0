"""Finds the executors and nodes on which a function fails, or is slow, while it runs well on others.

A *streak* is the failed runs of one function on an executor since its last good one. If all executors of a
node have a streak, they share one. Slow runs are counted separately, by the same rules.

1. An executor with a streak of `FAILURES_IN_A_ROW` is a *suspect*, which the default policy avoids.
2. If more than half of the executors have a streak, the inputs are the cause, and each bad run clears the
   counts of the peers. That takes several bad runs for a streak during which many runs were good.
3. A suspect gets a *trial* of one call when a peer has succeeded, or after `PATIENCE_S`. Each further trial
   waits `BACKOFF_FACTOR` times as long as the suspicion has lasted. A good run ends the streak.
4. A suspect waits only for `PATIENCE_S` if no peer runs the function, because no peer will show how it ends.
5. A suspect is an *outlier* if it fails a trial after `PROOF` good runs in a row of its peers, or fails
   `MANY_RUNS` trials. Outliers are reported, and rules 2 and 4 do not excuse them.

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
from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call, count_of
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.executors.availability import FAILURES_IN_A_ROW
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.core.executors.executor_table import ExecutorTable

PATIENCE_S: Final = 1.0
BACKOFF_FACTOR: Final = 3
MAX_BACKOFF_S: Final = 30.0
MANY_RUNS: Final = 32
"""`MAX_BACKOFF_S` applies once the peers have had this many good runs. So trials fail few of the calls."""
PROOF: Final = 8
SLOW_FACTOR: Final = 3
"""A run is slow if it takes this many times the median of the function's latest `MANY_RUNS`."""
LEAST_SLOW_S: Final = 0.02
"""A shorter run is never slow: a busy machine delays messages by as much."""
FORGET_S: Final = 600.0
MAX_FUNCTIONS: Final = 10_000


class Outlier(NamedTuple):
    """A row of `ray-sched status`."""

    scope: str
    """"executor" or "node"."""
    name: str
    function: str
    reason: str
    """"failing" or "slow"."""


@dataclass(slots=True, eq=False)
class _Streak:
    length: int = 0
    node: str = ""
    """The node whose executors share the streak, if any."""
    since: float = 0.0
    """When the suspicion began."""
    unheld_at: float = 0.0
    """When rule 4 last let a call pass. The backoff starts again there."""
    tried_at: float = 0.0
    """When the last bad run ended, or the last trial began."""
    shown: int = 0
    """The good runs of peers since `tried_at`."""
    support: int = 0
    """The good runs of peers during the streak."""
    proof: int = 0
    """The good runs in a row of peers, of calls that they got during the suspicion."""
    rounds: int = 0
    """The trials that have followed a good run of a peer."""
    lost_s: float = 0.0
    """How much longer than usual the last slow run took."""
    excused_at: float = 0.0
    """When rule 2 last applied. For a while, bad runs of the calls that waited then do not count."""
    excused_until: float = 0.0
    is_suspect: bool = False
    is_outlier: bool = False

    def clear(self) -> None:
        self.length = self.rounds = 0
        self.is_suspect = self.is_outlier = False

    def blame_inputs(self, now: float, next_result_at: float) -> None:
        """Apply rule 2, because a peer has had a bad run."""
        self.support //= 2
        if not self.support:
            self.clear()
            self.excused_at, self.excused_until = now, max(self.excused_until, next_result_at)

    def trial_at(self) -> float:
        backoff_s = BACKOFF_FACTOR * (self.tried_at - max(self.since, self.unheld_at))
        if not self.shown:
            return self.tried_at + max(backoff_s, PATIENCE_S)
        if not self.rounds:  # the inputs may have changed since the streak began
            return self.tried_at
        return self.tried_at + min(backoff_s, MAX_BACKOFF_S if self.shown >= MANY_RUNS else math.inf)


class _Streaks(dict[Address, _Streak]):
    """The streaks of one function, either of failed or of slow runs."""

    def suspects(self) -> dict[Address, _Streak]:
        return {address: streak for address, streak in self.items() if streak.is_suspect}

    def on_good(self, address: Address, call: Call) -> None:
        if (ended := self.pop(address, None)) is not None:
            self.update({key: _Streak() for key, each in self.items() if each is ended})
        for streak in {*self.values()}:
            streak.shown += 1
            streak.support += 1
            streak.proof += call.changed_at >= streak.since
            streak.excused_until = 0.0

    def on_bad(self, address: Address, call: Call, nodes: dict[str, list[Executor]], now: float) -> None:
        streak, executors = self.setdefault(address, _Streak()), sum(map(len, nodes.values()))
        there = [each.address for each in nodes.get(address[0], ())]
        if 1 < len(there) <= executors / 2 and not streak.node and self._fail_alone(there, executors, call):
            streak = _Streak(sum(self[each].length for each in there), address[0])
            self.update(dict.fromkeys(there, streak))
        if not streak.is_suspect:
            streak.length += call.came_at >= streak.excused_at or now >= streak.excused_until
            streak.is_suspect, streak.since = streak.length >= FAILURES_IN_A_ROW, now
            for each in self.values():
                each.proof = 0
        streak.rounds += streak.is_suspect and bool(streak.shown)
        streak.is_outlier |= streak.is_suspect and (streak.proof >= PROOF or streak.rounds >= MANY_RUNS)
        streak.tried_at, streak.shown = now, 0
        if 2 * len(self) > executors:
            for other in {each for each in self.values() if each is not streak and not each.is_outlier}:
                other.blame_inputs(now, now + SLOW_FACTOR * (now - call.changed_at))
        self.keep_to_half(executors)

    def _fail_alone(self, node: list[Address], executors: int, call: Call) -> bool:
        """Return whether a whole node has streaks, while most other executors have no recent one."""
        others = sum(each.tried_at > call.came_at for key, each in self.items() if key not in node)
        return all(each in self for each in node) and 2 * others <= executors - len(node)

    def keep_to_half(self, executors: int) -> None:
        for streak in sorted(self.suspects().values(), key=lambda each: (each.is_outlier, each.support)):
            if 2 * len(self.suspects()) > executors:
                streak.clear()


@dataclass(slots=True)
class _Function:
    """The recent runs of a function on one kind of executor."""

    failing: _Streaks = field(default_factory=_Streaks)
    slow: _Streaks = field(default_factory=_Streaks)
    times_s: deque[tuple[Address, float]] = field(default_factory=lambda: deque(maxlen=MANY_RUNS))
    ran_at: float = 0.0

    def usual_s(self, address: Address) -> float:
        """Return the median run time on an executor's peers; without such runs, its own oldest one."""
        of_peers = [seconds for each, seconds in self.times_s if each != address]
        return statistics.median_low(of_peers or [self.times_s[0][1] if self.times_s else math.inf])

    def suspects(self) -> dict[Address, _Streak]:
        return self.failing.suspects() or self.slow.suspects()  # both together could be more than half


class ExecutorHealth:
    def __init__(self, executors: ExecutorTable, data: CallData) -> None:
        self.suspected: Final[dict[tuple[str, str], _Function]] = {}
        """The functions that have suspects, by kind and name."""
        self.on_chance: Callable[[], None] = lambda: None
        """Called when calls may no longer need to avoid an executor."""
        self._table = executors
        self._data = data
        self._functions = BoundedDict[str, dict[str, _Function]](MAX_FUNCTIONS)
        """By name and kind. Short functions without streaks are left out, to save their cost."""
        self._answered_at: dict[Address, float] = {}

    # --- what executors report ---

    def on_done(self, calls: Sequence[Call], address: Address, now: float) -> None:
        """Note that sent calls with one header have succeeded."""
        call = calls[0]
        if now - call.changed_at < LEAST_SLOW_S and call.header.name not in self._functions:
            return
        if (executor := self._table.executors.get(address)) is None:
            return
        function = self._function_of(call, executor, now)
        function.failing.on_good(address, call)
        seconds = self._run_time_s(calls, executor, now)
        usual_s = function.usual_s(address)
        if seconds is not None and seconds > max(SLOW_FACTOR * usual_s, LEAST_SLOW_S):
            function.slow.on_bad(address, call, self._table.nodes[executor.kind], now)
            function.slow[address].lost_s = seconds - usual_s
        else:
            function.slow.on_good(address, call)
        if seconds is not None:
            function.times_s.append((address, seconds))
        self._review(executor.kind, call.header.name, function)
        is_short = max(now - call.changed_at, self._usual_s(call)) < LEAST_SLOW_S
        if is_short and not function.failing and not function.slow:
            self._forget(call.header.name, executor.kind)

    def on_failed(self, call: Call, address: Address, now: float) -> None:
        """Note that a sent call has failed, or a whole batch."""
        if (executor := self._table.executors.get(address)) is not None:
            function = self._function_of(call, executor, now)
            function.failing.on_bad(address, call, self._table.nodes[executor.kind], now)
            self._review(executor.kind, call.header.name, function)
            if call.header.retries:
                self.on_chance()

    def _review(self, kind: str, name: str, function: _Function) -> None:
        if self.suspected.pop((kind, name), None) is not None:
            self.on_chance()
        if function.suspects():
            self.suspected[kind, name] = function

    def _function_of(self, call: Call, executor: Executor, now: float) -> _Function:
        by_kind = self._functions.setdefault(call.header.name, {})
        if (function := by_kind.get(executor.kind)) is None:
            function = by_kind[executor.kind] = self.suspected.get(
                (executor.kind, call.header.name), _Function()
            )
            if (usual_s := self._usual_s(call)) < LEAST_SLOW_S:  # its earlier runs were not noted
                function.times_s.append((executor.address, usual_s))
        function.ran_at = now
        return function

    def _usual_s(self, call: Call) -> float:
        return self._table.work_us(self._data.plans.functions_of(call.header.target)) / 1e6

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
        if has_fetched or call.header.affinity or (call.inputs and self._data.inputs.large(call)):
            return None
        return (now - began) / count_of(calls)

    # --- what the scheduler asks ---

    def on_sent(self, name: str, executor: Executor, now: float) -> None:
        """Note that an executor gets a call. For a suspect, that is a trial."""
        if streak := self._suspicion_of(name, executor):
            if not self._is_held(streak, executor, name, now):
                streak.unheld_at = now
            streak.rounds += bool(streak.shown)
            streak.tried_at, streak.shown = now, 0

    def has_streak(self, kind: str, name: str, address: Address) -> bool:
        function = self._functions.get(name, {}).get(kind)
        return function is not None and address in function.failing and function.failing[address].length > 0

    def is_suspect(self, name: str, executor: Executor) -> bool:
        return self._suspicion_of(name, executor) is not None

    def is_in_doubt(self, name: str, executor: Executor) -> bool:
        """Return whether an executor should get one call at a time: it is a suspect, or has just failed."""
        function = self._functions[name].get(executor.kind) if name in self._functions else None
        return function is not None and (
            executor.address in function.failing or self.is_suspect(name, executor)
        )

    def _suspicion_of(self, name: str, executor: Executor) -> _Streak | None:
        function = self.suspected.get((executor.kind, name))
        return None if function is None else function.suspects().get(executor.address)

    def suspects(self, kind: str, name: str, now: float) -> Iterator[tuple[Executor, policy.Suspicion]]:
        if (function := self.suspected.get((kind, name))) is None:
            return
        for address, streak in function.suspects().items():
            if (executor := self._table.executors.get(address)) is None:
                continue
            is_failing = streak is function.failing.get(address)
            if self._is_held(streak, executor, name, now):
                backoff_s = max(0.0, streak.trial_at() - now)
                lost_s = streak.lost_s if streak.is_outlier else 0.0
                yield executor, policy.Suspicion(is_failing, lost_s, backoff_s, not backoff_s)
            else:
                yield executor, policy.Suspicion(is_failing, 0.0, 0.0, needs_trial=False)

    def _is_held(self, streak: _Streak, suspect: Executor, name: str, now: float) -> bool:
        """Return whether a suspect gets only trials: see rule 4."""
        if streak.is_outlier or streak.shown or now < streak.since + PATIENCE_S:
            return True
        names = {other for _, other in self.suspected if self.is_suspect(other, suspect)}
        sessions, suspects = self._data.sessions.by_address, self.suspected[suspect.kind, name].suspects()
        peers = (each.address for each in self._table.reporting[suspect.kind] if each.address not in suspects)
        calls = (call for each in peers if each in sessions for call in sessions[each].calls.values())
        return any(call.header.name in names for call in calls)

    def outliers(self) -> list[Outlier]:
        found = set()
        for (_, name), function in self.suspected.items():
            for (ip, tid), streak in function.suspects().items():
                place = ("node", ip) if streak.node else ("executor", f"{ip}:{tid}")
                reason = "failing" if streak is function.failing.get((ip, tid)) else "slow"
                if streak.is_outlier:
                    found.add(Outlier(*place, name.partition(GENERATED_MARK)[0], reason))
        return sorted(found)

    def tick(self, now: float) -> None:
        """Forget suspects that are gone, or whose function is no longer run. Call this at each heartbeat."""
        executors = self._table.executors
        self._answered_at = {key: at for key, at in self._answered_at.items() if key in executors}
        for (kind, name), function in [*self.suspected.items()]:
            for streaks in function.failing, function.slow:
                for address, streak in [*streaks.items()]:
                    if address not in executors or now > max(streak.trial_at(), function.ran_at) + FORGET_S:
                        del streaks[address]
                streaks.keep_to_half(len(self._table.reporting[kind]))
            self._review(kind, name, function)
