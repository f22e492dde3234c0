from __future__ import annotations

import math
import os
from pathlib import Path
from typing import Any

import pytest

from ray_sched.core.calls.destination import ONCE
from ray_sched.core.jobs import ledger
from ray_sched.core.jobs.input_aliases import NamedInputs
from ray_sched.core.jobs.rows import Commit
from ray_sched.core.slices import finish
from ray_sched.errors import RaySchedError
from ray_sched.journal import journal_file
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import jobs_pb2
from tests.core.jobs.actions import PLAIN
from tests.world.head import DAY, FOR_STORE, HOUR, PROGRAM, Head
from tests.world.messages import ADDRESS, CHAIN, CLIENT, DIAMOND, error_of, given, header, value
from tests.world.node import Node
from tests.world.world import START

pytestmark = pytest.mark.heavy


def commits_of(head: Head) -> list[tuple[dict[str, str], int, int]]:
    """Note for each commit its states, and how many runs and replies were sent before it."""
    seen: list[tuple[dict[str, str], int, int]] = []

    def note(changes: Commit) -> None:
        seen.append(({row.id: row.state for row in changes.rows}, len(head.runs), len(head.replies)))

    head.before_commit = note
    return seen


# --- commits ---


@pytest.mark.parametrize("name", ["f", CHAIN, DIAMOND])
def test_acceptance_and_start_share_a_commit_that_comes_before_reply_and_run(head: Head, name: str) -> None:
    commits = commits_of(head)
    head.submit("a", name=name)
    assert commits == [({"a": "running"}, 0, 0)] and head.running == ["a"]


def test_without_a_path_nothing_waits_for_a_commit(stopped: Head) -> None:
    head = stopped.up(is_durable=False)
    head.is_disk_full = True
    head.submit("a")
    assert head.finish() == "a"
    head.is_disk_full = False
    assert head.states() == {"a": ("done", 1)}


def test_plain_calls_have_no_rows(head: Head) -> None:
    commits = commits_of(head)
    head.submit("a", **PLAIN)
    head.finish()
    assert not commits and not head.jobs()


def test_the_end_is_committed_after_the_result_is_stored_and_then_the_job_leaves(head: Head) -> None:
    head.submit("a")
    commits, head.is_store_stuck = commits_of(head), True
    head.finish(FOR_STORE)
    assert not commits
    head.is_store_stuck, head.is_disk_full = False, True
    head.settle()
    assert head.stored == {ONCE + "a": value(FOR_STORE)} and "a" in head.calls
    head.is_disk_full = False
    head.later(1)
    assert not head.calls and head.states() == {"a": ("done", 1)}


def test_a_full_disk_refuses_new_jobs_and_loses_none(head: Head) -> None:
    head.submit("a", "b")
    head.is_disk_full = True
    head.finish()
    for options in ({}, {"key": "k"}, {"delay_s": HOUR}, {"name": DIAMOND}):
        with pytest.raises(RaySchedError, match="the disk is full"):
            head.submit("new", **options)
    head.submit("plain", **PLAIN)
    assert head.finish_all() == ["plain"]
    head.is_disk_full = False
    head.later(5)
    assert head.finish_all() == ["b"]
    assert head.states() == {"a": ("done", 1), "b": ("done", 1)}
    assert head.submit("new", key="k") == head.finish() == "new"


@pytest.mark.parametrize("change", ["a job joins it", "a function waits for it"])
def test_a_running_call_is_not_sent_again_if_its_changed_row_is_not_written(head: Head, change: str) -> None:
    head.submit("a", key="k", **PLAIN)
    head.is_disk_full = True
    if change == "a job joins it":
        head.owner.submit(header(detached=True, key="k"), ["b"], [b""], head.now)
    else:
        head.owner.depths.require(head.calls["a"], 1)
    head.later(1)
    head.is_disk_full = False
    head.later(5)
    assert head.finish_all() == ["a"] and len(head.runs) == 1


@pytest.mark.parametrize("result_key", ["", "out"])
def test_a_job_that_is_refused_after_a_restart_gets_its_error(head: Head, result_key: str) -> None:
    head.owner.submit(header(detached=True, result_key=result_key), ["a"], [b""], head.now)
    head.handler.save()  # the journal has it, and the disk does not
    head.is_disk_full = True
    head.restart_ingress()
    head.later(5)
    assert "the disk is full" in error_of(head.answers["a"][-1])


