"""When a call counts as lost."""

from __future__ import annotations

from typing import Any

import pytest

from ray_sched.core.calls import lost_calls
from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.lost_calls import (
    BEFORE_CUT_S,
    GRACE_S,
    LAST_SENDS_S,
    MAX_PAUSE_S,
    DoneCalls,
    LostCallDetector,
    OpenCallReports,
    OpenCalls,
    SentCall,
    SuspectCall,
    Verdict,
    judge,
)
from ray_sched.core.placement.executor import Address

EXECUTOR_TIMEOUT_S = 15.0
A: Address = ("10.0.0.1", 0)
B: Address = ("10.0.0.2", 0)
C: Address = ("10.0.0.3", 0)


def to(key: str) -> Destination:
    return Destination(key, "", key, False, "base", False)


# --- which calls may be lost ---


class Ingress:
    """Processes that follow each other, and share the log."""

    def __init__(self) -> None:
        self._log: list[SentCall] = []
        self.start(100.0)

    def start(self, now: float) -> None:
        self.detector = LostCallDetector(self, now, EXECUTOR_TIMEOUT_S)

    def add(self, call: tuple[Any, ...]) -> None:
        at, executors, destination, continued = call
        self._log.append(SentCall(at, executors, Destination(*destination), continued))

    def snapshot(self, after=0.0, executors=None) -> list[SentCall]:
        return [*self._log]

    def send(self, key: str, now: float, *executors: Address, continued: bool = False) -> None:
        self.add((now, executors, to(key), continued))

    def check(self, now: float) -> list[str] | None:
        """The calls that are checked now; None if there is no check."""
        check = self.detector.next_check(now)
        return None if check is None else sorted({call.to.key for call in check.suspects()})

    def checked(self, *still_open: SuspectCall, now: float = 0.0) -> None:
        self.detector.checked(True, still_open, now)


@pytest.fixture
def ingress() -> Ingress:
    return Ingress()


def test_the_calls_of_an_executor_that_ended_are_checked_once_after_a_grace_period(ingress: Ingress) -> None:
    ingress.send("at A", 101.0, A)
    ingress.send("at both", 101.0, B, A)
    ingress.send("at B", 101.0, B)
    ingress.detector.executor_ended(A, 102.0)
    ingress.send("at the successor", 102.5, A)
    assert ingress.check(102.0 + GRACE_S - 0.1) is None
    assert ingress.check(102.0 + GRACE_S) == ["at A", "at both"]
    ingress.checked()
    assert ingress.check(200.0) is None


def test_calls_that_an_executor_has_reported_as_done_are_not_lost(ingress: Ingress) -> None:
    ingress.send("done", 101.0, A)
    ingress.send("its result may be on its way", 200.0 - BEFORE_CUT_S + 0.1, A)
    ingress.send("at B", 101.0, B)
    ingress.detector.done(A, 200.0)
    ingress.detector.done(A, 150.0)  # an older report
    ingress.detector.executor_ended(A, 201.0)
    assert ingress.check(205.0) == ["its result may be on its way"]
    ingress.checked(now=205.0)
    ingress.detector.executor_ended(A, 206.0)  # the next process reports it, too
    assert ingress.check(210.0) == []
    ingress.checked(now=210.0)
    ingress.send("at the successor", 211.0, A)
    ingress.detector.executor_ended(A, 212.0)
    assert ingress.check(220.0) == ["at the successor"]


def test_an_executor_knows_up_to_when_its_calls_are_done() -> None:
    calls = DoneCalls()
    assert calls.age_s((1, 0), 100.0) == 0.0, "there was none yet"
    assert calls.age_s((1, 5), 105.0) == 5.0, "all five are open"
    assert calls.age_s((5, 8), 110.0) == 10.0, "the first four are done"
    assert calls.age_s((6, 9), 115.0) == 10.0, "those that had arrived at 105 are done"
    assert calls.age_s((10, 9), 120.0) == 0.0, "all are done"


def test_a_long_call_is_never_reported_as_done(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_calls, "MAX_LOOKS", 3)
    calls = DoneCalls()
    ages = [calls.age_s((1, number), 100.0 + number) for number in range(1, 9)]
    assert ages == [None] * 8


def test_there_is_one_check_at_a_time_and_a_failed_one_is_repeated(ingress: Ingress) -> None:
    ingress.send("at A", 101.0, A)
    ingress.detector.executor_ended(A, 102.0)
    ingress.detector.not_sent(to("not sent"))
    assert ingress.check(105.0) == ["at A", "not sent"]
    ingress.detector.not_sent(to("later"))
    assert ingress.check(106.0) is None
    ingress.detector.checked(False, [], 0.0)
    assert ingress.check(107.0) == ["at A", "later", "not sent"]
    ingress.checked()
    assert ingress.check(108.0) is None


