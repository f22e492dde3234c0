"""The life of releases and of their executors."""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import psutil
import pytest

import ray_sched
from ray_sched.client.client import Client
from ray_sched.client.options import OF_FUNCTIONS, Options
from ray_sched.core.catalog.releases import KEPT
from tests.apps.shop import CAPACITY, SCRIPTS, Project, RunningGroup
from tests.commands import runs
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

ACTORS = "Executor", "Ingress", "Scheduler", "Policy", "Kvs"
TASKS = (SCRIPTS / "releases/work.py").read_text()


@pytest.fixture
def project(tmp_path: Path, group: RunningGroup, monkeypatch: pytest.MonkeyPatch) -> Project:
    monkeypatch.chdir(tmp_path)
    project = Project(tmp_path, group.host)
    project.write({"work.py": TASKS})
    return project


def deploy(client: Client, version: int, **settings: object) -> ray_sched.Release:
    return client.deploy("work", env={"VERSION": str(version)}, **settings)  # type: ignore[arg-type]


def states(client: Client) -> list[str]:
    return [release.state for release in client.apps() if release.app == "work"]


def test_a_running_call_ends_on_the_old_release_and_a_waiting_job_runs_on_the_new_one(
    project: Project, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    deploy(client, 1, executors=(1, 1))
    running = client.function("work.wait_for")("go")
    eventually((project.folder / "started").exists, "the call runs")
    waiting = client.function("work.version").enqueue()
    project.write({"work.py": TASKS.replace("def leak", "def other")})
    deploy(client, 2)
    assert waiting.result() == client.function("work.nested")().result() == "2"
    assert states(client)[-2:] == ["draining", "serving"]
    assert "work.leak" not in client.list()
    caplog.set_level(logging.ERROR)
    assert client.function("work.log_level")().result() == logging.INFO  # the caller's does not count

    client.register_dag("with an app", ["work.version"], replace=True)
    assert client.call_dag("with an app", {"work.version": []}).result() == "2"
    client.delete_dag("with an app")
    version = client.function("work.version")
    assert client.dag(lambda ignored: version(ignored))(0).result() == "2"  # noqa: PLW0108

    project.write({"go": ""})
    old, pid = running.result()
    assert old == "1"
    eventually(lambda: states(client)[-2] == "retired", "the old release has ended")
    eventually(lambda: not psutil.pid_exists(pid) or not runs(psutil.Process(pid)), "its process has ended")


@pytest.mark.parametrize(
    ("code", "settings", "error"),
    [
        ("import os; os._exit(3)", {}, "exited while loading"),
        ("import threading; threading.Event().wait()", {"timeout_s": 1}, "not ready within 1 s"),
        ("import ray_sched; ray_sched.function(abs, name='f')", {}, "no function has the decorator"),
        (
            "import ray_sched\n@ray_sched.function(name='f' * 9999)\ndef f(): ...",
            {},
            "the limit is 1024",
        ),
        ("", {"kind": "gpu"}, "no executor can start: use a machine with a GPU"),
    ],
)
@pytest.mark.nightly
def test_deploy_says_why_a_release_does_not_get_ready(
    project: Project, client: Client, code: str, settings: dict[str, object], error: str
) -> None:
    project.write({"work.py": code})
    with pytest.raises(ray_sched.DeployError, match=error):
        deploy(client, 1, **settings)


@pytest.mark.nightly
def test_an_executor_is_replaced_after_its_calls_or_with_its_memory(project: Project, client: Client) -> None:
    deploy(client, 1, executors=(1, 1), max_calls=3, max_memory="400MB")
    leak = client.function("work.leak")
    pids = [future.result() for future in [leak(size) for size in (0, 0, 0, 400_000_000)]]
    pids.append(leak(0).result())  # two calls that come back from a worn executor may change places
    assert [len([*calls]) for _, calls in itertools.groupby(pids)] == [3, 1, 1]


@pytest.mark.nightly
def test_in_a_full_cluster_the_new_release_takes_the_place_of_an_old_executor(
    project: Project, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    deploy(client, 1, executors=(CAPACITY, CAPACITY))
    eventually(lambda: client.apps()[-1].executors == CAPACITY, "the release has all the capacity")
    deploy(client, 2, executors=(1, 1))
    assert "replaces one executor" in caplog.text
    assert client.function("work.version")().result() == "2"


@pytest.mark.nightly
def test_a_running_program_does_not_bring_a_removed_function_back(project: Project, client: Client) -> None:
    deploy(client, 1)
    program = """
import ray_sched, work
ray_sched.connect().remove("work")
print(type(work.version().exception()).__name__)
"""
    project.write({"old.py": program})
    assert project.run("old.py") == "FunctionNotFoundError\n"


OLD_WORKER = (SCRIPTS / "releases/old_worker.py").read_text()
FLAKY = """
import ray_sched

@ray_sched.function(retries=2, retry_delay_s=0)
def fail():
    with open("attempts.txt", "a") as file:
        file.write("x")
    raise ValueError
"""


@pytest.mark.nightly
def test_a_program_from_before_the_deployment_gets_the_code_and_the_options_of_the_release(
    project: Project, client: Client
) -> None:
    project.write({"old.py": OLD_WORKER, "flaky.py": FLAKY})
    *printed, refusal = project.run("old.py").splitlines()
    assert printed == ["3 KeyError", "1 1", "2 2 2 1", "3"]
    assert "'work.version' is deployed" in refusal


@pytest.mark.parametrize("register", [Client.register, Client.function])
def test_a_function_does_not_get_the_options_of_the_decorated_one_that_it_replaces(
    client: Client, register: Any
) -> None:
    client.kvs.put_bytes(f"{OF_FUNCTIONS}replaced", Options(retries=3).message().SerializeToString())
    register(client, abs, name="replaced")
    assert Options.of_function(client.kvs.get_bytes(f"{OF_FUNCTIONS}replaced") or b"") == Options()
    client.remove("replaced")


def test_the_decorator_of_a_client_takes_the_options_of_calls(client: Client) -> None:
    def third_attempt() -> int:
        if (attempt := ray_sched.current_call().attempt) < 3:
            raise ConnectionError
        return attempt

    assert client.function(retries=2, retry_delay_s=0.01)(third_attempt)().result() == 3
    client.function(third_attempt, name="third", retries=2)
    assert Options.of_function(client.kvs.get_bytes(f"{OF_FUNCTIONS}third") or b"").retries == 2
    assert client.function("third", retries=2, retry_delay_s=0.01)().result() == 3
    with pytest.raises(ray_sched.BadMessageError, match="its on_failure needs a name"):
        client.function(third_attempt, name="third", on_failure=print)
    with pytest.raises(TypeError, match=r"unknown option 'retry': expected one of .*retries.*batch_size"):
        client.function(retry=2)  # type: ignore[call-overload]
    client.remove("third")


@pytest.mark.nightly
def test_a_release_that_drops_the_function_of_a_schedule_says_so(
    project: Project, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    deploy(client, 1)
    listed = project.command("schedule", "often", "work.double", "* * * * * *", "--args", "[21]")
    assert "often" in listed and "work.double" in listed
    client.schedule("kept", "work.version", "@yearly")
    eventually(lambda: client.schedules()[1].last_job)
    assert client.future(client.schedules()[1].last_job).result() == 42
    project.write({"work.py": TASKS.replace("def double", "def twice")})
    deploy(client, 2)
    client.remove("work")
    assert [message for message in caplog.messages if "schedule" in message] == [
        f"the schedule {name!r} will fail, because its function {gone} was removed: "
        f"ray-sched unschedule {name}"
        for name, gone in (("often", "work.double"), ("kept", "work.version"))
    ]
    assert project.command("unschedule", "often") == "Removed often.\n"
    assert "there is no schedule 'often'" in project.failure("unschedule", "often")
    client.unschedule("kept")


def test_a_registered_function_can_be_removed(client: Client) -> None:
    client.function(abs, name="gone")
    by_name = ray_sched.RemoteFunction(client, "gone")
    assert by_name(-1).result() == 1
    with pytest.warns(UserWarning, match="use client.remove"):
        client.delete("gone")
    client.remove("gone")
    assert client.list("gone") == []
    with pytest.raises(ray_sched.FunctionNotFoundError):
        by_name(-1).result()
    with pytest.raises(ray_sched.FunctionNotFoundError, match="no app or function 'gone'"):
        client.remove("gone")


def enqueued(job: ray_sched.RemoteFunction[..., None], name: str) -> str:
    """Make a job as the manual says: with a key, and again if the group has not answered."""
    for _ in range(50):
        with suppress(ray_sched.TimedOutError, ray_sched.NotRunningError):
            return job.options(key=f"job {name}").enqueue(name).id
    raise AssertionError("the group does not answer")


@contextmanager
def under_load(group: RunningGroup, client: Client, project: Project) -> Iterator[None]:
    """Make HTTP calls and jobs meanwhile. None of them may fail, be lost, or run twice."""
    done = threading.Event()

    def call() -> list[int]:
        versions = []
        while not done.wait(0.02):
            versions.append(int(group.http("/functions/work.version", [])))
        return versions

    def enqueue() -> list[str]:
        ids: list[str] = []
        with closing(ray_sched.connect(group.host)) as own:
            job = own.function("work.job")
            while not done.wait(0.05):
                ids.append(enqueued(job, str(len(ids))))
        return ids

    project.write({"jobs.txt": ""})
    with ThreadPoolExecutor() as threads:
        calls, jobs = threads.submit(call), threads.submit(enqueue)
        try:
            yield
        finally:
            done.set()
    assert calls.result()
    assert {client.future(id).result() for id in jobs.result()} == {None}
    ran = (project.folder / "jobs.txt").read_text().split()
    assert sorted(map(int, ran)) == [*range(len(jobs.result()))]


@pytest.mark.timeout(900)
@pytest.mark.nightly
def test_ten_deployments_a_rollback_and_kills_under_load_lose_nothing(
    project: Project, client: Client, group: RunningGroup
) -> None:
    def is_starting() -> bool:
        return states(client)[-1] == "starting"

    def resident_bytes() -> int:
        return sum(process.memory_info().rss for title in ACTORS for process in group.processes(title))

    eventually(lambda: not states(client), "earlier releases have ended")
    first = deploy(client, 0, executors=(1, 1)).number
    version = client.function("work.version")
    assert group.http("/functions/work.version", []) == "0"
    eventually(lambda: len(group.processes("Executor")) == 2, "earlier releases have ended")
    bytes_before = resident_bytes()
    # The import waits for this file, so that a kill comes in the middle of a deployment.
    project.write({"work.py": TASKS + "while not os.path.exists('go'): time.sleep(0.02)"})
    with under_load(group, client, project):
        for number in range(1, 11):
            victim = {3: "command", 5: "Ingress", 7: "Scheduler", 9: "Policy"}.get(number)
            if victim is None:
                project.write({"go": ""})
                deploy(client, number, executors=(1, 1))
            else:
                (project.folder / "go").unlink()
                with project.start_command(
                    "deploy", "work", f"--env=VERSION={number}", "--executors=1"
                ) as command:
                    eventually(is_starting, "the release starts")
                    command.kill() if victim == "command" else group.kill(victim)
                    project.write({"go": ""})
                    _, errors = command.communicate()
                assert command.returncode == (-9 if victim == "command" else 0), errors
                eventually(lambda: not is_starting(), "the release serves")
            assert version().result() == str(number)
        assert client.rollback("work").copy_of == first + 9
        assert version().result() == "9"
    eventually(lambda: states(client) == [*["retired"] * KEPT, "serving"], "old releases have ended")
    eventually(lambda: len(group.processes("Executor")) == 2, "their processes have ended")
    assert resident_bytes() < 1.15 * bytes_before


@pytest.mark.nightly
def test_an_app_and_its_token_come_back_after_up(
    project: Project, client: Client, group: RunningGroup
) -> None:
    number = deploy(client, 1, executors=(1, 1)).number
    client.function(abs, name="work.stranger")
    token = project.command("token", "new", "caller", "--allow", "work").splitlines()[0]
    job = group.http("/functions/work.double?wait=false", ["21"], token)["id"]
    eventually(lambda: group.http(f"/calls/{job}", token=token).get("result") == 42)
    group.down()
    (project.folder / "work.py").unlink()
    group.up()
    with ray_sched.connect(group.host) as again:
        assert again.function("work.version").enqueue().result() == "1"
        assert [each.number for each in again.apps() if each.state == "serving"] == [number]
        assert group.http("/functions/work.double", ["4"], token) == 8
        assert group.http(f"/calls/{job}", token=token)["result"] == 42
        with pytest.raises(HTTPError, match="403") as refused:
            group.http("/functions/work.stranger", [1], token)
        refused.value.close()
        again.remove("work.stranger")


OVERDUE = """
import asyncio, ctypes, os, pathlib, time
import ray_sched

@ray_sched.function
async def bystander(number):
    pathlib.Path(f"started {number}").touch(exist_ok=False)
    while not os.path.exists("go"):
        await asyncio.sleep(0.02)
    return number

@ray_sched.function(time_limit_s=1)
def hold_gil():
    ctypes.PyDLL(None).sleep(1000)

@ray_sched.function(time_limit_s=1)
async def block_loop():
    time.sleep(1000)
"""


@pytest.mark.nightly
def test_async_jobs_survive_the_time_limits_of_others_on_the_only_executor(
    project: Project, client: Client
) -> None:
    project.write({"work.py": OVERDUE})
    deploy(client, 1, executors=(1, 1))
    jobs = [client.function("work.bystander").enqueue(number) for number in range(10)]
    eventually(lambda: len([*project.folder.glob("started *")]) == 10, "all jobs run")
    holding, blocking = (client.function(f"work.{name}").enqueue() for name in ("hold_gil", "block_loop"))
    assert isinstance(blocking.exception(), ray_sched.TimeLimitError)
    project.write({"go": ""})
    assert [job.result() for job in jobs] == [*range(10)]
    assert isinstance(holding.exception(), ray_sched.TimeLimitError)
