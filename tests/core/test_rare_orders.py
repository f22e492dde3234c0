"""Rare orders of events in which the simulation of faults (`tests/faults`) has found bugs.

Each is a transcript, because a seed leads to other events after any change of the simulation.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from ray_sched.core.calls.destination import GIVEN, ONCE
from ray_sched.core.calls.sessions import ENDED, SUCCESSOR_S
from ray_sched.core.calls.states import Delayed, NeedsArguments
from ray_sched.core.executors.executor import Status
from ray_sched.core.executors.executor_table import NO_EXECUTOR_S
from ray_sched.core.lifecycle.attempts import NO_EXECUTOR_DELAY_S, PROGRAM_GONE
from ray_sched.core.values.blob_names import COPY, REVOKED
from ray_sched.core.values.blobs import AWAY_S
from ray_sched.errors import RaySchedError
from ray_sched.wire import answer_forms, jobs_pb2
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.core.values.large_values import Keeping, in_file, submit
from tests.world.group import Group
from tests.world.head import HOUR, Head
from tests.world.messages import ADDRESS, CHAIN, CLIENT, DIAMOND, RUNNING, header, ids
from tests.world.pipelines import Pipelines, inputs_of, ip

EXECUTOR = "10.0.0.1", 0


@pytest.fixture
def stopped(tmp_path: Path) -> Iterator[Head]:
    with closing(Head(tmp_path)) as head:
        yield head


# --- executors ---


def test_the_death_of_an_executor_counts_if_it_is_reported_before_the_journal_is_read() -> None:
    group = Group(1)
    group.call(id="a")
    group.nodes[0].is_cut = True
    learn = group.learn

    def learn_late(*arguments: Any) -> None:
        group.handler.executors.died(EXECUTOR, False, 0, group.now)
        learn(*arguments)

    with mock.patch.object(group, "learn", learn_late):
        group.restart()
    group.later(SUCCESSOR_S + 1)
    assert ENDED in group.error("a")


def test_the_death_of_a_successor_counts_although_it_has_never_reported() -> None:
    group = Group(1)
    group.call(id="a")
    group.nodes[0].is_cut = True
    group.owner.sessions.on_died(EXECUTOR, 1, group.now, is_patient=True)
    group.later(SUCCESSOR_S + 1)
    assert not group.answers
    group.owner.sessions.on_died(EXECUTOR, 2, group.now)
    group.later(SUCCESSOR_S + 1)
    assert ENDED in group.error("a")


def test_an_executor_is_not_ignored_after_a_late_status_of_its_old_process() -> None:
    group = Group()
    old, new = (Status(*EXECUTOR, (), process=process, takes_runs=True) for process in (1, 2))
    group.table.on_status(new, group.now)
    group.table.on_status(group.table.missed_end(old), group.now)
    group.table.on_status(old, group.now)
    group.table.on_status(group.table.missed_end(new), group.now)
    group.table.on_status(new, group.now)
    assert group.table.executors[EXECUTOR].process == new.process


def test_a_cloudburst_executor_that_exits_during_a_restart_fails_its_calls() -> None:
    group = Group(**{"scheduler.silent_call_timeout_s": 30.0})
    group.cloudburst(0, "a", "b", "c")
    group.call(CHAIN, "a")
    group.restart()
    assert group.effects.fallbacks == []
    for _ in range(31):
        group.now += 1
        group.handler.tick(group.now)
        group.flush()
    assert [to.key for to, _ in group.effects.fallbacks] == ["a"]


def test_the_error_of_a_continued_dag_tells_its_client_not_to_retry() -> None:
    group = Group(1)
    group.end(*group.call(CHAIN, "a", key="k", retries=1, continuation=cb.Continuation(name=CHAIN)))
    group.end(*group.later(5))
    assert cb.Value.FromString(group.store()[ONCE + "a"]).error.is_final


# --- large results ---


def test_a_step_that_misses_an_input_after_its_dag_has_left_holds_nothing() -> None:
    group = Pipelines()
    group.make("input")
    [step] = group.needs("dag", "input", name=DIAMOND)
    group.cancel("dag", RUNNING)
    group.confirm()
    assert "dag" not in group.calls
    group.miss(step, "input")
    assert [*group.calls] == ["input"] and not group.owner.inputs.of


def test_a_busy_machine_keeps_its_results_through_a_restart_of_the_ingress() -> None:
    group = Pipelines()
    group.make("a")
    [busy] = group.needs("busy")
    group.nodes[0].is_cut = True
    group.restart()
    group.needs("b", "a")
    for _ in range(int(group.config.scheduler.executor_timeout_s + AWAY_S) + 2):
        group.owner.sessions.on_alive(group.nodes[0].status.address, group.now)  # it answers probes
        group.later(1)
    group.nodes[0].is_cut = False
    [run] = group.finish(busy) + group.later(2)
    assert answer_forms.blob_in(inputs_of(run)["a"]).machines == [ip(0)]


def test_the_order_to_store_a_result_is_revoked_when_its_machine_counts_as_lost() -> None:
    group = Keeping()
    tid = group.keep("a", key="k")
    revocation = REVOKED + group.names["a" + COPY]
    assert group.keys_ordered(tid) == [ONCE + "a"]
    assert revocation not in group.store()
    group.lose(tid)
    assert revocation in group.store()


def test_a_new_job_cannot_need_a_stand_in_whose_large_result_is_freed(stopped: Head) -> None:
    head = stopped.up()
    head.submit("plain", detached=False, caller=CLIENT, reply_to=ADDRESS)
    head.submit("job", inputs=["plain"], delay_s=HOUR)
    reference = cb.BlobRef(name="large", size=10**7, machines=[EXECUTOR[0]])
    head.node.outcomes.end(head.node.open[0], pb.Outcome(value=answer_forms.of_blob(reference)))
    head.later(1)
    head.owner.blobs.on_listed(EXECUTOR[0], [], [pb.KeptBlob(name="large")], head.now)
    head.later(2)
    head.lose_power()
    head.submit("in time", inputs=["plain"], delay_s=HOUR)
    head.owner.blobs.remove(head.calls["plain"])
    with pytest.raises(RaySchedError, match="'plain'"):
        head.submit("too late", inputs=["plain"])


def test_a_result_that_a_function_awaits_is_made_again_with_that_depth() -> None:
    """The function's executor may be the only one left, and takes only deeper calls."""
    group = Keeping(2)
    tid = group.keep("a", retries=1, key="k")
    lookup = pb.Lookup(names=["a"], caller="other", reply_to=ADDRESS, depth=1)
    group.ask(group.handler.requests.on_lookup, lookup)
    group.lose(tid)
    assert [(run.id, run.header.depth) for run in group.runs] == [("a", 0), ("a", 1)]


