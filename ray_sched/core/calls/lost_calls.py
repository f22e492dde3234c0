"""When does a call count as lost?

A call is lost if it was sent and no executor has it any more. Its caller then gets an error value. This file
has the whole rule, and `ingress/lost_call_errors.py` carries it out.

First, `LostCallDetector` finds the calls that may be lost, in the log of all calls that the Ingress sent. A
call may be lost if

- an executor that it was sent to has ended since, and had not reported it as done,
- the connection to that executor was cut at about the time,
- the Ingress was killed shortly after it logged the call,
- the Ingress was killed and the call has a continuation, which comes back to the Ingress,
- or it could not be sent.

Then the executors are asked which calls they have, and `judge` decides. A call that no executor has is lost.
So is a call that only waits for triggers, if two checks in a row find it waiting for the same ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence, Set
from typing import Any, Final, NamedTuple, Protocol

from ray_sched.core.calls.destination import Destination
from ray_sched.core.placement.executor import Address
from ray_sched.wire import cloudburst_pb2 as cb

LOST_CALL_TIMEOUT_S: Final = 7200.0
"""Calls that were sent longer ago than this are not checked."""
GRACE_S: Final = 2.0
"""Time for messages on their way to an executor to arrive at the one that takes its place."""
LAST_SENDS_S: Final = 5.0
"""After a kill of the Ingress, only the calls that it logged in its last seconds may be unsent."""
BEFORE_CUT_S: Final = 5.0
"""A connection that is cut, or an executor that ends, can lose what was sent up to this long before."""
MAX_LOOKS: Final = 10_000
MAX_NOT_SENT: Final = 50_000
MAX_OPEN: Final = 150_000
"""Calls that are kept for another check. After a kill, this can be the whole call log."""
MAX_PAUSE_S: Final = 30.0
"""Longest time between two checks of open calls. It starts at `GRACE_S` and doubles."""


class SentCall(NamedTuple):
    """An entry of the call log."""

    at: float
    """Seconds of the node's monotonic clock."""
    executors: tuple[Address, ...]
    to: Destination
    continued: bool
    """Whether the call has a continuation, which comes back to the Ingress."""


ENDED: Final = Destination("", "", "", False, "gone", False)
"""Marks an entry that says when an executor was found to have ended, for the next Ingress process."""
CUT: Final = Destination("", "", "", False, "cut", False)
"""Marks an entry that says when an executor reported a cut connection."""


class SentCalls(Protocol):
    """The call log; see `ingress/call_log.py`."""

    def add(self, call: tuple[Any, ...]) -> None: ...
    def snapshot(self, after: float = ..., executors: Set[Address] | None = None) -> Iterable[SentCall]:
        """Return the present entries, at least those after this time for these executors. Calls wait
        while they are copied, and to read them is slow."""


TriggersSeen = tuple[str, int]
"""A function that waits for triggers, and how many of them it has."""


class OpenCalls(NamedTuple):
    """The unfinished calls of an executor, by the keys or ids of their results."""

    active: list[str]
    """Calls that run, or will run without a message from others."""
    waiting: list[tuple[str, TriggersSeen]]
    more: bool = False
    """Whether the executor has so many calls that it leaves others unread in its sockets."""


class SuspectCall(NamedTuple):
    executors: tuple[Address, ...]
    to: Destination
    continued: bool = False
    """Whether other executors may have it by now, because it has a continuation."""
    waited_for: tuple[TriggersSeen, ...] | None = None
    """What it waited for at the last check; None if there was none, or if an executor may have had it."""
    cut: bool = False
    """Whether the only reason is a cut connection: the executor still runs."""
    reason: str = ""
    """The text of the error value if the call is lost."""
    code: cb.CloudburstError = cb.EXECUTION_ERROR


class OpenCallReports(NamedTuple):
    """What the executors answered, and which of them did not."""

    calls: list[OpenCalls]
    late: Set[Address] = frozenset()
    """Executors that run and did not answer in time, or not completely."""
    unknown: Set[Address] = frozenset()
    """Executors that cannot answer: foreign ones, and those that are being restarted."""
    foreign: Set[Address] = frozenset()
    """Those of the unknown ones that never will."""


class Verdict(NamedTuple):
    lost: list[SuspectCall]
    open: list[SuspectCall]


