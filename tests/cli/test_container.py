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
from tests.waiting import eventually

CONTAINER = ["unshare", "--map-root-user", "--mount", "--net", "--pid", "--fork", "--mount-proc", "sh", "-ec"]
SETUP = 'mount -t tmpfs -o size=64m tmpfs /dev/shm; ip link set lo up; exec "$@"'
USER = ["unshare", "--user", "--map-user=12345"]
"""The user id has no name."""


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.usefixtures("without_extras")
@pytest.mark.nightly
def test_a_group_runs_in_a_container(tmp_path: Path) -> None:
    command = [*CONTAINER, SETUP, "sh", *USER]
    if subprocess.run([*command, "true"], check=False, capture_output=True).returncode:
        pytest.skip("this system does not let its users have namespaces")
    environment = {key: value for key, value in os.environ.items() if key != "RAY_SCHED_STATE_DIR"}
    environment |= {"HOME": "/proc", "TMPDIR": str(tmp_path), **START_TIMEOUT}
    python = [sys.executable, "-c", f"import {__name__} as here; here.use_a_group()"]
    subprocess.run([*command, *python], env=environment, check=True, timeout=2 * PATIENCE_S)


def use_a_group() -> None:
    with subprocess.Popen([sys.executable, "-m", "http.server", "5000", "--bind", "0.0.0.0"]) as registry:
        try:
            eventually(lambda: not refuses("tcp://127.0.0.1:5000"), "the other program listens")
            up = run("up", "--detach", "--layout", "high", "--executors", "1")
            assert up.returncode == 0, up.stdout + up.stderr
            call_functions()
            assert run("down").returncode == 0
        finally:
            registry.kill()


def call_functions() -> None:
    with Path("/dev/shm/of-another-program").open("ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(1 << 16))
    array = np.arange(3_000_000)
    with ray_sched.connect() as client:
        client.put("array", array)
        for _ in range(3):
            assert np.array_equal(client.submit(np.negative, array).result(PATIENCE_S), -array)
            assert np.array_equal(client.get("array"), array)
            total = client.submit(np.sum, ray_sched.CloudburstReference("array"))
            assert total.result(PATIENCE_S) == array.sum()