def test_new_jobs_leave_the_last_space_to_accepted_ones(head: Head, monkeypatch: pytest.MonkeyPatch) -> None:
    head.submit("a", "b")
    monkeypatch.setattr(os, "statvfs", lambda path: os.statvfs_result((4096, 4096, *[100] * 8)))
    with pytest.raises(RaySchedError, match=r"the disk of .*store\.db is full: free some space"):
        head.submit("c")
    head.submit("b")
    assert head.finish_all() == ["a", "b"]


def test_a_result_that_the_store_refuses_is_in_the_row_or_fails_its_job(head: Head) -> None:
    head.submit("small", "large")
    head.store_error = "the store is full"
    head.finish(FOR_STORE)
    head.finish(bytes(100_000))
    head.lose_power()
    assert head.result("small") == value(FOR_STORE)
    assert "the store is full" in error_of(head.result("large"))
    assert head.retry("large").ids and given(head.runs[-1]) == ["large"]


# --- restarts ---


def test_after_a_loss_of_power_jobs_go_on_in_their_order(head: Head) -> None:
    ids = ["z", "a", "m", "b"]
    for id in ids:
        head.submit(id)
    head.finish(7)
    head.lose_power()
    assert given(head.runs[-1]) == ["m"] and head.finish_all() == ["m", "b"]
    assert head.result("z") == value(7)
    assert ledger.INTERRUPTED in error_of(head.result("a"))
    assert [*head.states().items()] == [(id, ("failed" if id == "a" else "done", 1)) for id in ids]


@pytest.mark.parametrize("name", ["f", DIAMOND])
@pytest.mark.slow
def test_a_job_that_brings_the_machine_down_does_not_loop(head: Head, name: str) -> None:
    head.submit("a", name=name, retries=2)
    for _ in range(5):
        head.lose_power()
        head.later(1)
    assert len(head.runs) == 3 and head.states() == {"a": ("failed", 3)}


def test_the_journal_is_the_finer_truth(head: Head) -> None:
    head.submit("a", "b")
    head.is_store_stuck = True
    head.finish(FOR_STORE)
    head.is_store_stuck = False
    head.restart_ingress()
    assert head.states() == {"a": ("done", 1), "b": ("running", 1)}
    assert head.finish_all() == ["b"] and len(head.runs) == 2 and not head.calls.keys() - {"a"}


