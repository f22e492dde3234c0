"""Measures the executor time of calls that have been queued, and corrects what their accounts were charged.

An executor runs its calls in order, and reports how many are unfinished. So the time between two such reports
belongs to the calls that have ended. A function that waits for another call does not count as unfinished.

An *account* is the executor time of a client or a function, for fair sharing (`core/calls/shares.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.calls.shares import Account
from ray_sched.core.executors.executor import Executor

_NOBODY: Final = Account()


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
        self.account.correct(charged_us=used_us - self.charged_us, running_us=-self.charged_us)


@dataclass(slots=True)
class _Unfinished:
    since: float
    """When the first of the runs began."""
    runs: int = 0
    charges: deque[Charge] = field(default_factory=deque)

    def charge_overrun(self, now: float) -> None:
        """Charge the first runs for the time by which they have exceeded their estimate."""
        if self.charges:
            first = self.charges[0]
            more_us = max(0, round((now - self.since) * 1e6) - first.charged_us)
            first.charged_us += more_us
            first.account.correct(charged_us=more_us, running_us=more_us)


class Meter:
    def __init__(self, waiting: WaitingCalls) -> None:
        self._waiting = waiting
        self.executors: Final[dict[Executor, _Unfinished]] = {}
        """The executors with measured runs."""

    def on_sent(self, executor: Executor, charges: list[Charge], now: float) -> None:
        """Follow the latest runs of an executor."""
        unfinished = self.executors.get(executor) or self.executors.setdefault(executor, _Unfinished(now))
        runs = sum([each.runs for each in charges])
        if (earlier := len(executor.runs) - runs - unfinished.runs) > 0:  # they have skipped the queue
            charges = [Charge(_NOBODY, earlier, earlier * executor.runs[0]), *charges]
        for charge in charges:
            charge.account.correct(running_us=charge.charged_us)
            unfinished.charges.append(charge)
            unfinished.runs += charge.runs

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
        self.on_sent(executor, [], executor.sent_at)
        first = self.executors[executor].charges[0]
        if first.account is _NOBODY:
            first.account = self._waiting.lanes[executor.kind].any.shares.of(slow)
            first.account.charge(first.charged_us)
            first.account.correct(running_us=first.charged_us)

    def on_status(self, executor: Executor | None, now: float) -> None:
        """Settle the runs that an executor has finished."""
        if executor is None or (unfinished := self.executors.get(executor)) is None:
            return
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
            scale = (now - unfinished.since) * 1e6 / (sum([each.charged_us for each in ended]) or 1)
            unfinished.since = now
            for part in ended:
                part.settle(used_us := round(part.charged_us * scale))
                part.account.on_used(used_us)
                if part.on_measured is not None:
                    part.on_measured(used_us / 1e6)
        if executor.is_late:
            unfinished.charge_overrun(now)
        if not unfinished.runs:
            del self.executors[executor]

    def tick(self, now: float) -> None:
        """Charge the runs that take longer than expected. Call this at each heartbeat."""
        for executor, unfinished in [*self.executors.items()]:
            self.on_status(executor, now)  # it may have failed
            unfinished.charge_overrun(now)
