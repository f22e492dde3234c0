"""What docs/guarantees.md promises when a machine or the network fails.

All tests share one cluster: a head with one executor, and a distant worker whose three CPUs all have
executors. Each test is a function that runs as a program on the head, or on a laptop. Ray gives up the worker
for good in the last one.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

import ray_sched
from benchmarks.harness.machines import HEAD, LACKING, Machine, Network, are_possible
from ray_sched.client.client import Client
from ray_sched.config import Constants
from tests.guarantees.calls import SLOW_S, Calls, each, lines, note, outcome, wait_for
from tests.sent_files import send_only_folder_of
from tests.waiting import eventually
from tests.without_extras import extras_hidden

CPUS = 3
FURTHER_CALLS = 112_000 if os.environ.get("SECONDS") else Constants.remembered + 1000
"""More than the group remembers of calls that have ended. `make faults` makes many more."""
VARIABLES = {
    "RAY_SCHED_SCHEDULER_EXECUTOR_TIMEOUT_S": "7",
    "RAY_SCHED_EXECUTOR_MIN_COUNT": str(1 + CPUS),
    # Ray gives up a machine after half a minute, so that one can come back after the group's time-out.
    "RAY_health_check_period_ms": "500",
    "RAY_health_check_timeout_ms": "500",
    "RAY_health_check_failure_threshold": "30",
}
PROGRAM = "import sys, tests.guarantees.test_machines as tests; tests.main(*sys.argv[1:])"

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

Program = Callable[[Client, Path], None]


class Cluster(NamedTuple):
    network: Network
    worker: Machine

    def run(self, program: Program, folder: Path, on: Machine, cut: Machine) -> None:
        """Run a program, and take a machine's link down when it asks for that."""
        with on.start(sys.executable, "-c", PROGRAM, program.__name__, str(folder)) as process:
            assert process.stdin is not None and process.stdout is not None
            while process.stdout.readline():
                with self.network.without(cut):
                    print(file=process.stdin, flush=True)
                    process.stdout.readline()
        assert process.returncode == 0, "see the program's standard error"


@pytest.fixture(scope="module")
def cluster(seeded_nodes: None) -> Iterator[Cluster]:
    if not are_possible():
        pytest.skip(LACKING)
    with extras_hidden():
        network = Network(**VARIABLES)
    try:
        worker = network.add(round_trip_s=0.02)
        network.start_ray({worker: CPUS})
        network.head.run(f"ray-sched up --host {HEAD} --address {HEAD}:6379 --executors 1 --no-web --detach")
        yield Cluster(network, worker)
    finally:
        network.close()


# --- for the programs ---


def main(name: str, folder: str) -> None:
    send_only_folder_of(Path(__file__))
    client = ray_sched.connect(HEAD, timeout_s=SLOW_S)
    try:
        globals()[name](client, Path(folder))
    finally:
        for calls in filter(Path.is_dir, Path(folder).iterdir()):  # leave no executor busy
            Calls(calls).let_end()


@contextmanager
def link_down() -> Iterator[None]:
    input("down\n")
    yield
    print("up", flush=True)


@contextmanager
def head_busy(client: Client, folder: Path) -> Iterator[None]:
    """Wait until all executors take calls, and let only those of the worker take further ones."""

    def occupy() -> None:
        note(folder / "executors")
        wait_for(folder / "all")
        if "lan" in dict(socket.if_nameindex()).values():
            wait_for(folder / "end")

    folder.mkdir()
    calls = []
    for count in range(1, CPUS + 2):
        calls.append(client.submit(occupy))
        eventually(lambda: len(lines(folder / "executors")) == count, "an executor is free", SLOW_S)  # noqa: B023
    (folder / "all").touch()
    eventually(lambda: sum(call.done() for call in calls) == CPUS, "the worker is free", SLOW_S)
    yield
    (folder / "end").touch()
    assert [*map(outcome, calls)] == [None] * len(calls)


# --- the programs, each with its test ---


def is_cut_off(client: Client, folder: Path) -> None:
    calls = Calls(folder / "calls").make(client, retries=1).wait_until_running()
    with link_down():
        calls.let_end().wait_until_ended()
        assert not any(future.done() for future in calls.futures.values())
    assert (calls.outcomes(), calls.repeat_key(client), calls.runs()) == (each(1), 1, each(1))


def test_a_program_is_cut_off_for_a_while(cluster: Cluster, tmp_path: Path) -> None:
    laptop = cluster.network.add()
    cluster.run(is_cut_off, tmp_path, on=laptop, cut=laptop)


def sends_ahead(client: Client, folder: Path) -> None:
    nap = client.function(lambda: time.sleep(0.01))
    with head_busy(client, folder / "head"):
        for _ in range(3):  # the group learns how long the function and a round trip take
            assert {outcome(call) for call in [nap() for _ in range(4 * CPUS)]} == {None}
        with link_down():  # so no call ends
            calls = [nap.options(retries=1)() for _ in range(100)]
            eventually(lambda: sum(call.running() for call in calls) > CPUS, "executors get a second call")
            assert not calls[-1].running()
    assert {outcome(call) for call in calls} == {None}


def test_distant_executors_get_calls_before_they_are_idle(cluster: Cluster, tmp_path: Path) -> None:
    cluster.run(sends_ahead, tmp_path, on=cluster.network.head, cut=cluster.worker)


def gets_late_results(client: Client, folder: Path) -> None:
    with head_busy(client, folder / "head"):
        calls = Calls(folder / "calls").make(client, retries=1).wait_until_running()
        with link_down():
            futures = calls.futures.values()
            eventually(lambda: not any(future.running() for future in futures), "they wait again", SLOW_S)
            calls.let_end(1).wait_until_ended()
        # Only the executors that have the late results are free.
        eventually(lambda: calls.runs() == each(2), "the worker is back", SLOW_S, calls.runs)
        assert calls.let_end(2).outcomes() == each(2)
    found = [outcome(client.future(name)) for name in (calls.futures["job"].id, calls.key)]
    assert (found, calls.repeat_key(client), calls.runs()) == ([2, 2], 2, each(2))


def test_a_machine_comes_back_with_late_results(cluster: Cluster, tmp_path: Path) -> None:
    cluster.run(gets_late_results, tmp_path, on=cluster.network.head, cut=cluster.worker)


def loses_the_worker(client: Client, folder: Path) -> None:
    def ray_has_worker() -> bool:
        from ray import nodes

        return all(node["Alive"] for node in nodes())

    with head_busy(client, folder / "head"):
        calls = Calls(folder / "calls").make(client).wait_until_running()
    assert sum(client.map(abs, range(FURTHER_CALLS))) == sum(range(FURTHER_CALLS))
    with link_down():
        assert calls.outcomes() == each("ExecutorDiedError")
        # From then on, its executors wait for capacity in the cluster.
        eventually(lambda: not outcome(client.submit(ray_has_worker)), "Ray gives it up", SLOW_S)
        assert Calls(folder / "later").let_end().make(client).outcomes() == each(1)
        assert outcome(client.future(calls.futures["job"].id)) == "ExecutorDiedError"
        assert (calls.repeat_key(client), calls.runs()) == ("ExecutorDiedError", each(1))


def test_a_machine_of_a_full_cluster_drops_off(cluster: Cluster, tmp_path: Path) -> None:
    cluster.run(loses_the_worker, tmp_path, on=cluster.network.head, cut=cluster.worker)
