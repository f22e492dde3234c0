"""A group in a container as they are: with a random user id, no home folder, little shared memory, and
another program on port 5000 of all addresses."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

import ray_sched
from ray_sched.wire.sockets import refuses
from tests.commands import PATIENCE_S, START_TIMEOUT, run
from tests.namespaces import fill
from tests.waiting import eventually

CONTAINER = ["unshare", "--map-root-user", "--mount", "--net", "--pid", "--fork", "--mount-proc", "sh", "-ec"]
SETUP = 'mount -t tmpfs -o size=64m tmpfs /dev/shm; ip link set lo up; exec "$@"'
USER = ["unshare", "--user", "--map-user=12345"]
"""The user id has no name."""


pytestmark = [
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.nightly,
    pytest.mark.usefixtures("without_extras"),
]


def test_a_group_runs_in_a_container(tmp_path: Path) -> None:
    run_in_container("use_a_group", tmp_path, home="/proc")


def test_the_store_is_under_home_and_opens_on_a_full_disk(tmp_path: Path) -> None:
    (home := tmp_path / "home").mkdir()
    run_in_container(
        "restart_on_a_full_disk", tmp_path, home=str(home), mount='mount -t tmpfs -o size=40m tmpfs "$HOME";'
    )


def run_in_container(function: str, tmp_path: Path, home: str, mount: str = "") -> None:
    command = [*CONTAINER, mount + SETUP, "sh", *USER]
    environment = {key: value for key, value in os.environ.items() if key != "RAY_SCHED_STATE_DIR"}
    environment |= {"HOME": home, "TMPDIR": str(tmp_path), **START_TIMEOUT}
    if subprocess.run([*command, "true"], env=environment, check=False, capture_output=True).returncode:
        pytest.skip("this system does not let its users have namespaces")
    python = [sys.executable, "-c", f"import {__name__} as here; here.{function}()"]
    subprocess.run([*command, *python], env=environment, check=True, timeout=2 * PATIENCE_S)


def use_a_group() -> None:
    with subprocess.Popen([sys.executable, "-m", "http.server", "5000", "--bind", "0.0.0.0"]) as registry:
        try:
            eventually(lambda: not refuses("tcp://127.0.0.1:5000"), "the other program listens")
            up = run("up", "--detach", "--layout", "high", "--executors", "1")
            assert up.returncode and "no writable home folder" in up.stdout + up.stderr
            store = f"{os.environ['TMPDIR']}/store.db"
            up = run("up", "--detach", "--layout", "high", "--executors", "1", "--kvs-path", store)
            assert up.returncode == 0, up.stdout + up.stderr
            call_a_closure_beside_other_values()
            call_functions()
            assert run("down").returncode == 0
        finally:
            registry.kill()


def restart_on_a_full_disk() -> None:
    def start() -> None:
        up = run("up", "--detach", "--executors", "1")
        assert up.returncode == 0, up.stdout + up.stderr

    start()
    assert [*Path.home().glob(".local/state/ray_sched/stores/*.db")]
    with ray_sched.connect() as client:
        client.put("large", bytes(15_000_000))
    fill(Path.home() / "filler")
    assert run("down").returncode == 0
    fill(Path.home() / "filler")
    start()
    with ray_sched.connect() as client:
        assert client.submit(abs, -1).result(PATIENCE_S) == 1
        assert client.get("large") == bytes(15_000_000)
        client.delete("large")
        eventually(lambda: takes_a_value(client), "deleting has freed space")
    assert run("down").returncode == 0


def takes_a_value(client: ray_sched.Client) -> bool:
    with suppress(ray_sched.KvsError):
        client.put("other", bytes(1_000_000))
        return True
    return False


def call_a_closure_beside_other_values() -> None:
    """The large argument leaves no space to cache the array, so its file is the store's, which is reused."""
    sevens = np.full(6_000_000, 7, "u1")

    def distinct(argument: object) -> list[int]:
        return np.unique(sevens).tolist()

    with ray_sched.connect() as client:
        assert client.submit(distinct, np.ones(57_000_000, "u1")).result(PATIENCE_S) == [7]
        for number in range(20):
            client.put(f"other {number}", np.full(5_000_000, 100 + number, "u1"))
            assert client.submit(distinct, None).result(PATIENCE_S) == [7]


def call_functions() -> None:
    fill(Path("/dev/shm/of-another-program"))
    array = np.arange(3_000_000)
    with ray_sched.connect() as client:
        client.put("array", array)
        for _ in range(3):
            assert np.array_equal(client.submit(np.negative, array).result(PATIENCE_S), -array)
            assert np.array_equal(client.get("array"), array)
            total = client.submit(np.sum, ray_sched.CloudburstReference("array"))
            assert total.result(PATIENCE_S) == array.sum()
