"""Programs that take much do not harm others: one sends functions with 50 MB each, another fills the memory.

`make faults` also compares how long the calls of others take, for a third of `SECONDS` each time.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import ray_sched
from ray_sched.client.client import Client
from tests.addresses import module_address
from tests.commands import RAY_SCHED, Foreground
from tests.faults.processes import actors_of
from tests.faults.workload import History, check, working
from tests.memory_limit import memory_limit
from tests.waiting import WAIT_S

log = logging.getLogger(__name__)

HOST = module_address(__name__)
IS_LONG = bool(os.environ.get("SECONDS"))
MEMORY = (5 if IS_LONG else 3) * 2**30
SECONDS = float(os.environ.get("SECONDS") or 24) / 3
MOST = 2.0
"""How many times as long the slowest hundredth of the calls may take in `make faults`."""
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

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.cluster,
    pytest.mark.usefixtures("without_extras"),
    pytest.mark.timeout(3 * SECONDS + 300),
]


@pytest.fixture
def group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Foreground]:
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setenv("RAY_SCHED_EXECUTOR_RUNTIME_DIR", str(tmp_path / "runtime"))  # as in a container
    monkeypatch.setenv("RAY_SCHED_SCHEDULER_EXECUTOR_TIMEOUT_S", "90")  # for a restart on a busy machine
    with memory_limit(MEMORY) as limited:
        group = Foreground(*limited, *RAY_SCHED, "up", "--host", HOST)
        group.wait_for("Stop it with Ctrl-C")
        yield group
        group.signal(signal.SIGINT)
        assert group.wait() == 0, group.lines


def others(group: Foreground) -> set[int]:
    """Return the processes of all actors but the executors."""
    return {process.pid for process in actors_of(group) if "Executor" not in process.name()}


def slow_s(client: Client) -> float:
    """Return how long the slowest hundredth of a program's calls takes."""
    times, until = [], time.monotonic() + SECONDS
    while (began := time.monotonic()) < until:
        assert client.submit(abs, -len(times)).result(WAIT_S) == len(times)
        times.append(time.monotonic() - began)
        time.sleep(0.01)
    return sorted(times)[int(0.99 * len(times))]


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


def test_programs_that_take_much_do_not_harm_others(group: Foreground) -> None:
    history, before = History(), others(group)
    with ray_sched.connect(HOST) as client:
        with working(client, history):
            alone_s = slow_s(client) if IS_LONG else float("inf")
            with neighbours():
                beside_s = slow_s(client)
        log.info("the slowest hundredth takes %.4f s, and %.4f s beside them", alone_s, beside_s)
        check(client, history)
    assert [(call.what, call.future.exception()) for call in history.calls if call.outcome == "error"] == []
    assert others(group) == before
    ingress = next(process.pid for process in actors_of(group) if "Ingress" in process.name())
    assert os.getsid(ingress) == ingress, "it has its own share of the cores"
    assert beside_s <= MOST * alone_s
