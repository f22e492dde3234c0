"""Small cases of faults that the simulation (`tests/faults`) has found."""

from __future__ import annotations

from ray_sched.wire import jobs_pb2
from tests.core.jobs.head import HOUR, Head
from tests.core.jobs.test_clock_steps import step


def test_a_failed_attempt_that_only_the_journal_has_counts_against_its_rate(head: Head) -> None:
    head.ask(head.handler.jobs.on_limit, jobs_pb2.SetLimit(name="mail", rate=1, window_s=HOUR))
    head.submit("a", limit="mail", retries=1)
    head.is_disk_full = True
    head.fail()
    head.is_disk_full = False
    head.restart_ingress()
    head.later(60)
    assert not head.running
    head.later(HOUR)
    assert head.running == ["a"]


def test_a_job_from_when_the_clock_was_ahead_is_shelved_by_the_present_clock(head: Head) -> None:
    step(head, 24 * HOUR)
    head.submit("a", retries=20)
    step(head, -24 * HOUR)
    head.fail()
    while head.calls:  # until it is shelved
        head.later(60)
        head.fail()
    head.later(HOUR)
    assert head.running == ["a"]
