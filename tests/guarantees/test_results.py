"""Where large results travel, and what they survive.

Most tests share one cluster: a head without executors, a machine with one, and a machine with two. Each is a
function that runs as a program on a laptop. The machine with two executors dies in the last one.
"""

from __future__ import annotations

import gc
import glob
import json
import os
import signal
import subprocess
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from subprocess import Popen
from typing import Any, NamedTuple

import numpy as np
import psutil
import pytest

import ray_sched
from benchmarks.harness.machines import HEAD, LACKING, Network, are_possible, link_bytes, set_link
from ray_sched.blobs.result_folder import ResultFolder
from ray_sched.cli import key_files
from ray_sched.client.client import Client
from ray_sched.config import Config
from ray_sched.core.values.blob_names import BLOBS
from ray_sched.errors import ResultLostError
from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.wire.ports import RELAY
from tests.actors.in_process import group
from tests.addresses import new_addresses
from tests.guarantees.calls import SLOW_S, lines, note, wait_for
from tests.guarantees.steps import MB, SIZE, address, clean, load, occupy, place, total, used_memory
from tests.memory_limit import memory_limit
from tests.sent_files import send_only_folder_of
from tests.waiting import eventually
from tests.without_extras import extras_hidden

ONE, TWO, LAPTOP, DISTANT, ADDED = (f"10.9.0.{number}" for number in range(2, 7))
EXECUTORS = 3
IN_MEMORY = 50 * MB
MEMORY_LIMIT = 100 * MB
"""What an executor may take in addition to what it has after its start."""
VARIABLES = {
    "RAY_SCHED_SCHEDULER_EXECUTOR_TIMEOUT_S": "7",
    "RAY_SCHED_EXECUTOR_MIN_COUNT": str(EXECUTORS),
    "RAY_SCHED_EXECUTOR_IDLE_TIMEOUT_S": "1",
    "RAY_SCHED_EXECUTOR_RESULT_MEMORY_BYTES": str(IN_MEMORY),
}
PROGRAM = "import tests.guarantees.test_results as tests; tests.main()"

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]


class Cluster(NamedTuple):
    network: Network
    laptop: Popen[str]
    distant: Popen[str]
    folder: Path

    def run(self, program: Callable[..., None], *arguments: str, on: Popen[str] | None = None) -> None:
        process = on or self.laptop
        assert process.stdin is not None and process.stdout is not None
        (folder := self.folder / program.__name__).mkdir(exist_ok=True)
        print(json.dumps([program.__name__, str(folder), *arguments]), file=process.stdin, flush=True)
        if error := json.loads(process.stdout.readline()):
            pytest.fail(error, pytrace=False)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, seeded_nodes: None) -> Iterator[Cluster]:
    if not are_possible():
        pytest.skip(LACKING)
    folder = tmp_path_factory.mktemp("results")
    with extras_hidden():
        network = Network(**VARIABLES, RAY_SCHED_EXECUTOR_RESULT_DIR=str(folder / "disk"))
    try:
        cpus, command = {network.add(): 1, network.add(): 2}, (sys.executable, "-c", PROGRAM)
        with network.add().start(*command) as laptop, network.add(0.05).start(*command) as distant:
            try:
                network.start_ray(cpus)
                network.head.run(f"ray-sched up --host {HEAD} --address {HEAD}:6379 --no-web --detach")
                yield Cluster(network, laptop, distant, folder)
            finally:
                network.close()
    finally:
        network.close()


# --- for the programs ---


def main() -> None:
    """Run each program that the input names with a client of its own, and print its error or nothing."""
    send_only_folder_of(Path(__file__))
    for name, folder, *arguments in map(json.loads, sys.stdin):
        error = ""
        try:
            with closing(ray_sched.connect(HEAD, timeout_s=SLOW_S)) as client:
                globals()[name](client, Path(folder), *arguments)
        except BaseException:
            error = traceback.format_exc()
        gc.collect()
        print(json.dumps(error), flush=True)


