"""A request times out only after silence."""

from __future__ import annotations

from types import SimpleNamespace

from ray_sched.client.transport.deadlines import Deadlines

TIMEOUT_S = 5.0


def sent_at_once(number: int) -> tuple[dict[int, SimpleNamespace], Deadlines]:
    requests = {
        each: SimpleNamespace(timeout_s=TIMEOUT_S, deadline=TIMEOUT_S) for each in range(1, number + 1)
    }
    return requests, Deadlines(requests)


def test_no_request_of_a_burst_times_out_while_the_scheduler_answers_earlier_ones() -> None:
    requests, deadlines = sent_at_once(100)
    for second in range(1, 91):
        del requests[second]
        deadlines.on_heard(second, second)
        assert [*deadlines.take_expired(second + 0.5)] == []
    assert [*deadlines.take_expired(90 + TIMEOUT_S)] == [*range(91, 101)]


def test_a_lost_request_times_out_although_later_ones_are_answered() -> None:
    requests, deadlines = sent_at_once(10)
    for number in range(2, 6):
        del requests[number]
        deadlines.on_heard(number, number - 1.0)
    assert [*deadlines.take_expired(TIMEOUT_S)] == [1]
