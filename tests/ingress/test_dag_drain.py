"""A deleted DAG refuses new calls, and has drained when its accepted calls have ended."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ray_sched.core.calls.dag_ids import DagId
from ray_sched.core.catalog.registry import KnownDag
from ray_sched.core.catalog.updates import Update
from ray_sched.core.slices import finish
from ray_sched.errors import RaySchedError
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import jobs_pb2
from tests import dags
from tests.world.head import DAY, HOUR, Head
from tests.world.messages import CHAIN, DIAMOND, header


@pytest.fixture
def head(tmp_path: Path) -> Iterator[Head]:
    with closing(Head(tmp_path).up()) as head:
        yield head


def delete(head: Head, name: str, successor: cb.Dag | None = None) -> None:
    """Delete a DAG. `successor` is then created with its name."""
    changes = {name: successor and KnownDag(successor, generation=1).serialized()}
    head.handler.learn(Update(1, 1, dags=changes, draining={DagId(name): head.plans[name].raw}), head.now)


def has_drained(head: Head, dag: str) -> bool:
    head.handler.work.now = head.now
    drained = finish(head.handler.drained_dags([DagId(dag)]))
    head.settle()
    return DagId(dag) in drained


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("dag", [CHAIN, DIAMOND])
def test_accepted_calls_finish_and_new_ones_are_refused(head: Head, dag: str, restarts: bool) -> None:
    head.submit("retried", "queued", name=dag, retries=1)
    head.submit("soon", name=dag, delay_s=10)
    delete(head, dag)
    if restarts:
        head.restart_ingress()
        delete(head, dag)
    head.submit("queued", name=dag, retries=1)  # its client has missed the reply
    with pytest.raises(RaySchedError, match="it was deleted"):
        head.submit("new", name=dag)
    head.fail()
    for seconds in 1, 10:
        head.later(seconds)
        assert not has_drained(head, dag)
        head.finish_all()
    assert has_drained(head, dag)
    assert head.states() == {
        "retried": ("done", 2),
        "queued": ("done", 1),
        "soon": ("done", 1),
    }


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("name", [CHAIN, DIAMOND])
def test_each_call_runs_the_dag_that_had_the_name_when_it_was_accepted(
    head: Head, name: str, restarts: bool
) -> None:
    old, successor = {*head.plans[name].names}, dags.dag(name, "a", "new")
    head.submit("retried", "queued", name=name, retries=1)
    head.submit("soon", name=name, delay_s=10)
    delete(head, name, successor)
    head.submit("later", name=name, delay_s=20)
    head.submit("shelved", name=name, delay_s=HOUR)
    if restarts:
        head.restart_ingress()
        delete(head, name, successor)
    head.fail()
    for seconds in 1, 10:
        head.later(seconds)
        assert not has_drained(head, name)
        head.finish_all()
    assert has_drained(head, name), "the calls of the new DAG do not count"
    head.later(HOUR)
    head.finish_all()
    ran = defaultdict[str, set[str]](set)
    for run in head.runs:
        ran[run.id].update(run.header.functions)
    new = {"a", "new"}
    assert ran == {"retried": old, "queued": old, "soon": old, "later": new, "shelved": new}


def test_a_schedule_calls_the_next_dag_of_its_name(head: Head) -> None:
    schedule = jobs_pb2.Schedule(name="report", cron="0 * * * *", header=header(CHAIN, is_dag=True).raw)
    head.ask(head.handler.jobs.on_schedule, schedule)
    delete(head, CHAIN, dags.dag(CHAIN, "new"))
    head.later(HOUR)
    assert [run.header.functions for run in head.runs] == [("new",)]


def test_a_dag_that_still_accepts_calls_has_not_drained(head: Head) -> None:
    assert not has_drained(head, CHAIN)


def test_a_continuation_counts_as_a_call(head: Head) -> None:
    head.submit("before", name=DIAMOND, continuation={"name": CHAIN})
    delete(head, CHAIN)
    with pytest.raises(RaySchedError, match="it was deleted"):
        head.submit("new", name=DIAMOND, continuation={"name": CHAIN})
    assert not has_drained(head, CHAIN)
    head.finish_all()
    assert has_drained(head, CHAIN)


def test_jobs_that_are_not_due_soon_fail(head: Head) -> None:
    head.submit("shelved", "watched", name=CHAIN, delay_s=DAY)
    head.submit("other", name=DIAMOND, delay_s=DAY)
    head.watch("watched")
    assert "shelved" not in head.owner.table.calls
    delete(head, CHAIN)
    assert has_drained(head, CHAIN)
    errors = {id: job.error for id, job in head.jobs(state="failed").items()}
    assert errors == dict.fromkeys(["shelved", "watched"], "DAG 'chain' was deleted before this call was due")


def test_a_schedule_starts_no_further_call(head: Head) -> None:
    schedule = jobs_pb2.Schedule(name="report", cron="0 * * * *", header=header(CHAIN, is_dag=True).raw)
    head.ask(head.handler.jobs.on_schedule, schedule)
    delete(head, CHAIN)
    head.later(HOUR)
    [job] = head.jobs(state="failed").values()
    assert "it was deleted" in job.error
