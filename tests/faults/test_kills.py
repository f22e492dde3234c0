"""No accepted call, function or DAG is lost, whichever processes of a group are killed.

First one process after the other is killed: an actor, a program's process or the fork server. Then all are
killed at once: the key-value store is in a file. A seed decides which processes are killed and when, and what
the clients do. `make faults` takes another `SEED`, and `SECONDS` for a longer run.
"""

from __future__ import annotations

import os
import random
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

import ray_sched
from ray_sched.client.client import Client
from tests.addresses import module_address
from tests.commands import Up, assert_nothing_left
from tests.faults.processes import actors_of, forked_with, kill
from tests.faults.workload import SEED, SETTINGS, History, check, exists, working
from tests.waiting import WAIT_S, eventually

HOST = module_address(__name__)
ACTORS = 10
QUEUED = 50
SECONDS = float(os.environ.get("SECONDS") or 8)
WAYS = [True, False] if os.environ.get("SECONDS") else [True]
"""Whether Ray and the command are killed in the end, too. Only `make faults` does both."""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.usefixtures("without_extras"),
    pytest.mark.timeout(SECONDS + 300),
]


@pytest.fixture
def flags(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path / "state"))
    settings = {name: value for name, value in SETTINGS.items() if not name.startswith("constants.")}
    for name, value in settings.items():
        monkeypatch.setenv("RAY_SCHED_" + name.upper().replace(".", "_"), str(value))
    return ["--host", HOST, "--kvs-path", str(tmp_path / "kvs.db")]


@pytest.fixture
def ups(flags: list[str]) -> Iterator[list[Up]]:
    started: list[Up] = []
    yield started
    for up in started:
        if up.process.poll() is None:
            up.signal(signal.SIGINT)
            up.wait()


def up(flags: list[str], ups: list[Up]) -> Up:
    started = Up(*flags)
    ups.append(started)
    started.wait_for("Stop it with Ctrl-C")
    return started


def kill_one_after_the_other(group: Up, state: Path, stop: threading.Event) -> None:
    rng, until = random.Random(SEED), time.monotonic() + SECONDS
    while time.monotonic() < until:
        servers, of_programs = forked_with(state)
        kinds = actors_of(group), of_programs, servers
        [victims] = rng.choices(kinds, [3, 2, 1])
        kill(rng.sample(victims, min(1, len(victims))))  # a fork server returns only when it is needed
        eventually(lambda: len(actors_of(group)) == ACTORS, "Ray restarts it", 60.0)
        stop.wait(rng.uniform(0.0, 1.0))


def queue_calls(client: Client, history: History, what: str) -> None:
    """Call a slow DAG, until the scheduler has accepted all calls: it handles those of a client in order."""
    futures = [
        client.call_dag("slow", {"slow": [x]}, direct_response=x % 2 == 0, timeout_s=WAIT_S)
        for x in range(QUEUED)
    ]
    for x, future in enumerate(futures):
        history.called(what, x, future)
    last = client.call_dag("no such DAG", timeout_s=WAIT_S)
    assert isinstance(last.exception(WAIT_S), ray_sched.NoSuchDagError)
    # Accepted calls get a common reply, which comes a little later.
    sent = client.calls.table.sent
    own = [call for future in futures if (call := sent.get(future.id))]
    eventually(lambda: all(call.is_accepted or call.future.done() for call in own), "all calls have a reply")


def executors_of(group: Up) -> list[psutil.Process]:
    return [process for process in actors_of(group) if "Executor" in process.name()]


@pytest.mark.parametrize("ray_too", WAYS, ids=lambda ray_too: "Ray, too" if ray_too else "all actors")
@pytest.mark.nightly
def test_nothing_that_was_accepted_is_lost(
    flags: list[str], ups: list[Up], tmp_path: Path, ray_too: bool
) -> None:
    group = up(flags, ups)
    history = History()
    queued = ("calls while executors work", "calls while executors are suspended")
    with ray_sched.connect(HOST, timeout_s=3.0) as client:
        client.register(lambda library, x: time.sleep(0.1) or x, "slow", timeout_s=WAIT_S)
        client.register_dag("slow", ["slow"], timeout_s=WAIT_S)
        with working(client, history) as stop:
            kill_one_after_the_other(group, tmp_path / "state", stop)
            assert exists(client, "slow")  # this waits until the last process answers
            queue_calls(client, history, queued[0])
            actors = actors_of(group)
            for process in executors_of(group):
                process.suspend()
            queue_calls(client, history, queued[1])
            if ray_too:
                holder = psutil.Process(group.process.pid)
                kill([*holder.children(recursive=True), holder])
                up(flags, ups)
            else:
                kill(actors)
            stop.wait(2.0)
        check(client, history)
    accepted = history.accepted()
    assert all(accepted[what] == QUEUED for what in queued), accepted
    failed = [call for call in history.calls if call.what in queued and call.outcome == "error"]
    assert len(failed) <= 2 * SETTINGS["executor.count"], (
        "an executor has a slow call, and perhaps the next one"
    )
    ups[-1].signal(signal.SIGINT)
    assert ups[-1].wait() == 0, ups[-1].lines
    assert_nothing_left(tmp_path / "state", HOST)