def test_open_calls_are_checked_again_with_growing_pauses(ingress: Ingress) -> None:
    call = SuspectCall((A,), to("open"), False, (("g", 0),))
    ingress.detector.not_sent(call.to)
    assert ingress.check(105.0) == ["open"]
    now, pauses = 105.0, []
    for _ in range(7):
        ingress.checked(call, now=now)
        started = now
        while (check := ingress.detector.next_check(now)) is None:
            now += 0.5
        assert check.suspects() == [call]
        pauses.append(now - started)
    assert pauses == [GRACE_S, 4.0, 8.0, 16.0, MAX_PAUSE_S, MAX_PAUSE_S, MAX_PAUSE_S]
    ingress.detector.checked(False, [], now)
    assert ingress.check(now) == ["open"]
    ingress.checked(now=now)
    assert ingress.check(now + 100.0) is None


def test_checks_of_other_calls_do_not_delay_those_of_open_ones(ingress: Ingress) -> None:
    ingress.detector.not_sent(to("open"))
    ingress.check(105.0)
    ingress.checked(SuspectCall((A,), to("open")), now=105.0)
    checked_at = []
    for step in range(1, 41):
        now = 105.0 + step / 2
        ingress.detector.not_sent(to("not sent"))
        check = ingress.detector.next_check(now)
        assert check is not None
        if check.open:
            checked_at.append(now)
        ingress.checked(*check.open, now=now)
    assert checked_at == [107.0, 111.0, 119.0]


def test_a_newly_open_call_is_checked_again_after_the_grace_period_and_not_before(ingress: Ingress) -> None:
    old, new = SuspectCall((A,), to("old")), SuspectCall((B,), to("new"))
    ingress.detector.not_sent(old.to)
    ingress.check(110.0)
    ingress.checked(old, now=110.0)
    ingress.detector.not_sent(new.to)
    assert ingress.check(111.5) == ["new"]
    ingress.checked(new, now=111.9)
    assert ingress.check(112.0) == ["old"]
    ingress.checked(old, now=112.1)  # its next check is 4 s later
    assert ingress.check(113.5) is None
    assert ingress.check(116.1) == ["new", "old"]


def test_the_calls_to_check_are_bounded_and_the_dropped_ones_counted(
    ingress: Ingress, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lost_calls, "MAX_NOT_SENT", 2)
    monkeypatch.setattr(lost_calls, "MAX_OPEN", 3)
    for number in range(5):
        ingress.detector.not_sent(to(f"{number}"))
    assert ingress.check(110.0) == ["0", "1"]
    assert ingress.detector.unchecked == 3
    ingress.checked(*(SuspectCall((A,), to(f"{number}")) for number in range(5)), now=110.0)
    assert ingress.check(120.0) == ["0", "1", "2"]
    assert ingress.detector.unchecked == 5


def test_the_calls_sent_shortly_before_a_connection_was_cut_are_checked(ingress: Ingress) -> None:
    # An earlier report of the cut may have been lost, but an executor that is silent for longer is removed.
    first = 200.0 - EXECUTOR_TIMEOUT_S - BEFORE_CUT_S
    ingress.send("long before", first, A)
    ingress.send("before", first + 0.1, A)
    ingress.send("just before", 200.0, A)
    ingress.send("after", 200.1, A)
    ingress.send("at B", 200.0, B)
    ingress.detector.reconnected(A, 2, 200.0)
    assert ingress.check(200.0 + GRACE_S - 0.1) is None
    assert ingress.check(200.0 + GRACE_S) == ["before", "just before"]
    ingress.checked(now=203.0)
    ingress.detector.reconnected(A, 2, 205.0)  # the same reconnections as before
    assert ingress.check(210.0) is None
    ingress.send("later", 211.0, A)
    ingress.detector.reconnected(A, 3, 212.0)
    assert ingress.check(214.0) == ["after", "just before", "later"]
    ingress.send("during the check", 230.0, A)
    ingress.detector.reconnected(A, 4, 232.0)
    ingress.detector.checked(False, [], 233.0)
    assert ingress.check(234.0) == ["after", "during the check", "just before", "later"]


def test_a_restarted_executor_counts_its_reconnections_from_zero(ingress: Ingress) -> None:
    ingress.detector.reconnected(A, 1, 101.0)
    ingress.detector.executor_ended(A, 120.0)
    assert ingress.check(122.0) == []
    ingress.checked(now=122.0)
    ingress.send("to the successor", 123.0, A)
    ingress.detector.reconnected(A, 1, 124.0)
    assert ingress.check(126.0) == ["to the successor"]


def test_after_the_ingress_was_killed_its_last_calls_and_continued_ones_are_checked(ingress: Ingress) -> None:
    ingress.send("sent", 110.0, A)
    ingress.send("continued", 111.0, A, continued=True)
    ingress.send("just before", 130.0 - LAST_SENDS_S / 2, A)
    ingress.send("the last", 130.0, B)
    ingress.start(135.0)
    assert ingress.check(135.0 + GRACE_S - 0.1) is None
    assert ingress.check(135.0 + GRACE_S) == ["continued", "just before", "the last"]
    ingress.checked()
    assert ingress.check(150.0) is None
    ingress.detector.executor_ended(A, 180.0)
    assert "sent" in (ingress.check(190.0) or ()), "the restart forgot a call"