@contextmanager
def traffic() -> Iterator[Counter[str]]:
    """Yield the bytes of each machine's link during the block. They are there at its end."""
    counts, before = Counter[str](), link_bytes()
    yield counts
    counts.update(link_bytes() - before)


@contextmanager
def only_on(ip: str, client: Client, folder: Path) -> Iterator[None]:
    """Keep the executors of the other machines busy."""
    folder /= os.urandom(4).hex()
    folder.mkdir()
    calls = []
    occupying = client.function(occupy).options(retries=1)  # the test before may just have killed an executor

    def have_started(count: int) -> bool:
        return len(lines(folder / "started")) == count

    try:
        for count in range(1, EXECUTORS + 1):
            calls.append(occupying(folder, ip))
            eventually(partial(have_started, count), "an executor is free", SLOW_S, calls.__repr__)
        (folder / "all").touch()
        free = lines(folder / "started").count(ip)
        eventually(lambda: sum(call.done() for call in calls) == free, "the machine is free")
        yield
    finally:
        (folder / "all").touch()
        (folder / "end").touch()
    assert [call.exception(SLOW_S) for call in calls] == [None] * EXECUTORS


def ended(future: ray_sched.Future[Any]) -> ray_sched.Future[Any]:
    assert future.exception(SLOW_S) is None
    return future


def results_on(ip: str, folder: Path) -> list[str]:
    """Return the files of a machine's results, as one of its processes sees them."""
    return glob.glob(f"/proc/{lines(folder / ip)[0]}/root/dev/shm/*/results-*/*")


def find_machines(client: Client, folder: Path) -> None:
    """Note a process of each machine for `results_on`."""
    for ip in (ONE, TWO):
        with only_on(ip, client, folder):
            note(folder / ip, client.submit(os.getppid).result())


# --- the programs, each with its test ---


def runs_pipelines(client: Client, folder: Path) -> None:
    submit = client.submit
    with only_on("", client, folder):  # all executors have started
        pass

    with traffic() as chains:
        sums = [submit(total, submit(clean, submit(load, index))) for index in range(8)]
        assert [each.result() for each in sums] == [index + 1 for index in range(8)]
    with traffic() as tree:
        level = [submit(load, index) for index in range(8)]
        while len(level) > 1:
            level = [submit(np.add, *level[at : at + 2]) for at in range(0, len(level), 2)]
        assert submit(total, level.pop()).result() == sum(range(8))
    with traffic() as mapped:
        assert [*client.map(total, [submit(load, index) for index in range(8)])] == [*range(8)]

    for counts in (chains, tree, mapped):
        assert counts[LAPTOP] < 2 * MB and counts[HEAD] < 2 * MB, counts
    assert chains[ONE] < SIZE + 2 * MB, chains  # an idle machine may take the last call from a slow one


def test_pipelines_send_no_results_to_the_program_or_the_head(cluster: Cluster) -> None:
    cluster.run(runs_pipelines)


def runs_a_chain_offline(client: Client, folder: Path) -> None:
    def step(count: int | None) -> int:
        return note(folder / "steps", count)

    future = client.submit(lambda _: wait_for(folder / "go"), ended(client.submit(step, 0)))
    set_link(DISTANT, "down")
    for _ in range(50):
        future = client.submit(step, future)
    set_link(DISTANT, "up")
    assert client.submit(abs, -1).result() == 1  # the scheduler has the calls before this one
    set_link(DISTANT, "down")
    (folder / "go").touch()
    eventually(lambda: len(lines(folder / "steps")) == 51, "the chain runs without its program")
    set_link(DISTANT, "up")
    assert future.result() == 51


def test_a_chain_needs_no_round_trip_for_its_steps(cluster: Cluster) -> None:
    cluster.run(runs_a_chain_offline, on=cluster.distant)


