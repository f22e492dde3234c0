"""Fills the disk of the state folder, which must be a small one, and then makes calls."""

import contextlib
import itertools
import os
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest

import ray_sched

HOST = sys.argv[1]
FILLER = Path(os.environ["RAY_SCHED_STATE_DIR"], "of another program")
TABLE = np.arange(500_000)
WAIT_S = 60


def command(*words):
    subprocess.run([sys.executable, "-m", "ray_sched.cli.main", *words, "--host", HOST], check=True)


def fill_disk(client):
    with FILLER.open("ab", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(4096))
    with pytest.raises(ray_sched.KvsError, match="the disk is full"):
        for number in itertools.count():
            client.put(f"key {number}", os.urandom(2000))


def total():
    return TABLE.sum()


def make_calls(client):
    assert client.submit(lambda x: print(x) or x + 1, 1).result(WAIT_S) == 2
    assert sum(client.map(lambda x: x * 2, range(1000), timeout=WAIT_S)) == 999_000
    assert client.submit(len, np.ones(1_000_000)).result(WAIT_S) == 1_000_000
    assert len(client.submit(lambda: time.sleep(1.5) or np.ones(1_000_000)).result(WAIT_S)) == 1_000_000
    assert client.submit(total).result(WAIT_S) == total()


def enqueue_when_there_is_space(client):
    with pytest.raises(ray_sched.RefusedError, match="is full"):
        client.function(total).enqueue()
    FILLER.unlink()
    while True:
        with contextlib.suppress(ray_sched.RefusedError):
            return client.function(total).options(delay_s=3600).enqueue().id
        time.sleep(0.1)


try:
    command("up", "--executors", "1", "--no-web", "--detach")
    with ray_sched.connect(HOST) as client:
        fill_disk(client)
        make_calls(client)
        job = enqueue_when_there_is_space(client)
    command("down")
    command("up", "--executors", "1", "--no-web", "--detach")
    with ray_sched.connect(HOST) as client:
        client.run_now(job)
        assert client.future(job).result(WAIT_S) == total()
finally:
    command("down", "--now")