# --- large arguments ---


def test_no_call_waits_for_the_arguments_of_a_dead_client() -> None:
    group = Group(1)
    submit(group, "a", key="k")
    group.end(group.runs[0], pb.Outcome.NOT_SHARED)
    assert isinstance(group.calls["a"].state, NeedsArguments)
    group.owner.results.depart(CLIENT, group.now)
    group.handler.tick(group.now)
    assert group.calls["a"].outcome == pb.Outcome.NOT_RUN


def test_a_client_that_counts_as_dead_cannot_get_a_call_accepted_twice() -> None:
    group = Group(1)
    submit(group, "a", key="")
    group.owner.results.depart(CLIENT, group.now)
    group.end(group.runs[0], pb.Outcome.NOT_SHARED)
    assert group.calls["a"].state.error == PROGRAM_GONE
    submit(group, "a", key="")
    assert len(group.runs) == 1


def test_the_ingress_removes_the_stored_arguments_of_a_refused_call() -> None:
    """The refusal may come after the client's time-out, so the client cannot be relied on."""
    group = Group(1)
    batch = pb.Batch(header=header(has_files=True, limit="unknown").raw, ids=["a"])
    batch.arguments.append(in_file("a", GIVEN + "a"))
    group.ask(group.handler.requests.on_submit, pb.Submit(batches=[batch]))
    assert not group.calls and group.effects.removals == [GIVEN + "a"]