def needs_a_result_twice(client: Client, folder: Path) -> None:
    with only_on(ONE, client, folder):
        array = ended(client.submit(load, 7))
    with only_on(TWO, client, folder), traffic() as moved:
        calls = [client.submit(place, array) for _ in range(4)]
        assert [each.result() for each in calls] == [(TWO, 7)] * 4
    assert SIZE < moved[ONE] < SIZE + 2 * MB and SIZE < moved[TWO] < SIZE + 2 * MB
    assert moved[LAPTOP] + moved[HEAD] < 2 * MB

    with traffic() as read:
        assert total(array.result()) == 7
    assert SIZE < read[LAPTOP] < SIZE + 2 * MB and read[HEAD] < 2 * MB


def test_a_result_travels_once_from_machine_to_machine(cluster: Cluster) -> None:
    cluster.run(needs_a_result_twice)


def has_one_connection(_: Client, folder: Path) -> None:
    with ray_sched.connect(f"{HEAD}:{RELAY}", timeout_s=SLOW_S) as client:
        with only_on("", client, folder):  # the executors have this program's modules
            pass
        with traffic() as moved:
            with only_on(ONE, client, folder):
                array = ended(client.submit(load, 7))
            with only_on(TWO, client, folder):
                assert client.submit(place, array).result() == (TWO, 7)
        assert SIZE < moved[TWO] < SIZE + 2 * MB and moved[LAPTOP] + moved[HEAD] < 2 * MB, moved
        with traffic() as read:
            assert total(array.result()) == 7
        assert SIZE < read[LAPTOP] < SIZE + 2 * MB and read[HEAD] > 2 * SIZE
        unread = client.submit(clean, array)
    assert total(unread.result()) == 8


def test_a_client_with_one_connection_gets_only_what_it_reads(cluster: Cluster) -> None:
    cluster.run(has_one_connection)


def reads_after_close(client: Client, folder: Path) -> None:
    def count() -> int:
        return len(results_on(ONE, folder) + results_on(TWO, folder))

    find_machines(client, folder)
    eventually(lambda: count() == 0, "the results of earlier programs are freed")
    with traffic() as moved, client:
        kept, read = client.submit(load, 1), client.submit(load, 2, 2 * MB)
        assert total(read.result()) == 2
    assert moved[LAPTOP] < 4 * MB
    eventually(lambda: count() == 1, "only the unread result stays")
    assert total(kept.result()) == 1
    eventually(lambda: count() == 0, "it is freed")


def test_a_result_is_read_after_close(cluster: Cluster) -> None:
    cluster.run(reads_after_close)


def exceeds_the_memory(client: Client, folder: Path, *limited: str) -> None:
    def limit() -> int:
        subprocess.run([*(word.replace("$$", "$PPID") for word in limited), "true"], check=True)
        return os.getpid()

    count, submit = 10 * MEMORY_LIMIT // SIZE, client.submit
    with only_on(ONE, client, folder):
        pid = submit(limit).result()
        sums = [submit(total, submit(clean, submit(load, index))) for index in range(count)]
        assert [each.result() for each in sums] == [index + 1 for index in range(count)]

        held = [ended(submit(load, index)) for index in range(count)]
        assert submit(used_memory).result() <= IN_MEMORY + MB
        on_disk = [*folder.parent.glob("disk/*/*")]
        assert len(on_disk) >= count - IN_MEMORY // SIZE
        sums = [submit(total, submit(clean, each)) for each in held]
        assert [each.result() for each in sums] == [index + 1 for index in range(count)]
        assert total(held[-1].result()) == count - 1
        assert submit(os.getpid).result() == pid
    held.clear()
    eventually(lambda: not any(map(Path.exists, on_disk)), "the disk is freed")


@pytest.mark.nightly
def test_ten_times_the_memory_limit_goes_through_a_chain(cluster: Cluster) -> None:
    with memory_limit(MEMORY_LIMIT) as limited:
        cluster.run(exceeds_the_memory, *limited)


