"""A group under a memory limit, and programs that take much: functions of 50 MB each, or all memory."""

from __future__ import annotations

import logging
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from ray_sched.client.client import Client
from tests.addresses import module_address
from tests.commands import RAY_SCHED, Foreground
from tests.memory_limit import memory_limit
from tests.waiting import WAIT_S

log = logging.getLogger(__name__)

HOST = module_address(__name__)
CONNECT = f"""
import os, sys, threading
import ray_sched
client = ray_sched.connect("{HOST}")
ended = threading.Thread(target=sys.stdin.read, daemon=True)
ended.start()
times = 0
"""
PROGRAMS = {
    "large functions": """
shared = os.urandom(10_000_000)
assert client.function(lambda i: shared[i], name="shared")(5).result() == shared[5]
while ended.is_alive() or not times:
    data = os.urandom(50_000_000)
    assert [*client.map(lambda i: data[i], range(20))] == [*data[:20]]
    times += 1
print(times)
""",
    "much memory": """
def fill():
    return len(b"x" * 2**33)

fill = client.function(fill).options(retries=3)
while ended.is_alive() or not times:
    error = fill().exception()
    assert type(error) is ray_sched.OutOfMemoryError, error
    times += 1
print(times)
""",
}


@contextmanager
def limited_group(memory_bytes: int) -> Iterator[Foreground]:
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_SCHED_STATE_DIR", f"{folder}/state")
        patch.setenv("RAY_SCHED_EXECUTOR_RUNTIME_DIR", f"{folder}/runtime")  # as in a container
        patch.setenv("RAY_SCHED_SCHEDULER_EXECUTOR_TIMEOUT_S", "90")  # for a restart on a busy machine
        with memory_limit(memory_bytes) as limited:
            group = Foreground(*limited, *RAY_SCHED, "up", "--host", HOST)
            try:
                group.wait_for("Stop it with Ctrl-C")
                yield group
            finally:
                group.signal(signal.SIGINT)
                status = group.wait()
            assert status == 0, group.lines


def call_for(client: Client, seconds: float) -> list[float]:
    """Make one call after the other, check their results, and return their durations."""
    times, until = [], time.monotonic() + seconds
    while (began := time.monotonic()) < until:
        assert client.submit(abs, -len(times)).result(WAIT_S) == len(times)
        times.append(time.monotonic() - began)
        time.sleep(0.01)
    return times


@contextmanager
def neighbours() -> Iterator[None]:
    """Run the programs meanwhile. Each has to succeed at least once, and never to fail."""
    programs = {
        name: subprocess.Popen(
            [sys.executable, "-c", CONNECT + program],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,  # as programs of other terminals and services
            text=True,
        )
        for name, program in PROGRAMS.items()
    }
    try:
        yield
        times = {name: program.communicate(timeout=4 * WAIT_S)[0] for name, program in programs.items()}
    finally:
        for program in programs.values():
            with program:
                program.kill()
    log.info("how often each program was done: %s", times)
    assert all(int(number or 0) > 0 for number in times.values()), times
