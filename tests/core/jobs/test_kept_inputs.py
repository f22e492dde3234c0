"""Jobs keep their inputs and large arguments through failures of the head."""

from __future__ import annotations

import pytest

from ray_sched.core.calls.destination import GIVEN
from ray_sched.core.values.blob_names import BLOBS
from ray_sched.ingress import job_handler
from ray_sched.kvs.store import Store
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import OK
from tests.core.jobs.actions import PLAIN
from tests.world.head import DAY, HOUR, Head
from tests.world.messages import CLIENT, PEER, given, header, value


def inputs_of_last_run(head: Head) -> dict[str, bytes]:
    return {**head.runs[-1].arguments().inputs}


def test_a_job_keeps_the_inputs_that_are_there_and_waits_for_other_jobs(head: Head) -> None:
    head.submit("plain", **PLAIN)
    head.submit("first", delay_s=DAY)
    head.submit("second", inputs=["plain", "first"])
    head.finish(7)
    head.later(1)
    head.lose_power()
    assert not head.running
    head.later(DAY)
    assert head.finish(8) == "first"
    assert inputs_of_last_run(head)["plain"] == value(7) and "first" in inputs_of_last_run(head)
    head.fail()
    head.lose_power(3 * DAY)
    head.retry("second")
    assert inputs_of_last_run(head)["plain"] == value(7) and "first" in inputs_of_last_run(head)
    assert head.finish() == "second"


def test_a_job_keeps_an_input_whose_row_expires_while_the_ingress_is_away(head: Head) -> None:
    head.submit("first")
    head.submit("second", inputs=["first"], delay_s=DAY)
    head.finish(7)
    head.now += 30 * DAY
    head.restart_ingress()
    head.later(1)
    assert head.running == ["second"] and inputs_of_last_run(head) == {"first": value(7)}


def test_a_job_gets_an_input_in_the_commit_that_ends_the_input(head: Head) -> None:
    head.submit("first")
    head.submit("second", inputs=["first"], delay_s=DAY)

    def refuse_later_commits(changes: object) -> None:
        head.is_disk_full = bool(head.files.jobs.by_ids(["first"])[0].ended_at)

    head.before_commit = refuse_later_commits
    head.finish(7)
    head.before_commit, head.is_disk_full = lambda changes: None, False
    head.lose_power(30 * DAY)
    head.later(1)
    assert head.running == ["second"] and inputs_of_last_run(head) == {"first": value(7)}


def test_a_large_input_of_a_job_goes_to_the_store(head: Head) -> None:
    head.submit("plain", **PLAIN)
    head.submit("job", inputs=["plain"], delay_s=HOUR)
    reference = cb.BlobRef(name="large", size=10**7, machines=["10.0.0.1"])
    head.node.outcomes.end(head.node.open[0], pb.Outcome(value=answer_forms.of_blob(reference)))
    head.later(1)
    blobs = head.owner.blobs
    assert blobs.of[head.calls["plain"]].is_uploading
    blobs.on_listed("10.0.0.1", [], [pb.KeptBlob(name="large")], head.now)
    head.later(1)
    head.lose_power(HOUR)
    key = answer_forms.blob_in(inputs_of_last_run(head)["plain"]).key
    assert key == BLOBS + "large" and head.files.jobs._read("SELECT key FROM uses") == [(key,)]


def offer_job_with_large_input(head: Head, **options: float) -> None:
    head.submit("plain", **PLAIN)
    reference = cb.BlobRef(name="large", size=10**7, machines=["10.0.0.1"])
    head.node.outcomes.end(head.node.open[0], pb.Outcome(value=answer_forms.of_blob(reference)))
    head.later(1)
    job = header(detached=True, has_futures=True, **options)
    batch = pb.Batch(header=job.raw, ids=["job"], arguments=[b""], inputs=[pb.InputIds(ids=["plain"])])
    head.replies.clear()
    head.handler.requests.on_submit(pb.Submit(batches=[batch]).SerializeToString(), PEER, head.now)
    head.later(1)
    assert not head.replies


def test_a_job_is_confirmed_when_the_store_has_its_large_input(head: Head) -> None:
    offer_job_with_large_input(head, delay_s=HOUR)
    assert head.handler.jobs_copying(head.now) == 1
    head.owner.blobs.on_listed("10.0.0.1", [], [pb.KeptBlob(name="large")], head.now)
    head.settle()
    assert [reply.body for reply in head.replies] == [OK.body] and not head.handler.jobs_copying(head.now)
    head.lose_power(HOUR)
    assert answer_forms.blob_in(inputs_of_last_run(head)["plain"]).key == BLOBS + "large"


