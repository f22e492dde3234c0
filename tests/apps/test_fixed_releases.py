"""A release is one fixed thing: its nested calls, its waiting jobs and its schedules."""

from __future__ import annotations

import itertools
import shutil
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from ray_sched.client.client import Client
from ray_sched.errors import DeployError, FunctionNotFoundError, RefusedError
from tests.apps.shop import CAPACITY, SCRIPTS
from tests.commands import PATIENCE_S
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]
Deploy = Callable[..., object]


@pytest.fixture
def deploy(client: Client, tmp_path: Path) -> Deploy:
    (folder := tmp_path / "project").mkdir()
    shutil.copy(SCRIPTS / "releases/search.py", folder)

    def deploy(version: int, env: dict[str, str] | None = None, **settings: Any) -> object:
        return client.deploy(
            "search", folder=folder, env={"VERSION": str(version), **(env or {})}, **settings
        )

    return deploy


def start(client: Client, function: str, gate: Path) -> Any:
    job = client.function(function).enqueue(str(gate))
    eventually(Path(f"{gate}.reached").exists, PATIENCE_S)
    return job


def await_drain(client: Client) -> None:
    eventually(lambda: all(each.state != "draining" for each in client.apps()), PATIENCE_S)


@pytest.mark.nightly
def test_a_running_job_gets_a_renamed_helper_from_its_own_release(
    client: Client, deploy: Deploy, tmp_path: Path
) -> None:
    deploy(1)
    job = start(client, "search.index_in_all_ways", gate := tmp_path / "gate")
    deploy(2, {"HELPER": "encode"})
    assert client.function("search.index")().result() == ["2"] * 3
    with pytest.raises(FunctionNotFoundError):
        client.function("embed")
    gate.touch()
    versions, enqueued = job.result()
    assert versions == ["1"] * 6
    assert client.future(enqueued).result() == "2"
    await_drain(client)


@pytest.mark.nightly
def test_a_draining_release_replaces_its_last_executor_for_a_nested_call(
    client: Client, deploy: Deploy, tmp_path: Path
) -> None:
    deploy(1, max_calls=2, executors=(1, 1))
    job = start(client, "search.index_in_all_ways", gate := tmp_path / "gate")
    deploy(2)
    gate.touch()
    assert job.result()[0] == ["1"] * 6
    await_drain(client)


@pytest.mark.nightly
def test_a_draining_release_grows_if_its_last_executor_is_blocked(
    client: Client, deploy: Deploy, tmp_path: Path
) -> None:
    deploy(1)
    job = start(client, "search.poll", gate := tmp_path / "gate")
    deploy(2)
    gate.touch()
    assert job.result() == ["1"] * 4
    await_drain(client)


@pytest.mark.nightly
def test_the_executor_that_a_full_group_gives_up_still_takes_nested_calls(
    client: Client, deploy: Deploy, tmp_path: Path
) -> None:
    (tmp_path / "filler.py").write_text("import ray_sched\n@ray_sched.function\ndef fill(): pass")
    client.deploy("filler", folder=tmp_path, executors=(CAPACITY - 1, CAPACITY - 1), exclude=["project"])
    eventually(lambda: sum(each.executors for each in client.apps()) == CAPACITY - 1, PATIENCE_S)
    deploy(1, executors=(1, 1))
    job = start(client, "search.index", gate := tmp_path / "gate")
    with ThreadPoolExecutor() as pool:
        second = pool.submit(deploy, 2)
        eventually(lambda: any("is full" in each.note for each in client.release_messages()), PATIENCE_S)
        gate.touch()
        assert job.result() == ["1"] * 3
        second.result()


def test_a_release_that_lacks_the_function_of_waiting_jobs_needs_force(
    client: Client, deploy: Deploy
) -> None:
    deploy(1)
    jobs = [client.function("embed").options(delay_s=delay_s).enqueue() for delay_s in [30, 9000] * 10]
    with pytest.raises(DeployError, match=r"waiting jobs: embed \(20\)\..*--force"):
        deploy(2, {"HELPER": "encode"})
    client.run_now(jobs[1].id)
    assert jobs[1].result() == "1"
    deploy(3, {"HELPER": "encode"}, force=True)
    client.run_now(jobs[3].id)
    with pytest.raises(FunctionNotFoundError):
        jobs[3].result()
    client.cancel(state="waiting")


@pytest.mark.nightly
def test_a_declared_schedule_is_deployed_changed_and_rolled_back(client: Client, deploy: Deploy) -> None:
    def crons() -> list[str]:
        return [each.cron for each in client.schedules() if each.name == "search.version"]

    deploy(1, {"CRON": "0 0 1 1 *"})
    with pytest.raises(RefusedError, match="is declared in the code"):
        client.unschedule("search.version")
    deploy(2, {"CRON": "* * * * * *"})
    assert crons() == ["* * * * * *"]
    eventually(lambda: client.jobs(function="search.version", state="done"), PATIENCE_S)
    client.rollback("search")
    assert crons() == ["0 0 1 1 *"]
    client.remove("search")
    assert crons() == []


@pytest.mark.parametrize("switches", [4, pytest.param(20, marks=pytest.mark.nightly)])
@pytest.mark.timeout(900)
@pytest.mark.nightly
def test_no_job_fails_or_sees_two_releases_during_deployments_and_rollbacks(
    client: Client, deploy: Deploy, switches: int
) -> None:
    deploy(0, executors=(1, 2))
    index, stopping = client.function("search.index"), threading.Event()

    def work(pause_s: float) -> list[list[str]]:
        rounds = itertools.takewhile(lambda _: not stopping.is_set(), itertools.count())
        return [index.enqueue(pause_s=pause_s).result() for _ in rounds]

    with ThreadPoolExecutor() as pool:
        flows = [pool.submit(work, pause_s) for pause_s in (0.01, 0.2, 1.0)]
        try:
            for number in range(1, switches + 1):
                if number % 3:
                    deploy(number, {"HELPER": f"embed{number % 2}"}, executors=(1, 2))
                else:
                    client.rollback("search")
                assert len({*index().result()}) == 1
        finally:
            stopping.set()
    results = [versions for flow in flows for versions in flow.result()]
    assert [versions for versions in results if len({*versions}) > 1] == []
    assert len({versions[0] for versions in results}) > switches // 2
    await_drain(client)
