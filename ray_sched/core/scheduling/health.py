"""Finds the executors and nodes on which a function fails, or is slow, while it runs well on others.

A *streak* is the failed runs of one function on an executor since its last good one. Slow runs are counted
separately, by the same rules.

1. A streak that reaches the *limit* makes its executor a *suspect*, which the default policy avoids. The
   executors of a node share one streak if each has one, and together they reach twice the limit.
2. A suspect gets a *trial* of one call when a peer has succeeded, or after `PATIENCE_S`, and then at growing
   intervals. If no peer runs the function, it takes all calls after `PATIENCE_S`.
3. The inputs have caused a streak if a good run ends it, or if more than half of the executors are suspects.
   For the calls that came before it, the limit is then `FACTOR` times its length, until `PROOF` good runs.
4. A suspect that fails a trial after `PROOF` good runs is an *outlier*. It is reported, until it succeeds.

These facts are only hints. They are bounded, and a restarted Ingress learns them again.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple

from ray_sched import policy
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call, Header, count_of
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.executors.availability import FAILURES_IN_A_ROW
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.core.executors.executor_table import ExecutorTable

FACTOR: Final = 3
"""The factor of rule 3. A slow run takes this many times the median. A backoff is this many times as long as
its suspicion has lasted."""
MAX_LIMIT: Final = 160
PATIENCE_S: Final = 1.0
MAX_BACKOFF_S: Final = 30.0
MANY_RUNS: Final = 32
"""The number of runs for the median. `MAX_BACKOFF_S` applies once the peers have had as many good ones."""
PROOF: Final = 8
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
    began_at: float
    length: int = 0
    node: str = ""
    """The node whose executors share the streak, if any."""
    is_suspect: bool = False
    is_outlier: bool = False
    held_since: float = 0.0
    tried_at: float = 0.0
    """When its last trial began or ended."""
    good_runs: int = 0
    """The good runs of peers since `tried_at`."""
    was_compared: dict[Hashable, bool] = field(default_factory=dict)
    """For each `Header.line` with a good run of a peer, whether a trial from that line has followed.

    Calls of different sizes wait in separate lines. One line may have only invalid inputs, and get all
    trials, while the peers run another one.
    """
    lost_s: float = 0.0
    """How much longer than usual its last slow run took."""

    def on_good_peer(self, line: Hashable) -> None:
        self.good_runs += 1
        self.was_compared.setdefault(line, False)

    def on_trial(self, line: Hashable, now: float) -> None:
        if line in self.was_compared:
            self.was_compared[line] = True
        self.tried_at, self.good_runs = now, 0

    def trial_at(self, line: Hashable) -> float:
        """Return when a call of a line may be the next trial."""
        if not self.was_compared.get(line, True):  # its inputs may differ from those of the streak
            return self.tried_at
        return self.backoff_end()

    def backoff_end(self) -> float:
        backoff_s = FACTOR * (self.tried_at - self.held_since)
        if not self.good_runs:
            return self.tried_at + max(backoff_s, PATIENCE_S)
        return self.tried_at + min(backoff_s, MAX_BACKOFF_S if self.good_runs >= MANY_RUNS else math.inf)


class _Streaks(dict[Address, _Streak]):
    """The streaks of one function, either of failed or of slow runs."""

    limit = FAILURES_IN_A_ROW
    limit_until = 0.0
    """Calls that came later have the limit `FAILURES_IN_A_ROW`."""
    suspected_at = 0.0
    proof = 0
    """The good runs in a row of calls that were sent after `suspected_at`. Trials do not count."""

    def suspects(self) -> dict[Address, _Streak]:
        return {address: streak for address, streak in self.items() if streak.is_suspect}

    def on_good(self, address: Address, call: Call) -> None:
        if address in self:
            self._blame_inputs(self[address])
        for streak in {*self.suspects().values()}:
            streak.on_good_peer(call.header.line)
        self.proof += call.changed_at >= self.suspected_at
        if self.proof >= PROOF:
            self.limit = FAILURES_IN_A_ROW

    def on_bad(self, address: Address, call: Call, nodes: dict[str, list[Executor]], now: float) -> _Streak:
        streak = self.setdefault(address, _Streak(now))
        streak.length += 1
        if streak.is_suspect:
            streak.on_trial(call.header.line, now)
            streak.is_outlier |= self.proof >= PROOF
            return streak
        self.proof = 0
        limit = self.limit if call.came_at <= self.limit_until else FAILURES_IN_A_ROW
        half, node = sum(map(len, nodes.values())) / 2, [each.address for each in nodes.get(address[0], ())]
        lengths = [min(self[each].length, limit) for each in node if each in self]
        if len(lengths) == len(node) <= half and sum(lengths) >= 2 * limit:
            streak = _Streak(streak.began_at, sum(lengths), address[0])
            self.update(dict.fromkeys(node, streak))
        if streak.length >= limit:
            streak.is_suspect = True
            streak.held_since = streak.tried_at = self.suspected_at = now
            self.keep_to(half)
        return streak

    def keep_to(self, most: float) -> None:
        """End the oldest suspicions while there are too many. Those of outliers are last."""
        while len(suspects := self.suspects()) > most:
            self._blame_inputs(min(suspects.values(), key=attrgetter("is_outlier", "held_since")))

    def _blame_inputs(self, ended: _Streak) -> None:
        """End a streak by rule 3, and the suspicions that the new limit does not support."""
        limit = FACTOR * ended.length
        if limit > FAILURES_IN_A_ROW:
            self.limit = min(max(self.limit, limit), MAX_LIMIT)
            self.limit_until = max(self.limit_until, ended.began_at)
        for address, each in [*self.items()]:
            if each is ended or (each.is_suspect and not each.is_outlier and each.length < limit):
                del self[address]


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

    def fastest(self) -> Address:
        """Return the executor whose latest run was the shortest."""
        latest_s = dict(self.times_s)
        return min(latest_s, key=latest_s.__getitem__)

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
        self._functions = BoundedDict[tuple[str, str], _Function](MAX_FUNCTIONS)
        """By kind and name. Short functions without streaks are left out, to save their cost."""
        self._answered_at: dict[Address, float] = {}

    # --- what executors report ---

    def on_done(self, calls: Sequence[Call], address: Address, now: float) -> None:
        """Note that sent calls with one header have succeeded."""
        if (executor := self._table.executors.get(address)) is None:
            return
        call = calls[0]
        if now - call.changed_at < LEAST_SLOW_S and (executor.kind, call.header.name) not in self._functions:
            return
        function = self._function_of(call, executor, now)
        function.failing.on_good(address, call)
        seconds = self._run_time_s(calls, executor, now)
        usual_s = function.usual_s(address)
        if seconds is not None:
            function.times_s.append((address, seconds))
        if seconds is not None and seconds > max(FACTOR * usual_s, LEAST_SLOW_S):
            streak = function.slow.on_bad(address, call, self._table.nodes[executor.kind], now)
            streak.lost_s = seconds - usual_s
            if fastest := self._table.executors.get(function.fastest()):  # it has the code, too
                self._table.set_last_executor(call.header.name, fastest)
        else:
            function.slow.on_good(address, call)
        self._review(executor.kind, call.header.name, function)
        is_short = max(now - call.changed_at, self._usual_s(call)) < LEAST_SLOW_S
        if is_short and not (function.failing or function.slow or function.failing.limit > FAILURES_IN_A_ROW):
            del self._functions[executor.kind, call.header.name]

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
        key = executor.kind, call.header.name
        if (function := self._functions.get(key)) is None:
            function = self._functions[key] = self.suspected.get(key, _Function())
            if (usual_s := self._usual_s(call)) < LEAST_SLOW_S:  # its earlier runs were not noted
                function.times_s.append((executor.address, usual_s))
        function.ran_at = now
        return function

    def _usual_s(self, call: Call) -> float:
        return self._table.work_us(self._data.plans.functions_of(call.header.target)) / 1e6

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

    def on_sent(self, header: Header, executor: Executor, now: float) -> None:
        """Note that an executor gets a call. For a suspect, that is a trial."""
        name = header.name
        if self.is_suspect(name, executor):
            streak = self.suspected[executor.kind, name].suspects()[executor.address]
            if not self._is_held(streak, executor, name, now):
                streak.held_since = now
            streak.on_trial(header.line, now)

    def may_be_broken(self, kind: str, name: str, address: Address) -> bool:
        """Return whether an executor is a failing suspect, or has just failed while most others have not."""
        if (function := self._functions.get((kind, name))) is None or address not in function.failing:
            return False
        is_rare = 2 * len(function.failing) <= len(self._table.reporting[kind])
        return is_rare or function.failing[address].is_suspect

    def is_suspect(self, name: str, executor: Executor) -> bool:
        function = self.suspected.get((executor.kind, name))
        return function is not None and executor.address in function.suspects()

    def is_in_doubt(self, name: str, executor: Executor) -> bool:
        """Return whether an executor should get one call at a time: it is a suspect, or has just failed."""
        if (function := self._functions.get((executor.kind, name))) is None:
            return False
        return executor.address in function.failing or executor.address in function.suspects()

    def suspects(self, kind: str, header: Header, now: float) -> Iterator[tuple[Executor, policy.Suspicion]]:
        name = header.name
        if (function := self.suspected.get((kind, name))) is None:
            return
        for address, streak in function.suspects().items():
            if (executor := self._table.executors.get(address)) is None:
                continue
            is_failing = streak is function.failing.get(address)
            if self._is_held(streak, executor, name, now):
                backoff_s = max(0.0, streak.trial_at(header.line) - now)
                lost_s = streak.lost_s if streak.is_outlier else 0.0
                yield executor, policy.Suspicion(is_failing, lost_s, backoff_s, not backoff_s)
            else:
                yield executor, policy.Suspicion(is_failing, 0.0, 0.0, needs_trial=False)

    def _is_held(self, streak: _Streak, suspect: Executor, name: str, now: float) -> bool:
        """Return whether a suspect gets only trials: see rule 2."""
        function = self.suspected[suspect.kind, name]
        if streak.is_outlier or streak.good_runs or now < function.failing.suspected_at + PATIENCE_S:
            return True
        names = {other for _, other in self.suspected if self.is_suspect(other, suspect)}
        sessions, suspects = self._data.sessions.by_address, function.suspects()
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
                    forget_at = max(streak.backoff_end(), function.ran_at) + FORGET_S
                    if address not in executors or now > forget_at:
                        del streaks[address]
                streaks.keep_to(len(self._table.reporting[kind]) / 2)
            self._review(kind, name, function)