def test_a_job_is_refused_if_the_store_refuses_its_large_input(head: Head) -> None:
    offer_job_with_large_input(head, delay_s=HOUR)
    head.owner.blobs.on_listed("10.0.0.1", [], [pb.KeptBlob(name="large", error="no space")], head.now)
    head.settle()
    [reply] = head.replies
    assert b"an input of this job cannot be persisted: no space" in reply.body
    head.lose_power(HOUR)
    assert not head.jobs() and not head.running


def test_a_job_that_ends_before_its_large_input_is_stored_is_confirmed(head: Head) -> None:
    offer_job_with_large_input(head)
    assert head.finish() == "job" and [reply.body for reply in head.replies] == [OK.body]


@pytest.mark.parametrize("is_durable", [True, False])
def test_a_job_that_fails_before_its_large_input_is_stored_can_be_run_again(
    stopped: Head, is_durable: bool
) -> None:
    head = stopped.up(is_durable=is_durable)
    head.submit("plain", **PLAIN)
    head.submit("job", inputs=["plain"])
    head.owner.results.depart(CLIENT, head.now)
    reference = cb.BlobRef(name="large", size=10**7, machines=["10.0.0.1"])
    head.node.outcomes.end(head.node.open[0], pb.Outcome(value=answer_forms.of_blob(reference)))
    head.later(1)
    head.fail()
    head.later(1)
    head.owner.blobs.on_listed("10.0.0.1", [], [pb.KeptBlob(name="large")], head.now)
    head.later(2)
    assert "plain" not in head.calls and head.retry("job").ids
    assert answer_forms.blob_in(inputs_of_last_run(head)["plain"]).key == BLOBS + "large"


def test_a_job_fails_if_the_plain_call_that_it_needs_is_lost(head: Head) -> None:
    head.submit("plain", **PLAIN)
    head.submit("job", inputs=["plain"])
    head.lose_power()
    assert "no longer available" in head.jobs(state="failed")["job"].error


def test_a_job_of_a_later_slice_gets_its_input_from_an_expired_row(head: Head) -> None:
    head.submit("first")
    head.submit("second", inputs=["first"], delay_s=DAY)

    def leave_out_second(changes) -> None:
        changes.rows = [row for row in changes.rows if row.id != "second"]

    head.before_commit = leave_out_second
    head.finish(7)
    head.before_commit = lambda changes: None
    head.lose_power(30 * DAY)
    head.later(1)
    assert head.running == ["second"] and inputs_of_last_run(head) == {"first": value(7)}


def test_arguments_that_the_store_has_lost_do_not_replace_those_of_a_job(head: Head) -> None:
    Store(head.files.jobs.path).close()
    head.submit("job", has_files=True, delay_s=10)
    stored = cb.Arguments(values=[cb.Value(shared="file", blob=cb.BlobRef(key=GIVEN + "lost"))])
    batch = pb.Batch(header=header(detached=True, has_files=True).raw, ids=["job"], replaces=True)
    batch.arguments.append(stored.SerializeToString())
    assert b"has lost" in head.ask(head.handler.requests.on_submit, pb.Submit(batches=[batch]))
    head.later(10)
    assert given(head.runs[-1]) == ["job"]


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("fails_at_once", [False, True])
def test_a_job_that_fails_just_before_a_restart_keeps_its_input(
    stopped: Head, monkeypatch: pytest.MonkeyPatch, is_large: bool, fails_at_once: bool
) -> None:
    head = stopped.up(is_durable=False)
    head.is_store_stuck = not is_large
    if fails_at_once:  # before its first commit
        monkeypatch.setattr(job_handler, "LAZY_S", 0.9)
    head.submit("plain", **PLAIN)
    head.submit("job", inputs=["plain"])
    head.owner.results.depart(CLIENT, head.now)
    large = answer_forms.of_blob(cb.BlobRef(name="large", size=10**7, machines=["10.0.0.1"]))
    head.node.outcomes.end(head.node.open[0], pb.Outcome(value=large if is_large else value(7)))
    head.settle()
    head.fail()
    head.later(is_large)
    head.is_store_stuck = False
    head.restart_ingress()
    head.owner.blobs.on_listed("10.0.0.1", [], [pb.KeptBlob(name="large")], head.now)
    head.owner.results.depart(CLIENT, head.now)
    for _ in range(3):
        head.later(HOUR)
    assert "plain" not in head.calls and head.retry("job").ids and head.running == ["job"]
    stored = answer_forms.of_blob(cb.BlobRef(name="large", size=10**7, key=BLOBS + "large"))
    assert inputs_of_last_run(head) == {"plain": stored if is_large else value(7)}
