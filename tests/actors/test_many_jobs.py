"""Filters select jobs for `jobs`, `cancel` and `retry`, in Python and in the commands."""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import ray_sched
from ray_sched.cli import job_commands
from ray_sched.cli.main import main
from ray_sched.client import jobs
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.filterwarnings("ignore:.*kvs-path")
Command = Callable[..., tuple[int, str]]


@pytest.fixture
def command(client: Any, monkeypatch: pytest.MonkeyPatch) -> Command:
    monkeypatch.setattr(job_commands, "connect_to", lambda host, keys: contextlib.nullcontext(client))

    def run(*arguments: str) -> tuple[int, str]:
        result = CliRunner().invoke(main, arguments)
        return result.exit_code, result.output

    return run


def states(client: Any, function: Any) -> Counter[str]:
    return Counter(job.state for job in client.jobs(function=function))


@pytest.mark.slow
def test_2000_jobs_that_are_only_rows_are_cancelled_in_one_step(client: Any, command: Command) -> None:
    newsletter, other = client.function(abs, name="newsletter"), client.function(abs, name="other")
    other.options(delay_s=3600).enqueue(1)
    for number in range(2000):
        newsletter.options(delay_s=3600).enqueue(number)
    assert command("cancel", "--function", "newsletter") == (0, "Cancelled 2,000 jobs.\n")
    assert (states(client, newsletter), states(client, other)) == ({"cancelled": 2000}, {"waiting": 1})
    code, output = command("cancel", "--function", "newsletter")
    assert (code, "no job of 'newsletter' matches" in output) == (1, True)


@pytest.mark.parametrize("name", ["announcement", "as.long.as.an.id"])
def test_the_name_of_a_function_is_no_id(client: Any, command: Command, name: str) -> None:
    job = client.function(abs, name=name).options(delay_s=3600).enqueue(1)
    code, output = command("cancel", name)
    assert (code, "use --function" in output, states(client, name)) == (1, True, {"waiting": 1})
    assert command("cancel", job.id) == (0, f"{job.id} is cancelled.\n")
    assert command("cancel", job.id)[0] == 1
    assert client.cancel(job.id) is False


def test_the_jobs_of_a_program_are_found(client: Any, command: Command) -> None:
    program = client.function(abs).options(delay_s=3600).enqueue(1).id.partition("-")[0]
    assert [command("cancel", program)[0] for _ in range(2)] == [0, 1]


def test_older_than_counts_from_the_acceptance(client: Any, command: Command) -> None:
    aging = client.function(abs, name="aging").options(delay_s=3600)
    old = aging.enqueue(1)
    assert command("jobs", "--function", "aging", "--older-than", "1h") == (0, "No jobs.\n")
    assert command("cancel", "--function", "aging", "--older-than", "1.5d")[0] == 1
    [listed] = client.jobs(function=aging)
    aging.enqueue(2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ray_sched.client.calls.job_filters.time", type("Clock", (), {
            "time": lambda: listed.accepted_at.timestamp() + 60.00001
        }))  # fmt: skip
        cancelled = client.cancel(function=aging, older_than=timedelta(minutes=1))
    assert [(job.id, job.state) for job in cancelled] == [(old.id, "cancelled")]


def test_a_running_job_goes_on_if_only_waiting_ones_are_meant(client: Any, tmp_path: Path) -> None:
    def wait_for(file: Path) -> str:
        file.with_name("started").touch()
        while not file.exists():
            time.sleep(0.01)
        return "ended"

    waiting = client.function(wait_for, name="wait_for")
    first, second = waiting.enqueue(tmp_path / "go"), waiting.options(delay_s=3600).enqueue(tmp_path / "go")
    try:
        eventually((tmp_path / "started").exists, "the first job runs")
        assert [job.id for job in client.cancel(function=waiting, state="waiting")] == [second.id]
        with pytest.raises(ray_sched.RefusedError, match="no job of 'wait_for' matches"):
            client.cancel(function=waiting, force=False)
    finally:
        (tmp_path / "go").touch()
    assert first.result(WAIT_S) == "ended"


def test_failed_jobs_run_again_once_each(
    client: Any, command: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs, "IDS_AT_ONCE", 2)
    read = client.function(Path.read_text, name="read")
    for job in [read.enqueue(tmp_path / "file") for _ in range(5)]:
        assert isinstance(job.exception(WAIT_S), FileNotFoundError)
    assert command("retry", "--function", "read") == (0, "Requeued 5 jobs.\n")
    eventually(lambda: states(client, read) == {"failed": 5}, "they have failed again")
    (tmp_path / "file").write_text("there")
    assert [future.result(WAIT_S) for future in client.retry(function=read)] == ["there"] * 5
    assert command("retry", "--function", "read")[0] == 1


def test_failures_are_counted_found_and_retried_by_their_type(client: Any, command: Command) -> None:
    @dataclass
    class Order:
        id: int

    def charge(order: Order) -> None:
        raise (KeyError if order.id % 2 else TimeoutError)("card")

    failing = [client.function(charge, name="charge").enqueue(Order(id)) for id in (4710, 4711, 4712)]
    assert all(job.exception(WAIT_S) for job in failing)
    groups = client.failures(function="charge")
    assert [(each.error_type, each.count) for each in groups] == [("TimeoutError", 2), ("KeyError", 1)]
    _, first, _ = command("failures", "--function", "charge")[1].splitlines()
    assert first.split()[:3] == ["2", "charge", "TimeoutError"]
    _, found = command("jobs", "--search", "id=4711")[1].splitlines()
    assert found.startswith(failing[1].id) and found.endswith("Order(id=4711)")
    assert command("retry", "--error-type", "TimeoutError") == (0, "Requeued 2 jobs.\n")


def test_a_command_runs_a_job_or_a_schedule_now(client: Any, command: Command) -> None:
    job = client.function(abs).options(delay_s=3600).enqueue(-1)
    assert command("run-now", job.id) == (0, f"{job.id} is due.\n")
    assert job.result(WAIT_S) == 1
    assert (command("run-now", job.id)[0], command("run-now")[0]) == (1, 2)
    client.schedule("leap day", client.function(abs), "0 0 29 2 *", [-2])
    assert client.future(command("run-now", "--schedule", "leap day")[1].split()[0]).result(WAIT_S) == 2


def test_a_selection_that_makes_no_sense_is_refused(client: Any, command: Command) -> None:
    for act in client.cancel, client.retry:
        for wrong in (
            {},
            {"function": None},
            {"id": "1", "state": "failed"},
            {"state": "done"},
            {"older_than": 5},
            {"search": ""},
            {"search": 4711},
            {"error_type": KeyError},
        ):
            with pytest.raises(ray_sched.InvalidArgumentError, match=r"give|must be|either"):
                act(**wrong)
    for arguments in ["cancel"], ["retry", "1", "--state", "failed"], ["jobs", "--older-than", "5"]:
        assert command(*arguments)[0] == 2
