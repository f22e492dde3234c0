"""What docs/guarantees.md promises when processes end or are killed. All tests share one group."""

from __future__ import annotations

import ctypes
import itertools
import os
import shutil
import signal
import subprocess
import sys
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path

import psutil
import pytest

import ray_sched
from ray_sched.blobs import shared_files
from ray_sched.client.client import Client
from tests.addresses import module_address
from tests.commands import PATIENCE_S, Up, run, runs
from tests.faults.processes import actors_of, forked_with, kill
from tests.guarantees.calls import KINDS, SLOW_S, Calls, each, lines, note, outcome
from tests.namespaces import ELSEWHERE
from tests.waiting import eventually
from tests.without_extras import extras_hidden

HOST = module_address(__name__)
EXECUTOR_TIMEOUT_S = 7
PROGRAM = f"""
import sys, time, zlib
from pathlib import Path
from typing import Any
import ray_sched
from tests.guarantees.calls import note
from tests.sent_files import send_only_folder_of

send_only_folder_of(Path({__file__!r}))
client, folder = ray_sched.connect("{HOST}"), Path(sys.argv[1])
"""

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


class Group:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.start()

    def start(self) -> None:
        self.up = Up(
            "--host", HOST, "--executors", "3", "--no-web", "--kvs-path", str(self.folder / "kvs.db")
        )
        self.up.wait_for("Stop it with Ctrl-C")

    def actor(self, name: str) -> psutil.Process:
        [process] = [process for process in actors_of(self.up) if name in process.name()]
        return process

    def executors(self) -> list[psutil.Process]:
        return [process for process in actors_of(self.up) if "Executor" in process.name()]

    def fork_server(self) -> psutil.Process:
        [server] = forked_with(self.folder / "state").servers
        return server

    def kill(self) -> None:
        command = psutil.Process(self.up.process.pid)
        kill([*command.children(recursive=True), command])
        self.up.wait()


@pytest.fixture(scope="module")
def shared_group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Group]:
    folder = tmp_path_factory.mktemp("group")
    with extras_hidden(), pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_SCHED_STATE_DIR", str(folder / "state"))
        patch.setenv("RAY_SCHED_EXECUTOR_RUNTIME_DIR", str(folder / "runtime"))
        patch.setenv("RAY_SCHED_SCHEDULER_EXECUTOR_TIMEOUT_S", str(EXECUTOR_TIMEOUT_S))
        group = Group(folder)
        yield group
        if group.up.process.poll() is None:
            group.up.signal(signal.SIGINT)
        group.up.wait()


@pytest.fixture
def group(shared_group: Group) -> Group:
    if shared_group.up.process.poll() is not None:
        shared_group.start()
    return shared_group


@pytest.fixture
def client(group: Group, tmp_path: Path) -> Iterator[Client]:
    client = ray_sched.connect(HOST, timeout_s=SLOW_S)
    yield client
    client.close()
    for folder in filter(Path.is_dir, tmp_path.iterdir()):  # a test that fails leaves no executor busy
        Calls(folder).let_end()


def ended_running_waiting(client: Client, folder: Path, **options: object) -> tuple[Calls, Calls, Calls]:
    """Return calls in each state. Those that run take all executors, and the others end as soon as they
    run."""
    ended = Calls(folder / "ended").let_end().make(client, **options)
    assert ended.outcomes() == each(1)
    running = Calls(folder / "running").make(client, **options).wait_until_running()
    waiting = Calls(folder / "waiting").let_end().make(client, **options)
    futures = waiting.futures.values()
    eventually(
        lambda: not any(future.running() for future in futures), "calls that were sent ahead come back"
    )
    return ended, running, waiting


def run_program(code: str, folder: Path) -> None:
    subprocess.run([sys.executable, "-c", PROGRAM + code, folder], check=True, timeout=PATIENCE_S)


def assert_kept(calls: Calls, expected: object) -> None:
    """Another program finds the outcomes of the job and of the key, and the key does not run again."""
    before = calls.runs()
    with ray_sched.connect(HOST, timeout_s=SLOW_S) as other:
        assert outcome(other.future(calls.futures["job"].id)) == expected
        assert outcome(other.future(calls.key)) == expected
        assert calls.repeat_key(other) == expected
    assert calls.runs() == before


