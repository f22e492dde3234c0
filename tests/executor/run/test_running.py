"""Functions that wait for other calls, and functions that are stopped."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest

from ray_sched.runtime import nesting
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
    [(100, "ERROR: ran for longer than its time limit, 0.1 s"), (0, "ERROR: was cancelled while it ran")],
)
def test_a_stopped_function_ends_the_process(
    bench: Bench, tmp_path: Path, time_limit_ms: int, message: str
) -> None:
    go, ended = tmp_path / "go", threading.Event()
    bench.register("hang", lambda library: eventually(go.exists))
    executor = bench.start(on_stuck=ended.set)
    call = cb.FunctionCall(name="hang", id="id", response_key="key", time_limit_ms=time_limit_ms)
    bench.push(ports.CLASSIC.call, call.SerializeToString())
    eventually(lambda: bool(executor.status()["doing"]) or ended.is_set())
    if not time_limit_ms:
        bench.push(ports.CLASSIC.call, cb.FunctionCall(id="id", cancel=cb.RUNNING).SerializeToString())
    assert ended.wait(WAIT_S)
    assert failure(bench.result("key")) == (message, cb.EXECUTION_ERROR)
    go.touch()
    executor.stop()
    next_process = bench.start()
    eventually(lambda: next_process.runs_after(0))
    assert [("ERROR: " + run.error, run.id) for run in next_process.runs_after(0)] == [(message, "id")]


def test_a_call_that_is_cancelled_before_it_starts_does_not_run(bench: Bench, tmp_path: Path) -> None:
    go, ran = tmp_path / "go", tmp_path / "ran"
    bench.register("hold", lambda library: eventually(go.exists))
    bench.register("run", lambda library: ran.touch())
    executor = bench.start()
    bench.call("hold")
    eventually(lambda: bool(executor.status()["doing"]))
    for call in (
        cb.FunctionCall(name="run", id="id", response_key="key"),
        cb.FunctionCall(id="id", cancel=cb.RUNNING),
    ):
        bench.push(ports.CLASSIC.call, call.SerializeToString())
    last = bench.call("hold")
    eventually(lambda: executor.status()["queued"] == 2)
    go.touch()
    assert failure(bench.result("key")) == ("ERROR: was cancelled before it started", cb.EXECUTION_ERROR)
    assert bench.result(last) is None and not ran.exists()


def test_after_its_end_an_executor_is_no_longer_the_home_of_clients(tmp_path: Path) -> None:
    with Bench("127.0.17.90", tmp_path) as bench:
        bench.start()
        assert nesting.home is not None and nesting.home.local_ip == "127.0.17.90"
    assert nesting.home is None
