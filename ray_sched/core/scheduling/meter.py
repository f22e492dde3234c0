"""Measures the executor time of calls, for their accounts (`core/calls/shares.py`).

A call is charged its expected run time when it leaves the queue, and that is corrected later. An executor
runs its calls in order, and reports how many are unfinished. So the time between two such reports belongs to
the calls that have ended.

Some calls leave that order before they end: async calls, calls with `threads`, and functions that wait for
other calls. They *overlap*. The accounts that occupy an executor together pay equal parts of its time.

The time of a call with a size counts once for each executor that it holds, or that its memory is worth.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from operator import attrgetter
from typing import Final

from ray_sched.core.calls.call import Call, Header
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.calls.shares import Account, Shares
from ray_sched.core.executors.executor import Executor
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.scheduling.sizes import Sizes

_NOBODY: Final = Shares().of(Call("", Header(b""), b"", 0.0))
"""Pays for the calls that have skipped the queue, because no other call waited."""
_count_of: Final = attrgetter("count")
_account_key: Final = attrgetter("turn", "header")


@dataclass(slots=True)
class Charge:
    """Consecutive runs of one account."""

    account: Account
    runs: int
    charged_us: int
    on_measured: Callable[[float], None] | None = None
    """Gets the time of the first runs that end, in seconds."""

    def take(self, runs: int) -> Charge:
        """Split off some of the runs."""
        part = Charge(self.account, runs, self.charged_us * runs // self.runs)
        self.runs -= runs
        self.charged_us -= part.charged_us
        return part

    def settle(self, used_us: int) -> None:
        self.account.add(used_us - self.charged_us, running_us=-self.charged_us)


@dataclass(slots=True)
class _Unfinished:
    """The calls of one executor."""

    split_at: float
    """Up to when the executor's time is divided between the `overlapping` accounts and the runs."""
    used_us: int = 0
    """The runs' part of the time since the first of them began."""
    overlapping: list[Account] = field(default_factory=list)
    weight: float = 1.0
    """How many executors its calls hold: see `Sizes.weight_at`."""
    runs: int = 0
    charges: deque[Charge] = field(default_factory=deque)

    def split(self, now: float) -> None:
        """Charge the overlapping calls for their part of the time until now."""
        held_us = round((now - self.split_at) * 1e6 * self.weight)
        part_us = held_us // (len(self.overlapping) + bool(self.runs) or 1)
        self.split_at = now
        self.used_us = self.used_us + part_us if self.runs else 0
        for account in self.overlapping:
            account.add(part_us)

    def settle(self, ended: list[Charge]) -> None:
        """Divide the runs' time by their estimates. A later run that overlaps has only just begun."""
        weights = [0 if each.account in self.overlapping else each.charged_us for each in ended]
        weights[0] = ended[0].charged_us
        scale = self.used_us / (sum(weights) or 1)
        self.used_us = 0
        for part, weight in zip(ended, weights, strict=True):
            part.settle(used_us := round(weight * scale))
            part.account.on_used(used_us)
            if part.on_measured is not None:
                part.on_measured(used_us / 1e6 / self.weight)

    def charge_overrun(self) -> None:
        """Charge the first runs for the time by which they have exceeded their estimate."""
        if self.charges:
            first = self.charges[0]
            more_us = max(0, self.used_us - first.charged_us)
            first.charged_us += more_us
            first.account.add(more_us, running_us=more_us)