def assert_lines(client: Client, folder: Path, expected: Mapping[str, list[str]]) -> None:
    """The files get these lines, in any order, and have no others once all executors run later calls."""

    def wrong() -> dict[str, list[str]]:
        found = {name: sorted(lines(folder / name)) for name in expected}
        return {name: got for name, got in found.items() if got != sorted(expected[name])}

    eventually(lambda: not wrong(), "all calls run", SLOW_S, wrong)
    assert Calls(folder / "last").make(client).wait_until_running().let_end().outcomes() == each(1)
    assert not wrong()


# --- nothing fails ---


def test_a_future_knows_whether_its_call_runs(client: Client, tmp_path: Path) -> None:
    ended, running, waiting = ended_running_waiting(client, tmp_path)
    for calls in ended, running, waiting:
        assert {kind: future.running() for kind, future in calls.futures.items()} == each(calls is running)


def test_kept_results_come_without_the_store(group: Group, client: Client, tmp_path: Path) -> None:
    calls, store = Calls(tmp_path / "calls").make(client).wait_until_running(), group.actor("Kvs")
    store.suspend()
    try:
        assert calls.let_end().outcomes() == each(1)
    finally:
        store.resume()
    assert_kept(calls, 1)


def test_a_function_that_holds_the_gil_is_not_given_up(client: Client, tmp_path: Path) -> None:
    def hold(path: Path) -> int:
        run = note(path)
        ctypes.PyDLL(None).sleep(EXECUTOR_TIMEOUT_S + 3)  # unlike `CDLL`, it keeps the GIL
        return run

    assert outcome(client.function(hold).options(retries=1)(tmp_path / "runs")) == 1
    assert len(lines(tmp_path / "runs")) == 1


# --- a program ends ---


def test_all_calls_run_after_their_program_has_ended(client: Client, tmp_path: Path) -> None:
    """Short calls are sent ahead, so those behind a slow one are returned when the program is gone."""
    code = """
@client.function
def step(kind, number):
    if number == 20:
        while not (folder / "gone").exists():
            time.sleep(0.05)
    if kind:
        with open(f"{folder}/{kind}", "a") as file:
            print(number, file=file)

list(client.map(step, [""] * 300, [0] * 300))
for number in range(201):
    step("plain", number)
for number in range(201):
    step.options(detached=True, time_limit_s=100)("job", number)
for number in range(201):
    step.options(key=f"{folder} {number}")("key", number)
"""
    run_program(code, tmp_path)
    (tmp_path / "gone").touch()
    assert_lines(client, tmp_path, {kind: [*map(str, range(201))] for kind in KINDS})


def test_retries_need_no_program(client: Client, tmp_path: Path) -> None:
    code = """
@client.function
def fail(name, *others):
    note(folder / name)
    raise ValueError(name)

same = client.function(lambda x: x)
chain = client.dag(lambda name: fail(same(name)))
branches = client.dag(lambda name: fail(same(name), same(name)))

fail.options(retries=3)("plain")
fail.options(retries=3, detached=True)("job")
fail.options(retries=3, key=str(folder))("key")
fail.options(retries=3, retry_on=(KeyError,))("other error")
chain.options(retries=3)("chain")
branches.options(retries=3)("branches")
results = client.map(fail.options(retries=3), ["item 0", "item 1"])
"""
    busy = Calls(tmp_path / "busy").make(client).wait_until_running()
    run_program(code, tmp_path)
    busy.let_end()
    expected = dict.fromkeys([*KINDS, "chain", "branches", "item 0", "item 1"], 4) | {"other error": 1}
    assert_lines(client, tmp_path, {name: [""] * runs for name, runs in expected.items()})
    with pytest.raises(ValueError, match="key"):
        client.future(str(tmp_path)).result(SLOW_S)


def test_large_arguments_outlive_their_program(client: Client, tmp_path: Path) -> None:
    code = """
check = client.function(lambda name, data: note(folder / name, zlib.crc32(data)))
data = (folder / "data").read_bytes()
check("plain", data)
check.options(detached=True)("job", data)
check.options(key=str(folder))("key", data)
client.dag(lambda data: check("dag", data))(data)
"""
    (tmp_path / "data").write_bytes(data := os.urandom(5_000_000))
    busy = Calls(tmp_path / "busy").make(client).wait_until_running()
    run_program(code, tmp_path)
    busy.let_end()
    assert_lines(client, tmp_path, {name: [str(zlib.crc32(data))] for name in (*KINDS, "dag")})


