"""Small cases of faults that the simulation (`tests/faults`) has found."""

from __future__ import annotations

import os
from contextlib import closing
from unittest import mock

import pytest

from ray_sched.errors import KvsError, RaySchedError
from ray_sched.ingress.job_file import JobFile
from ray_sched.ingress.job_handler import SETTLE_S
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import jobs_pb2
from tests.core.jobs.actions import step
from tests.world.head import HOUR, Head
from tests.world.messages import PEER, header


def test_a_cancel_is_on_the_disk_when_it_returns_although_the_store_is_stuck(head: Head) -> None:
    head.submit("a", delay_s=10)
    head.is_store_stuck = True
    head.replies.clear()
    head.handler.requests.on_cancellation(pb.Cancellation(ids=["a"]).SerializeToString(), PEER, head.now)
    head.later(SETTLE_S)
    assert [cb.GenericResponse.FromString(reply.body).success for reply in head.replies] == [True]
    head.is_store_stuck = False
    head.lose_power(10)
    assert head.states() == {"a": ("cancelled", 0)}


def test_a_cancel_that_cannot_be_written_is_not_confirmed(head: Head) -> None:
    head.submit("a", delay_s=10)
    head.is_disk_full = True
    with pytest.raises(RaySchedError, match="the disk is full"):
        head.cancel("a")


def test_a_call_fails_if_its_input_is_refused_on_a_full_disk(head: Head) -> None:
    head.is_disk_full = True
    job = pb.Batch(header=header(detached=True).raw, ids=["job"], arguments=[b""])
    call = pb.Batch(header=header().raw, ids=["call"], arguments=[b""], inputs=[pb.InputIds(ids=["job"])])
    head.ask(head.handler.requests.on_submit, pb.Submit(batches=[job, call]))
    assert "the disk is full" in head.error("call")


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


def test_a_look_at_a_shelved_job_does_not_shorten_its_delay(head: Head) -> None:
    head.now, head.unix_s = head.now + 5, head.unix_s + 5  # without a heartbeat
    head.submit("a", delay_s=HOUR)
    head.watch("a")
    head.restart_ingress()
    head.later(HOUR - 2)
    assert not head.running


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


def test_a_shelved_job_keeps_no_call_that_has_waited_for_it(head: Head) -> None:
    head.submit("input", delay_s=HOUR)
    head.submit("waiter", inputs=["input"])
    head.cancel("waiter")
    head.later(1)
    assert "input" not in head.calls and not head.owner.inputs.is_used


def test_a_new_process_syncs_what_the_one_before_has_only_written(head: Head) -> None:
    """It confirms a job whose row it finds, without a commit."""
    head.close()
    file = JobFile(head.files.jobs.path, is_durable=True)
    with mock.patch("os.fdatasync", wraps=os.fdatasync) as sync, closing(file):
        file.open()
        assert sync.called


def test_a_job_keeps_its_lock_until_its_end_can_be_committed(head: Head) -> None:
    head.submit("a", lock="l", retries=1, result_key="result of a")
    head.submit("b", lock="l")
    head.is_store_stuck = True
    assert head.finish_all() == ["a"]
    head.is_store_stuck = False
    head.lose_power()
    head.later(60)
    assert head.finish_all() == ["a", "b"]


def test_a_delayed_job_that_is_run_again_keeps_its_place_in_a_restart(head: Head) -> None:
    head.submit("again", lock="l", delay_s=20)
    head.later(21)
    head.fail()
    head.submit("first", lock="l")
    head.retry("again")
    head.submit("last", lock="l")
    head.restart_ingress()
    assert head.finish_all() == ["first", "again", "last"]


@pytest.mark.parametrize("delay_s", [10, 1000], ids=["due soon", "shelved"])
def test_a_refused_job_does_not_come_back_beside_the_next_one_with_its_key(head: Head, delay_s: int) -> None:
    class KilledError(BaseException):
        pass

    def fail_to_sync(changes):
        if changes.rows:
            JobFile.commit(head.files.jobs, changes)
        if changes.rows or changes.removed:
            raise KvsError("the disk has not synced")

    def kill(changes):
        raise KilledError if changes.rows else KvsError("the disk is full")

    head.submit("other", key="other", delay_s=1000)
    head.before_commit = fail_to_sync
    with pytest.raises(RaySchedError, match="not synced"):
        head.submit("refused", key="order", delay_s=delay_s)
    head.before_commit = kill
    with pytest.raises(KilledError):
        head.submit("again", key="order", delay_s=delay_s)
    head.before_commit = lambda changes: None
    head.now += 990  # the restart loads shelved rows that are nearly due
    head.restart_ingress()
    head.later(11)
    assert sorted(head.finish_all()) == ["again", "other"]
