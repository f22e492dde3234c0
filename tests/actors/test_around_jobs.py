"""What surrounds a job, from the client to the executor and back. The whole group is in this process."""

from __future__ import annotations

from typing import Any

import pytest

import ray_sched
from ray_sched.runtime import nesting
from ray_sched.wire.jobs_pb2 import SetLimit
from tests.actors.neighbours import HOST
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.filterwarnings("ignore:.*kvs-path")


def ask_again(after_s: float | None) -> None:
    raise ray_sched.Retry("busy", after_s=after_s)


def test_a_function_chooses_its_pause_whatever_retry_on_says(client: Any) -> None:
    job = client.function(ask_again).options(retries=1, retry_on=KeyError).enqueue(7200)

    def paused() -> list[ray_sched.Job]:
        return [each for each in client.jobs(state="waiting") if each.id == job.id and each.attempts]

    eventually(paused, "the first attempt has failed")
    [listed] = paused()
    assert listed.error == "Retry: busy"
    assert (listed.due_at - listed.started_at).total_seconds() == pytest.approx(7200, abs=WAIT_S)
    assert client.cancel(job.id)


def test_retry_is_the_error_when_no_retries_are_left(client: Any) -> None:
    with pytest.raises(ray_sched.Retry, match="busy") as raised:
        client.function(ask_again).options(retries=2, retry_delay_s=0)(None).result(WAIT_S)
    assert raised.value.after_s is None
    with pytest.raises(ray_sched.BadMessageError, match=r"after_s must be .*, got '5'"):
        ray_sched.Retry(after_s="5")  # type: ignore[arg-type]


def listed_after(client: Any, job: Any) -> ray_sched.Job:
    """Return the job that a failed one has made."""

    def made() -> list[ray_sched.Job]:
        return [each for each in client.jobs() if each.id.startswith(f"{job.id}-") and each.ended_at]

    eventually(made, "the handler has run")
    [found] = made()
    return found


def divide(number: int) -> float:
    return 1 / number


@pytest.mark.parametrize("way", ["function", "name", "DAG", "detached"])
def test_a_handler_gets_the_record_of_the_failed_job(client: Any, way: str) -> None:
    step, handler = client.function(divide), lambda job: job
    if way == "name":
        handler = client.function(handler, name="handler").name
    remote = client.dag(lambda number: step(step(number))) if way == "DAG" else step
    remote = remote.options(retries=1, on_failure=handler)
    job = remote.options(detached=True)(0) if way == "detached" else remote.enqueue(0)
    record = client.future(listed_after(client, job).id).result(WAIT_S)
    assert [record] == [each for each in client.jobs(state="failed") if each.id == job.id]
    assert (record.attempts, record.error) == (2, "ZeroDivisionError: division by zero")


def alert(job: ray_sched.Job) -> None:
    raise ConnectionError(job.function)


def test_callers_by_name_and_schedules_get_the_handler_of_the_decorator(
    client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nesting, "home", None)  # the executor in this process has set it
    handler = ray_sched.function(alert, name="alert", retries=2, retry_delay_s=0, on_failure="divide")
    declared = ray_sched.function(divide, name="divide", on_failure=handler)
    declared.of_client(client)
    alerted = listed_after(client, client.function("divide").enqueue(0))
    assert (alerted.function, alerted.attempts, alerted.error) == ("alert", 3, "ConnectionError: divide")
    client.schedule("often", declared, "* * * * * *", args=(0,))
    eventually(lambda: len(client.jobs(function="alert")) > 1, "a job of the schedule has failed")
    client.unschedule("often")


def test_a_lookup_by_name_has_the_options_of_the_decorator(client: Any) -> None:
    client.function(lambda x: x + 1, name="guarded", lock="account", retries=2)
    found = client.function("guarded")
    assert (found.call_options.lock, found.call_options.retries) == ("account", 2)
    changed = client.function("guarded", retries=0).call_options
    assert (changed.lock, changed.retries) == ("account", 0)
    assert client.dag(lambda x: found(found(x)))(1).result() == 3
    client.function(lambda x: x + 1, name="guarded")
    assert client.function("guarded").call_options.lock is None


def test_a_handler_that_cannot_work_is_refused_at_once(client: Any) -> None:
    remote = client.function(divide)
    with pytest.raises(ray_sched.BadMessageError, match="on_failure must accept one argument"):
        remote.options(on_failure=lambda: None).enqueue(0)
    with pytest.raises(ray_sched.FunctionNotFoundError):
        remote.options(on_failure="misspelled").enqueue(0)
    with pytest.raises(ray_sched.BadMessageError, match="its on_failure needs a name, too"):
        ray_sched.function(divide, name="named", on_failure=lambda job: None)
    assert remote.options(on_failure="misspelled")(1).result(WAIT_S) == 1  # it is no job


def count_down(number: int) -> str | None:
    remote = ray_sched.connect(HOST).function("count_down").options(key="chain", key_ttl_s=0)
    return remote.enqueue(number - 1).id if number else None


def test_a_job_that_enqueues_itself_under_its_key_goes_on(client: Any) -> None:
    ids = [client.function(count_down, name="count_down").options(key="chain", key_ttl_s=0).enqueue(3).id]
    while (following := client.future(ids[-1]).result(WAIT_S)) is not None:
        assert following not in ids
        ids.append(following)
    assert len(ids) == 4


def test_a_rate_for_a_day(client: Any) -> None:
    client.limit("daily", rate="1/day")
    limited = client.function(abs).options(limit="daily")
    assert limited.enqueue(-1).result(WAIT_S) == 1
    assert client.cancel(limited.enqueue(-2).id)
    assert SetLimit.FromString(client.router.renewals.limits["daily"]).window_s == 86_400