def actor_beside(pid: int) -> int:
    """Return the only executor's actor on the machine of a process."""
    machine = os.readlink(f"/proc/{pid}/ns/net")
    actors = [each.pid for each in psutil.process_iter(["name"]) if "ExecutorActor" in each.info["name"]]
    [actor] = [each for each in actors if os.path.realpath(f"/proc/{each}/ns/net").endswith(machine)]
    return actor


def kills_an_executor(client: Client, folder: Path, victim: str) -> None:
    with only_on(ONE, client, folder):
        arrays = [ended(client.submit(load, index)) for index in range(4)]  # some are on the disk
        pid = client.submit(os.getpid).result()
    os.kill(pid if victim == "process" else actor_beside(pid), signal.SIGKILL)
    sums = [client.function(total).options(retries=1)(each) for each in arrays]  # one may go to that process
    assert total(arrays[0].result()) == 0
    assert [each.result() for each in sums] == [*range(4)]


@pytest.mark.parametrize("victim", ["process", pytest.param("actor", marks=pytest.mark.nightly)])
def test_the_only_executor_of_a_machine_is_killed_and_no_result_is_lost(
    cluster: Cluster, victim: str
) -> None:
    cluster.run(kills_an_executor, victim)


def outlasts_a_machine(client: Client, folder: Path) -> None:
    with only_on("", client, folder):
        array, other = client.submit(load, 5), client.submit(load, 6)
        where = client.submit(lambda *_: (os.getpid(), os.getppid(), address()), array, other)
        pid, raylet, ip = where.result(SLOW_S)
        assert ip == ADDED
        eventually(lambda: not os.path.exists(f"/proc/{pid}"), "the executor leaves", SLOW_S)
    eventually(
        lambda: not glob.glob(f"/proc/{raylet}/root/dev/shm/ray_sched*/[rv]*/*"), "nothing stays there"
    )
    set_link(ADDED, "down")
    assert total(array.result()) == 5
    assert client.submit(total, other).result() == 6


@pytest.mark.nightly
def test_results_are_read_after_their_machine_has_left_idle(cluster: Cluster) -> None:
    cluster.network.add().join_ray(1)
    cluster.run(outlasts_a_machine)


def loses_a_machine(client: Client, folder: Path) -> None:
    def counted(value: int) -> Any:
        note(folder / "runs", address())
        return load(value)

    with only_on(TWO, client, folder):
        lost = ended(client.submit(load, 1))
        first = client.function(counted).options(retries=1)(2)
        again = ended(client.function(clean).options(retries=1)(first))
        del first
        loading = client.function(counted).options(retries=1)
        overwritten, latest = (ended(loading.call(each, response_key="latest")) for each in (4, 5))
        assert total(client.submit(load, 0).result()) == 0  # now the program has a connection there
    set_link(TWO, "down")
    failing, succeeding = map(client.function(place).options(retries=2), (lost, again))  # they may go there
    with pytest.raises(ResultLostError, match="lost with its machine"):
        lost.result()
    with pytest.raises(ResultLostError, match=f"(?s)lost with its machine.*{lost.id}"):
        failing.result(SLOW_S)
    assert succeeding.result(SLOW_S) == (ONE, 3)
    assert total(again.result()) == 3
    assert (client.submit(place, latest).result(SLOW_S), total(latest.result())) == ((ONE, 5), 5)
    for reader in client.submit(place, overwritten), overwritten:
        with pytest.raises(ResultLostError, match="'latest' was overwritten"):
            reader.result(SLOW_S)
    assert lines(folder / "runs") == [TWO, TWO, TWO, ONE]


def test_a_machine_dies_and_results_with_retries_are_made_again(cluster: Cluster) -> None:
    cluster.run(loses_a_machine)


# --- a group with keys, in this process: each address has a folder of results, as a machine has ---


