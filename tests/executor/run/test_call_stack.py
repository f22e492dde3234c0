"""Functions that wait for other calls, and functions that are stopped."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest

from ray_sched.core.runs.run_queue import ExecutorQueue
from ray_sched.runtime import nesting
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from tests.executor.bench import Bench, failure
from tests.waiting import WAIT_S, eventually


def test_only_deeper_calls_run_while_a_function_waits(bench: Bench, tmp_path: Path) -> None:
    done = tmp_path / "done"

    def wait(library: Any) -> None:
        with nesting.waiting():
            eventually(done.exists)

    bench.register("wait", wait)
    bench.register("deep", lambda library: done.touch())
    bench.register("is_done", lambda library: done.exists())
    executor = bench.start()
    waiting = bench.call("wait")
    eventually(lambda: [function["waits_for_a_call"] for function in executor.status()["doing"]] == [True])
    other = bench.call("is_done")
    eventually(lambda: executor.status()["queued"] == 1)
    deep = cb.FunctionCall(name="deep", response_key="deep", depth=1)
    bench.push(ports.CLASSIC.call, deep.SerializeToString())
    assert [bench.result(key) for key in ("deep", waiting, other)] == [None, None, True]


@pytest.mark.parametrize(
    ("time_limit_ms", "message"),
    [(100, "ERROR: exceeded its time limit of 0.1 s"), (0, "ERROR: was cancelled while it ran")],
)
def test_a_stopped_function_ends_the_process(
    bench: Bench, tmp_path: Path, time_limit_ms: int, message: str
) -> None:
    go, started, ended = tmp_path / "go", tmp_path / "started", threading.Event()
    bench.register("hang", lambda library: started.touch() or eventually(go.exists))
    executor = bench.start(on_stuck=ended.set)
    header = pb.CallHeader(name="hang", options=pb.CallOptions(time_limit_ms=time_limit_ms))
    run, behind = bench.ingress.send(header, [cb.Arguments()] * 2)
    eventually(lambda: started.exists() or ended.is_set())
    if not time_limit_ms:
        bench.ingress.cancel(run)
    assert ended.wait(WAIT_S)
    assert failure(bench.ingress.result(run)) == (message, cb.EXECUTION_ERROR)
    assert bench.ingress.outcome(run).kind == (
        pb.Outcome.MAY_RETRY if time_limit_ms else pb.Outcome.CANCELLED
    )
    assert bench.ingress.outcome(behind).kind == pb.Outcome.RETURNED
    assert [("ERROR: " + each.error, each.id) for each in executor.runs_after(0)] == [(message, f"id-{run}")]
    go.touch()


def test_a_call_that_is_cancelled_before_it_starts_does_not_run(
    bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ExecutorQueue, "take_not_started", lambda queue: [])  # as behind a short function
    go, ran, ended = tmp_path / "go", tmp_path / "ran", threading.Event()
    bench.register("hold", lambda library: eventually(go.exists))
    bench.register("run", lambda library: ran.touch())
    bench.let_functions_be_late()  # or later messages do not reach the queue while a function runs
    executor, ingress = bench.start(on_stuck=ended.set), bench.ingress
    ingress.run("hold")
    eventually(lambda: executor.status()["doing"])
    ingress.cancel(cancelled := ingress.run("run"))
    last = ingress.run("hold")
    eventually(lambda: executor.status()["queued"] == 2)
    go.touch()
    assert failure(ingress.result(cancelled)) == (
        "ERROR: was cancelled before it started",
        cb.EXECUTION_ERROR,
    )
    assert ingress.result(last) is None and not ran.exists() and not ended.is_set()


def test_a_function_that_waits_lets_deeper_runs_in_and_returns_the_others(
    bench: Bench, tmp_path: Path
) -> None:
    done = tmp_path / "done"

    def wait(library: Any) -> None:
        with nesting.waiting():
            eventually(done.exists)

    bench.register("wait", wait)
    bench.register("deep", lambda library: done.touch())
    bench.let_functions_be_late()
    bench.start()
    ingress = bench.ingress
    waiting = ingress.run("wait")
    bench.statuses(lambda status: status.least_depth == 1)
    assert ingress.outcome(ingress.run("deep")).kind == pb.Outcome.RETURNED
    assert not done.exists()
    assert [ingress.result(run) for run in (ingress.run("deep", depth=1), waiting)] == [None, None]


def test_after_its_end_an_executor_is_no_longer_the_home_of_clients(ip: str, tmp_path: Path) -> None:
    with Bench(ip, tmp_path) as bench:
        bench.start()
        assert nesting.home is not None and nesting.home.local_ip == ip
    assert nesting.home is None
