"""`ray-sched up` without options is private and persistent."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

import ray_sched
from ray_sched.cli import starting
from ray_sched.cli.main import main
from ray_sched.cloudburst import CloudburstConnection
from ray_sched.config import Config
from ray_sched.core.calls.destination import LONG_CALL_S
from ray_sched.kvs.store import Store
from ray_sched.kvs.store_file import snapshot
from ray_sched.ray_access import processes, running_groups
from tests.commands import PATIENCE_S, assert_nothing_left, run
from tests.namespaces import UNSHARE
from tests.security import stranger
from tests.security.users import STRANGER, needs_root
from tests.waiting import eventually


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr("ray_sched.runtime.nesting.home", None)  # other tests have executors in this process
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path / "state"))
    return tmp_path / "state"


@contextmanager
def up(host: str, *options: str) -> Iterator[str]:
    """Run a group, and yield what `up` has printed."""
    started = run("up", "--host", host, "--executors", "1", "--no-web", "--detach", *options)
    assert started.returncode == 0, started.stderr
    try:
        yield started.stdout
    finally:
        assert run("down", "--host", host).returncode == 0


def answer_to_another_user(host: str) -> str:
    command = [sys.executable, "-m", stranger.__name__, str(STRANGER), host, "{}"]
    return str(json.loads(subprocess.check_output(command, timeout=PATIENCE_S))[host])


@needs_root
@pytest.mark.cluster
@pytest.mark.nightly
def test_a_plain_up_is_private_and_persistent(ip: str, state: Path) -> None:
    store = state / "stores" / f"{ip}.db"
    with up(ip) as printed, ray_sched.connect(ip) as client:
        assert "security.users" in answer_to_another_user(ip)
        assert f"are persisted in {store}\n" in printed
        assert f"Store: {store}\n" in run("status", "--host", ip).stdout
        absolute = client.function(abs, name="absolute")
        job = absolute.options(delay_s=3600).enqueue(-1).id
        client.schedule("nightly", absolute, args=(-2,), cron="0 3 * * *")
        client.counter("visits").add(3)
    assert store.stat().st_mode & 0o077 == store.parent.stat().st_mode & 0o077 == 0

    with up(ip, "--temporary", "--no-private") as printed, ray_sched.connect(ip) as client:
        assert answer_to_another_user(ip) == "admitted"
        assert "are lost when the group stops" in printed
        assert (client.jobs(), client.schedules(), client.counter("visits").value) == ([], [], 0)

    with up(ip), ray_sched.connect(ip) as client:
        assert [each.id for each in client.jobs()] == [job]
        assert [each.name for each in client.schedules()] == ["nightly"]
        assert client.counter("visits").value == 3
    assert_nothing_left(state, ip)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.cluster
def test_expired_results_leave_the_file(ip: str, state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def result(size: int, sleep_s: float = 0.0) -> bytes:
        time.sleep(sleep_s)
        return bytes.fromhex("c0ffee") * size  # the function's own code must not contain these bytes

    def rows() -> int:
        with snapshot(str(store)) as reader:
            tables = ("parts", "payload"), ("large", "payload"), ("jobs", "answer")
            sql = "SELECT count(*) FROM {} WHERE instr({}, ?)"
            return sum(reader.execute(sql.format(*each), [result(9)]).fetchone()[0] for each in tables)

    store = state / "stores" / f"{ip}.db"
    monkeypatch.setenv("RAY_SCHED_KVS_RESULT_TTL_S", "10")
    with up(ip), ray_sched.connect(ip) as client, closing(CloudburstConnection(ip, ip, local=True)) as old:
        function = client.function(result)
        stored = old.register(lambda _, size: result(size), "stored")
        for size in (10, 1_000_000):
            assert function(size, LONG_CALL_S).result() == function.enqueue(size).result() == result(size)
            assert stored(size).get() == result(size)
        assert rows()
    with up(ip):  # the expiries survive a restart
        eventually(lambda: not rows(), "the results have expired", PATIENCE_S)
    assert not any(result(9) in file.read_bytes() for file in store.parent.iterdir())


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.cluster
def test_a_full_disk_stops_no_plain_call(ip: str, state: Path) -> None:
    state.mkdir()
    with_disk = [*UNSHARE, "--mount", "sh", "-c", 'mount -t tmpfs -o size=48m tmpfs "$0" && exec "$@"', state]
    if subprocess.run([*with_disk, "true"], check=False, capture_output=True).returncode:
        pytest.skip("this system does not let its users mount a disk")
    script = Path(__file__).with_name("scripts") / "full_disk.py"
    subprocess.run([*with_disk, sys.executable, script, ip], check=True, timeout=2 * PATIENCE_S)


@needs_root
@pytest.mark.slow
def test_a_local_group_is_private_with_any_loopback_address(ip: str) -> None:
    from ray_sched import local  # it imports Ray

    with local.start(Config(host=ip).replace(**{"executor.count": 1, "web.port": 0}), ray_local_mode=False):
        assert "security.users" in answer_to_another_user(ip)


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ("", "127.0.0.1.db"),
        ("--host 127.0.5.1", "127.0.5.1.db"),
        ("--kvs 127.0.5.2", "127.0.0.1.db"),
        ("--config named.yaml", "blue.db"),
        ("--kvs-path own.db", "own.db"),
        ("--temporary", ""),
        ("--join 127.0.5.2", ""),
    ],
)
def test_each_group_has_its_own_store(
    options: str, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[Config] = []
    monkeypatch.setattr(starting, "start", lambda config, detach: started.append(config))
    monkeypatch.chdir(tmp_path)
    Path("named.yaml").write_text("group: blue")
    assert CliRunner().invoke(main, ["up", *options.split()]).exit_code == 0
    assert os.path.basename(started[0].kvs.path) == name


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--temporary --kvs-path own.db", "kvs.path must be empty with kvs.temporary"),
        ("--host 192.0.2.1 --address 127.0.5.1:6379", "192.0.2.1 is another machine"),
    ],
)
def test_a_store_that_cannot_be_chosen_is_an_error(options: str, message: str) -> None:
    result = CliRunner().invoke(main, ["up", *options.split()])
    assert result.exit_code == 2 and message in result.output


def test_a_new_container_keeps_the_store_and_a_second_one_gets_its_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    host = "127.0.5.1"
    first = running_groups.store_file("blue", host)
    running_groups.claim(running_groups.RunningGroup(host, "blue", "", os.getpid(), 0))
    monkeypatch.setattr(processes, "machine_id", lambda: "other")
    with closing(Store(str(first))):
        assert running_groups.store_file("blue", host) == first.with_name("blue@other.db")
    assert running_groups.store_file("blue", host) == first


def test_restore_finds_the_default_store(tmp_path: Path, state: Path) -> None:
    Store(str(tmp_path / "backup.db")).close()
    result = CliRunner().invoke(main, ["restore", str(tmp_path / "backup.db"), "--host", "127.0.5.1"])
    assert result.exit_code == 0, result.output
    assert (state / "stores/127.0.5.1.db").is_file()