def test_a_job_that_is_run_again_has_no_client_to_notify(stopped: Head) -> None:
    head = stopped.up()
    fields = {"retries": 1, "has_files": True, "has_replaced_files": True}
    head.submit("a", caller=CLIENT, reply_to=ADDRESS, **fields)
    head.fail()
    head.later(60)
    head.fail()
    assert head.retry("a").ids and head.finish() == "a"
    assert {address for address, _ in head.effects.to_callers} == {ADDRESS}


# --- idempotency keys ---


def test_a_call_that_is_sent_again_stays_with_the_cancelled_call_that_it_has_joined() -> None:
    group = Group(2)
    [first] = group.call(id="first", key="k")
    group.call(id="second", key="k")
    group.cancel("first", RUNNING)
    assert group.call(id="second", key="k") == []
    group.end(first, pb.Outcome.CANCELLED)
    group.store()
    assert len(group.answers["second"]) == 1


def test_the_disk_gets_a_cancel_before_the_next_job_with_its_key(stopped: Head) -> None:
    head = stopped.up()
    head.submit("a", key="k", delay_s=10)
    head.is_store_stuck = True
    head.cancel_now("a")
    head.submit("b", key="k", delay_s=10)
    head.is_store_stuck = False
    head.lose_power(20)
    assert head.finish_all() == ["b"]


# --- limits and locks ---


@pytest.mark.parametrize("is_durable", [True, False])
def test_a_rate_keeps_an_unwritten_start_through_two_restarts(stopped: Head, is_durable: bool) -> None:
    head = stopped.up(is_durable=is_durable)
    head.ask(head.handler.jobs.on_limit, jobs_pb2.SetLimit(name="mail", rate=1, window_s=HOUR))
    head.submit("a", limit="mail", retries=1)
    head.is_disk_full = True
    head.fail()
    head.is_disk_full = False
    assert not head.files.jobs.starts()
    # Without `kvs.path`, the second process is killed before its first commit.
    with mock.patch.object(head, "settle", head.settle if is_durable else lambda: None):
        head.restart_ingress()
    head.restart_ingress()
    head.later(60)
    assert not head.running
    head.later(HOUR)
    assert head.running == ["a"]


def test_a_job_keeps_its_place_in_a_lock_through_a_long_pause_before_its_first_attempt() -> None:
    group = Group(**{"kvs.path": "in memory"})
    group.owner.delays.longest_timer_s = NO_EXECUTOR_DELAY_S / 2
    for id in "ab":
        group.call(id=id, lock="l", detached=True, caller="", reply_to="")
    group.later(NO_EXECUTOR_S + 3)
    assert isinstance(group.calls["a"].state, Delayed), "a shelved job would lose its place"
    assert ids(group.join(0) + group.later(NO_EXECUTOR_DELAY_S + 1)) == ["a"]


def test_a_lock_is_free_after_a_step_that_has_outlasted_its_job_and_a_restart() -> None:
    group = Group(3, **{"kvs.path": "in memory"})
    group.call(DIAMOND, "job", lock="l", detached=True, caller="", reply_to="")
    group.commit()
    group.call(id="next", lock="l")
    group.finish(group.runs[0])
    group.commit()
    _, left, right = group.runs
    group.end(left, pb.Outcome.FAILED)
    group.store()
    assert not group.restart(from_snapshot=True) + group.later(1)
    group.finish(right)
    group.store()
    assert ids(group.runs[3:]) == ["next"]
