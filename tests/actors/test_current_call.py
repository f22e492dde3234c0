"""A function knows its call and its attempt, and reports how far it is. A failed job keeps its last words."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import ray_sched
from ray_sched import Progress
from ray_sched.cli import job_lists
from ray_sched.client.client import Client
from ray_sched.config import Config
from ray_sched.errors import BadMessageError
from ray_sched.executor.executor_server import ExecutorServer
from tests.actors.in_process import group
from tests.addresses import module_address
from tests.waiting import WAIT_S, eventually

HOST = module_address(__name__)

pytestmark = pytest.mark.filterwarnings("ignore:this group loses its jobs")


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    folder = str(tmp_path_factory.mktemp("executors"))
    config = Config(host=HOST).replace(**{"executor.count": 2, "executor.runtime_dir": folder})
    with ExitStack() as stack:
        stack.enter_context(group(config))
        for tid in range(2):
            executor = ExecutorServer(config, tid)
            executor.start()
            stack.callback(executor.stop)
        yield stack.enter_context(closing(ray_sched.connect(HOST)))


def third_attempt(*_):
    call = ray_sched.current_call()
    if call.attempt < 3:
        raise ConnectionError(f"attempt {call.attempt}")
    return call.id, call.attempt


async def third_async_attempt():
    await asyncio.sleep(0)
    return third_attempt()


def count_to(last, gate):
    call = ray_sched.current_call()
    for number in range(1, last + 1):
        call.progress(number, 2 * last, "rows")
    while not os.path.exists(gate):
        time.sleep(0.01)


@pytest.mark.parametrize("function", [third_attempt, third_async_attempt])
def test_a_function_knows_its_call_and_its_attempt(client: Client, function) -> None:
    remote = client.function(function).options(retries=2)
    for future in remote(), remote.enqueue():
        assert future.result(WAIT_S) == (future.id, 3)


def test_the_functions_of_a_dag_know_its_attempt(client: Client) -> None:
    negative, last = client.function(lambda x: -x), client.function(third_attempt)
    chain = client.dag(lambda x: last(negative(x)))
    branches = client.dag(lambda x: last(negative(x), negative(negative(x))))
    for dag in chain, branches:
        future = dag.options(retries=2)(1)
        assert future.result(WAIT_S) == (future.id, 3)


def test_the_last_report_arrives_however_soon_it_follows(client: Client, tmp_path: Path) -> None:
    future = client.submit(count_to, 1000, str(tmp_path / "open"))
    eventually(lambda: future.progress() == Progress(1000, 2000, "rows"), "the last report")
    (tmp_path / "open").touch()
    future.result(WAIT_S)
    assert future.progress() is None


def test_other_programs_see_how_far_a_job_is(client: Client, tmp_path: Path) -> None:
    job = client.function(count_to).enqueue(3, str(tmp_path / "open"))
    with closing(ray_sched.connect(HOST)) as other:
        for future in job, other.future(job.id):
            eventually(lambda: future.progress() == Progress(3, 6, "rows"), "the report")  # noqa: B023
        [listed] = other.jobs(state="running")
    assert listed.progress == Progress(3, 6, "rows")
    assert "running (3 of 6: rows)" in [*job_lists.of_jobs([listed], as_json=False)][1]
    (tmp_path / "open").touch()
    job.result(WAIT_S)


def test_a_failed_job_keeps_the_start_of_its_arguments(client: Client) -> None:
    job = client.function(third_attempt).options(retries=1).enqueue(17, "x" * 101)
    assert isinstance(job.exception(WAIT_S), ConnectionError)
    [failed] = [each for each in client.jobs(state="failed") if each.id == job.id]
    assert (failed.arguments, failed.error) == (f"17, '{'x' * 40}'...", "ConnectionError: attempt 2")


def test_a_job_whose_input_has_failed_has_no_attempt_and_not_its_arguments(client: Client) -> None:
    failing = client.function(third_attempt).enqueue("of the input")
    job = client.function(len).enqueue(failing)
    assert isinstance(job.exception(WAIT_S), ConnectionError)
    [failed] = client.jobs(function="builtins.len")
    assert (failed.state, failed.attempts, failed.arguments) == ("failed", 0, None)


def test_a_function_that_reports_can_be_tested_without_a_group(tmp_path: Path) -> None:
    count_to(3, tmp_path)
    assert (ray_sched.current_call().id, ray_sched.current_call().attempt) == ("", 1)


@pytest.mark.parametrize("wrong", [("3",), (float("nan"),), (1, float("inf")), (1, "rows"), (1, 2, 3)])
def test_a_wrong_report_is_refused(wrong) -> None:
    with pytest.raises(BadMessageError, match="progress: "):
        ray_sched.current_call().progress(*wrong)