class Meter:
    def __init__(self, waiting: WaitingCalls, table: ExecutorTable, sessions: Sessions, sizes: Sizes) -> None:
        self._waiting = waiting
        self._table = table
        self._sessions = sessions
        self._sizes = sizes
        self.executors: Final[dict[Executor, _Unfinished]] = {}
        """The executors with measured runs."""

    def on_sent(self, executor: Executor, charges: list[Charge], now: float) -> None:
        """Follow the latest runs of an executor."""
        unfinished = self.executors.get(executor) or self.executors.setdefault(executor, _Unfinished(now))
        unfinished.split(now)
        unfinished.weight = self.weight_at(executor)
        runs = sum([each.runs for each in charges])
        if (earlier := len(executor.runs) - runs - unfinished.runs) > 0:  # they have skipped the queue
            charges = [Charge(_NOBODY, earlier, earlier * executor.runs[0]), *charges]
        for charge in charges:
            charge.account.add(0, running_us=charge.charged_us)
            unfinished.charges.append(charge)
            unfinished.runs += charge.runs

    def weight_at(self, executor: Executor) -> float:
        return self._sizes.weight_at(executor) if self._sizes.is_active else 1.0

    def on_returned(self, executor: Executor, runs: int, oldest: Call | None) -> None:
        """Refund the last `runs` runs, which an executor has returned unstarted.

        `oldest` is the call that it is still running, if any.
        """
        unfinished = self.executors.get(executor)
        while unfinished is not None and runs and unfinished.charges:
            part = unfinished.charges[-1].take(min(runs, unfinished.charges[-1].runs))
            part.settle(0)
            runs -= part.runs
            unfinished.runs -= part.runs
            if not unfinished.charges[-1].runs:
                unfinished.charges.pop()
        if executor.is_late and executor.runs and oldest is not None:
            self._adopt(executor, oldest)

    def _adopt(self, executor: Executor, slow: Call) -> None:
        """Start charging for a slow call that was free because it skipped the queue. It now delays others."""
        if executor not in self.executors:
            self.on_sent(executor, [], executor.sent_at)
        charges = self.executors[executor].charges
        if charges and (first := charges[0]).account is _NOBODY:
            first.account = self._waiting.lanes[executor.kind].any.shares.of(slow)
            first.account.on_turn()
            first.account.add(first.charged_us, running_us=first.charged_us)

    def on_status(self, executor: Executor | None, now: float) -> None:
        """Settle the runs that an executor has finished."""
        if executor is None or (unfinished := self.executors.get(executor)) is None:
            return
        unfinished.split(now)
        unfinished.overlapping = self._overlapping(executor)
        ended = []
        while (runs := unfinished.runs - len(executor.runs)) > 0:
            if (first := unfinished.charges[0]).runs <= runs:
                part = unfinished.charges.popleft()
            else:
                part = first.take(runs)
                part.on_measured, first.on_measured = first.on_measured, None
            ended.append(part)
            unfinished.runs -= part.runs
        if ended:
            unfinished.settle(ended)
        unfinished.weight = self.weight_at(executor)
        if executor.is_late:
            unfinished.charge_overrun()
        if not (unfinished.runs or unfinished.overlapping):
            del self.executors[executor]

    def _overlapping(self, executor: Executor) -> list[Account]:
        """Return the accounts of the calls that an executor has started and no longer counts as runs."""
        session = self._sessions.by_address.get(executor.address)
        if session is None or not executor.reports:
            return []
        calls = session.calls.values()
        if (count := sum(map(_count_of, calls)) - len(executor.runs)) <= 0:
            return []
        oldest = [*islice(calls, count)]
        different = dict(zip(map(_account_key, oldest), oldest, strict=True))
        return [*dict.fromkeys(map(self._waiting.lanes[executor.kind].any.shares.of, different.values()))]

    def tick(self, now: float) -> None:
        """Charge the calls that have not ended. Call this at each heartbeat, after `Shares.forget_idle`."""
        for address in self._sessions.by_address if self._waiting.count else ():
            executor = self._table.executors.get(address)
            if executor is not None and executor not in self.executors and self._overlapping(executor):
                self.on_sent(executor, [], now)  # they have skipped the queue
        for executor, unfinished in [*self.executors.items()]:
            self.on_status(executor, now)  # it may have failed
            unfinished.charge_overrun()