def test_an_ingress_that_is_killed_before_the_check_leaves_it_to_the_next_one(ingress: Ingress) -> None:
    ingress.send("of the first", 110.0, A)
    ingress.start(120.0)
    ingress.send("of the second", 121.0, A)
    ingress.start(130.0)
    for _ in range(2):
        assert ingress.check(140.0) == ["of the first", "of the second"]
        ingress.detector.checked(False, [], 0.0)


@pytest.mark.parametrize("what", ["ended", "was cut off", "reports its cut only to the next Ingress"])
def test_a_restarted_ingress_knows_which_executors_ended_or_were_cut_off(ingress: Ingress, what: str) -> None:
    ingress.send("at A", 140.0, A)
    ingress.send("at B", 140.0, B)
    if what == "ended":
        ingress.detector.executor_ended(A, 149.0)
    elif what == "was cut off":
        ingress.detector.reconnected(A, 1, 149.0)
    ingress.send("the last", 150.0, B)
    ingress.start(152.0)
    if what.startswith("reports"):
        ingress.detector.reconnected(A, 1, 152.0)
    assert ingress.check(152.5) is None
    assert ingress.check(154.0) == ["at A", "the last"]


# --- which of them are lost ---


def call(*waited_for: tuple[str, int], continued: bool = False, cut: bool = False) -> SuspectCall:
    return SuspectCall((A, B), to("k"), continued, waited_for or None, cut)


def waits(*triggers: tuple[str, int]) -> OpenCalls:
    return OpenCalls([], [("k", each) for each in triggers])


RUNS = OpenCalls(["k"], [])
LOST, OPEN, IGNORED = "lost", "open", "neither"


@pytest.mark.parametrize(
    ("suspect", "reports", "outcome"),
    [
        (call(), OpenCallReports([OpenCalls(["other"], [])]), LOST),
        (call(), OpenCallReports([], unknown={A, B}), OPEN),
        (call(), OpenCallReports([], unknown={A, B}, foreign={A, B}), LOST),
        (call(), OpenCallReports([RUNS, waits(("g", 0))]), OPEN),
        (call(("g", 0)), OpenCallReports([RUNS, waits(("g", 0))]), OPEN),
        # An executor that answers late may have it.
        (call(), OpenCallReports([], late={B}), OPEN),
        (call(("g", 0)), OpenCallReports([], late={B}), OPEN),
        (call(), OpenCallReports([], late={C}), LOST),
        (call(continued=True)._replace(waited_for=()), OpenCallReports([], late={C}), OPEN),
        # It may wait for an executor that cannot answer.
        (call(("g", 0)), OpenCallReports([waits(("g", 0))], unknown={B}), OPEN),
        (call(("g", 0)), OpenCallReports([waits(("g", 0))], unknown={C}), LOST),
        # After a cut connection, all of its executors have to answer.
        (call(cut=True), OpenCallReports([]), LOST),
        (call(cut=True), OpenCallReports([], unknown={A}), OPEN),
        (call(cut=True), OpenCallReports([], late={A}), OPEN),
        (call(cut=True), OpenCallReports([RUNS]), OPEN),
        (call(cut=True), OpenCallReports([], unknown={A}, foreign={A}), IGNORED),
    ],
)
def test_a_call_is_lost_if_no_executor_can_have_it(
    suspect: SuspectCall, reports: OpenCallReports, outcome: str
) -> None:
    still_open = [suspect._replace(waited_for=None)] if outcome == OPEN else []
    assert judge([suspect], reports) == Verdict([suspect] if outcome == LOST else [], still_open)


def test_a_call_that_waits_for_the_same_triggers_at_two_checks_is_lost() -> None:
    reports = [waits(("h", 1)), waits(("g", 0))]
    first = judge([call()], OpenCallReports(reports))
    assert first == Verdict([], [call(("g", 0), ("h", 1))])
    assert judge(first.open, OpenCallReports(reports[::-1])) == Verdict(first.open, [])
    for progress in (waits(("h", 1)), waits(("g", 1), ("h", 1))):
        assert judge(first.open, OpenCallReports([progress])).lost == []


def test_a_continued_call_is_lost_if_two_checks_in_a_row_find_it_nowhere() -> None:
    nowhere = OpenCallReports([])
    first = judge([call(continued=True)], nowhere)
    assert first.lost == [] and first.open != []
    assert judge(first.open, nowhere) == Verdict(first.open, [])
    next_dag_runs = judge(first.open, OpenCallReports([RUNS]))
    assert next_dag_runs.lost == []
    assert judge(next_dag_runs.open, nowhere).lost == []
