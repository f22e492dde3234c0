"""A job that has failed for good makes exactly one job of its `on_failure`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from ray_sched.core.jobs.rows import Commit
from ray_sched.core.slices import finish
from ray_sched.errors import RaySchedError
from ray_sched.wire import calls_pb2 as pb
from tests.world.head import HOUR, Head
from tests.world.messages import DIAMOND, given

ALERT = pb.FailureHandler(function="alert")
RESTARTS = [Head.restart_ingress, Head.lose_power, Head.down_and_up]


def alerts(head: Head) -> list[Any]:
    """Let the handlers run, and return the records that they have got."""
    head.later(1)
    head.finish_all()
    return [given(run)[0] for run in head.runs if run.function == "alert"]


def test_a_waiting_job_needs_its_handler(head: Head) -> None:
    head.submit("with", delay_s=HOUR, on_failure=ALERT)
    head.submit("without", delay_s=HOUR)
    assert finish(head.handler.jobs.count_waiting({"f", "alert", "other"})) == {"f": 2, "alert": 1}


def test_only_the_last_failure_makes_a_job_and_in_the_same_commit(head: Head) -> None:
    commits: list[Commit] = []
    head.before_commit = commits.append
    head.submit("job", retries=1, on_failure=ALERT)
    head.fail()
    head.later(1)
    head.fail()
    [commit] = [each for each in commits if each.after_failures]
    assert [(row.id, row.state) for row in commit.rows] == [("job", "failed")]
    assert len(head.running) == 1  # it waits for no heartbeat
    [record] = alerts(head)
    assert (record.id, record.state, record.attempts) == ("job", "failed", 2)
    assert (record.error, record.traceback) == ("ValueError: no", "line 17")


def test_the_log_of_the_group_has_each_failed_job_without_the_text_of_its_error(
    head: Head, caplog: pytest.LogCaptureFixture
) -> None:
    head.submit("done")
    head.finish()
    head.submit("plain", detached=False, key="k")
    head.fail()
    head.submit("raised", retries=1)
    head.fail()
    head.later(1)
    head.fail()
    head.submit("crashed")
    head.lose_power()
    head.later(1)
    logged = [vars(record)["fields"] for record in caplog.records if record.levelname == "ERROR"]
    assert [(each["id"], each["attempts"], each["error"]) for each in logged] == [
        ("raised", 2, "ValueError"),
        ("crashed", 1, "the group stopped while this call was running"),
    ]


def test_success_a_cancel_and_a_plain_call_make_none(head: Head) -> None:
    head.submit("done", on_failure=ALERT)
    head.finish()
    head.submit("cancelled", delay_s=HOUR, on_failure=ALERT)
    head.cancel("cancelled")
    head.submit("plain", detached=False, key="k", on_failure=ALERT)
    head.fail()
    assert alerts(head) == []


def test_a_crash_a_failed_input_and_a_dag_make_one_each(head: Head) -> None:
    head.submit("dag", name=DIAMOND, on_failure=ALERT)
    head.fail()
    assert [record.id for record in alerts(head)] == ["dag"]
    head.submit("crashed", on_failure=ALERT)
    head.submit("needs it", inputs=["crashed"], on_failure=ALERT)
    head.lose_power()
    assert sorted(record.id for record in alerts(head)) == ["crashed", "dag", "needs it"]


class Killed(BaseException):
    pass


@pytest.mark.parametrize("restart", RESTARTS[:2])
@pytest.mark.parametrize("commits", range(2))
@pytest.mark.parametrize("is_written", [False, True])
def test_a_kill_at_each_commit_leaves_exactly_one(
    head: Head, restart: Callable[[Head], None], commits: int, is_written: bool
) -> None:
    head.submit("job", on_failure=pb.FailureHandler(function="alert", options={"retries": 1}))
    left = iter(range(commits))

    def kill(changes: Commit) -> None:
        if next(left, None) is None:
            head.before_commit = lambda changes: None
            if is_written:
                head.files.jobs.commit(changes)
            raise Killed

    head.before_commit = kill
    with pytest.raises(Killed):
        head.fail()
    restart(head)
    head.later(10)
    assert [record.id for record in alerts(head)] == ["job"]
    assert sorted(job.state for job in head.jobs().values()) == ["done", "failed"]


@pytest.mark.parametrize("restart", RESTARTS)
def test_a_failure_that_is_written_again_makes_no_second_job(
    head: Head, restart: Callable[[Head], None]
) -> None:
    head.submit("job", on_failure=ALERT)
    head.is_store_stuck = True
    head.fail()
    head.handler.jobs.close(head.now)  # the last commit does not wait for the store
    head.is_store_stuck = False
    head.restart_ingress()
    assert len(alerts(head)) == 1
    restart(head)
    assert len(alerts(head)) == 1


def test_a_full_disk_only_delays_it(head: Head) -> None:
    head.submit("job", on_failure=ALERT)
    head.is_disk_full = True
    head.fail()
    assert alerts(head) == []
    head.is_disk_full = False
    head.later(2)
    assert len(alerts(head)) == 1


def test_a_job_that_fails_again_makes_another(head: Head) -> None:
    head.submit("job", on_failure=ALERT)
    head.fail()
    alerts(head)
    head.retry("job")
    head.fail()
    assert [record.id for record in alerts(head)] == ["job", "job"]


def test_there_is_no_chain(head: Head) -> None:
    head.submit("job", on_failure=pb.FailureHandler(function="alert", options={"on_failure": ALERT}))
    head.fail()
    head.fail()
    assert len(alerts(head)) == 1
    assert [job.state for job in head.jobs().values()] == ["failed", "failed"]


def test_it_works_without_a_disk(stopped: Head) -> None:
    head = stopped.up(is_durable=False)
    head.submit("job", on_failure=ALERT)
    head.fail()
    assert len(alerts(head)) == 1


def test_the_limit_of_the_handler_has_to_exist(head: Head) -> None:
    with pytest.raises(RaySchedError, match="no limit"):
        head.submit("job", on_failure=pb.FailureHandler(function="alert", options={"limit": "mails"}))