def judge(calls: Iterable[SuspectCall], reports: OpenCallReports) -> Verdict:
    """Decide which calls are lost, except those that were sent over a cut connection to a foreign
    executor: it still runs, and will never say whether it has them."""
    active: set[str] = set()
    waiting: dict[str, list[TriggersSeen]] = {}
    for report in reports.calls:
        active.update(report.active)
        for key, triggers in report.waiting:
            waiting.setdefault(key, []).append(triggers)
    silent = {*reports.late, *reports.unknown}
    verdict = Verdict([], [])
    for call in calls:
        if call.cut and not reports.foreign.isdisjoint(call.executors):
            continue
        waits_for = tuple(sorted(waiting.get(call.to.key, ())))
        # An executor that is being restarted reads in its journal which calls it had, and answers them.
        may_have_it = silent if waits_for or call.cut else silent - reports.foreign
        if (
            call.to.key in active
            or not may_have_it.isdisjoint(call.executors)
            or (call.continued and reports.late)  # any of them may have the continuation
        ):
            verdict.open.append(call._replace(waited_for=None))
        elif (waits_for or call.continued) and waits_for != call.waited_for:
            verdict.open.append(call._replace(waited_for=waits_for))
        else:
            verdict.lost.append(call)
    return verdict


class DoneCalls:
    """Up to when the calls of an executor are done. Look at its journal periodically."""

    def __init__(self) -> None:
        self._looks: deque[tuple[float, int]] = deque(maxlen=MAX_LOOKS)
        """When the journal was looked at, and its latest call at that time."""

    def age_s(self, progress: tuple[int, int], now: float) -> float | None:
        """Return a time in seconds: all calls that arrived longer ago are done. None if that is not known.

        `progress` is that of the journal, see `PendingRecords`.
        """
        oldest, latest = progress
        self._looks.append((now, latest))
        while len(self._looks) > 1 and self._looks[1][1] < oldest:
            self._looks.popleft()
        at, latest_then = self._looks[0]
        return now - at if latest_then < oldest else None


Interval = tuple[float, float]
"""After the first time, and until the second."""


class Check(NamedTuple):
    sent_after: float
    before_restart: Iterable[SentCall]
    """What a killed Ingress logged, until it is checked once."""
    log: Iterable[SentCall]
    ended: dict[Address, Interval]
    """Executors that ended, and when they were sent the calls that may not be done. Later calls went to their
    successors."""
    cut: dict[Address, Interval]
    """Executors whose connection was cut, and when calls to them may have been lost."""
    not_sent: tuple[SuspectCall, ...]
    open: tuple[SuspectCall, ...]

    def suspects(self) -> list[SuspectCall]:
        """Return the calls that may be lost. This reads the log, which is too slow for the Ingress loop."""
        suspects = [*self.open, *self.not_sent]
        for call in self.log:
            if call.at > self.sent_after and call.to not in (ENDED, CUT):
                ended = [e for e in call.executors if _is_in(self.ended, e, call.at)]
                cut = [e for e in call.executors if not ended and _is_in(self.cut, e, call.at)]
                for ip, tid in (ended or cut)[:1]:
                    what = "ended" if ended else "was cut off"
                    reason = f"executor {ip}:{tid} {what} before this call was done; it may have run"
                    suspects.append(
                        SuspectCall(call.executors, call.to, call.continued, cut=not ended, reason=reason)
                    )
        reason = "the scheduler ended after it had accepted this call; it may have run"
        return suspects + [
            SuspectCall(call.executors, call.to, call.continued, reason=reason)
            for call in maybe_unsent(self.before_restart, self.sent_after)
        ]


def _is_in(intervals: dict[Address, Interval], executor: Address, sent_at: float) -> bool:
    since, until = intervals.get(executor, (0.0, 0.0))
    return since < sent_at <= until


def maybe_unsent(logged: Iterable[SentCall], sent_after: float) -> list[SentCall]:
    """Return the calls that a killed Ingress logged and may not have sent."""
    calls = list(logged)
    last = max((call.at for call in calls), default=0.0)
    return [
        call
        for call in calls
        if call.at > sent_after
        and call.to not in (ENDED, CUT)
        and (call.continued or call.at > last - LAST_SENDS_S)
    ]


