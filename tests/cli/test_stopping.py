"""The gentle stop of a real group, and a start from its backup."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

import ray_sched
from ray_sched.core.lifecycle.mode import SHORT_S
from tests.addresses import module_address
from tests.commands import PATIENCE_S, RAY_SCHED, Foreground, Up, assert_nothing_left, run
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.usefixtures("without_extras")]

HOST = module_address(__name__)


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], Up]]:
    """Starts a group with one executor, which waits for its calls for longer than a test may take."""
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setenv("RAY_SCHED_STOP_TIMEOUT_S", "3600")
    ups: list[Up] = []

    def started(store: str) -> Up:
        ups.append(Up("--host", HOST, "--executors", "1", "--no-web", "--kvs-path", str(tmp_path / store)))
        ups[-1].wait_for("Stop it with Ctrl-C")
        return ups[-1]

    yield started
    for up in ups:
        if up.process.poll() is None:
            run("down", "--now", "--host", HOST)
        up.wait()
    assert_nothing_left(tmp_path / "state", HOST)


@pytest.mark.nightly
def test_a_stop_lets_running_calls_finish_and_keeps_waiting_jobs(
    start: Callable[[str], Up], tmp_path: Path
) -> None:
    def work(name: str) -> int:
        """Returns how SIGTERM ends a process of the function."""
        (tmp_path / f"{name} runs").touch()
        while not (tmp_path / f"{name} may end").exists():
            time.sleep(0.01)
        with subprocess.Popen(["sleep", "10"]) as child:
            child.terminate()
        return child.returncode

    up = start("store")
    with ray_sched.connect(HOST) as client:
        client.put("kept", 12)
        # Jobs of a function that is not known to be long may still start in such a long grace period.
        client.function(lambda: time.sleep(2 * SHORT_S), name="work")().result(PATIENCE_S)
        running = client.submit(work, "first")
        eventually((tmp_path / "first runs").exists, "the first call runs")
        job = client.function(work, name="work").enqueue("second")
        saved = run("backup", str(tmp_path / "backup"), "--host", HOST)
        assert saved.returncode == 0, saved.stderr

        main = psutil.Process(up.process.pid)
        for process in [main, *main.children(recursive=True)]:  # as systemd does by default
            with suppress(psutil.NoSuchProcess):
                process.terminate()
        up.wait_for("Waiting up to 3600 s for 1 running call")
        (tmp_path / "first may end").touch()
        assert running.result(PATIENCE_S) == -signal.SIGTERM
        assert up.wait() == 0, up.lines
    assert not (tmp_path / "second runs").exists()
    assert {file.name for file in tmp_path.glob("store*")} == {"store", "store-reserve"}

    up = start("backup")
    eventually((tmp_path / "second runs").exists, "the job runs after the start")
    with ray_sched.connect(HOST) as client:
        assert client.get("kept") == 12
        assert not client.future(job.id).done()
    down = Foreground(*RAY_SCHED, "down", "--host", HOST)
    up.wait_for("Waiting up to 3600 s for 1 running call")
    assert run("down", "--now", "--host", HOST).returncode == 0
    assert (down.wait(), up.wait()) == (0, 0), up.lines
    assert {file.name for file in tmp_path.glob("backup*")} == {"backup", "backup-reserve"}


@pytest.mark.nightly
def test_jobs_that_outlast_the_stop_are_repeated_or_listed_as_failed(
    start: Callable[[str], Up], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work(name: str) -> str:
        with open(tmp_path / name, "a") as file:
            file.write(".")
        while not (tmp_path / "may end").exists():
            await asyncio.sleep(0.01)
        return name

    monkeypatch.setenv("RAY_SCHED_STOP_TIMEOUT_S", "10")
    up = start("store")
    with ray_sched.connect(HOST) as client:
        remote = client.function(work, name="work")
        once, twice = remote.enqueue("once").id, remote.options(retries=1).enqueue("twice").id
    eventually(lambda: (tmp_path / "once").exists() and (tmp_path / "twice").exists(), "both run")
    assert run("down", "--host", HOST).returncode == 0
    up.wait()

    (tmp_path / "may end").touch()
    start("store")
    with ray_sched.connect(HOST) as client:
        assert client.future(twice).result(PATIENCE_S) == "twice"
        assert [(job.id, job.attempts) for job in client.jobs(state="failed")] == [(once, 1)]
    assert ((tmp_path / "once").read_text(), (tmp_path / "twice").read_text()) == (".", "..")
