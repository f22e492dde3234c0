"""The commands, with a real group, and with signals as a terminal sends them."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import ray
from click.testing import CliRunner, Result

import ray_sched
from ray_sched.cli import group_status, reading, starting
from ray_sched.cli.main import main
from ray_sched.config import Config
from ray_sched.errors import NotRunningError
from ray_sched.ray_access import ray_connection
from tests.addresses import module_addresses
from tests.commands import PATIENCE_S, RAY_SCHED, Foreground, Up, assert_nothing_left, left_behind, run, runs
from tests.waiting import eventually

pytestmark = pytest.mark.usefixtures("without_extras")

HOST, NEIGHBOUR = module_addresses(__name__, 2)


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "state"
    folder.mkdir(mode=0o700)
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(folder))
    return folder


@pytest.fixture
def start(state: Path) -> Iterator[Any]:
    """Runs `ray-sched up` in the foreground until it prints some words. Ends it after the test."""
    ups: list[Up] = []

    def started(until: str, *args: str) -> Up:
        ups.append(Up(*args))
        ups[-1].wait_for(until)
        return ups[-1]

    yield started
    for up in ups:
        if up.process.poll() is None:
            up.process.terminate()
        up.wait()


def invoke(*args: str) -> Result:
    """Run a command in this process. Its errors have one line."""
    result = CliRunner().invoke(main, args)
    assert result.exit_code == 0 or len(result.stderr.splitlines()) == 1, result.output
    return result


def test_help_needs_neither_ray_nor_zmq() -> None:
    code = "import sys, ray_sched.cli.main; print(sorted({'ray', 'zmq'} & set(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["up", "--executors", "1000"], "--executors: executor.count must be less than 1000, got 1000"),
        (["up", "--host", "192.0.2.77"], "host must be an address of this machine"),
        (["up", "--config", "no-such-file.yml"], "no-such-file.yml: cannot be read as a YAML file"),
        (["dag", "call", "x", "1", "--arg", "f=3"], "pass either ARGS or --arg, not both"),
        (["dag", "call", "x", "--arg", "3"], "--arg must be FUNCTION=VALUE, got '3'"),
    ],
)
def test_a_wrong_value_gives_exit_code_2(state: Path, args: list[str], message: str) -> None:
    result = invoke(*args)
    assert result.exit_code == 2
    assert message in result.output
    assert list(state.glob("*.json")) == []


def test_each_option_of_up_changes_its_setting(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[Config] = []
    monkeypatch.setattr(starting, "start", lambda config, detach: started.append(config))
    (state / "conf.yml").write_text("gossip: {period_s: 7}")
    options = (
        "--host 127.0.5.41 --executors 11 --policy random --kvs 127.0.5.42 --mgmt 127.0.5.43 --layout wide "
        f"--temporary --no-private --address 127.0.5.44:6379 --config {state / 'conf.yml'} --detach"
    )
    assert invoke("up", *options.split()).exit_code == 0
    settings = {
        **{"host": "127.0.5.41", "executor.count": 11, "policy.name": "random", "kvs.host": "127.0.5.42"},
        **{"mgmt": "127.0.5.43", "layout": "wide", "ray_address": "127.0.5.44:6379", "gossip.period_s": 7.0},
        **{"kvs.temporary": True, "security.private": False},
    }
    assert started == [Config().replace(**settings)]


@pytest.mark.parametrize(
    "command", ["status", "down", "logs", "why f", "call f --timeout-s 0.3", "status --address 127.0.5.40:1"]
)
def test_without_a_group_each_command_names_the_host(state: Path, command: str) -> None:
    result = invoke(*command.split(), "--host", "127.0.5.40")
    assert result.exit_code == 1
    assert "127.0.5.40" in result.output


@pytest.mark.parametrize(
    ("host", "curve", "warns"),
    [("192.0.2.77", "", True), ("192.0.2.77", "/keys", False), ("127.0.5.41", "", False)],
)
def test_up_warns_if_others_can_reach_a_group_without_keys(
    capsys: pytest.CaptureFixture[str], host: str, curve: str, warns: bool
) -> None:
    config = Config(host=host).replace(**{"security.curve": curve})
    starting.StartEvents(config, detached=False).show({"ready": host})
    assert ("can run code here; set security.curve" in capsys.readouterr().err) == warns


def test_ctrl_c_ends_a_watch_at_any_moment(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt_each_step(state: object) -> str:
        sys.setprofile(lambda *_: signal.raise_signal(signal.SIGINT))
        return "the tables"

    monkeypatch.setattr(reading, "group_at", lambda *options: contextlib.nullcontext())
    monkeypatch.setattr(group_status, "of_group", lambda group: {})
    monkeypatch.setattr(group_status, "as_tables", interrupt_each_step)
    handler = signal.getsignal(signal.SIGINT)
    try:
        result = CliRunner().invoke(main, ["status", "--watch"])
    finally:
        sys.setprofile(None)
        signal.signal(signal.SIGINT, handler)
    assert (result.exit_code, result.stdout) == (130, "the tables\n")


def write_detached(host: str, group: str, ray_address: str) -> Path:
    """Write the file of a group that was detached in a Ray cluster just now."""
    file = Path(os.environ["RAY_SCHED_STATE_DIR"]) / f"{host}.json"
    entry = {
        "host": host,
        "group": group,
        "ray_address": ray_address,
        "pid": 0,
        "pid_started": int(time.time()),
    }
    file.write_text(json.dumps(entry))
    return file


def test_down_frees_the_address_of_a_group_whose_ray_cluster_is_gone(state: Path) -> None:
    file = write_detached("127.0.5.49", "g", "127.0.5.49:1")
    result = invoke("down", "--host", "127.0.5.49")
    assert result.exit_code == 0
    assert "The scheduler group on 127.0.5.49 had already stopped" in result.output
    assert not file.exists()


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    """What `up --detach` prints for a group, which `down` stops."""
    state = tmp_path_factory.mktemp("state")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_SCHED_STATE_DIR", str(state))
        path = str(tmp_path_factory.mktemp("kvs") / "kvs.sqlite")
        up = run("up", "--host", HOST, "--executors", "2", "--detach", "--kvs-path", path)
        assert up.returncode == 0, up.stderr
        yield up.stdout.splitlines()
        assert run("down", "--host", HOST).returncode == 0
        assert_nothing_left(state, HOST)


def printed(*args: str, host: str = HOST) -> str:
    result = invoke(*args, "--host", host)
    assert result.exit_code == 0, result.output
    return result.output


def error(*args: str, host: str = HOST) -> str:
    result = invoke(*args, "--host", host)
    assert result.exit_code == 1, result.output
    return result.output


@pytest.mark.slow
@pytest.mark.cluster
def test_calls_and_the_state_of_a_group(started: list[str]) -> None:
    parts = [line.split()[0] for line in started if line.startswith("  ") and " ready " in line]
    for_calls = ["ray", "kvs", "policy", "scheduler", "ingress", f"executor-{HOST}-0"]
    assert parts == [*for_calls, "stats", "gossip", "web"]
    assert any(f"ray-sched status --host {HOST}" in line for line in started)
    assert any(line.startswith("Only you and root can run code here") for line in started)
    assert f"ray-sched down --host {HOST}" in error("up")

    with ray_sched.connect(HOST) as client:
        client.register(lambda _, a, b: [a, b], "pair")
        client.register(lambda _, x: x * 2, "double")
        client.register_dag("doubled", ["pair", "double"], [("pair", "double")])
    assert printed("call", "pair", "41", "text") == "[41, 'text']\n"
    for direct in ([], ["--direct"]):
        called = printed("dag", "call", "doubled", "--arg", "pair=-1", "--arg", "pair=b=c", *direct)
        assert called == "[-1, 'b=c', -1, 'b=c']\n"
    assert "nobody" in error("call", "nobody")
    assert "missing 1 required positional argument" in error("call", "double")
    assert "nothing" in error("dag", "call", "nothing")
    assert "DAG doubled" in printed("why", "doubled")
    assert "expected the id of a call" in error("why", "nonsense")

    def status_of() -> Any:
        return json.loads(printed("status", "--json"))

    eventually(lambda: status_of()["counts"]["executors"] == 2, "the other executor is ready, too")
    status = status_of()
    assert set(status) == {
        *("group", "actors", "executors", "dags", "functions"),
        *("reservations", "supply", "missing_pins", "counts", "queue", "programs", "retries"),
        *("results", "limits", "locks", "members", "pauses", "caches", "nodes", "outliers"),
    }
    assert set(status["actors"]) == {*parts[1:], f"executor-{HOST}-1"}
    held = [name for executor in status["executors"] for name in executor["functions"]]
    assert sorted(held) == status["functions"] == ["double", "pair"]
    assert [dag["name"] for dag in status["dags"]] == ["doubled"]
    assert status["counts"]["executors"] == 2
    reserved = f"pin/doubled/double/{HOST}:"
    assert [name for name in status["reservations"]["held"] if name.startswith(reserved)]
    assert status["reservations"]["missing"] == []
    assert status["supply"]["CPU"]["there"] == 2
    table = printed("status")
    assert all(word in table for word in (f"executor-{HOST}-1", f"{HOST}:0", reserved, "pair, double"))


@pytest.mark.slow
@pytest.mark.cluster
def test_logs_have_what_functions_print_and_a_running_call_is_cancelled(started: list[str]) -> None:
    def talks() -> None:
        print("said by a function")
        time.sleep(600)

    with ray_sched.connect(HOST) as client:
        client.dag(lambda x: client.submit(abs, x), name="absolute")
        assert printed("dag", "call", "absolute", "3") == "3\n"
        future = client.submit(talks)
        eventually(lambda: "said by a function" in printed("logs"), "it is logged")
        assert "is being terminated" in printed("cancel", future.id)
        with pytest.raises(ray_sched.CallCancelledError):
            future.result(PATIENCE_S)


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.nightly
def test_a_group_in_an_existing_ray_cluster(started: list[str]) -> None:
    folder = Path(os.environ["RAY_SCHED_STATE_DIR"])
    address = json.loads((folder / f"{HOST}.json").read_text())["ray_address"]
    file = folder / f"{NEIGHBOUR}.json"
    there = "--host", NEIGHBOUR, "--address", address

    up = run("up", *there, "--executors", "1", "--detach")
    assert up.returncode == 0, up.stderr
    ray_connection.connect(address)
    with ray_sched.connect(NEIGHBOUR) as client:
        client.register(lambda _, x: x + 1, "incr")
    scheduler = ray_sched.get_scheduler(NEIGHBOUR)
    assert ray.get(scheduler.call.remote("incr", 1), timeout=PATIENCE_S) == 2
    with pytest.raises(NotRunningError, match="no scheduler"):
        ray_sched.get_scheduler(group="another")
    ray_connection.disconnect()

    # Without the file, as on another machine, the cluster's address is enough.
    remembered = file.read_text()
    file.unlink()
    assert f"executor-{NEIGHBOUR}-0" in printed("status", "--address", address, host=NEIGHBOUR)
    assert "in use by process" in run("up", *there, "--detach").stderr
    file.write_text(remembered)
    printed("down", host=NEIGHBOUR)
    error("down", "--address", address, host=NEIGHBOUR)

    # A group that ended with an earlier Ray cluster at the same address does not keep its host.
    write_detached(NEIGHBOUR, "blue", address)
    foreground = Up(*there, "--executors", "0")
    foreground.wait_for("Stop it with Ctrl-C")
    watching = Foreground(*RAY_SCHED, "status", "--watch", *there)
    watching.wait_for(f"Group {NEIGHBOUR}: 7 actors, 0 executors, 0 DAGs, 1 function\n")  # it is persisted
    watching.signal(signal.SIGINT)
    assert watching.wait() == 130
    foreground.signal(signal.SIGINT)
    assert foreground.wait() == 0, foreground.lines
    write_detached(NEIGHBOUR, "blue", address)
    assert "already stopped" in printed("down", host=NEIGHBOUR)
    assert not file.exists()
    assert f"Group {HOST}: " in printed("status"), "the Ray cluster and its first group still run"


@pytest.mark.cluster
@pytest.mark.nightly
def test_a_signal_stops_everything_while_it_starts(ip: str, state: Path, start: Any) -> None:
    """`tests/faults/test_kills.py` sends SIGINT when all is ready."""
    up = start("  policy ", "--host", ip, "--executors", "1")
    up.signal(signal.SIGTERM)
    assert up.wait() == 130, up.lines
    assert_nothing_left(state, ip)


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.nightly
def test_a_second_signal_stops_everything_at_once(ip: str, state: Path, start: Any) -> None:
    up = start("Stop it with Ctrl-C", "--host", ip, "--executors", "0")
    below = psutil.Process(up.process.pid).children(recursive=True)
    up.signal(signal.SIGINT)
    up.wait_for("Stopping everything")
    up.signal(signal.SIGINT)
    assert up.wait() == 130, up.lines
    assert [process for process in below if runs(process)] == []
    assert_nothing_left(state, ip)


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize("part", ["raylet", "gcs_server"])
@pytest.mark.nightly
def test_a_group_ends_with_its_ray_node(ip: str, state: Path, start: Any, part: str) -> None:
    up = start("Stop it with Ctrl-C", "--host", ip, "--executors", "0")
    processes = psutil.Process(up.process.pid).children(recursive=True)
    next(process for process in processes if process.name() == part).kill()
    assert up.wait() == 1
    assert "ray-sched: the Ray node of this group has exited, which stopped the group\n" in up.lines
    assert_nothing_left(state, ip)


@pytest.mark.cluster
@pytest.mark.nightly
def test_the_next_command_cleans_up_after_a_killed_supervisor(ip: str, state: Path, start: Any) -> None:
    up = start("  ray ", "--host", ip, "--executors", "0")
    supervisor = json.loads((state / f"{ip}.json").read_text())
    os.kill(supervisor["pid"], signal.SIGKILL)
    assert up.wait() == 1
    assert "exited unexpectedly" in up.lines[-1]
    assert Path(supervisor["folder"]).exists()
    assert run("down", "--host", ip).returncode == 1
    assert not Path(supervisor["folder"]).exists()
    assert_nothing_left(state, ip)


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.nightly
def test_a_group_ends_when_its_up_is_killed_before_it_is_detached(ip: str, state: Path, start: Any) -> None:
    up = start("  ray ", "--host", ip, "--executors", "0", "--detach")
    up.process.kill()
    eventually(lambda: not left_behind(state), "all processes end", PATIENCE_S)
    assert_nothing_left(state, ip)