KILLED_AFTER_ITS_CALLS = """
import asyncio, os
from tests.waiting import eventually

check, data = client.function(lambda data: zlib.crc32(data)), (folder / "data").read_bytes()

async def in_loop():
    check.options(key=f"{folder} loop")(data)

check.options(key=f"{folder} whole")(data)
check.options(key=f"{folder} part")(data[:100_000])
client.dag(lambda data: check(data)).options(key=f"{folder} dag")(data)
asyncio.run(in_loop())
calls = [*client.calls.table.unfinished.values()]
eventually(lambda: all(call.is_accepted for call in calls))
print(*[key for call in calls if call.large for key in call.large.keys], flush=True)
os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize("place", [[], ELSEWHERE], ids=["near", "distant"])
def test_keyed_calls_have_their_large_arguments_after_their_program_is_killed(
    client: Client, tmp_path: Path, place: list[str]
) -> None:
    if subprocess.run(["env", *place, "true"], check=False).returncode:
        pytest.skip("this user cannot create mount namespaces")
    (tmp_path / "data").write_bytes(data := os.urandom(2_000_000))
    busy = Calls(tmp_path / "busy").make(client).wait_until_running()
    command = [*place, sys.executable, "-c", PROGRAM + KILLED_AFTER_ITS_CALLS, str(tmp_path)]
    program = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False, timeout=PATIENCE_S)
    assert program.returncode == -signal.SIGKILL
    shared_files.remove_abandoned()
    stored = program.stdout.split()
    assert len(client._kvs.existing(stored)) == 2
    busy.let_end()
    for name, given in {"whole": data, "part": data[:100_000], "dag": data, "loop": data}.items():
        assert client.future(f"{tmp_path} {name}").result(SLOW_S) == zlib.crc32(given)
    eventually(lambda: not client._kvs.existing(stored), "the arguments are freed", SLOW_S)


# --- processes of the group are killed ---


def assert_interrupted(group: Group, client: Client, folder: Path, victims: str, retries: int) -> None:
    """Kill processes while calls run and wait. `victims` names their kinds."""
    _, running, waiting = ended_running_waiting(client, folder, retries=retries)
    expected = 2 if retries else "ExecutorDiedError"
    of_program = [*map(psutil.Process, running.pids())]
    by_kind = {
        "processes": lambda: of_program,
        "actors": group.executors,
        "fork server": lambda: [group.fork_server()],
        "Ingress": lambda: [group.actor("Ingress")],
    }
    kill([process for kind in victims.split(", ") for process in by_kind[kind]()])
    eventually(lambda: not any(map(runs, of_program)), "no process outlives its executor")
    assert running.let_end().outcomes() == each(expected)
    assert waiting.outcomes() == each(1)
    assert (running.runs(), waiting.runs()) == (each(1 + retries), each(1))
    assert_kept(running, expected)


@pytest.mark.parametrize(("victims", "retries"), [("processes", 0), ("processes, fork server", 1)])
def test_an_executor_dies(group: Group, client: Client, tmp_path: Path, victims: str, retries: int) -> None:
    assert_interrupted(group, client, tmp_path, victims, retries)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("victims", "retries"),
    [
        ("processes", 1),
        ("processes, fork server", 0),
        *itertools.product(
            ["actors", "actors, fork server", "processes, Ingress", "actors, Ingress"], [0, 1]
        ),
    ],
)
def test_an_executor_dies_in_other_ways(
    group: Group, client: Client, tmp_path: Path, victims: str, retries: int
) -> None:
    assert_interrupted(group, client, tmp_path, victims, retries)


@pytest.mark.nightly
def test_the_fork_server_dies(group: Group, client: Client, tmp_path: Path) -> None:
    all_calls = _, running, _ = ended_running_waiting(client, tmp_path)
    ids = enqueue_thirty(client, tmp_path)  # they need new processes
    kill([group.fork_server()])
    running.let_end()
    for calls in all_calls:
        assert (calls.outcomes(), calls.runs()) == (each(1), each(1))
        assert_kept(calls, 1)
    assert_thirty_run(client, tmp_path, ids)


def test_the_ingress_dies(group: Group, client: Client, tmp_path: Path) -> None:
    all_calls = _, running, _ = ended_running_waiting(client, tmp_path, retries=1)
    ingress = group.actor("Ingress")
    ingress.suspend()
    running.let_end().wait_until_ended()  # their results are lost with it
    kill([ingress])
    for calls in all_calls:
        assert (calls.outcomes(), calls.runs()) == (each(1), each(1))
        assert_kept(calls, 1)


def test_all_processes_die(group: Group, client: Client, tmp_path: Path) -> None:
    ended, running, waiting = ended_running_waiting(client, tmp_path)
    group.kill()
    group.start()
    for calls, expected in (ended, 1), (running.let_end(), "ExecutorDiedError"), (waiting, 1):
        assert (calls.outcomes(), calls.runs()) == (each(expected), each(1))
        assert_kept(calls, expected)


def enqueue_thirty(client: Client, folder: Path) -> list[str]:
    """Return the ids of jobs of another program. They need its code and a value that it has shared."""
    code = """