class LostCallDetector:
    """There is one check at a time: `next_check` returns None until `checked` was called for the last one."""

    def __init__(self, log: SentCalls, now: float, executor_timeout_s: float) -> None:
        """`executor_timeout_s` limits how old a reported cut can be: a longer one ends the executor."""
        self._log = log
        self._executor_timeout_s = executor_timeout_s
        self._first_check_at = now + GRACE_S
        self._done: dict[Address, float] = {}
        """Until when each executor was sent calls that are all done, or are checked."""
        self._ended: dict[Address, Interval] = {}
        self._reconnections: dict[Address, int] = {}
        self._cut: dict[Address, Interval] = {}
        self._not_sent: dict[Destination, SuspectCall] = {}
        self._open: dict[Destination, tuple[SuspectCall, float]] = {}
        """Calls that were open at their last check, and when that was."""
        self._check_open_at, self._pause_s = 0.0, GRACE_S
        self._current: Check | None = None
        self.unchecked = 0
        """Calls that may be lost and were dropped, because there were too many."""
        self._take_over(log.snapshot(), now)

    def _take_over(self, logged: Iterable[SentCall], now: float) -> None:
        """Continue what a killed process before this one had to check."""
        unsent = maybe_unsent(logged, now - LOST_CALL_TIMEOUT_S)
        self._before_restart = logged if unsent else ()
        for (
            call
        ) in unsent:  # if this process is killed before the check, they are not too old for the next one
            if not call.continued:
                self._log.add((call.at, call.executors, tuple(call.to), True))
        for call in logged:
            if call.at <= now - LOST_CALL_TIMEOUT_S:
                continue
            if call.to == ENDED:
                _, at = self._ended.get(call.executors[0], (0.0, 0.0))
                self._ended[call.executors[0]] = 0.0, max(at, call.at)
            elif call.to == CUT:
                self._add_cut(call.executors[0], call.at)

    def done(self, address: Address, until: float) -> None:
        """An executor has done all calls that had arrived by then, and no other one is on its way."""
        self._done[address] = max(until - BEFORE_CUT_S, self._done.get(address, 0.0))

    def executor_ended(self, address: Address, now: float) -> None:
        since, _ = self._ended.get(address, (self._done.get(address, 0.0), now))
        self._ended[address] = since, now
        self._done[address] = now  # because the next process reports this end, too
        self._reconnections.pop(address, None)
        self._cut.pop(address, None)
        self._log.add((now, (address,), tuple(ENDED), False))

    def reconnected(self, address: Address, times: int, now: float) -> None:
        """An executor reports how often it was reconnected since its start."""
        if times != self._reconnections.get(address, 0):
            self._reconnections[address] = times
            self._add_cut(address, now)
            self._log.add((now, (address,), tuple(CUT), False))

    def _add_cut(self, address: Address, reported_at: float) -> None:
        cut_after = reported_at - self._executor_timeout_s - BEFORE_CUT_S
        since, _ = self._cut.get(address, (cut_after, 0.0))
        self._cut[address] = since, reported_at

    def not_sent(
        self, to: Destination, reason: str = "", code: cb.CloudburstError = cb.EXECUTION_ERROR
    ) -> None:
        if len(self._not_sent) < MAX_NOT_SENT:
            self._not_sent[to] = SuspectCall((), to, reason=reason, code=code)
        else:
            self.unchecked += 1

    def next_check(self, now: float) -> Check | None:
        """Return what has to be checked. None if there is nothing, or if the last check is not done."""
        if self._current is not None:
            return None
        started = now >= self._first_check_at
        ended, cut = [
            {a: (since, at) for a, (since, at) in each.items() if started and now >= at + GRACE_S}
            for each in (self._ended, self._cut)
        ]
        before_restart = self._before_restart if started else ()
        still_open: tuple[SuspectCall, ...] = ()
        if now >= self._check_open_at:  # two checks within the grace period would see the same
            still_open = tuple(call for call, at in self._open.values() if now - at >= GRACE_S)
        if not (ended or cut or before_restart or self._not_sent or still_open):
            return None
        after = min((since for since, _ in (*ended.values(), *cut.values())), default=now)
        self._current = Check(
            now - LOST_CALL_TIMEOUT_S,
            before_restart,
            self._log.snapshot(after, {*ended, *cut}) if ended or cut else (),
            ended,
            cut,
            tuple(self._not_sent.values()),
            still_open,
        )
        self._not_sent = {}
        return self._current

    def checked(self, succeeded: bool, still_open: Sequence[SuspectCall], now: float) -> None:
        """The current check is done, and found these calls open. If it did not succeed, it is repeated."""
        check, self._current = self._current, None
        assert check is not None
        if not succeeded:
            self._not_sent.update({call.to: call for call in check.not_sent})
            return
        checked_again = {call.to for call in check.open}
        for to in checked_again:
            self._open.pop(to, None)
        # Newly open calls are checked again soon, which delays no check of the others.
        if any(call.to not in checked_again for call in still_open):
            self._pause_s = GRACE_S
            at = now + GRACE_S
            self._check_open_at = min(at, self._check_open_at) if self._open else at
        elif checked_again:
            self._pause_s = min(2 * self._pause_s, MAX_PAUSE_S)
            self._check_open_at = now + self._pause_s
        for call in still_open:
            if len(self._open) < MAX_OPEN:
                self._open[call.to] = (call, now)
            else:
                self.unchecked += 1
        # An executor may have ended again during the check.
        self._ended = {a: times for a, times in self._ended.items() if times != check.ended.get(a)}
        self._cut = {a: times for a, times in self._cut.items() if times != check.cut.get(a)}
        self._done = {a: at for a, at in self._done.items() if at > check.sent_after}
        if check.before_restart:
            self._before_restart = ()
