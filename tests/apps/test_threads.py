"""`deploy --threads`, and the `atexit` hooks of executors."""

from __future__ import annotations

from pathlib import Path

import pytest

import ray_sched
from ray_sched.client.client import Client
from tests.apps.shop import SCRIPTS, Project, RunningGroup
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture(autouse=True)
def project(tmp_path: Path, group: RunningGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Project(tmp_path, group.host).write({"threaded.py": (SCRIPTS / "threaded.py").read_text()})


def test_waiting_calls_get_the_threads_of_a_new_release_and_the_old_one_flushes(
    client: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    client.deploy("threaded", threads=2, executors=(1, 1))
    held = [client.function("threaded.hold").enqueue(number) for number in range(2)]
    eventually(lambda: len([*Path().glob("started *")]) == 2, "the executor is full")
    waiting = [*map(client.function("threaded.meet"), range(4))]

    client.deploy("threaded", threads=4, executors=(1, 1), around="threaded:around")
    assert [call.result(WAIT_S) for call in waiting] == [call.id for call in waiting]
    printed = capsys.readouterr().err
    assert all(f"[threaded.meet] before {number} after {number}\n" in printed for number in range(4))
    assert client.function("threaded.alone")().result().endswith("-run")
    for kind in ("plain", "async", "threaded"):
        assert client.function(f"threaded.{kind}_settings")().result() == ("acme", 12), kind

    assert not [*Path().glob("flushed *")]
    Path("go").touch()
    [pid] = {job.result(WAIT_S) for job in held}
    eventually(Path(f"flushed {pid}").exists, "the hook has run")


def test_a_full_executor_gets_a_second_one_and_both_flush_at_a_graceful_stop(group: RunningGroup) -> None:
    with ray_sched.connect(group.host) as client:
        client.deploy("threaded", threads=2, executors=(1, 2))
        held = [client.function("threaded.hold").enqueue(number) for number in range(4)]
        eventually(lambda: len([*Path().glob("started *")]) == 4, "two executors are full")
        Path("go").touch()
        first, second = {job.result(WAIT_S) for job in held}
    group.down()
    flushed = {file.name for file in Path().glob("flushed *")}
    group.up()
    with ray_sched.connect(group.host) as client:
        client.remove("threaded")
    assert flushed == {f"flushed {first}", f"flushed {second}"}


def test_a_time_limit_stops_a_thread_that_holds_the_gil(client: Client) -> None:
    client.deploy("threaded", threads=2, executors=(1, 1))
    assert isinstance(client.function("threaded.keep_gil")().exception(WAIT_S), ray_sched.TimeLimitError)
