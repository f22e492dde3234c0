"""Local groups with the libraries that projects use in their tests, and the guide's set-up for them."""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from freezegun import freeze_time

import ray_sched
from ray_sched import testing
from ray_sched.testing import local_group
from tests.postgres import running_postgres
from tests.programs.conftest import Program
from tests.waiting import WAIT_S

SCRIPTS = Path(__file__).with_name("scripts")
GUIDE = Path(__file__).parents[2] / "docs/guides/testing.md"
FILES = dict(re.findall(r"^```\w+\n# (\S+)\n(.*?)^```", GUIDE.read_text(), re.MULTILINE | re.DOTALL))
PYTEST = "-m", "pytest", "-q", "--disable-plugin-autoload", "-p", "ray_sched"
WITH_SOCKETS = """
import ray_sched
def test_no_call(): ...
def test_call(): assert ray_sched.function(abs)(-1).result() == 1
def test_group(ray_sched_group): ray_sched_group.hold_jobs()
"""
started, ended = threading.Event(), threading.Event()


@pytest.fixture
def project(tmp_path: Path) -> Program:
    project = Program(tmp_path, "")
    project.write({"pytest.ini": FILES["pytest.ini"]})
    return project


@pytest.fixture(scope="module")
def postgres() -> Iterator[dict[str, Any]]:
    with running_postgres() as database:
        yield database


def run_pytest(project: Program, *options: str, **environment: str) -> str:
    with project.start(*PYTEST, *options, **environment) as run:
        return "".join(run.communicate())


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
@pytest.mark.nightly
def test_pytest_django(project: Program, kind: str, request: pytest.FixtureRequest) -> None:
    database = {"ENGINE": "django.db.backends.sqlite3"} if kind == "sqlite" else request.getfixturevalue(kind)
    apps = ["django.contrib.auth", "django.contrib.contenttypes"]
    project.write(
        {
            "conf.py": f"DATABASES = {dict(default=database)}\nINSTALLED_APPS = {apps}",
            "test_accounts.py": FILES["test_accounts.py"],
            "test_others.py": (SCRIPTS / "with_django.py").read_text(),
        }
    )
    output = run_pytest(project, "-p", "pytest_django.plugin", "--ds", "conf")
    assert "9 passed in" in output, output  # a database that cannot be dropped adds a warning


@pytest.mark.slow
def test_asyncpg_and_httpx(project: Program, postgres: dict[str, Any]) -> None:
    project.write({name: FILES[name] for name in ("stock.py", "test_stock.py")})
    project.write({"test_others.py": (SCRIPTS / "with_asyncio.py").read_text()})
    url = "postgresql://{USER}@/{NAME}?host={HOST}".format(**postgres)
    output = run_pytest(project, "-p", "pytest_asyncio.plugin", DATABASE_URL=url)
    assert "5 passed" in output, output


@pytest.mark.slow
@pytest.mark.parametrize(
    "option", ["--disable-socket", pytest.param("--allow-hosts=127.0.0.1", marks=pytest.mark.nightly)]
)
def test_pytest_socket_fails_only_tests_with_calls_and_the_advice_works(
    project: Program, option: str
) -> None:
    project.write({"test_sockets.py": WITH_SOCKETS})
    output = run_pytest(project, "-p", "pytest_socket", option)
    assert "2 failed, 1 passed" in output and "test_no_call" not in output, output
    [advice] = {*re.findall(r"Captured ray_sched setup -+\n.* with (--.*socket), and", output)}
    output = run_pytest(project, "-p", "pytest_socket", option, *advice.split())
    assert "3 passed in" in output, output


def now() -> datetime:
    return datetime.now(UTC)


@pytest.mark.parametrize("today", ["2020-01-01", "2090-01-01"])
@pytest.mark.slow
def test_a_start_time_refers_to_the_frozen_clock(today: str) -> None:
    remote = ray_sched.function(now)
    with local_group() as group, freeze_time(today) as clock:
        tomorrow = now() + timedelta(days=1)
        later = remote.options(at=tomorrow).enqueue()
        assert remote.options(at=now() - timedelta(days=1)).enqueue().result(WAIT_S) == now()
        with pytest.raises(TimeoutError):
            later.result(0.05)
        group.hold_jobs()
        assert [(job.id, job.due_at) for job in group.enqueued()] == [(later.id, tomorrow)]
        clock.move_to(tomorrow)
        group.run_jobs()
        assert later.result(WAIT_S) == tomorrow
        group.client.resume("*")
        assert remote.options(at=tomorrow).enqueue().result(WAIT_S) == tomorrow


def test_a_group_refuses_to_start_in_frozen_time() -> None:
    refusal = pytest.raises(ray_sched.RaySchedError, match="after the group has started")
    with freeze_time("2020-01-01"), refusal, local_group():
        pass


async def waits() -> None:
    started.set()
    try:
        await asyncio.Event().wait()
    finally:
        ended.set()


async def blocks() -> None:
    started.set()
    ended.wait(2 * WAIT_S)


@pytest.mark.parametrize(("function", "as_dag"), [(waits, False), (waits, True), (blocks, False)])
@pytest.mark.slow
def test_the_task_of_an_earlier_test_ends_or_frees_the_loop(
    function: Any, as_dag: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(testing, "SETTLE_S", 0.0)
    monkeypatch.setattr("ray_sched.executor.run.async_calls.BLOCKED_S", 0.0)
    started.clear()
    ended.clear()
    with pytest.warns(UserWarning, match="interrupted"), local_group() as group:
        remote = ray_sched.function(function)
        (group.client.dag(lambda: remote()) if as_dag else remote).enqueue()  # noqa: PLW0108 (it is traced)
        assert started.wait(WAIT_S)
    with local_group():
        assert ray_sched.function(asyncio.sleep)(0, "free").result(WAIT_S) == "free"
    assert function is blocks or ended.wait(WAIT_S)
    ended.set()
    assert not [record for record in caplog.records if record.name == "asyncio"]
