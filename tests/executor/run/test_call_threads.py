"""Synchronous calls with the option `threads`."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.core.executors.executor import NO_CALLS
from ray_sched.executor.run import time_limits
from ray_sched.executor.run.async_calls import CallThread
from ray_sched.runtime import nesting
from ray_sched.wire import calls_pb2 as pb
from tests.executor.bench import Bench, failure
from tests.waiting import WAIT_S, eventually


class Executor:
    """An executor whose calls run until the test finishes them."""

    def __init__(self, bench: Bench, folder: Path) -> None:
        def hold(library: Any, waits: bool) -> int:
            id = ray_sched.current_call().id
            with nesting.waiting() if waits else contextlib.nullcontext():
                (folder / f"started {id}").touch()
                eventually(lambda: (folder / id).exists() or (folder / "all").exists())
            return threading.get_native_id()

        bench.register("hold", hold)
        bench.let_functions_be_late()
        self.exited, self.departed = threading.Event(), threading.Event()
        self.server = bench.start(on_stuck=self.exited.set, on_departed=self.departed.set)
        self._ingress, self._folder = bench.ingress, folder

    def start(self, threads: int, *, depth: int = 0, waits: bool = False, **options: Any) -> int:
        """Return the run of a call that has started, or 0 if it was returned."""
        run = self._ingress.run(
            "hold", waits, depth=depth, options=pb.CallOptions(threads=threads, **options)
        )
        has_started = (self._folder / f"started id-{run}").exists
        eventually(lambda: has_started() or run in self._ingress.outcomes)
        return run if has_started() or self._ingress.outcome(run).kind != pb.Outcome.RETURNED else 0

    def finish(self, run: int) -> Any:
        (self._folder / f"id-{run}").touch()
        return self._ingress.result(run)


@pytest.fixture
def executor(bench: Bench, tmp_path: Path) -> Iterator[Executor]:
    yield Executor(bench, tmp_path)
    (tmp_path / "all").touch()


def test_so_many_calls_run_at_once_at_any_depth_and_reuse_their_threads(executor: Executor) -> None:
    runs = [executor.start(3, depth=depth) for depth in (0, 0, 1)]
    assert all(runs) and not executor.start(3) and not executor.start(3, depth=2)
    thread = executor.finish(runs[1])
    assert executor.finish(executor.start(3)) == thread
    assert len({*map(executor.finish, runs)}) == 3


def test_functions_with_different_numbers_share_the_executor(executor: Executor) -> None:
    assert [bool(executor.start(threads)) for threads in (2, 4, 4, 100)] == [True, True, True, False]


def test_calls_that_wait_for_nested_calls_admit_only_deeper_ones(executor: Executor) -> None:
    assert executor.start(2, waits=True) and executor.start(2, waits=True)
    assert not executor.start(2)
    eventually(lambda: executor.start(2, depth=1))  # a full executor may return a call before it looks at it


def test_a_departing_executor_finishes_its_threads(bench: Bench, executor: Executor) -> None:
    first, second = executor.start(5), executor.start(5)
    executor.server.depart(True)
    bench.statuses(lambda status: status.is_departing)
    assert type(executor.finish(first)) is int
    assert not executor.departed.is_set() and executor.server.idle_s == 0
    assert type(executor.finish(second)) is int
    assert executor.departed.wait(WAIT_S)


def test_a_time_limit_stops_one_thread_and_the_process_after_the_others(
    bench: Bench, executor: Executor
) -> None:
    bystander = executor.start(5)
    overdue = executor.start(5, time_limit_ms=100)
    assert failure(bench.ingress.result(overdue))[0] == "ERROR: exceeded its time limit of 0.1 s"
    bench.statuses(lambda status: status.least_depth == NO_CALLS)
    [abandoned] = executor.server.parts.async_calls._abandoned
    eventually(lambda: abandoned.has_returned, timeout_s=WAIT_S / 2)
    assert not executor.exited.is_set()
    assert type(executor.finish(bystander)) is int
    assert executor.exited.wait(WAIT_S)


def test_a_blocked_thread_keeps_its_lock(
    bench: Bench, executor: Executor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        time_limits, "raise_in", lambda thread, is_last=False: True
    )  # as if it were blocked in C code
    monkeypatch.setattr(time_limits, "STOP_S", WAIT_S)
    executor.start(5)
    bench.ingress.cancel(locked := executor.start(5, lock="a"))
    bench.statuses(lambda status: locked in status.stopping_runs)
    assert locked not in bench.ingress.outcomes
    executor.finish(locked)
    assert bench.ingress.outcome(locked).kind == pb.Outcome.CANCELLED
    eventually(lambda: not bench.statuses()[-1].stopping_runs)


def test_a_call_fails_if_its_thread_cannot_start(executor: Executor, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: CallThread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(CallThread, "start", refuse)
        assert "use fewer than threads=2" in failure(executor.finish(executor.start(2)))[0]
    assert executor.start(2) and executor.start(2)
