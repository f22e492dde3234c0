"""More work than there are executors."""

from __future__ import annotations

import itertools
import os
import pickle
import time
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.client.client import Client
from tests.system.conftest import CONFIG
from tests.waiting import WAIT_S, eventually
from tests.wire.fakes import LegacyClient

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


def meet(library: object, folder: str, number: int, expected: int) -> int:
    """Wait until `expected` calls run at the same time, and return the process."""
    Path(folder, str(number)).touch()
    until = time.monotonic() + WAIT_S
    while len(os.listdir(folder)) < expected:
        if time.monotonic() > until:
            raise TimeoutError(f"only {len(os.listdir(folder))} calls run side by side")
        time.sleep(0.005)
    return os.getpid()


@pytest.mark.parametrize("kind", ["function", "dag"])
def test_as_many_calls_as_executors_run_side_by_side(client: Client, tmp_path: Path, kind: str) -> None:
    """Even the calls of a DAG that is pinned on one executor."""
    client.register(meet, "meet")
    client.register_dag("meeting", ["meet"])

    def call(folder: Path, number: int) -> Any:
        arguments = str(folder), number, CONFIG.executor.count
        if kind == "function":
            return client.function("meet")(*arguments)
        return client.call_dag("meeting", {"meet": arguments})

    for turn in range(3):
        folder = tmp_path / str(turn)
        folder.mkdir()
        running = [call(folder, number) for number in range(CONFIG.executor.count)]
        assert len({result.get(WAIT_S) for result in running}) == CONFIG.executor.count
    client.delete_dag("meeting")


def test_no_call_waits_behind_a_long_one_while_an_executor_is_idle(client: Client, tmp_path: Path) -> None:
    go = tmp_path / "go"

    def usually_short(name: str) -> None:
        while name and not Path(name).exists():
            time.sleep(0.01)

    remote = client.function(usually_short)
    list(client.map(remote, [""] * 1000))
    for _ in range(5):
        long = remote(str(go))
        short = [remote("") for _ in range(30)]
        assert [each.result(WAIT_S) for each in short] == [None] * 30
        assert not long.done()
        go.touch()
        long.result(WAIT_S)
        go.unlink()


@pytest.mark.nightly
def test_no_call_of_a_cloudburst_client_is_refused_because_executors_are_busy(client: Client) -> None:
    """The Cloudburst scheduler refuses calls after the first thousand within five seconds."""
    client.register(lambda _, x: 2 * x, "double")
    client.register_dag("doubled", ["double"])
    arguments = {"double": [{"body": pickle.dumps(4)}]}
    with LegacyClient(CONFIG.host) as original:
        replies = [original.call_dag("doubled", arguments) for _ in range(1100)]
    assert all(reply.success for reply in replies)
    eventually(lambda: has(client, replies[-1].response_id), "the last result is stored")
    assert client.get(replies[-1].response_id) == 8
    client.delete_dag("doubled")


def has(client: Client, key: str) -> bool:
    try:
        client.get(key)
    except ray_sched.KeyMissingError:
        return False
    return True


@pytest.mark.nightly
def test_a_crash_fails_only_the_call_that_ran(client: Client) -> None:
    def work(library: object, number: int) -> int:
        if number == 50:
            os._exit(1)
        time.sleep(0.01)
        return number

    work_on = client.register(work, "work")
    results = [work_on(number) for number in range(200)]
    failed = []
    for number, result in enumerate(results):
        try:
            assert result.get(WAIT_S) == number
        except ray_sched.ExecutionError:
            failed.append(number)
    assert failed == [50]


@pytest.mark.nightly
def test_a_large_dag_is_created_while_the_machine_is_busy(client: Client) -> None:
    names = [f"count {number}" for number in range(300)]
    for name in names:
        client.register(lambda library, number: number + 1, name)
    busy = [client.submit(sum, range(50_000_000)) for _ in range(CONFIG.executor.count)]
    client.register_dag("large", names, [*itertools.pairwise(names)])
    assert client.call_dag("large", {names[0]: [0]}).result(timeout=WAIT_S) == 300
    assert all(each.result(timeout=WAIT_S) for each in busy)
    client.delete_dag("large")


def test_no_call_after_register_runs_the_old_code(client: Client) -> None:
    client.register(lambda _: -1, "version")
    client.register_dag("versions", ["version"])
    for number in range(10):
        version = client.register(lambda _, number=number: number, "version")
        results = [version(), client.call_dag("versions"), version(), client.call_dag("versions")]
        assert [result.get(WAIT_S) for result in results] == [number] * 4
    client.delete_dag("versions")