@pytest.mark.nightly
def test_with_keys_results_go_from_machine_to_machine_and_outlast_a_departure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def copies() -> list[int]:
        return [len(glob.glob(f"/dev/shm/*/results-*-{ip}.d/*")) for ip in ips]

    host, own_ip, *ips = new_addresses(4)
    key_files.new("alice", tmp_path / "keys")
    settings = {"security.curve": str(tmp_path / "keys"), "executor.runtime_dir": str(tmp_path / "runtime")}
    config, departed = Config(host=host).replace(**settings), threading.Event()
    monkeypatch.setattr(ResultFolder, "of", lambda ip: None)  # the program is on neither machine
    with ExitStack() as stack:
        stack.enter_context(group(config))
        first = ExecutorServer(config, 0, ip=ips[0], on_departed=departed.set)
        for executor in (first, ExecutorServer(config, 1, ip=ips[1], kind="gpu")):
            executor.start()
            stack.callback(executor.stop)
        client = ray_sched.connect(host, keys=tmp_path / "keys" / "clients" / "alice", local_ip=own_ip)
        stack.callback(client.close)
        elsewhere = client.function(total).options(executor="gpu")

        array = client.submit(load, 7)
        assert elsewhere(array).result(SLOW_S) == 7
        [file] = glob.glob(f"/dev/shm/*/results-*-{ips[1]}.d/*")
        key = BLOBS + os.path.basename(file)
        assert copies() == [1, 1] and client._kvs.get_bytes(key) is None
        assert total(array.result()) == 7 and client._kvs.get_bytes(key) is not None

        loading = client.function(load)
        shared = [ended(loading.call(each, response_key="latest")) for each in (5, 6)]
        assert [total(each.result()) for each in shared] == [5, 6], "from its own copy, and from the key"

        unread = ended(client.submit(load, 8))
        first.depart(False)
        assert departed.wait(SLOW_S)
        first.stop()
        assert copies() == [0, 1]
        assert elsewhere(unread).result(SLOW_S) == total(unread.result()) == 8


@pytest.mark.nightly
def test_a_result_key_has_a_result_after_a_restart_of_the_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @contextmanager
    def running() -> Iterator[None]:
        with group(config):
            (executor := ExecutorServer(config, 0, ip=ip)).start()
            try:
                yield
            finally:
                executor.stop()

    host, own_ip, ip = new_addresses(3)
    settings = {"kvs.path": str(tmp_path / "kvs.db"), "executor.runtime_dir": str(tmp_path / "runtime")}
    config = Config(host=host).replace(**settings)
    monkeypatch.setattr(ResultFolder, "of", lambda ip: None)  # the program is on another machine
    with ExitStack() as stack:
        with running():
            client = stack.enter_context(ray_sched.connect(host, local_ip=own_ip))
            loading = client.function(load)
            overwritten, latest = (ended(loading.call(each, response_key="latest")) for each in (1, 2))
        with running():
            assert client.submit(total, latest).result(SLOW_S) == total(latest.result()) == 2
            for reader in client.submit(total, overwritten), overwritten:
                with pytest.raises(ResultLostError, match="'latest' was overwritten"):
                    reader.result(SLOW_S)


# --- a program with a group of its own ---

OWN_GROUP = """
import numpy, ray_sched
settings = {"web.port": 0, "executor.result_memory_bytes": 10_000_000, "executor.result_dir": FOLDER}
with ray_sched.start(settings, executors=1) as client:
    arrays = [client.submit(numpy.full, 1_000_000, index) for index in range(4)]
assert [each.result()[-1] for each in arrays[:3]] == [0, 1, 2]
"""


@pytest.mark.nightly
def test_results_outlive_an_own_group_but_not_their_program(tmp_path: Path) -> None:
    if not are_possible():
        pytest.skip(LACKING)
    (tmp_path / "program.py").write_text(OWN_GROUP.replace("FOLDER", repr(str(tmp_path / "disk"))))
    with extras_hidden():
        network = Network()
    try:
        network.head.run(f"python {tmp_path / 'program.py'}")
        assert network.head.run(f"find /dev/shm {tmp_path / 'disk'} ! -type d") == ""
    finally:
        network.close()