padding, shared = bytes(2_000_000), client.share("job")
write = client.function(lambda word, number: note(folder / word, number) and len(padding))
for number in range(30):
    note(folder / "ids", write.options(delay_s=number % 2).enqueue(shared, number).id)
"""
    run_program(code, folder)
    return lines(folder / "ids")


def assert_thirty_run(client: Client, folder: Path, ids: list[str]) -> None:
    assert [outcome(client.future(id)) for id in ids] == [2_000_000] * 30
    assert sorted(map(int, lines(folder / "job"))) == [*range(30)]


def test_the_head_loses_its_journal(group: Group, client: Client, tmp_path: Path) -> None:
    ended, running, waiting = ended_running_waiting(client, tmp_path)
    ids = enqueue_thirty(client, tmp_path)
    group.kill()
    shutil.rmtree(group.folder / "runtime")
    group.start()
    lost = {"plain": "NotRunningError"}
    assert (running.let_end().outcomes(), running.runs()) == (each("ExecutorDiedError") | lost, each(1))
    assert (waiting.outcomes(), waiting.runs()) == (each(1) | lost, each(1) | {"plain": 0})
    assert_kept(ended, 1)
    assert_thirty_run(client, tmp_path, ids)
    assert outcome(client.retry(running.futures["job"].id)) == 2


def test_a_full_disk_refuses_jobs_and_loses_none(group: Group, client: Client, tmp_path: Path) -> None:
    _, running, waiting = ended_running_waiting(client, tmp_path)
    ingress, mark = group.actor("Ingress"), client.function(note)
    limits = ingress.rlimit(psutil.RLIMIT_FSIZE)
    ingress.rlimit(psutil.RLIMIT_FSIZE, (0, limits[1]))  # each write to a file fails
    try:
        assert running.let_end().outcomes() == each(1)
        with pytest.raises(ray_sched.RefusedError, match="disk"):
            mark.enqueue(tmp_path / "refused")
        assert outcome(waiting.futures["plain"]) == outcome(mark(tmp_path / "plain")) == 1
        assert waiting.runs() == each(0) | {"plain": 1}
    finally:
        ingress.rlimit(psutil.RLIMIT_FSIZE, limits)
    assert (waiting.outcomes(), waiting.runs()) == (each(1), each(1))
    assert outcome(mark.enqueue(tmp_path / "refused")) == 1


def test_down_keeps_jobs_and_ends_other_calls(group: Group, client: Client, tmp_path: Path) -> None:
    ended, running, waiting = ended_running_waiting(client, tmp_path, retries=1)
    ids = enqueue_thirty(client, tmp_path)
    stopped = run("down", "--now", "--host", HOST)
    assert stopped.returncode == 0, stopped.stderr
    group.up.wait()
    assert (running.runs(), waiting.runs(), lines(tmp_path / "job")) == (each(1), each(0), [])
    group.start()
    assert running.let_end().outcomes() == each("ExecutorDiedError") | {"job": 2}
    assert waiting.outcomes() == each("NoResourcesError") | {"job": 1}
    assert_kept(ended, 1)
    assert_thirty_run(client, tmp_path, ids)