def test_the_journal_of_another_boot_is_ignored(
    head: Head, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    head.submit("a", "b")
    head.submit("plain", **PLAIN)
    monkeypatch.setattr(journal_file, "BOOT_ID", tmp_path / "none")
    head.lose_power(keeps_journal=True)
    assert head.finish_all() == ["b"]


def test_a_journal_does_not_repeat_what_has_ended_without_it(head: Head, tmp_path: Path) -> None:
    head.submit("a", "b")
    journal = (tmp_path / "runtime" / "table").read_bytes()
    head.finish_all()
    head.close()
    (tmp_path / "runtime" / "table").write_bytes(journal)
    head.restart_ingress()
    assert not head.calls and head.states() == {"a": ("done", 1), "b": ("done", 1)}


def test_jobs_wait_for_executors_after_a_start(head: Head) -> None:
    head.submit("a", "b")
    head.finish()
    head.submit("c")
    head.submit("d", name=DIAMOND)
    del head.nodes[0]
    head.lose_power()
    head.handler.table.to_add["cpu"] = "no further one can start"
    for _ in range(10):
        head.later(40)
    head.nodes[0] = Node(("10.0.0.1", 0))
    head.later(10)
    assert {*head.finish_all()} == {"c", "d"}


@pytest.mark.slow
def test_pauses_grow_to_an_hour_and_outlive_the_machine(head: Head) -> None:
    head.submit("a", retries=30)
    delays = []
    for _ in range(20):
        head.fail()
        delays.append(head.jobs()["a"].due_at - head.unix_s)
        if delays[-1] > 100:
            head.lose_power(delays[-1] - 20)
            assert not head.running and head.jobs()["a"].error == "ValueError: no"
        head.later(100)
    assert delays[0] < 1 and delays[-1] > HOUR / 2 - 1 and max(delays) <= HOUR
    assert head.states() == {"a": ("running", 21)}


# --- delays ---


@pytest.mark.parametrize("delay", [{"delay_s": 20}, {"delay_s": DAY}, {"at_unix_s": START + DAY}])
@pytest.mark.parametrize("failure", ["turn", "restart_ingress", "lose_power", "down_and_up"])
def test_a_delayed_job_starts_at_its_time(head: Head, delay: dict[str, Any], failure: str) -> None:
    head.submit("b", "a", **delay)
    getattr(head, failure)()
    assert "it is due in" in str(finish(head.handler.why("a", head.now)))
    head.later(delay.get("delay_s", DAY) - 2)
    assert not head.running
    head.later(3)
    assert head.finish_all() == ["b", "a"]


@pytest.mark.parametrize(
    "options", [{"delay_s": -1}, {"delay_s": math.nan}, {"at_unix_s": math.inf}, {"delay_s": 1, **PLAIN}]
)
def test_a_wrong_delay(head: Head, options: dict[str, Any]) -> None:
    with pytest.raises(RaySchedError, match="delay"):
        head.submit("a", **options)


def test_a_job_that_is_not_nearly_due_is_only_a_row(stopped: Head) -> None:
    head = stopped.up(**{"scheduler.max_waiting_calls": 1})
    ids = [f"{PROGRAM}-{number}" for number in range(4)]
    head.submit(*ids, delay_s=DAY)
    assert not head.calls and not head.owner.delays.timers
    head.submit(ids[0], delay_s=1)
    head.later(5)
    assert not head.calls and not head.running
    assert head.cancel(ids[1]) and head.watch(ids[2]) == "held"
    head.later(DAY)
    assert head.finish_all() == [ids[0], *ids[2:]] and ids[2] in head.answers


def test_a_program_is_cancelled_with_its_shelved_jobs(head: Head) -> None:
    head.submit(f"{PROGRAM}-1", "other", delay_s=DAY)
    assert head.cancel(PROGRAM)
    head.lose_power()
    assert [*head.states().values()] == [("cancelled", 0), ("waiting", 0)]


def test_many_due_jobs_come_into_memory_by_and_by(head: Head, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger, "LOADED_AT_ONCE", 2)
    monkeypatch.setattr(ledger, "MAX_LOADED", 5)
    ids = [f"job {number}" for number in range(12)]
    head.submit(*ids, delay_s=HOUR)
    head.lose_power(DAY)
    assert len(head.calls) == 5
    assert head.finish_all() == ids


# --- keys ---


@pytest.mark.parametrize("options", [{}, {"delay_s": HOUR}, PLAIN])
def test_a_key_holds_until_an_hour_after_the_end(head: Head, options: dict[str, Any]) -> None:
    head.submit("busy")
    head.submit("a", key="k", **options)
    head.lose_power()
    assert head.submit("b", key="k", **options) == "a"
    with pytest.raises(RaySchedError, match="different arguments"):
        head.submit("c", key="k", arguments_hash=b"other", **options)
    head.later(2 * HOUR)
    assert head.finish(7) == "a"
    head.later(HOUR - 60)
    assert head.submit("d", key="k") == "a"
    head.lose_power()
    assert head.result("k") == value(7)
    assert head.submit("e", key="k") == "a" and head.submit("f", key="k", name="g") == "f"
    head.later(120)
    assert head.submit("g", key="k") == "g"


def test_a_key_holds_while_its_call_is_in_memory_as_an_input(head: Head) -> None:
    head.submit("a", key="k")
    head.finish(7)
    head.lose_power()
    head.submit("reader", inputs=["a"])
    head.later(2 * ledger.RECALLED_S)
    assert head.submit("b", key="k") == "a"


def test_an_input_stays_the_call_that_it_has_joined_when_another_has_the_key(head: Head) -> None:
    def id_for(joined: str) -> list[str]:
        alias = pb.InputAlias(name="b", id="b", header=header("f", key="k").raw, joined=joined)
        return NamedInputs(head.handler.jobs.ledger, pb.InputIds(ids=["b"], aliases=[alias]), head.now).ids

    head.submit("busy")
    assert [head.submit(id, key="k", key_ttl_s=0) for id in "ab"] == ["a", "a"]
    head.finish(1)
    assert head.submit("c", key="k", key_ttl_s=0) == "c"
    assert (id_for("a"), id_for("")) == (["a"], ["c"])


def test_a_cancelled_job_with_an_input_leaves_no_timer(head: Head) -> None:
    head.submit("a")
    head.submit("b", inputs=["a"], delay_s=DAY)
    assert head.handler.owner.delays.timers and head.cancel("b")
    head.later(1)
    assert not head.handler.owner.delays.timers


def test_the_key_of_a_cancelled_job_is_free(head: Head) -> None:
    head.submit("a", key="k", delay_s=DAY)
    assert head.cancel("k")
    head.lose_power()
    assert head.submit("b", key="k") == "b"


# --- lists, and failed jobs ---


def test_a_list_has_what_is_asked_for(head: Head) -> None:
    head.submit("a", name="mail~1234", key="k")
    head.later(10)
    head.fail()
    head.later(10)
    head.submit("b", "c", name="mailbox")
    head.submit("keyed", key="k", **PLAIN)
    job = head.jobs()["a"]
    assert (job.function, job.key, job.error, job.traceback) == (
        "mail~1234",
        "k",
        "ValueError: no",
        "line 17",
    )
    assert [round(at - START) for at in (job.accepted_at, job.started_at, job.ended_at)] == [0, 0, 10]
    assert [*head.jobs(function="mail")] == [*head.jobs(state="failed")] == ["a"]
    assert [*head.jobs(since=START + 5)] == ["a", "b", "c"] and [*head.jobs(since=START + 15)] == ["b", "c"]
    assert [*head.jobs(ids=["c", "x"])] == ["c"]
    request, pages = jobs_pb2.ListJobs(limit=2, newest_first=True), []
    for _ in range(2):
        page = jobs_pb2.JobPage.FromString(head.ask(head.handler.jobs.on_list, request))
        pages.append([job.id for job in page.jobs])
        request.page = page.next_page
    assert pages == [["c", "b"], ["a"]] and not request.page
    with pytest.raises(RaySchedError, match="state must be one of"):
        head.jobs(state="lost")


def test_failed_jobs_are_kept_for_a_week_and_others_for_a_day(head: Head) -> None:
    head.submit("a", "b")
    head.fail()
    head.finish()
    head.later(DAY + 1)
    assert [*head.jobs()] == ["a"] and not head.watch("b")
    assert head.handler.status(head.now)["failed_jobs"] == 1
    head.later(6 * DAY)
    assert not head.files.jobs.by_ids(["a", "b"]) and head.handler.status(head.now)["failed_jobs"] == 0


@pytest.mark.parametrize("failure", ["turn", "lose_power"])
def test_a_failed_job_runs_again_with_its_id_and_all_its_retries(head: Head, failure: str) -> None:
    head.submit("a", retries=1, key="k", caller=CLIENT, reply_to=ADDRESS)
    for _ in range(2):
        head.fail()
        head.later(1)
    getattr(head, failure)()
    assert "ValueError" in error_of(head.result("a"))
    retried = head.retry("a", "x")
    assert retried.ids == ["a"] and "no such job" in retried.refused["x"]
    assert "it is running" in head.retry("a").refused["a"]
    assert ONCE + "a" not in head.stored and head.watch("a") == "sent" and not head.answers
    assert head.submit("b", key="k") == "a"
    head.restart_ingress()
    head.fail()
    head.later(1)
    assert given(head.runs[-1]) == ["a"] and head.finish(7) == "a"
    assert head.result("a") == value(7) and head.states() == {"a": ("done", 2)} and not head.jobs()["a"].error


def test_the_oldest_waiting_job_counts_from_its_time(head: Head) -> None:
    head.submit("busy")
    head.submit("a", delay_s=HOUR)
    assert head.handler.status(head.now)["oldest_waiting_job_s"] == 0
    head.later(HOUR + 100)
    status = head.handler.status(head.now)
    assert (status["waiting_jobs"], round(status["oldest_waiting_job_s"])) == (1, 100)


def test_the_dag_of_a_waiting_job_is_kept_each_hour(head: Head) -> None:
    kept: list[Any] = []
    head.keep_dags = kept.append  # type: ignore[method-assign]
    head.submit("a", name=CHAIN, delay_s=2.5 * HOUR)
    for _ in range(5):
        head.later(HOUR)
        head.finish_all()
    assert kept == [[CHAIN]] * 3


# --- a stop ---


def test_from_the_drain_on_only_running_calls_go_on(head: Head) -> None:
    head.submit("dag", name=DIAMOND)
    head.submit("job")
    head.submit("waiting dag", name=DIAMOND)
    head.submit("plain", **PLAIN)
    assert head.handler.drain(head.now) == 1 and not head.handler.status(head.now)["takes_calls"]
    with pytest.raises(RaySchedError, match="the group was stopped"):
        head.submit("refused", **PLAIN)
    head.submit("nested", depth=1, **PLAIN)
    head.submit("late job", depth=1)
    assert "the group was stopped" in head.error("plain")
    assert sorted(head.finish_all()) == ["dag"] * 4 + ["nested"]
    assert head.handler.drain(head.now) == 0
    head.down_and_up()
    assert {*head.finish_all()} == {"job", "waiting dag", "late job"}
    assert {*head.states().values()} == {("done", 1)}


@pytest.mark.parametrize("name", ["f", DIAMOND])
@pytest.mark.parametrize(("retries", "outcome"), [(0, ("failed", 1)), (1, ("done", 2))])
def test_a_job_that_runs_at_the_stop_loses_an_attempt(
    head: Head, name: str, retries: int, outcome: Any
) -> None:
    head.submit("a", name=name, retries=retries)
    head.down_and_up()
    head.later(1)
    head.finish_all()
    assert head.states() == {"a": outcome}


def test_without_a_path_jobs_end_with_the_group(stopped: Head) -> None:
    head = stopped.up(is_durable=False)
    head.submit("a", "b", retries=1, caller=CLIENT, reply_to=ADDRESS)
    head.handler.stop(head.now)
    assert "was stopped before" in head.error("a") and "did not start" in head.error("b")


@pytest.mark.parametrize("has_files", [False, True])
def test_a_plain_call_becomes_a_job_when_a_job_has_its_key(head, has_files):
    head.submit("first", retries=1)
    head.submit("plain", key="k", detached=False, has_files=has_files)
    assert head.submit("job", key="k") == "plain"
    assert (
        head.states()["plain"] == ("waiting", 0) and head.handler.jobs.status(head.now)["waiting_jobs"] == 1
    )
    head.down_and_up()
    head.later(1)
    assert sorted(head.finish_all()) == ["first", "plain"]
    assert [given(run) for run in head.runs if run.id == "plain"] == [["job" if has_files else "plain"]]


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_failed_job_does_not_run_again_beside_the_call_that_has_its_key(head: Head, has_ended) -> None:
    head.submit("a", key="k")
    head.fail()
    head.later(2 * HOUR)
    head.submit("b", key="k")
    if has_ended:
        head.finish()
        head.down_and_up()
    assert head.retry("a").refused == {"a": "call b now holds its idempotency key, and replaces it"}


def test_only_one_of_two_failed_jobs_with_one_key_runs_again(head: Head) -> None:
    for id in "ab":
        head.later(2 * HOUR)
        head.submit(id, key="k")
        head.fail()
    assert head.retry("a", "b").ids == ["a"]
    assert head.submit("c", key="k") == "a" and head.finish_all() == ["a"]
    head.down_and_up()
    assert head.submit("d", key="k") == "a"


def test_a_lost_call_is_not_listed_although_a_job_has_kept_its_result(head: Head) -> None:
    head.submit("plain", detached=False)
    head.submit("job", inputs=["plain"], retries=1)
    head.finish()
    head.lose_power()
    assert "plain" in head.calls
    reply = head.ask(head.handler.requests.on_lookup, pb.Lookup(names=["plain", "job"]))
    assert [*pb.CallStates.FromString(reply).states] == ["job"]
