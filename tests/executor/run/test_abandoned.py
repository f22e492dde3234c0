"""Stopping a function does not interrupt the other calls of its process."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.client.functions import plain
from ray_sched.core.executors.executor import NO_CALLS
from ray_sched.executor.run import async_calls, time_limits
from ray_sched.runtime import nesting
from ray_sched.wire import calls_pb2 as pb
from tests.executor.bench import Bench, failure
from tests.waiting import WAIT_S, eventually

LIMITED = pb.CallOptions(time_limit_ms=100)
TOO_LONG = "ERROR: exceeded its time limit of 0.1 s"


@pytest.fixture
def ended(bench: Bench, tmp_path: Path) -> Iterator[threading.Event]:
    """Start an executor, and return the end of its process. A function `NAME` ends at the file `NAME`."""

    def wait(library: Any) -> str:
        (tmp_path / f"started {ray_sched.current_call().id}").touch()
        with nesting.waiting():
            eventually((tmp_path / "wait").exists)
        (tmp_path / "went on").touch()
        return "waited"

    def spin(library: Any) -> None:
        (tmp_path / f"started {ray_sched.current_call().id}").touch()
        try:
            while not (tmp_path / "spin").exists():
                time.sleep(0.005)
        finally:
            (tmp_path / "stopped").touch()

    async def task() -> str:
        nesting.depth_of_calls()
        (tmp_path / "started").touch()
        while not (tmp_path / "task").exists():
            await asyncio.sleep(0.005)
        return "waited"

    async def stubborn() -> None:
        (tmp_path / f"started {ray_sched.current_call().id}").touch()
        while not (tmp_path / "spin").exists():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0.005)

    async def blocking() -> None:
        spin(None)

    async def bystander() -> str:
        (tmp_path / f"started {ray_sched.current_call().id}").touch()
        while not (tmp_path / "task").exists():
            await asyncio.sleep(0.005)
        return "spared"

    for function in wait, spin:
        bench.register(function.__name__, function)
    for coroutine in task, stubborn, blocking, bystander:
        bench.register(coroutine.__name__, plain(coroutine))
    bench.register("quick", lambda library: 7)
    bench.let_functions_be_late()
    ended = threading.Event()
    bench.start(on_stuck=ended.set)
    yield ended
    for name in "wait", "spin", "task":
        (tmp_path / name).touch()


def start_nested(bench: Bench, folder: Path, name: str, options: pb.CallOptions | None = None) -> int:
    """Start a call. Send it again if it comes back, as an Ingress does."""
    outcomes = bench.ingress.outcomes
    while True:
        run = bench.ingress.run(name, options=options, depth=1)
        eventually(lambda run=run: run in outcomes or (folder / f"started id-{run}").exists())
        if run not in outcomes or outcomes[run].kind != pb.Outcome.RETURNED:
            return run


def start_waiting(bench: Bench) -> int:
    run = bench.ingress.run("wait")
    bench.statuses(lambda status: status.least_depth == 1)
    return run


def is_ending(status: Any) -> bool:
    return status.least_depth == NO_CALLS


def test_the_process_ends_after_the_call_that_waits_for_an_overdue_one(
    bench: Bench, tmp_path: Path, ended: threading.Event
) -> None:
    ingress = bench.ingress
    waiting = ingress.run("wait", options=pb.CallOptions(time_limit_ms=600_000))
    bench.statuses(lambda status: status.least_depth == 1)
    assert failure(ingress.result(start_nested(bench, tmp_path, "spin", LIMITED)))[0] == TOO_LONG
    bench.statuses(is_ending)
    assert ingress.outcome(ingress.run("quick", depth=1)).kind == pb.Outcome.RETURNED
    eventually(lambda: not bench.executors[0].parts.stack.abandoned, "the function has stopped")
    assert not ended.is_set()
    (tmp_path / "wait").touch()
    assert ingress.result(waiting) == "waited"
    assert ended.wait(WAIT_S)


@pytest.mark.parametrize("outer", ["wait", "task"])
def test_the_process_does_not_wait_for_a_cancelled_function_that_does_not_stop(
    bench: Bench, tmp_path: Path, ended: threading.Event, monkeypatch: pytest.MonkeyPatch, outer: str
) -> None:
    monkeypatch.setattr(
        time_limits, "raise_in", lambda thread, is_last=False: True
    )  # as if it were blocked in C code
    ingress = bench.ingress
    waiting = start_waiting(bench) if outer == "wait" else ingress.run("task")
    eventually(lambda: outer == "wait" or (tmp_path / "started").exists())
    ingress.cancel(blocked := start_nested(bench, tmp_path, "spin"))
    assert ingress.outcome(blocked).kind == pb.Outcome.CANCELLED
    assert ingress.outcome(ingress.run("quick", depth=1)).kind == pb.Outcome.RETURNED
    assert not ended.is_set()
    (tmp_path / outer).touch()
    assert ingress.result(waiting) == "waited"
    assert ended.wait(WAIT_S) and not (tmp_path / "stopped").exists()


def test_a_stopped_function_that_waits_spares_the_deeper_call_and_does_not_go_on(
    bench: Bench, tmp_path: Path, ended: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_limits, "raise_in", lambda thread, is_last=False: True)
    ingress, waiting = bench.ingress, start_waiting(bench)
    deeper = start_nested(bench, tmp_path, "spin")
    ingress.cancel(waiting)
    assert ingress.outcome(waiting).kind == pb.Outcome.CANCELLED
    (tmp_path / "wait").touch()
    eventually(lambda: not bench.executors[0].parts.stack.abandoned, "the function has stopped")
    assert not ended.is_set() and not (tmp_path / "went on").exists()
    (tmp_path / "spin").touch()
    assert ingress.result(deeper) is None
    assert ended.wait(WAIT_S)


@pytest.mark.parametrize("stops", [True, False])
def test_a_call_keeps_its_lock_until_it_has_stopped(
    bench: Bench, tmp_path: Path, ended: threading.Event, monkeypatch: pytest.MonkeyPatch, stops: bool
) -> None:
    monkeypatch.setattr(time_limits, "raise_in", lambda thread, is_last=False: True)
    monkeypatch.setattr(time_limits, "STOP_S", WAIT_S)
    ingress, running = bench.ingress, bench.executors[0].parts.stack
    start_waiting(bench)
    locked = start_nested(bench, tmp_path, "spin", pb.CallOptions(lock="a"))
    ingress.cancel(locked)
    eventually(lambda: running.abandoned)
    bench.statuses(lambda status: locked in status.stopping_runs)
    assert locked not in ingress.outcomes
    if not stops:  # the caller gets the error, and the Ingress keeps the lock
        monkeypatch.setattr(time_limits, "STOP_S", 0.0)
        ingress.outcome(locked)
        assert bench.statuses()[-1].stopping_runs == [locked]
    (tmp_path / "spin").touch()
    eventually(lambda: not bench.statuses()[-1].stopping_runs)
    assert ingress.outcome(locked).kind == pb.Outcome.CANCELLED and not ended.is_set()


def test_the_process_ends_if_its_calls_may_wait_for_the_lock_of_a_blocked_function(
    bench: Bench, tmp_path: Path, ended: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_limits, "raise_in", lambda thread, is_last=False: True)
    start_waiting(bench)
    locked = start_nested(bench, tmp_path, "spin", pb.CallOptions(lock="a"))
    bench.ingress.cancel(locked)
    bench.statuses(lambda status: locked in status.stopping_runs)
    assert not ended.is_set()
    monkeypatch.setattr(time_limits, "DEADLOCK_S", 0.0)
    assert ended.wait(WAIT_S)
    (tmp_path / "spin").touch()


def test_a_stopped_function_that_waits_for_a_call_gives_up_its_lock(
    bench: Bench, tmp_path: Path, ended: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_limits, "raise_in", lambda thread, is_last=False: True)
    monkeypatch.setattr(time_limits, "STOP_S", 0.0)
    ingress, waiting = bench.ingress, start_waiting(bench)
    locked = start_nested(bench, tmp_path, "wait", pb.CallOptions(lock="a"))
    bench.statuses(lambda status: status.least_depth == 2)
    ingress.cancel(locked)
    bench.statuses(lambda status: locked in status.stopping_runs)
    eventually(lambda: not bench.statuses()[-1].stopping_runs)
    assert ingress.outcome(locked).kind == pb.Outcome.CANCELLED and not ended.is_set()
    (tmp_path / "wait").touch()
    assert ingress.result(waiting) == "waited"
    assert ended.wait(WAIT_S) and bench.executors[0].parts.stack.abandoned
    [frozen] = bench.executors[0].parts.stack.abandoned
    eventually(lambda: all(each.requests != frozen.requests for each in nesting._running))


def cancel_beside_a_task(bench: Bench, folder: Path, name: str, lock: str = "") -> tuple[int, int]:
    """Return the run of an async call, and that of a later call which is cancelled."""
    bystander = start_nested(bench, folder, "bystander")
    cancelled = start_nested(bench, folder, name, pb.CallOptions(lock=lock))
    bench.ingress.cancel(cancelled)
    return bystander, cancelled


@pytest.mark.parametrize(
    ("name", "lock"), [("stubborn", ""), ("stubborn", "a"), ("spin", "a"), ("blocking", "")]
)
def test_a_function_that_goes_on_after_its_cancel_spares_the_tasks_beside_it(
    bench: Bench,
    tmp_path: Path,
    ended: threading.Event,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    lock: str,
) -> None:
    monkeypatch.setattr(async_calls, "STOP_S", 0.0)
    if name == "blocking":
        monkeypatch.setattr(time_limits, "BLOCKED_S", 0.0)
        monkeypatch.setattr(time_limits, "STOP_S", WAIT_S)
    else:
        monkeypatch.setattr(time_limits, "raise_in", lambda thread, is_last=False: True)
        monkeypatch.setattr(time_limits, "STOP_S", -1.0)
    ingress = bench.ingress
    bystander, cancelled = cancel_beside_a_task(bench, tmp_path, name, lock)
    bench.statuses(lambda status: is_ending(status) and bool(status.stopping_runs) == bool(lock))
    assert not ended.is_set()
    (tmp_path / "task").touch()
    assert ingress.result(bystander) == "spared"
    assert ended.wait(WAIT_S) and ingress.outcome(cancelled).kind == pb.Outcome.CANCELLED


@pytest.mark.parametrize("wakes", [False, True])
def test_tasks_go_on_while_a_stopped_one_blocks_the_thread_of_their_loop(
    bench: Bench, tmp_path: Path, ended: threading.Event, monkeypatch: pytest.MonkeyPatch, wakes: bool
) -> None:
    monkeypatch.setattr(time_limits, "raise_in", lambda thread, is_last=False: True)
    for module, name in (time_limits, "RAISE_AGAIN_S"), (async_calls, "STOP_S"), (time_limits, "BLOCKED_S"):
        monkeypatch.setattr(module, name, 0.0)
    first = start_nested(bench, tmp_path, "bystander")
    blocked_thread = bench.executors[0].parts.loop._thread
    later = start_nested(bench, tmp_path, "bystander")
    bench.ingress.cancel(start_nested(bench, tmp_path, "blocking"))
    eventually(lambda: bench.executors[0].parts.loop._thread is not blocked_thread)
    if wakes:
        (tmp_path / "spin").touch()
        eventually(lambda: not blocked_thread.is_alive())
    assert not ended.is_set()
    (tmp_path / "task").touch()
    assert bench.ingress.result(first) == bench.ingress.result(later) == "spared"
    assert ended.wait(WAIT_S)
